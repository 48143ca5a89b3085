//! Shares the acknowledgements of all edges among the control nodes.
//!
//! An edge follows one control node, and only that node receives its acknowledgements. A receipt must count all edges,
//! whichever node serves it. So each control node reports its own subscribers to the others ([`Reporter`]): first
//! all rows, then changes, at most every 100 ms. It merges the reports of the others into [`feed::Acks`]
//! ([`mod@listen`]). Receipts, the status of a secret and `status` are computed from that table, so they are
//! the same at every node, apart from these 100 ms and the time on the network.
//!
//! Nodes behind relays report only on demand. So each message also carries the position that its sender is waiting for.
//! While there is such a demand, messages are sent every few milliseconds.
//!
//! **Invariants**
//! 1. A node reports only its own subscribers. It never forwards reports, so they cannot loop.
//! 2. A node that is silent for [`SILENCE_MAX`] counts as gone. Its subscribers keep their last reported positions and
//!    age from then on. A receipt waits for them until they appear at another node or are ten minutes old.
//! 3. If this node gets no reports from a control node that one of its peers still reaches, no receipt completes. That
//!    control node is running, but its subscribers' positions are unknown ([`PeerReports::connected_elsewhere`]). A
//!    control node that no peer can reach delays nothing.
//! 4. A restarted node has lost its table, so it queries its peers for when they last saw each edge ([`mod@recall`]).
//!
//! **Concurrency**: one task listens to all other nodes, and each of them gets a stream of its own from this node.
//!
//! **Failure**: the table is in memory only. After any failure, a stream starts again with all rows, after a pause with
//! jitter.
//!
//! **Limitation**: reports are not relayed between nodes that cannot reach each other. A control node reports "pending"
//! until it can reach the other node and learn about its subscribers.

mod calls;
mod listen;
mod peer_reports;
mod recall;
mod reporter;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use feed::{Acks, LastSeen, Report};
use futures::future::BoxFuture;
use runtime::tls::ServerTls;
use seams::{Clock, DialError, RecvHalf};
use types::{FeatureLevel, NodeId, UnixMillis, to_millis};
use wire::internal;

pub(crate) use self::{
    listen::listen,
    peer_reports::{ControlStatus, PeerReports},
    recall::recall,
    reporter::Reporter,
};
use crate::core::Core;

/// A message has at most this many rows, which take about 64 KiB.
pub(crate) const ROWS_MAX: usize = 1000;
/// The minimum interval between two messages with changes.
const INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between two messages while a caller is waiting for a receipt.
const INTERVAL_IN_DEMAND: Duration = Duration::from_millis(3);
/// A message is sent this often even if nothing has changed.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A control node that is silent for this long counts as gone.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Calls to other control nodes.
pub(crate) trait PeerCalls: Send + Sync + 'static {
    /// Lists the other control nodes that are members and not revoked. This is called every second, so it must be
    /// cheap.
    fn other_members(&self) -> Vec<NodeId>;

    /// Opens the stream of reports about `node`'s subscribers.
    fn watermarks(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<Box<dyn RecvHalf<internal::WatermarksReply>>, DialError>>;

    /// Queries when `node` last saw these edges, at most [`ROWS_MAX`] of them. The response has one entry per edge, in
    /// the same order.
    fn query_last_seen(&self, node: NodeId, edges: Vec<NodeId>) -> BoxFuture<'_, Result<Vec<LastSeen>, DialError>>;
}

/// The state shared by the tasks that send reports to other control nodes and those that receive reports.
pub(crate) struct Exchange {
    pub(crate) node: NodeId,
    pub(crate) acks: Arc<Acks>,
    pub(crate) peer_reports: Arc<PeerReports>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Returns this node's report about itself.
    pub(crate) own: Box<dyn Fn() -> ControlStatus + Send + Sync>,
}

