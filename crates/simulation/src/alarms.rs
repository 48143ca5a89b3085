//! Counts the alarms of the product from its metrics, where operators see them.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// Counts edges that present less than they acknowledged, because their disk was lost or restored from a copy.
const WENT_BACK: &str = "cinnabar_feed_went_back_total";

/// Counts subscribers that seem to have another history. No run has two.
const FORKS: &str = "cinnabar_feed_forks_total";

/// The alarms of one run, from all of its nodes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Alarms {
    went_back: Arc<AtomicU64>,
    forks: Arc<AtomicU64>,
}

impl Alarms {
    /// Returns the number of reports that an edge presents less than it acknowledged.
    pub(super) fn went_back(&self) -> u64 {
        self.went_back.load(Ordering::Relaxed)
    }

    pub(super) fn forks(&self) -> u64 {
        self.forks.load(Ordering::Relaxed)
    }
}

impl Recorder for Alarms {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            WENT_BACK => Counter::from_arc(self.went_back.clone()),
            FORKS => Counter::from_arc(self.forks.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
