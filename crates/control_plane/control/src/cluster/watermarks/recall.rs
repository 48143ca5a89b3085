//! After a restart, queries the other control nodes for when they last saw each edge.
//!
//! A new process does not know when it last saw the edges, so it counts all of them as seen just now
//! ([`feed::Acks::expect_nodes`]). This is wrong for an edge that has been off for days, and a receipt would wait ten
//! minutes for it. The other nodes know better, because the previous process had reported its subscribers to them.
//!
//! **Invariants**
//! 1. No query is sent until every running edge has had time to reconnect. Otherwise a receipt could omit an edge that
//!    was connected to this node while the others were partitioned from it.
//! 2. All running control nodes must respond, and the latest sighting wins. A node that has itself just started cannot
//!    end the wait for an edge. If all nodes start at the same time, receipts wait for all edges.

use std::{sync::Arc, time::Duration};

use feed::LastSeen;
use seams::timeout;
use types::NodeId;

use super::{Exchange, PeerCalls, ROWS_MAX};

/// After this time, every running edge has reconnected. An edge retries after ten seconds at most, unless it was told
/// to wait longer, and it may have to try all control nodes.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two rounds of queries.
const INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries the peers until every edge that was expected at startup is accounted for. This terminates, because an edge
/// is expected only for a limited time.
pub(crate) async fn recall(exchange: Arc<Exchange>, calls: Arc<dyn PeerCalls>) {
    exchange.clock.sleep(RECONNECT_TIMEOUT).await;

    loop {
        let expected = exchange.acks.expected();
        if expected.is_empty() {
            return;
        }

        // A running peer that is unreachable from here may have seen any of these edges, so wait for it.
        if exchange.peer_reports.connected_elsewhere(exchange.node).is_empty() {
            for nodes in expected.chunks(ROWS_MAX) {
                query_peers(&exchange, &*calls, nodes).await;
            }
        }
        exchange.clock.sleep(INTERVAL).await;
    }
}

/// Queries all running control nodes about these edges. Records nothing unless all of them respond.
async fn query_peers(exchange: &Exchange, calls: &dyn PeerCalls, nodes: &[NodeId]) {
    let mut known = vec![LastSeen { ago: None, unsure: true }; nodes.len()];
    for other in calls.other_members().into_iter().filter(|other| exchange.peer_reports.is_connected(*other)) {
        let response =
            match timeout(&*exchange.clock, RESPONSE_TIMEOUT, calls.query_last_seen(other, nodes.to_vec())).await {
                Some(result) => result.map_err(|error| types::with_causes(&error)),
                None => Err("no response".to_owned()),
            };

        match response {
            Ok(sightings) => {
                for (latest, sighting) in known.iter_mut().zip(sightings) {
                    *latest = more_recent(*latest, sighting);
                }
            }
            Err(reason) => {
                tracing::debug!(
                    node = %other,
                    reason,
                    "could not fetch edge last-seen times from a control node; retrying"
                );
                return;
            }
        }
    }

    for (node, last_seen) in nodes.iter().zip(known).filter(|(_, last_seen)| !last_seen.unsure) {
        exchange.acks.record_last_seen(*node, last_seen.ago);
    }
}

/// Merges two nodes' responses about when they last saw an edge, keeping the more recent time.
fn more_recent(one: LastSeen, other: LastSeen) -> LastSeen {
    let ago = one.ago.into_iter().chain(other.ago).min();
    LastSeen { ago, unsure: one.unsure && other.unsure }
}
