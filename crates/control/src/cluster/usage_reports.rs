//! The tables in which [`usage`](super::usage) keeps each node's last report.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use state::EdgeEvidence;
use types::{NodeId, Position};
use wire::internal::{HoldersReport, UsageReport};

/// A report expires after two of its intervals and this time, in which an edge can fail over to another upstream.
pub(super) const EXPIRY_MARGIN: Duration = Duration::from_secs(12);

#[derive(Default)]
pub(crate) struct UsageReports {
    pub(crate) holders: Reports<HoldersReport>,
    pub(super) evidence: Reports<BTreeMap<Position, EdgeEvidence>>,
    /// Since when evidence has arrived without a long break, and when it last did.
    pub(super) heard: Mutex<Option<(Duration, Duration)>>,
}

#[derive(Default)]
pub(crate) struct Reports<T>(pub(super) Mutex<BTreeMap<NodeId, Arc<Received<T>>>>);

/// Times are those of this node's monotonic clock.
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
        if all.get(&node).is_none_or(|known| known.started_ms != started_ms || known.uptime_ms <= uptime_ms) {
            let expires = at + Duration::from_millis(interval_ms) * 2 + EXPIRY_MARGIN;
            all.insert(node, Arc::new(Received { content, at, expires, started_ms, uptime_ms }));
        }
    }

    pub(crate) fn list(&self) -> BTreeMap<NodeId, Arc<Received<T>>> {
        self.0.lock().clone()
    }
}
