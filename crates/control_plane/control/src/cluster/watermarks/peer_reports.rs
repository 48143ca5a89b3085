//! The other control nodes' reported status and connectivity, and the expiry of each node's certificate.
//!
//! Connectivity decides whether a receipt is complete ([`PeerReports::connected_elsewhere`]). A locked node uses the
//! reports to choose where to forward requests. Everything else is only displayed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use feed::{Changes, Changing};
use parking_lot::{Mutex, MutexGuard};
use types::{FeatureLevel, NodeId, Position, UnixMillis};
use wire::internal::{ControlCondition, KeeperReport};

/// A control node's report about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ControlStatus {
    /// The position up to which the node has applied the log.
    pub(crate) applied: Position,
    /// The highest feature level that the node supports.
    pub(crate) level: FeatureLevel,
    /// True if the node holds its keys.
    pub(crate) unlocked: bool,
    /// When the node's certificate expires.
    pub(crate) certificate_ends: Option<UnixMillis>,
}

/// The maximum number of tracked certificate expiry times, which matches the size of the acknowledgement table. For
/// further nodes, the expiry is shown as unknown.
const CERTIFICATES_MAX: usize = 100_000;
/// Remember at most this many control nodes, which is far more than a cluster has.
const CONTROLS_MAX: usize = 1000;

pub(crate) struct PeerReports {
    inner: Mutex<Inner>,
    /// A counter that is incremented whenever a control node reconnects or goes silent, as seen by this node or a peer.
    changed: Changing<u64>,
}

#[derive(Default)]
struct Inner {
    controls: BTreeMap<NodeId, LastReport>,
    /// For each connected control node, the peers from which it receives reports.
    peers: BTreeMap<NodeId, BTreeSet<NodeId>>,
    certificates: BTreeMap<NodeId, UnixMillis>,
    /// The reports of control nodes about their keepers, including this node's own.
    keepers: BTreeMap<NodeId, Arc<KeeperReport>>,
    /// The conditions of control nodes, including this node's own.
    conditions: BTreeMap<NodeId, ControlCondition>,
    /// Whether another control node has responded that this one is revoked.
    is_revoked: bool,
}

/// The last report of another control node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastReport {
    pub(crate) status: ControlStatus,
    /// The time of the report on the monotonic clock. For a silent node, it is the time at which its silence was
    /// noticed.
    pub(crate) at: Duration,
    pub(crate) is_connected: bool,
}

impl Default for PeerReports {
    fn default() -> Self {
        Self { inner: Mutex::default(), changed: Changing::new(0) }
    }
}

impl PeerReports {
    /// Records a control node's status and connected peers.
    pub(crate) fn record_report(
        &self,
        node: NodeId,
        status: ControlStatus,
        peers: impl Iterator<Item = NodeId>,
        at: Duration,
    ) {
        let peers: BTreeSet<NodeId> = peers.take(CONTROLS_MAX).collect();
        let mut inner = self.lock();
        if inner.controls.len() >= CONTROLS_MAX && !inner.controls.contains_key(&node) {
            return;
        }

        let before = inner.controls.insert(node, LastReport { status, at, is_connected: true });
        let have_peers_changed = inner.peers.get(&node) != Some(&peers);
        if have_peers_changed {
            inner.peers.insert(node, peers);
        }
        drop(inner);

        if have_peers_changed || before.is_none_or(|before| !before.is_connected) {
            self.notify_change();
        }
    }

    pub(crate) fn mark_silent(&self, node: NodeId, at: Duration) {
        let mut inner = self.lock();
        let Some(known) = inner.controls.get_mut(&node).filter(|known| known.is_connected) else { return };
        *known = LastReport { at, is_connected: false, ..*known };
        // Discard the silent node's list of connected peers, because it may have been partitioned from them too.
        inner.peers.remove(&node);
        drop(inner);
        self.notify_change();
    }

    /// Lists the control nodes from which this node currently receives reports.
    pub(crate) fn connected_peers(&self) -> Vec<NodeId> {
        self.lock().controls.iter().filter(|(_, known)| known.is_connected).map(|(node, _)| *node).collect()
    }

