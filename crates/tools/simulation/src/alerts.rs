//! Counts the product's alerts by reading the same metrics that operators watch.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// Counts edges that reconnect behind their acknowledged position, because their disk was lost or restored.
const WENT_BACK: &str = "cinnabar_feed_went_back_total";

/// Counts subscribers whose history appears to have forked. No run has a real fork, so any count is a false alert.
const FORKS: &str = "cinnabar_feed_forks_total";

/// The alert counters of one run, summed over all nodes. Clones share the counters.
#[derive(Clone, Default)]
pub(super) struct Alerts {
    went_back: Arc<AtomicU64>,
    forks: Arc<AtomicU64>,
}

impl Alerts {
    /// Returns how often an edge was reported to be behind its acknowledged position.
    pub(super) fn went_back(&self) -> u64 {
        self.went_back.load(Ordering::Relaxed)
    }

    pub(super) fn forks(&self) -> u64 {
        self.forks.load(Ordering::Relaxed)
    }
}

impl Recorder for Alerts {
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
