//! Records the events of a run: a hash over all of them, counters, and the most recent lines for diagnosis.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use openraft::AsyncRuntime;
use seams::sim::Survived;
use sha2::{Digest, Sha256};
use sim_runtime::SimRuntime;
use types::NodeId;

use super::{clock::elapsed, runtime::lock};

/// The number of events that are printed with a violation.
const RECENT_EVENTS_MAX: usize = 60;

/// The history of one run. Clones share it.
#[derive(Clone, Default)]
pub(super) struct History(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    hash: Sha256,
    events: u64,
    recent: VecDeque<String>,
    counts: BTreeMap<&'static str, u64>,
    violation: Option<String>,
    /// If set, only violations of these guarantees fail the run.
    checked: Option<&'static [&'static str]>,
    trace: Option<Vec<String>>,
}

impl History {
    /// Creates an empty history. `trace` keeps every line.
    pub(super) fn new(trace: bool) -> Self {
        let inner = Inner { trace: trace.then(Vec::new), ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Records an event at the current virtual time.
    pub(super) fn event(&self, message: fmt::Arguments<'_>) {
        let line = format!("{:>15} {message}\n", elapsed().as_nanos());
        let mut inner = lock(&self.0);
        inner.hash.update(line.as_bytes());
        inner.events += 1;

        if let Some(trace) = &mut inner.trace {
            trace.push(line.clone());
        }
        if inner.recent.len() == RECENT_EVENTS_MAX {
            inner.recent.pop_front();
        }
        inner.recent.push_back(line);
    }

    /// Increments a counter.
    pub(super) fn count(&self, name: &'static str) {
        *lock(&self.0).counts.entry(name).or_default() += 1;
    }

    /// Records the unsynced data that survived a node's power loss.
    pub(super) fn record_surviving_data(&self, node: NodeId, Survived { holes, names }: Survived) {
        if holes + names == 0 {
            return;
        }

        self.event(format_args!(
            "the disk of {node} keeps later writes without earlier ones in {holes} files, and {names} changes of names"
        ));

        let mut inner = lock(&self.0);
        *inner.counts.entry("holes among unsynced writes").or_default() += holes;
        *inner.counts.entry("unsynced names kept").or_default() += names;
    }

    /// Returns the value of a counter.
    pub(super) fn counted(&self, name: &str) -> u64 {
        lock(&self.0).counts.get(name).copied().unwrap_or_default()
    }

    /// Returns all counts by name.
    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.0).counts.clone()
    }

    /// From now on, only violations of `guarantees` fail the run.
    pub(super) fn check_only(&self, guarantees: &'static [&'static str]) {
        lock(&self.0).checked = Some(guarantees);
    }

    /// Records a violated guarantee. The first violation is kept, with the events that led to it.
    pub(super) fn violated(&self, guarantee: &str, message: fmt::Arguments<'_>) {
        self.event(format_args!("BROKEN {guarantee}: {message}"));

        let mut inner = lock(&self.0);
        if inner.violation.is_none() && inner.checked.is_none_or(|checked| checked.contains(&guarantee)) {
            let before: String = inner.recent.iter().map(String::as_str).collect();
            inner.violation = Some(format!(
                "{guarantee} is broken: {message}\nthe last events, in nanoseconds of virtual time:\n{before}"
            ));
        }
    }

    /// Waits until `work` finishes or a guarantee is violated. Returns true if there is a violation.
    pub(super) async fn violation_during(&self, work: impl Future<Output = ((), ())>) -> bool {
        let violation_found = async {
            while self.violation().is_none() {
                SimRuntime::sleep(Duration::from_millis(50)).await;
            }
        };

        tokio::select! {
            biased;
            _ = work => self.violation().is_some(),
            () = violation_found => true,
        }
    }

    /// Returns the first violation.
    pub(super) fn violation(&self) -> Option<String> {
        lock(&self.0).violation.clone()
    }

    /// Returns the SHA-256 over all events so far, and their number.
    pub(super) fn digest(&self) -> (String, u64) {
        let inner = lock(&self.0);
        let hash = inner.hash.clone().finalize();
        (hash.iter().map(|byte| format!("{byte:02x}")).collect(), inner.events)
    }

    /// Returns all lines, if they were kept.
    pub(super) fn trace(&self) -> Vec<String> {
        lock(&self.0).trace.clone().unwrap_or_default()
    }
}