    /// Lists the control nodes that send no reports to this node (`own`), but are connected to one of its connected
    /// peers.
    pub(crate) fn connected_elsewhere(&self, own: NodeId) -> BTreeSet<NodeId> {
        let inner = self.lock();
        let is_connected_here = |node: &NodeId| inner.controls.get(node).is_some_and(|known| known.is_connected);
        inner.peers.values().flatten().copied().filter(|node| *node != own && !is_connected_here(node)).collect()
    }

    /// Subscribes to nodes reconnecting or going silent, here or at a peer.
    pub(crate) fn subscribe(&self) -> Changes<u64> {
        self.changed.changes()
    }

    /// Makes this node send its next report immediately.
    pub(crate) fn notify_change(&self) {
        self.changed.change(|version| *version = version.wrapping_add(1));
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.last_report(node).is_some_and(|known| known.is_connected)
    }

    pub(crate) fn last_report(&self, node: NodeId) -> Option<LastReport> {
        self.lock().controls.get(&node).copied()
    }

    /// Records when a node's certificate expires. If a later expiry is already recorded, it is kept, because a renewal
    /// only moves the expiry forward.
    pub(crate) fn record_certificate(&self, node: NodeId, expires: Option<UnixMillis>) {
        let Some(expires) = expires else { return };
        let mut inner = self.lock();
        if inner.certificates.len() < CERTIFICATES_MAX || inner.certificates.contains_key(&node) {
            let known = inner.certificates.entry(node).or_insert(expires);
            *known = expires.max(*known);
        }
    }

    /// Frees the entry of a node that has left.
    pub(crate) fn forget_certificate(&self, node: NodeId) {
        self.lock().certificates.remove(&node);
    }

    /// Returns when the last known certificate of a node expires.
    pub(crate) fn certificate_ends(&self, node: NodeId) -> Option<UnixMillis> {
        let inner = self.lock();
        let reported = inner.controls.get(&node).and_then(|known| known.status.certificate_ends);
        reported.or_else(|| inner.certificates.get(&node).copied())
    }

    /// Records a control node's keeper report. A downgraded node sends none, which clears its last one.
    pub(crate) fn record_keepers(&self, node: NodeId, report: Option<KeeperReport>) {
        let mut inner = self.lock();
        inner.keepers.remove(&node);
        if let Some(report) = report
            && inner.keepers.len() < CONTROLS_MAX
        {
            inner.keepers.insert(node, Arc::new(report));
        }
    }

    pub(crate) fn keepers(&self, node: NodeId) -> Option<Arc<KeeperReport>> {
        self.lock().keepers.get(&node).cloned()
    }

    pub(crate) fn record_condition(&self, node: NodeId, condition: Option<ControlCondition>) {
        let mut inner = self.lock();
        inner.conditions.remove(&node);
        if let Some(condition) = condition
            && inner.conditions.len() < CONTROLS_MAX
        {
            inner.conditions.insert(node, condition);
        }
    }

    pub(crate) fn condition(&self, node: NodeId) -> Option<ControlCondition> {
        self.lock().conditions.get(&node).cloned()
    }

    /// Returns another control node's connected peers, or `None` if this node currently receives no reports from it.
    pub(crate) fn peers_of(&self, node: NodeId) -> Option<BTreeSet<NodeId>> {
        self.lock().peers.get(&node).cloned()
    }

    pub(crate) fn record_own_revocation(&self) {
        self.lock().is_revoked = true;
    }

    /// Whether the peers report that this node (`own`) is not a member. A peer is believed only if it has applied
    /// entries beyond `last_log`, the end of this node's log. A peer that is further behind might not have learned yet
    /// that this node was added.
    pub(crate) fn is_dropped(&self, own: NodeId, last_log: u64) -> bool {
        let inner = self.lock();
        let newest = inner.conditions.values().max_by_key(|condition| condition.applied_index);
        inner.is_revoked
            || newest.is_some_and(|newest| newest.applied_index > last_log && !newest.members.contains(&own.get()))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}
