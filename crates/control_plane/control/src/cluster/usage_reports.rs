//! The tables in which [`usage`](super::usage) keeps each node's last report.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use state::EdgeEvidence;
use types::{NodeId, Position};
use wire::internal::UsageReport;

use super::holders::NodeHolders;

/// A report expires after twice its sender's reporting interval, plus this margin. The margin gives an edge time to
/// fail over to another upstream.
pub(super) const EXPIRY_MARGIN: Duration = Duration::from_secs(12);

#[derive(Default)]
pub(crate) struct UsageReports {
    pub(crate) holders: Reports<NodeHolders>,
    pub(super) evidence: Reports<BTreeMap<Position, EdgeEvidence>>,
    pub(super) streak: Mutex<Option<EvidenceStreak>>,
}

/// The period, in monotonic time, during which rollout reports have arrived without a long gap.
#[derive(Clone, Copy)]
pub(super) struct EvidenceStreak {
    pub(super) since: Duration,
    pub(super) last: Duration,
}

#[derive(Default)]
pub(crate) struct Reports<T>(pub(super) Mutex<BTreeMap<NodeId, Arc<Received<T>>>>);

/// A report with its arrival and expiry times, which are on this node's monotonic clock.
pub(crate) struct Received<T> {
    pub(crate) content: T,
    pub(crate) at: Duration,
    pub(crate) expires: Duration,
    started_ms: u64,
    uptime_ms: u64,
}

impl<T> Reports<T> {
    pub(super) fn insert(&self, report: &UsageReport, content: T, at: Duration) {
        let UsageReport { node, started_ms, uptime_ms, interval_ms, .. } = *report;
        let mut all = self.0.lock();
        let node = NodeId::new(node);

        // Ignore a report that is older than the stored one from the same process.
        if all.get(&node).is_none_or(|known| known.started_ms != started_ms || known.uptime_ms <= uptime_ms) {
            let expires = at + Duration::from_millis(interval_ms) * 2 + EXPIRY_MARGIN;
            all.insert(node, Arc::new(Received { content, at, expires, started_ms, uptime_ms }));
        }
    }

    pub(crate) fn list(&self) -> BTreeMap<NodeId, Arc<Received<T>>> {
        self.0.lock().clone()
    }
}
