//! Keeps the facts that one look cannot give: how far the cluster was a while ago, and the counts that take long.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use types::{NodeId, Position};

/// A node is behind if it lacks something that is this old. A number of entries would not do, because it depends on the load.
pub(super) const BEHIND_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Memory {
    /// The oldest comes first. At most one is older than [`BEHIND_AFTER`].
    progress: Mutex<VecDeque<(Duration, Progress)>>,
    stock: Mutex<Stock>,
}

/// The newest entry of the log that any member had applied, and the position here.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) index: u64,
    pub(super) position: Position,
}

/// The results of reading all tokens and secrets.
#[derive(Clone, Default)]
pub(super) struct Stock {
    pub(super) is_first_token_valid: bool,
    /// The number of secrets that each revoked node could open, unless a node that was revoked later could, too.
    pub(super) exposed: BTreeMap<NodeId, usize>,
    pub(super) overdue: usize,
    pub(super) took: Duration,
}

impl Memory {
    pub(super) fn record_progress(&self, now: Duration, progress: Progress) {
        let mut history = self.progress.lock();
        history.push_back((now, progress));
        while history.get(1).is_some_and(|(at, _)| *at + BEHIND_AFTER <= now) {
            history.pop_front();
        }
    }

    /// Returns the progress that every node should have by now, or none if this process has only just started.
    pub(super) fn due_progress(&self, now: Duration) -> Option<Progress> {
        self.progress.lock().front().filter(|(at, _)| *at + BEHIND_AFTER <= now).map(|(_, progress)| *progress)
    }

    pub(super) fn record_stock(&self, stock: Stock) {
        *self.stock.lock() = stock;
    }

    pub(super) fn stock(&self) -> Stock {
        self.stock.lock().clone()
    }
}
