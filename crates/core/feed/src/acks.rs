//! The acknowledgement table: the positions that edges have reported as durable. Receipts are computed from it.
//!
//! There is one row per node. It records the node's durable position, when the node was last seen, and which of its
//! streams is current. A receipt such as "version 7 is live on 2 of 2 edges" is a count over the rows. Each
//! acknowledgement wakes the callers that wait for a receipt. Control nodes exchange reports about their own
//! subscribers ([`Acks::own_reports`], [`Acks::merge`]), so they all reach the same count. A node behind a relay
//! updates its row with signed reports (`relayed.rs`). Nodes report every change only on demand (`demand.rs`).
//!
//! **Invariants**
//! 1. A row has the position reported by the node's newest stream, on any control node. So an edge that lost its disk
//!    counts as behind as soon as it reports that, and an edge that switches control nodes is counted once.
//! 2. The table has at most `nodes_max` rows, unless more nodes than that have an open stream. If it is full, a new
//!    node evicts the least recently seen node without a stream. A row has at most one report from each control node.
//! 3. A report from another control node stays valid when that node disconnects, and ages from then on.
//! 4. A process that has just started treats every node as just seen ([`Acks::expect_nodes`]), until the node connects,
//!    an older process reports when it was last seen ([`Acks::record_last_seen`]), or it has been absent for
//!    `active_for`. So a receipt never omits an edge only because this process has not seen it yet.
//!
//! **Concurrency**: one short lock, never held across an await.

mod clones;
mod demand;
mod diverged;
mod moment;
mod relayed;
mod row;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use seams::{Clock, Entropy};
use tokio::sync::Notify;
use types::{FeatureLevel, NodeId, Position};
use wire::internal::{BehindRelay, KeeperReport, NodeCondition, StreamIds};

pub(crate) use self::relayed::{Carrier, RelayedReport};
use self::{
    demand::Demand,
    moment::{Moment, ago, since, to_moment},
    row::{LocalStream, NodeReports, ReceivedCondition, StreamReport},
};
use crate::{
    changes::{Changes, Changing},
    reports::{Collector, EARLIER_STREAMS_MAX, ReportRole, VerifyReport, truncate_condition, truncate_keepers},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcksOptions {
    /// The maximum number of rows. When the table is full, a new node replaces the row of a disconnected node.
    pub nodes_max: usize,
    /// How long a node without a stream stays active after it was last seen. Receipts wait for active nodes.
    pub active_for: Duration,
}

impl Default for AcksOptions {
    /// Allows 100,000 nodes, and keeps a disconnected node active for ten minutes. A secret's status uses the same
    /// period.
    fn default() -> Self {
        Self { nodes_max: 100_000, active_for: Duration::from_secs(600) }
    }
}

/// The result of a receipt: the change is live on `live` of `of` edges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// The active nodes on which the position is durable.
    pub live: usize,
    /// The active nodes: those that have a stream or were seen recently.
    pub of: usize,
}

impl Liveness {
    /// Whether there is at least one active node, and all active nodes have the position.
    pub const fn is_complete(self) -> bool {
        self.of > 0 && self.live == self.of
    }
}

/// The control node to which a node is connected, directly or through relays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// The stream is open at this process.
    Here,
    /// The stream is open at another control node, which has reported it.
    Node(NodeId),
    /// No open stream is known.
    Nowhere,
}

/// A copy of one node's row, for status pages and receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckRow {
    pub node: NodeId,
    /// `None` if the node holds no state yet.
    pub durable: Option<Position>,
    /// Whether the node may be on a fork: its chain hash contradicted this node's, or it last replicated from a control
    /// node whose state has diverged.
    pub is_diverged: bool,
    /// Whether several machines use this node's identity. If so, `durable` is `None`.
    pub is_cloned: bool,
    pub via: Via,
    /// The relay that the node replicates from, or did when last seen. Nodes behind relays report rarely, so `durable`
    /// may then be out of date.
    pub relay: Option<NodeId>,
    /// Whether the node has an open stream anywhere.
    pub connected: bool,
    /// Whether receipts wait for this node, provided that the registry lists it as an edge that is not revoked.
    pub active: bool,
    /// The time since the node was last seen: zero while it has a stream, `None` if it was never seen.
    pub unseen_for: Option<Duration>,
    /// The highest feature level that the node supports.
    pub level: FeatureLevel,
}