impl Exchange {
    pub(crate) fn new(core: &Arc<Core>, tls: ServerTls) -> Arc<Self> {
        let status_core = core.clone();
        let own = move || ControlStatus {
            applied: status_core.consensus.local_state().position(),
            level: status_core.level_max,
            unlocked: !crate::keys::is_locked(&status_core),
            // Read the expiry for each report, because certificates are renewed while the node runs.
            certificate_ends: Some(tls.own_certificate().not_after),
        };

        Arc::new(Self {
            node: core.node,
            acks: core.publisher.acks().clone(),
            peer_reports: core.peer_reports.clone(),
            clock: core.clock.clone(),
            own: Box::new(own),
        })
    }

    /// Builds a message with the rows of the acknowledgement table that changed after table version `after`. Also
    /// returns the highest table version in the message.
    fn build_report(&self, after: u64) -> (internal::WatermarksReply, u64) {
        let (reports, version) = self.acks.own_reports(after, ROWS_MAX);
        let own = (self.own)();

        let rows = reports.iter().map(|report| internal::Watermark {
            node: report.node.get(),
            durable: report.durable.map(Into::into),
            connected: report.connected,
            heard_ms_ago: to_millis(report.heard_ago),
            claimed_ms_ago: to_millis(report.claimed_ago),
            feature_level: report.level.get(),
            certificate_ends_ms: self.peer_reports.certificate_ends(report.node).map_or(0, UnixMillis::get),
            keepers: report.keepers.as_deref().cloned(),
            condition: report.condition.clone(),
            behind_relay: report.behind_relay,
            diverged: report.is_diverged,
            cloned_ms_ago: report.cloned_ago.map(to_millis),
        });

        let status = internal::ControlStanding {
            applied: Some(own.applied.into()),
            feature_level: own.level.get(),
            unlocked: own.unlocked,
            certificate_ends_ms: own.certificate_ends.map_or(0, UnixMillis::get),
            hears: self.peer_reports.connected_peers().into_iter().map(NodeId::get).collect(),
            keepers: self.peer_reports.keepers(self.node).as_deref().cloned(),
            condition: self.peer_reports.condition(self.node),
            wanted: Some(self.acks.wanted_here().into()),
        };
        (internal::WatermarksReply { rows: rows.collect(), standing: Some(status) }, version)
    }

    fn merge_report(&self, from: NodeId, reply: internal::WatermarksReply) {
        let reports: Vec<Report> = reply.rows.iter().map(parse_report).collect();
        for row in &reply.rows {
            self.peer_reports.record_certificate(NodeId::new(row.node), parse_expiry(row.certificate_ends_ms));
        }

        if let Some(reported) = reply.standing {
            let status = ControlStatus {
                applied: reported.applied.map(Into::into).unwrap_or_default(),
                level: FeatureLevel::new(reported.feature_level),
                unlocked: reported.unlocked,
                certificate_ends: parse_expiry(reported.certificate_ends_ms),
            };

            self.acks.want_for_other(reported.wanted.map(Into::into).unwrap_or_default());

            self.peer_reports.record_keepers(from, reported.keepers);
            self.peer_reports.record_condition(from, reported.condition);
            self.peer_reports.record_report(
                from,
                status,
                reported.hears.into_iter().map(NodeId::new),
                self.clock.monotonic(),
            );
        }

        self.acks.merge(from, &reports);
    }

    fn mark_silent(&self, from: NodeId) {
        self.acks.disconnect_reporter(from);
        self.peer_reports.mark_silent(from, self.clock.monotonic());
    }
}

fn parse_report(row: &internal::Watermark) -> Report {
    Report {
        node: NodeId::new(row.node),
        durable: row.durable.map(Into::into),
        connected: row.connected,
        heard_ago: Duration::from_millis(row.heard_ms_ago),
        claimed_ago: Duration::from_millis(row.claimed_ms_ago),
        behind_relay: row.behind_relay,
        is_diverged: row.diverged,
        cloned_ago: row.cloned_ms_ago.map(Duration::from_millis),
        level: FeatureLevel::new(row.feature_level),
        keepers: row.keepers.clone().map(Arc::new),
        condition: row.condition.clone(),
    }
}

fn parse_expiry(ms: u64) -> Option<UnixMillis> {
    (ms != 0).then(|| UnixMillis::new(ms))
}
