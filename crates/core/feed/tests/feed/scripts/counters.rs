//! A metrics recorder that keeps counters, so that scripts can print signature counts and alerts.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::Failure;

/// The counters that a script prints whenever they change.
const PRINTED: [&str; 9] = [
    "refused_total",
    "subscribers_refused_total",
    "damaged_total",
    "went_back_total",
    "duplicate_streams_total",
    "forks_total",
    "generations_refused_total",
    "checkpoints_unsigned_total",
    "table_rebuilds_total",
];

/// Counters by name and labels.
#[derive(Clone, Default)]
pub(super) struct Counters(Arc<Mutex<BTreeMap<String, Counted>>>);

#[derive(Default)]
struct Counted {
    value: Arc<AtomicU64>,
    last_printed: u64,
}

impl Counters {
    /// Returns the counters of that name that have increased since the last call, with their labels and the increase.
    fn take_increases(&self, name: &str) -> Vec<(String, u64)> {
        let mut counters = self.0.lock().unwrap();
        let named = counters.iter_mut().filter(|(key, _)| key.split('{').next() == Some(name));

        let mut increases = Vec::new();
        for (key, counter) in named {
            let value = counter.value.load(Ordering::Relaxed);
            if value > counter.last_printed {
                increases.push((key.clone(), value - counter.last_printed));
            }
            counter.last_printed = value;
        }
        increases
    }

    /// The signatures and snapshots that were made since the last call.
    pub(super) fn signed(&self) -> String {
        let by = |name| self.take_increases(name).iter().map(|(_, by)| by).sum::<u64>();
        let statements = by("seals_signed_total");
        let checkpoints = by("checkpoints_signed_total");
        format!(
            "signed since: batches {statements}, checkpoints {checkpoints}; snapshots cut {}",
            by("snapshots_cut_total")
        )
    }

    pub(super) fn print_changes(&self, out: &mut String) -> Result<(), Failure> {
        for (key, by) in PRINTED.into_iter().flat_map(|name| self.take_increases(name)) {
            writeln!(out, "counted {key} +{by}")?;
        }
        Ok(())
    }
}

impl Recorder for Counters {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let mut name = key.name().trim_start_matches("cinnabar_feed_").to_owned();
        let labels: Vec<_> = key.labels().map(|label| label.value()).collect();
        if !labels.is_empty() {
            name = format!("{name}{{{}}}", labels.join(","));
        }
        Counter::from_arc(self.0.lock().unwrap().entry(name).or_default().value.clone())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