/// A report from one control node to another about one of its own subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub node: NodeId,
    /// The position last acknowledged on the subscriber's newest stream, if any.
    pub durable: Option<Position>,
    /// Whether the subscriber may be on a fork, as in [`AckRow::is_diverged`].
    pub is_diverged: bool,
    /// The time since several machines were last proven to share this identity. `None` without recent evidence.
    pub cloned_ago: Option<Duration>,
    /// Whether the subscriber's newest stream is open.
    pub connected: bool,
    /// The time since the subscriber's last message.
    pub heard_ago: Duration,
    /// The time since the subscriber's newest stream began.
    pub claimed_ago: Duration,
    /// The relay that the subscriber replicates from. `None` if it is connected directly to the control node.
    pub behind_relay: Option<BehindRelay>,
    /// The highest feature level that the subscriber supports.
    pub level: FeatureLevel,
    /// The last keeper report on the subscriber's newest stream.
    pub keepers: Option<Arc<KeeperReport>>,
    pub condition: Option<NodeCondition>,
}

/// The time since a node was last seen, as one process knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastSeen {
    /// `None` if this process never saw the node.
    pub ago: Option<Duration>,
    /// Whether the node may have been seen more recently, before this process started.
    pub unsure: bool,
}

#[derive(Default)]
struct Inner {
    rows: BTreeMap<NodeId, NodeReports>,
    streams: u64,
    /// Counts the changes to the rows of this node's own subscribers. Each change gets the next number as its version.
    version: u64,
    /// This node's own subscribers, by the version of their last change.
    changes: BTreeMap<u64, NodeId>,
    /// The number of nodes that are connected to this process through relays.
    relayed_here: usize,
    demand: Demand,
    /// The node that [`Acks::find_behind`] found last.
    last_behind: NodeId,
    /// The control nodes whose state differs from ours.
    distrusted: BTreeSet<NodeId>,
}

impl Inner {
    /// Returns the row of a node. If the node is new and the table is full, another row is dropped first.
    fn row(&mut self, node: NodeId, nodes_max: usize) -> &mut NodeReports {
        if !self.rows.contains_key(&node) && self.rows.len() >= nodes_max {
            let idle = self.rows.iter().filter(|(_, row)| row.via() == Via::Nowhere);
            if let Some(oldest) = idle.min_by_key(|(_, row)| row.last_seen_or_expected()).map(|(node, _)| *node) {
                self.remove(oldest);
            }
        }

        self.rows.entry(node).or_default()
    }

    /// Returns the row of the node that holds `claim`. Returns `None` if the node has since opened a newer stream.
    fn claimed_row(&mut self, claim: &StreamClaim) -> Option<&mut NodeReports> {
        self.rows.get_mut(&claim.node).filter(|row| row.own.as_ref().is_some_and(|own| own.number == claim.stream))
    }

    fn remove(&mut self, node: NodeId) -> Option<NodeReports> {
        let row = self.rows.remove(&node)?;
        self.changes.remove(&row.version);
        self.relayed_here -= usize::from(row.is_relayed_here());
        Some(row)
    }

    /// Bumps a row's version after a local change, so that the row is sent to the other control nodes.
    fn touch(&mut self, node: NodeId) {
        self.version += 1;
        if let Some(row) = self.rows.get_mut(&node) {
            self.changes.remove(&row.version);
            row.version = self.version;
            self.changes.insert(self.version, node);
        }
    }
}

/// The acknowledgement table: the position that each node has reported as durable. All streams of a process share it.
pub struct Acks {
    options: AcksOptions,
    clock: Arc<dyn Clock>,
    inner: Mutex<Inner>,
    changed: Changing<u64>,
    /// Signals that the row of one of this process's subscribers has changed, and must be sent to the other control
    /// nodes.
    own_changed: Changing<u64>,
    demand_changed: Changing<()>,
    report_role: OnceLock<ReportRole>,
}

