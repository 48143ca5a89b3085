//! Tells a single edit of a file or a Kubernetes Secret from a fight with another writer.

use std::time::Duration;

use cli_core::Failure;
use tokio::time::Instant;

/// This many repairs within [`PERIOD`] show that another writer wants other content.
const REPAIRS_MAX: usize = 3;
const PERIOD: Duration = Duration::from_secs(300);
/// The conflict counts as over after this long without a repair.
const CONFLICT_ENDS_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Repairs {
    /// The times of the recent repairs, oldest first.
    times: Vec<Instant>,
    /// What the last one has repaired.
    last_subject: String,
}

impl Repairs {
    pub(super) fn record(&mut self, subject: String) {
        self.times.retain(|at| at.elapsed() < PERIOD);
        self.times.push(Instant::now());
        self.last_subject = subject;
    }

    pub(super) fn is_last_within(&self, time: Duration) -> bool {
        self.times.last().is_some_and(|at| at.elapsed() < time)
    }

    pub(super) fn find_conflict(&self) -> Option<Failure> {
        let is_conflict = self.times.len() >= REPAIRS_MAX && self.is_last_within(CONFLICT_ENDS_AFTER);
        is_conflict.then(|| Failure::failed(format!("another writer keeps changing {}", self.last_subject)))
    }
}
