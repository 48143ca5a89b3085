//! Reports of the other control nodes about themselves, the nodes that each of them hears, and the expiry of each
//! node's certificate.
//!
//! The nodes that others hear decide whether a receipt is complete ([`Standings::heard_elsewhere`]). A locked node uses
//! the reports to choose where to hand over requests. Everything else is only shown to people.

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
pub(crate) struct Standing {
    /// The position up to which it has applied the log.
    pub(crate) applied: Position,
    /// The highest feature level that it supports.
    pub(crate) level: FeatureLevel,
    /// True if it holds its keys.
    pub(crate) unlocked: bool,
    /// The time at which its certificate expires.
    pub(crate) certificate_ends: Option<UnixMillis>,
}

/// Remember the certificates of at most this many nodes, as many as there are rows of acknowledgements. Others are
/// shown as unknown.
const CERTIFICATES_MAX: usize = 100_000;
/// Remember at most this many control nodes, which is far more than a cluster has.
const CONTROLS_MAX: usize = 1000;

pub(crate) struct Standings {
    inner: Mutex<Inner>,
    /// This changes whenever a node is heard again or falls silent, here or elsewhere.
    changed: Changing<u64>,
}

#[derive(Default)]
struct Inner {
    controls: BTreeMap<NodeId, LastReport>,
    /// For each control node that is heard here, the nodes that it hears.
    hears: BTreeMap<NodeId, BTreeSet<NodeId>>,
    certificates: BTreeMap<NodeId, UnixMillis>,
    /// The reports of control nodes about their keepers, including this node's own.
    keepers: BTreeMap<NodeId, Arc<KeeperReport>>,
    /// The same for their conditions.
    conditions: BTreeMap<NodeId, ControlCondition>,
    /// True once another control node has answered that this one is revoked.
    is_revoked: bool,
}

/// The last report of another control node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastReport {
    pub(crate) standing: Standing,
    /// The time of the report on the monotonic clock. For a silent node, it is the time at which its silence was
    /// noticed.
    pub(crate) at: Duration,
    /// True if the node is heard now.
    pub(crate) now: bool,
}

impl Default for Standings {
    fn default() -> Self {
        Self { inner: Mutex::default(), changed: Changing::new(0) }
    }
}

impl Standings {
    /// Records a control node's report about itself, and the nodes that it hears.
    pub(crate) fn record_report(
        &self,
        node: NodeId,
        standing: Standing,
        hears: impl Iterator<Item = NodeId>,
        at: Duration,
    ) {
        let hears: BTreeSet<NodeId> = hears.take(CONTROLS_MAX).collect();
        let mut inner = self.lock();
        if inner.controls.len() >= CONTROLS_MAX && !inner.controls.contains_key(&node) {
            return;
        }
        let before = inner.controls.insert(node, LastReport { standing, at, now: true });
        let others = inner.hears.get(&node) != Some(&hears);
        if others {
            inner.hears.insert(node, hears);
        }
        drop(inner);
        if others || before.is_none_or(|before| !before.now) {
            self.notify_change();
        }
    }

    pub(crate) fn mark_silent(&self, node: NodeId, at: Duration) {
        let mut inner = self.lock();
        let Some(known) = inner.controls.get_mut(&node).filter(|known| known.now) else { return };
        *known = LastReport { at, now: false, ..*known };
        // Forget which nodes it hears, because it may be the one that is cut off.
        inner.hears.remove(&node);
        drop(inner);
        self.notify_change();
    }

    /// Lists the control nodes that are heard now.
    pub(crate) fn hears(&self) -> Vec<NodeId> {
        self.lock().controls.iter().filter(|(_, known)| known.now).map(|(node, _)| *node).collect()
    }

    /// Lists the nodes that are silent at the node `own`, but heard by a control node that `own` hears.
    pub(crate) fn heard_elsewhere(&self, own: NodeId) -> BTreeSet<NodeId> {
        let inner = self.lock();
        let here = |node: &NodeId| inner.controls.get(node).is_some_and(|known| known.now);
        inner.hears.values().flatten().copied().filter(|node| *node != own && !here(node)).collect()
    }

    /// Lets a caller wait until a node is heard again or falls silent, here or elsewhere.
    pub(crate) fn subscribe(&self) -> Changes<u64> {
        self.changed.changes()
    }

    /// Makes this node send its next report at once.
    pub(crate) fn notify_change(&self) {
        self.changed.change(|version| *version = version.wrapping_add(1));
    }

    pub(crate) fn is_heard(&self, node: NodeId) -> bool {
        self.last_report(node).is_some_and(|known| known.now)
    }

    pub(crate) fn last_report(&self, node: NodeId) -> Option<LastReport> {
        self.lock().controls.get(&node).copied()
    }

    /// Records when a node's certificate expires. The latest time counts, because a renewal only ever extends it.
    pub(crate) fn record_certificate(&self, node: NodeId, ends: Option<UnixMillis>) {
        let Some(ends) = ends else { return };
        let mut inner = self.lock();
        if inner.certificates.len() < CERTIFICATES_MAX || inner.certificates.contains_key(&node) {
            let known = inner.certificates.entry(node).or_insert(ends);
            *known = ends.max(*known);
        }
    }

    /// Makes room for other nodes, after this one has left.
    pub(crate) fn forget_certificate(&self, node: NodeId) {
        self.lock().certificates.remove(&node);
    }

    /// Returns when the last known certificate of a node expires.
    pub(crate) fn certificate_ends(&self, node: NodeId) -> Option<UnixMillis> {
        let inner = self.lock();
        let told = inner.controls.get(&node).and_then(|known| known.standing.certificate_ends);
        told.or_else(|| inner.certificates.get(&node).copied())
    }

    /// Records a control node's report about its keepers. A node that went back to an older program sends none, and its
    /// last one is void.
    pub(crate) fn record_keepers(&self, node: NodeId, report: Option<KeeperReport>) {
        let mut inner = self.lock();
        inner.keepers.remove(&node);
        if let Some(report) = report.filter(|_| inner.keepers.len() < CONTROLS_MAX) {
            inner.keepers.insert(node, Arc::new(report));
        }
    }

    pub(crate) fn keepers(&self, node: NodeId) -> Option<Arc<KeeperReport>> {
        self.lock().keepers.get(&node).cloned()
    }

    /// Records a control node's condition. An older program sends none.
    pub(crate) fn record_condition(&self, node: NodeId, condition: Option<ControlCondition>) {
        let mut inner = self.lock();
        inner.conditions.remove(&node);
        if let Some(condition) = condition.filter(|_| inner.conditions.len() < CONTROLS_MAX) {
            inner.conditions.insert(node, condition);
        }
    }

    pub(crate) fn condition(&self, node: NodeId) -> Option<ControlCondition> {
        self.lock().conditions.get(&node).cloned()
    }

    /// Returns the nodes that another control node hears, or none if that node is silent here.
    pub(crate) fn heard_by(&self, node: NodeId) -> Option<BTreeSet<NodeId>> {
        self.lock().hears.get(&node).cloned()
    }

    pub(crate) fn record_own_revocation(&self) {
        self.lock().is_revoked = true;
    }

    /// Returns true if others have said that the node `own` is no member. Only the word of a node that is past
    /// `last_log`, the end of the log here, counts: any other may not have heard yet that `own` was added.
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
