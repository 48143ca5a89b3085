//! After a restart, asks the other control nodes when they last saw each edge.
//!
//! A new process does not know when it last saw the edges, so it counts all of them as seen just now
//! ([`feed::Acks::expect_nodes`]). This is wrong for an edge that has been off for days, and a receipt would wait ten
//! minutes for it. The other nodes know better, because the previous process had reported its subscribers to them.
//!
//! **Invariants**
//! 1. Nobody is asked until every running edge has had time to reconnect. Otherwise a receipt could leave out an edge
//!    that only this node had heard, while the others were cut off from it.
//! 2. All running control nodes must answer, and the latest sighting counts. A node that has itself just started cannot
//!    end the wait for an edge. If all nodes start at the same time, nobody knows better, so all edges are waited for.

use std::{sync::Arc, time::Duration};

use feed::LastSeen;
use seams::timeout;
use types::NodeId;

use super::{Exchange, PeerCalls, ROWS_MAX};

/// After this time, every running edge has reconnected. An edge retries after ten seconds at most, unless it was told
/// to wait longer, and it may have to try all control nodes.
const BACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two rounds of questions.
const INTERVAL: Duration = Duration::from_secs(2);
/// Each node must answer within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks until no edge is expected any more. This always ends, because an edge is expected only for a limited time.
pub(crate) async fn recall(exchange: Arc<Exchange>, calls: Arc<dyn PeerCalls>) {
    exchange.clock.sleep(BACK_TIMEOUT).await;
    loop {
        let expected = exchange.acks.expected();
        if expected.is_empty() {
            return;
        }
        // A node that is silent here but heard elsewhere may have seen any of these edges, so wait until it can be
        // asked.
        if exchange.standings.heard_elsewhere(exchange.node).is_empty() {
            for nodes in expected.chunks(ROWS_MAX) {
                ask_about_edges(&exchange, &*calls, nodes).await;
            }
        }
        exchange.clock.sleep(INTERVAL).await;
    }
}

/// Asks all running control nodes about these edges.
async fn ask_about_edges(exchange: &Exchange, calls: &dyn PeerCalls, nodes: &[NodeId]) {
    let mut known = vec![LastSeen { ago: None, unsure: true }; nodes.len()];
    for other in calls.other_members().into_iter().filter(|other| exchange.standings.is_heard(*other)) {
        let told = timeout(&*exchange.clock, RESPONSE_TIMEOUT, calls.ask_last_seen(other, nodes.to_vec())).await;
        let told = told
            .ok_or_else(|| "no response".to_owned())
            .and_then(|told| told.map_err(|error| types::with_causes(&error)));
        match told {
            Ok(sights) => known.iter_mut().zip(sights).for_each(|(known, told)| *known = more_recent(*known, told)),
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

/// Combines the responses of two nodes: the latest sighting counts.
fn more_recent(one: LastSeen, other: LastSeen) -> LastSeen {
    let ago = one.ago.into_iter().chain(other.ago).min();
    LastSeen { ago, unsure: one.unsure && other.unsure }
}
