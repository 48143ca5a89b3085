//! Checks on the replication tree: it has no loops, and it delivers keys, receipts and revocations.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use state::{State, record::NodeRole};
use types::{NodeId, Position};

use crate::{HEAL_TIMEOUT, Simulation, clock::wait_until, edge::Edge, keys::domain};

/// How long an edge's acknowledgement may take to reach the voters. If a relay drops the report, the edge resends it
/// only after `ROLL_CALL_INTERVAL`.
const RECEIPT_TIMEOUT: Duration = HEAL_TIMEOUT.saturating_add(feed::ROLL_CALL_INTERVAL);

impl Simulation {
    /// Returns the nodes that relay.
    pub(crate) fn relays(&self) -> impl Iterator<Item = &Arc<Edge>> {
        self.edges.iter().filter(|edge| edge.tree_node.relays)
    }

    /// Returns the voters and the relays.
    pub(crate) fn upstreams(&self) -> Vec<NodeId> {
        self.fleet.alive().iter().map(|voter| voter.node).chain(self.relays().map(|relay| relay.node)).collect()
    }

    /// Breaks all streams of all relays, which drops the reports in flight.
    pub(crate) fn sever_relays(&self) {
        for relay in self.relays() {
            self.network.sever(relay.node);
        }
    }

    /// Checks that no relay is among its own upstreams, and requests receipts as a waiting client would.
    pub(crate) fn watch_tree(&self) {
        for relay in self.relays() {
            let path = relay.relay().map(|relay| relay.path()).unwrap_or_default();
            if path.iter().collect::<BTreeSet<_>>().len() < path.len() {
                self.history.violated("no loop", format_args!("the path of relay {} is {path:?}", relay.node));
            }
            if path.len() > 3 {
                self.history.count("sightings of a relay below two others");
            }
        }

        self.check_no_false_alerts();
        self.request_receipts(self.oracle.acknowledged().unwrap_or_default());
    }

    fn request_receipts(&self, position: Position) {
        for acks in self.fleet.running().iter().filter_map(|voter| voter.acks()) {
            acks.want(position);
        }
    }

    /// Checks that each edge gets its keys and its receipt, or the proof of its revocation, wherever it is in the tree.
    pub(crate) async fn check_tree_delivery(&self, newest: &State) {
        let at = newest.position();
        let epoch = newest.active_kek_epoch(&domain()).ok().flatten().map(|epoch| epoch.n.get());
        self.request_receipts(at);

        for edge in self.edges.iter().filter(|edge| edge.tree_node.role == NodeRole::Edge) {
            if self.history.violation().is_some() {
                return;
            }

            let node = edge.node;
            if newest.node(node).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
                // Exempt an edge that has lost its disk. It knows no signers, so it cannot verify the proof of its
                // revocation.
                let has_learnt =
                    || edge.knows_revocation() || edge.status().is_some_and(|status| status.durable.is_none());
                if !wait_until(has_learnt, RECEIPT_TIMEOUT).await {
                    self.history.violated(
                        "P7",
                        format_args!("edge {node} does not learn that it was revoked: {:?}", edge.status()),
                    );
                }
            } else if !edge.may_be_revoked() {
                if !wait_until(|| edge.held_epochs().iter().any(|held| Some(held.epoch) == epoch), HEAL_TIMEOUT).await {
                    self.history.violated("healing", format_args!("edge {node} gets no envelope for epoch {epoch:?}"));
                }

                let is_counted = || {
                    self.fleet
                        .running()
                        .iter()
                        .any(|voter| voter.acks().and_then(|acks| acks.row(node)?.durable) >= Some(at))
                };
                if !wait_until(is_counted, RECEIPT_TIMEOUT).await {
                    self.history.violated(
                        "healing",
                        format_args!("no voter learns that edge {node} holds {at}: {:?}", edge.status()),
                    );
                }
            }
        }
    }
}