/// A stream's exclusive right to update its node's row. Dropping it marks the node as not connected here.
pub struct StreamClaim {
    acks: Arc<Acks>,
    pub(crate) node: NodeId,
    stream: u64,
    superseded: Arc<Notify>,
}

impl Acks {
    pub fn new(options: AcksOptions, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            options,
            clock,
            inner: Mutex::default(),
            changed: Changing::new(0),
            own_changed: Changing::new(0),
            demand_changed: Changing::new(()),
            report_role: OnceLock::new(),
        })
    }

    /// Configures the table for a control node, which requests and records signed reports from the nodes behind its
    /// relays. Call it once, before the first stream.
    pub fn accept_reports(&self, entropy: Arc<dyn Entropy>, verify: VerifyReport) {
        metrics::counter!("cinnabar_feed_reports_refused_total").increment(0);
        self.report_role.get_or_init(|| ReportRole::Control { entropy, verify });
    }

    /// Configures the table for a relay, which collects its subscribers' signed reports for
    /// [`Reporter::passing`](crate::Reporter::passing). Call it once, before the first stream.
    pub fn pass_reports(&self, verify: VerifyReport) {
        metrics::counter!("cinnabar_feed_reports_refused_total").increment(0);
        self.report_role.get_or_init(|| ReportRole::Relay(Collector::new(verify)));
    }

    pub(crate) fn report_role(&self) -> Option<&ReportRole> {
        self.report_role.get()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// Counts the nodes on which `position` is durable. `include` selects the relevant nodes, such as edges that are
    /// not revoked.
    pub fn count_live(&self, position: Position, include: impl Fn(NodeId) -> bool) -> Liveness {
        let now = self.now();
        let inner = self.lock();

        let mut liveness = Liveness::default();
        for (node, row) in &inner.rows {
            if self.is_active(row, now) && include(*node) {
                liveness.live += usize::from(row.confirmed_position(now) >= Some(position));
                liveness.of += 1;
            }
        }
        liveness
    }

    /// Treats nodes that have not connected since this process started as just seen. Their positions are unknown, so no
    /// change is live everywhere until they have connected or have been absent for `active_for`.
    pub fn expect_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let now = self.now();
        let mut inner = self.lock();

        for node in nodes {
            let row = inner.row(node, self.options.nodes_max);
            if row.last_message_at().is_none() {
                row.expected = Some(now);
            }
        }
    }

    /// Returns the nodes that this process has not seen yet, but assumes to be active because it started only recently.
    pub fn expected(&self) -> Vec<NodeId> {
        let now = self.now();
        let inner = self.lock();
        let expected = inner.rows.iter().filter(|(_, row)| row.is_expected(now, self.options.active_for));
        expected.map(|(node, _)| *node).collect()
    }

    /// Returns when each node was last seen, for another process that has just started.
    pub fn list_last_seen(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<LastSeen> {
        let now = self.now();
        let inner = self.lock();

        let last_seen = |node: NodeId| {
            let row = inner.rows.get(&node);
            let unsure = row.is_some_and(|row| row.is_expected(now, self.options.active_for));
            LastSeen { ago: row.and_then(|row| unseen_for(row, now)), unsure }
        };
        nodes.into_iter().map(last_seen).collect()
    }

    /// Records when a control node with a longer uptime last saw `node`; `None` means never. This replaces the
    /// assumption of [`Acks::expect_nodes`] that the node was just seen.
    pub fn record_last_seen(&self, node: NodeId, unseen_for: Option<Duration>) {
        let now = self.now();
        if let Some(row) = self.lock().rows.get_mut(&node) {
            row.recalled = row.recalled.max(unseen_for.map(|unseen| ago(now, unseen)));
            row.expected = None;
        }
        self.wake_waiters();
    }

    /// Requests acknowledgements, and waits until there is an active node and all active nodes have `position`. The
    /// caller sets the deadline. Safe to cancel.
    pub async fn wait_live(&self, position: Position, include: impl Fn(NodeId) -> bool) -> Liveness {
        let mut changed = self.changed.changes();
        loop {
            changed.read_latest();
            let live = self.count_live(position, &include);
            if live.is_complete() {
                return live;
            }

            self.want(position);
            if live.of == 0 {
                changed.changed().await;
            }
            self.wait_for_rows(|node, row, now| self.is_behind(row, position, now) && include(node)).await;
        }
    }

    /// Scans the table once, and waits at each row until `is_pending` is false for it. The scan never restarts, so the
    /// total cost is linear in the number of acknowledgements, whatever their order.
    async fn wait_for_rows(&self, is_pending: impl Fn(NodeId, &NodeReports, Moment) -> bool) {
        let find_from = |first: NodeId| {
            let now = self.now();
            self.lock().rows.range(first..).find(|(node, row)| is_pending(**node, row, now)).map(|(node, _)| *node)
        };

        let mut changed = self.changed.changes();
        let mut first = NodeId::new(0);
        while let Some(node) = find_from(first) {
            first = node;
            changed.changed().await;
        }
    }

    /// Returns an active node on which `position` is not durable. The search starts at the node that the previous call
    /// returned, because that node is usually still behind.
    pub fn find_behind(&self, position: Position, include: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let now = self.now();
        let mut inner = self.lock();

        let mut rows = inner.rows.range(inner.last_behind..).chain(inner.rows.range(..inner.last_behind));
        let node =
            rows.find(|(node, row)| self.is_behind(row, position, now) && include(**node)).map(|(node, _)| *node)?;
        inner.last_behind = node;
        Some(node)
    }

    fn is_behind(&self, row: &NodeReports, position: Position, now: Moment) -> bool {
        row.confirmed_position(now) < Some(position) && self.is_active(row, now)
    }

    /// Returns all rows, in the order of node ids.
    pub fn rows(&self) -> Vec<AckRow> {
        let now = self.now();
        self.lock().rows.iter().map(|(node, row)| self.describe_row(*node, row, now)).collect()
    }

    /// Returns the row of one node, or none if the node was neither seen nor expected.
    pub fn row(&self, node: NodeId) -> Option<AckRow> {
        let now = self.now();
        self.lock().rows.get(&node).map(|row| self.describe_row(node, row, now))
    }

    /// Returns the last keeper report on a node's current stream.
    pub fn keepers(&self, node: NodeId) -> Option<Arc<KeeperReport>> {
        self.lock().rows.get(&node)?.newest()?.1.keepers.clone()
    }

    /// Returns the last machine condition reported on a node's current stream.
    pub fn condition(&self, node: NodeId) -> Option<NodeCondition> {
        let now = self.now();
        self.lock().rows.get(&node)?.newest()?.1.condition_at(now)
    }

    fn describe_row(&self, node: NodeId, row: &NodeReports, now: Moment) -> AckRow {
        let via = row.via();
        AckRow {
            node,
            durable: row.confirmed_position(now),
            is_diverged: row.is_diverged,
            is_cloned: row.clones.find_proof_age(now).is_some(),
            via,
            relay: row.newest().and_then(|(_, last)| last.signed).map(|signed| signed.relay),
            connected: via != Via::Nowhere,
            active: self.is_active(row, now),
            unseen_for: unseen_for(row, now),
            level: row.level(),
        }
    }

    /// Removes the row of a node that has left the registry, and closes its local stream.
    pub fn forget(&self, node: NodeId) {
        if let Some(row) = self.lock().remove(node) {
            row.supersede();
        }
        self.wake_waiters();
    }

    /// Returns up to `limit` reports about this process's own subscribers that changed since version `after` (0 for
    /// all), oldest first, and the version to pass in the next call.
    pub fn own_reports(&self, after: u64, limit: usize) -> (Vec<Report>, u64) {
        let now = self.now();
        let inner = self.lock();
        let changed = inner.changes.range(after.saturating_add(1)..).take(limit);

        let mut reports = Vec::new();
        let mut version = after;
        for (changed, node) in changed {
            version = *changed;
            reports.extend(inner.rows.get(node).and_then(|row| row.report_own(*node, now)));
        }
        (reports, version)
    }

    /// Returns a receiver that wakes whenever [`Acks::own_reports`] has something new.
    pub fn subscribe_own(&self) -> Changes<u64> {
        self.own_changed.changes()
    }

    /// Merges another control node's reports about its subscribers. Raises an alert if a node has live streams on both
    /// control nodes, since two machines then share an identity.
    pub fn merge(&self, reporter: NodeId, reports: &[Report]) {
        let now = self.now();
        let mut inner = self.lock();

        let mut duplicates = Vec::new();
        let is_distrusted = inner.distrusted.contains(&reporter);
        for report in reports {
            let row = inner.row(report.node, self.options.nodes_max);
            if row.merge(reporter, report, now) {
                duplicates.push(report.node);
            }
            if is_distrusted {
                row.discard_position_from(reporter);
            }
        }
        drop(inner);

        for node in duplicates {
            raise_duplicate_alert(node);
        }
        if !reports.is_empty() {
            self.wake_waiters();
        }
    }

    /// Marks another control node as disconnected. Its reports stay, but its subscribers no longer count as connected.
    pub fn disconnect_reporter(&self, reporter: NodeId) {
        let now = self.now();
        let mut changed = false;
        for row in self.lock().rows.values_mut() {
            changed |= row.disconnect_reporter(reporter, now);
        }

        if changed {
            self.wake_waiters();
        }
    }

    /// Registers a node's new stream. Its position counts only after `StreamClaim::present`, once the node's history
    /// has been compared with ours. Returns true if this evicted another local stream of the node, in which case the
    /// caller raises an alert.
    pub fn claim(self: &Arc<Self>, node: NodeId, level: FeatureLevel) -> (StreamClaim, bool) {
        self.claim_with_ids(node, level, None)
    }

    /// Like [`Acks::claim`], but also takes the ids of the node's current and earlier streams. Evicting one of the
    /// earlier streams is an ordinary reconnect, and is not reported as a duplicate identity.
    pub(crate) fn claim_with_ids(
        self: &Arc<Self>,
        node: NodeId,
        level: FeatureLevel,
        ids: Option<&StreamIds>,
    ) -> (StreamClaim, bool) {
        let now = self.now();
        let mut inner = self.lock();
        inner.streams += 1;
        let stream = inner.streams;
        let superseded = Arc::new(Notify::new());
        let last =
            StreamReport { connected: true, last_message_at: now, claimed_at: now, level, ..StreamReport::default() };

        // Evict the node's previous stream, if any.
        let row = inner.row(node, self.options.nodes_max);
        row.supersede();
        let was_abandoned =
            |own: &LocalStream| own.ids.as_ref().zip(ids).is_some_and(|(own, ids)| ids.earlier.contains(&own.id));
        let duplicate = row.own.as_ref().is_some_and(|own| own.last.connected && !was_abandoned(own));
        if duplicate {
            row.clones.record_eviction(now);
        }

        let ids = ids.map(|ids| StreamIds {
            id: ids.id,
            earlier: ids.earlier.iter().copied().take(EARLIER_STREAMS_MAX).collect(),
        });
        row.own = Some(LocalStream { last, number: stream, ids, superseded: superseded.clone() });
        inner.touch(node);
        drop(inner);

        self.wake_reporters();
        (StreamClaim { acks: self.clone(), node, stream, superseded }, duplicate)
    }

    /// Whether the node has already replaced `stream` with a newer stream. The hello message of the old stream may
    /// arrive late, and must not evict the newer stream.
    pub(crate) fn is_abandoned(&self, node: NodeId, stream: &StreamIds) -> bool {
        let inner = self.lock();
        let current = inner.rows.get(&node).and_then(|row| row.own.as_ref()).filter(|own| own.last.connected);
        current.and_then(|own| own.ids.as_ref()).is_some_and(|current| current.earlier.contains(&stream.id))
    }

    #[cfg(test)]
    pub(crate) fn has_raised_alert(&self, node: NodeId) -> bool {
        self.lock().rows.get(&node).is_some_and(|row| row.alerted_at.is_some())
    }

    fn is_active(&self, row: &NodeReports, now: Moment) -> bool {
        row.is_active(now, self.options.active_for)
    }

    fn now(&self) -> Moment {
        to_moment(self.clock.monotonic())
    }

    fn wake_waiters(&self) {
        self.changed.change(|version| *version = version.wrapping_add(1));
    }

    fn wake_reporters(&self) {
        self.own_changed.change(|version| *version = version.wrapping_add(1));
        self.wake_waiters();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl StreamClaim {
    /// Records the position that the node holds. It counts as durable only if it is published to readers.
    ///
    /// If the node previously acknowledged a higher position, returns the higher position. The node's disk was then
    /// lost or restored from a copy, or the node lied. The caller raises an alert, but the node may still catch up.
    pub(crate) fn present(&self, held: Option<Position>, is_published: bool) -> Option<Position> {
        let mut inner = self.acks.lock();
        let Some(NodeReports { own: Some(own), highest, is_diverged, .. }) = inner.claimed_row(self) else {
            return None;
        };

        let went_back_from = highest.filter(|highest| held < Some(*highest));
        if is_published {
            *is_diverged = false;
            *highest = held.max(*highest);
            own.last.durable = own.last.durable.max(held);
            inner.touch(self.node);
        }
        drop(inner);

        self.acks.wake_reporters();
        went_back_from
    }

    /// Records a position as durable. Returns false if the node has a newer stream; this one must then close.
    pub fn acknowledge(&self, durable: Position, level: FeatureLevel) -> bool {
        let now = self.acks.now();
        let mut inner = self.acks.lock();
        let Some(NodeReports { own: Some(own), highest, is_diverged, .. }) = inner.claimed_row(self) else {
            return false;
        };

        own.last.durable = own.last.durable.max(Some(durable));
        own.last.last_message_at = now;
        own.last.level = level;
        *is_diverged = false;
        *highest = Some(durable).max(*highest);
        inner.touch(self.node);
        drop(inner);

        self.acks.wake_reporters();
        true
    }

    /// Records the node's keeper report. It is truncated, because it is sent to the other control nodes with each
    /// acknowledgement.
    pub fn report_keepers(&self, report: KeeperReport) {
        self.change_report(|last| last.keepers = Some(Arc::new(truncate_keepers(report))));
    }

    /// Records the condition of the node's machine.
    pub fn report_condition(&self, condition: NodeCondition) {
        let now = self.acks.now();
        self.change_report(|last| {
            last.condition = Some(ReceivedCondition { condition: truncate_condition(condition), arrived: now });
        });
    }

    fn change_report(&self, change: impl FnOnce(&mut StreamReport)) {
        let mut inner = self.acks.lock();
        let Some(NodeReports { own: Some(own), .. }) = inner.claimed_row(self) else { return };
        change(&mut own.last);
        inner.touch(self.node);
        drop(inner);

        self.acks.wake_reporters();
    }

    /// Whether this is still the node's newest stream.
    pub(crate) fn is_newest(&self) -> bool {
        self.acks.lock().claimed_row(self).is_some()
    }

    /// Completes when the node has opened a newer stream. Safe to cancel.
    pub(crate) async fn superseded(&self) {
        while self.is_newest() {
            self.superseded.notified().await;
        }
    }
}

impl Drop for StreamClaim {
    fn drop(&mut self) {
        let now = self.acks.now();
        let mut inner = self.acks.lock();
        if let Some(NodeReports { own: Some(own), .. }) = inner.claimed_row(self) {
            own.last.connected = false;
            own.last.last_message_at = now;
            inner.touch(self.node);
        }
        drop(inner);

        self.acks.wake_reporters();
    }
}

fn raise_duplicate_alert(node: NodeId) {
    metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(1);
    tracing::error!(
        %node,
        "one node id is connected twice: two machines share an identity. Revoke it with `cinnabar node revoke`, \
         then rejoin both machines under new names"
    );
}

pub(crate) fn raise_went_back_alert(node: NodeId, acknowledged: Position, held: Option<Position>) {
    metrics::counter!("cinnabar_feed_went_back_total").increment(1);
    tracing::error!(%node, %acknowledged, presents = ?held.map(|position| position.to_string()),
        "an edge presents less data than it previously acknowledged: its disk was lost or restored from an old copy");
}

/// Returns the time since a node was last seen, which is zero while it has a stream.
fn unseen_for(row: &NodeReports, now: Moment) -> Option<Duration> {
    if row.via() == Via::Nowhere { row.last_seen().map(|seen| since(now, seen)) } else { Some(Duration::ZERO) }
}

#[cfg(test)]
mod tests;
