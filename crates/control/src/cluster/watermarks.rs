//! Makes the acknowledgements of all edges known at every control node.
//!
//! An edge follows one control node, and only that node receives its acknowledgements. A receipt must count all edges,
//! whichever node is asked for it. So each control node reports its own subscribers to the others ([`Reporter`]): first
//! all rows, then changes, at most every 100 ms. It merges the reports of the others into [`feed::Acks`]
//! ([`mod@listen`]). Receipts, the status of a secret, `status` and `fleet` are computed from that table, so they are
//! the same at every node, apart from these 100 ms and the time on the network.
//!
//! Nodes behind relays report only on demand. So each message also says which position its sender wants, and while such
//! a demand is answered, messages follow each other within milliseconds.
//!
//! **Invariants**
//! 1. A node reports only what its own subscribers told it. It passes no reports on, so they cannot circulate.
//! 2. A node that is silent for [`SILENCE_MAX`] counts as gone. Its subscribers keep their last reported positions and
//!    age from then on. A receipt waits for them until they appear at another node or are ten minutes old.
//! 3. If a node is silent here, but another control node hears it and is itself heard here, nothing counts as live
//!    everywhere. The silent node is running, and what its subscribers hold is unknown here
//!    ([`Standings::heard_elsewhere`]). A node that nobody hears delays nothing.
//! 4. A node that was just started has lost its own data, so it asks the others when they last saw each edge
//!    ([`mod@recall`]).
//!
//! **Concurrency**: one task listens to all other nodes, and each of them gets a stream of its own from this node.
//!
//! **Failure**: the table is in memory only. After any failure, a stream starts again with all rows, after a pause with
//! jitter.
//!
//! **Left out**: nodes do not relay reports between nodes that cannot reach each other. A control node that cannot
//! reach another one does not know about its subscribers, and reports "pending" until it does.

mod calls;
mod listen;
mod recall;
mod service;
mod standings;
mod tell;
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
    recall::recall,
    service::PeersService,
    standings::{Standing, Standings},
    tell::Reporter,
};
use crate::core::Core;

/// A message has at most this many rows, which take about 64 KiB.
const ROWS_MAX: usize = 1000;
/// Two messages with changes are at least this far apart.
const INTERVAL: Duration = Duration::from_millis(100);
/// The same while a receipt waits.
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

    /// Asks `node` when it last saw these edges, at most [`ROWS_MAX`] of them. The response has one entry for each
    /// edge, in the same order.
    fn ask_last_seen(&self, node: NodeId, edges: Vec<NodeId>) -> BoxFuture<'_, Result<Vec<LastSeen>, DialError>>;
}

/// The data that both sides of the exchange use.
pub(crate) struct Exchange {
    pub(crate) node: NodeId,
    pub(crate) acks: Arc<Acks>,
    pub(crate) standings: Arc<Standings>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Returns this node's report about itself.
    pub(crate) own: Box<dyn Fn() -> Standing + Send + Sync>,
}

impl Exchange {
    pub(crate) fn new(core: &Arc<Core>, tls: ServerTls) -> Arc<Self> {
        let standing = core.clone();
        let own = move || Standing {
            applied: standing.consensus.local_state().position(),
            level: standing.level_max,
            unlocked: !crate::keys::is_locked(&standing),
            // Read this each time, because certificates are renewed while the node runs.
            certificate_ends: Some(tls.own_certificate().not_after),
        };
        Arc::new(Self {
            node: core.node,
            acks: core.publisher.acks().clone(),
            standings: core.standings.clone(),
            clock: core.clock.clone(),
            own: Box::new(own),
        })
    }

    /// Builds a message from what this node's subscribers have reported after version `after`. Also returns the version
    /// up to which it goes.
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
            certificate_ends_ms: self.standings.certificate_ends(report.node).map_or(0, UnixMillis::get),
            keepers: report.keepers.as_deref().cloned(),
            condition: report.condition.clone(),
            behind_relay: report.behind_relay,
            diverged: report.is_diverged,
            cloned_ms_ago: report.cloned_ago.map(to_millis),
        });
        let standing = internal::ControlStanding {
            applied: Some(own.applied.into()),
            feature_level: own.level.get(),
            unlocked: own.unlocked,
            certificate_ends_ms: own.certificate_ends.map_or(0, UnixMillis::get),
            hears: self.standings.hears().into_iter().map(NodeId::get).collect(),
            keepers: self.standings.keepers(self.node).as_deref().cloned(),
            condition: self.standings.condition(self.node),
            wanted: Some(self.acks.wanted_here().into()),
        };
        (internal::WatermarksReply { rows: rows.collect(), standing: Some(standing) }, version)
    }

    fn merge_report(&self, from: NodeId, reply: internal::WatermarksReply) {
        let reports: Vec<Report> = reply.rows.iter().map(parse_report).collect();
        for row in &reply.rows {
            self.standings.record_certificate(NodeId::new(row.node), parse_expiry(row.certificate_ends_ms));
        }
        if let Some(told) = reply.standing {
            let standing = Standing {
                applied: told.applied.map(Into::into).unwrap_or_default(),
                level: FeatureLevel::new(told.feature_level),
                unlocked: told.unlocked,
                certificate_ends: parse_expiry(told.certificate_ends_ms),
            };
            match told.wanted {
                Some(wanted) => self.acks.want_for_other(wanted.into()),
                // An older control node cannot say which receipts it waits for, so it may be any.
                None => self.acks.want_sparingly(standing.applied),
            }
            self.standings.record_keepers(from, told.keepers);
            self.standings.record_condition(from, told.condition);
            self.standings.record_report(
                from,
                standing,
                told.hears.into_iter().map(NodeId::new),
                self.clock.monotonic(),
            );
        }
        self.acks.merge(from, &reports);
    }

    fn mark_silent(&self, from: NodeId) {
        self.acks.disconnect_reporter(from);
        self.standings.mark_silent(from, self.clock.monotonic());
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
