//! Keeps the facts that one look cannot give: how far the cluster was a while ago, the counts that take long, and
//! failed fetches.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use types::{IssuerName, NodeId, Position, UnixMillis};
use wire::internal::SetupReport;

use super::expiry::ExpiringTokens;

/// A node is behind if it lacks something that is this old. A number of entries would not do, because it depends on the
/// load.
pub(super) const BEHIND_AFTER: Duration = Duration::from_secs(10);
/// A node behind a relay reports a change that nobody has asked for only at the next roll call.
const BEHIND_RELAY_AFTER: Duration = feed::ROLL_CALL_INTERVAL.saturating_add(Duration::from_secs(15));

#[derive(Default)]
pub(crate) struct Memory {
    /// The oldest comes first. At most one is older than [`BEHIND_RELAY_AFTER`].
    progress: Mutex<VecDeque<(Duration, Progress)>>,
    stock: Mutex<Stock>,
    pub(super) setup: Mutex<Option<SetupReport>>,
    fetch_failures: Mutex<FetchFailures>,
}

/// The issuers whose keys could not be fetched in the last round, each with the time of its record and the reason.
pub(crate) type FetchFailures = BTreeMap<IssuerName, (UnixMillis, String)>;

/// The newest entry of the log that any member had applied, and the position here.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) index: u64,
    pub(super) position: Position,
    /// The highest position that nodes behind relays were asked to report.
    pub(super) wanted: Position,
}

/// The results of reading all tokens and secrets.
#[derive(Clone, Default)]
pub(super) struct Stock {
    pub(super) is_first_token_valid: bool,
    pub(super) expiring: ExpiringTokens,
    /// The number of secrets that each revoked node could open, unless a node that was revoked later could, too.
    pub(super) exposed: BTreeMap<NodeId, usize>,
    /// The findings about Workers and rollouts.
    pub(super) cases: Vec<(wire::v1::FindingKind, String)>,
    pub(super) overdue: usize,
    pub(super) took: Duration,
}

impl Memory {
    pub(super) fn record_progress(&self, now: Duration, progress: Progress) {
        let mut history = self.progress.lock();
        history.push_back((now, progress));
        while history.get(1).is_some_and(|(at, _)| *at + BEHIND_RELAY_AFTER <= now) {
            history.pop_front();
        }
    }

    /// Returns the progress that every node should have by now, or none if this process has only just started.
    pub(super) fn due_progress(&self, now: Duration) -> Option<Progress> {
        let history = self.progress.lock();
        let find = |age: Duration| history.iter().rev().find(|(at, _)| *at + age <= now).map(|(_, progress)| *progress);
        let due = find(BEHIND_AFTER)?;
        Some(Progress {
            wanted: due.wanted.max(find(BEHIND_RELAY_AFTER).map(|old| old.position).unwrap_or_default()),
            ..due
        })
    }

    /// Tells whether any member has applied an entry within `period`.
    pub(super) fn has_progressed_within(&self, period: Duration, now: Duration) -> bool {
        let history = self.progress.lock();
        let earlier = history.iter().rev().find(|(at, _)| *at + period <= now);
        earlier.zip(history.back()).is_none_or(|((_, earlier), (_, latest))| earlier.index != latest.index)
    }

    pub(super) fn record_stock(&self, stock: Stock) {
        *self.stock.lock() = stock;
    }

    pub(super) fn stock(&self) -> Stock {
        self.stock.lock().clone()
    }

    pub(crate) fn record_fetch_failures(&self, failures: FetchFailures) {
        *self.fetch_failures.lock() = failures;
    }

    pub(crate) fn fetch_failures(&self) -> FetchFailures {
        self.fetch_failures.lock().clone()
    }
}
