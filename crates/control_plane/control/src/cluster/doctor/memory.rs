//! State kept between diagnoses: the cluster's recent progress, expensive counts, and failed key fetches.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use types::{IssuerName, NodeId, Position, UnixMillis};
use wire::internal::SetupReport;

use super::expiry::ExpiringTokens;

/// A node counts as behind if it lacks a write that is this old. The threshold is a time, because a number of entries
/// would depend on the load.
pub(super) const BEHIND_AFTER: Duration = Duration::from_secs(10);
/// The lag threshold for a node downstream of a relay. Such a node normally reports its position only once per
/// `ROLL_CALL_INTERVAL`, so the threshold must be longer than that interval.
const BEHIND_RELAY_AFTER: Duration = feed::ROLL_CALL_INTERVAL.saturating_add(Duration::from_secs(15));

#[derive(Default)]
pub(crate) struct DoctorState {
    /// Samples of the cluster's progress, oldest first. At most one is older than [`BEHIND_RELAY_AFTER`].
    progress: Mutex<VecDeque<(Duration, Progress)>>,
    scan: Mutex<Scan>,
    pub(super) setup: Mutex<Option<SetupReport>>,
    fetch_failures: Mutex<FetchFailures>,
    /// The `iss` claim that each Kubernetes cluster gives to new tokens.
    issuer_urls: Mutex<BTreeMap<IssuerName, String>>,
}

/// The issuers whose keys could not be fetched in the last round.
pub(crate) type FetchFailures = BTreeMap<IssuerName, FetchFailure>;

#[derive(Clone)]
pub(crate) struct FetchFailure {
    /// The issuer's modification time when the fetch failed. If the issuer is modified again, the failure is ignored.
    pub(crate) modified: UnixMillis,
    pub(crate) reason: String,
}

/// The highest log index applied by any member, and this node's position.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) index: u64,
    pub(super) position: Position,
    /// The highest position for which acknowledgements were requested from nodes behind relays.
    pub(super) wanted: Position,
}

/// The results of reading all tokens and secrets.
#[derive(Clone, Default)]
pub(super) struct Scan {
    pub(super) is_first_token_valid: bool,
    pub(super) expiring: ExpiringTokens,
    /// The number of secrets that the most recently revoked node of each key domain could decrypt.
    pub(super) exposed: BTreeMap<NodeId, usize>,
    /// The findings about Workers and rollouts.
    pub(super) cases: Vec<(wire::v1::FindingKind, String)>,
    pub(super) overdue: usize,
    /// On the monotonic clock.
    pub(super) began: Duration,
    pub(super) cpu_time: Duration,
}

impl DoctorState {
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

    /// Whether any member has applied an entry within `period`.
    pub(super) fn has_progressed_within(&self, period: Duration, now: Duration) -> bool {
        let history = self.progress.lock();
        let earlier = history.iter().rev().find(|(at, _)| *at + period <= now);
        earlier.zip(history.back()).is_none_or(|((_, earlier), (_, latest))| earlier.index != latest.index)
    }

    pub(super) fn record_scan(&self, scan: Scan) {
        *self.scan.lock() = scan;
    }

    pub(super) fn scan(&self) -> Scan {
        self.scan.lock().clone()
    }

    pub(crate) fn record_fetch_failures(&self, failures: FetchFailures) {
        *self.fetch_failures.lock() = failures;
    }

    pub(crate) fn record_issuer_url(&self, issuer: IssuerName, url: String) {
        self.issuer_urls.lock().insert(issuer, url);
    }

    pub(super) fn issuer_url(&self, issuer: &IssuerName) -> Option<String> {
        self.issuer_urls.lock().get(issuer).cloned()
    }

    pub(crate) fn fetch_failures(&self) -> FetchFailures {
        self.fetch_failures.lock().clone()
    }
}
