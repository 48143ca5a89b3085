//! The tree of a run: which nodes relay, whom each node prefers, and what must hold for all of them in the end.
//!
//! Runs with an odd seed have a tree. Its relays prefer each other in a circle, so only the rules against loops keep one of them at a
//! voter. Edge 52 can reach only relays.
//!
//! ```text
//! voters ── 61 ── 62 ── 51 ── 52      61 and 62 have the role `relay`, and 51 is an edge that relays
//!                  └─── 53
//! ```

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use feed::{Handover, KeyReceiver, SigningKey};
use seams::sim::SimEntropy;
use state::{
    Keyspace, Prefix, RecordError, State,
    record::{KekEpochRecord, KekState, NodeRole},
};
use types::{NodeId, Position};
use wire::internal::{Envelope, KeyEpoch};

use super::{EDGES, HEAL_MAX, World, clock::until, edge::Edge, keys::domain, runtime::lock};

/// The nodes with the role `relay`.
pub(super) const RELAYS: [NodeId; 2] = [NodeId::new(61), NodeId::new(62)];

/// The place of a node in the tree.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    pub(super) relays: bool,
    /// The relays that it follows, the best first.
    pub(super) prefers: Vec<NodeId>,
    pub(super) reaches_voters: bool,
}

/// Returns the places of a run without relays.
pub(super) fn lay_out_flat() -> Vec<Place> {
    EDGES.map(|node| Place { node, role: NodeRole::Edge, relays: false, prefers: Vec::new(), reaches_voters: true }).into()
}

/// Returns the places of a tree. Its circle has two relays, or all three.
pub(super) fn lay_out_tree(has_long_circle: bool) -> Vec<Place> {
    let ([inner, leaf, other], [top, second]) = (EDGES, RELAYS);
    let place = |node, role, relays, prefers: &[NodeId]| Place { node, role, relays, prefers: prefers.to_vec(), reaches_voters: true };
    vec![
        place(inner, NodeRole::Edge, true, &[second, top]),
        Place { reaches_voters: false, ..place(leaf, NodeRole::Edge, false, &[inner, second]) },
        place(other, NodeRole::Edge, false, &[second, top]),
        place(top, NodeRole::Relay, true, &[if has_long_circle { inner } else { second }]),
        place(second, NodeRole::Relay, true, &[top]),
    ]
}

/// Returns the registered key of a node, with which it signs its reports.
pub(super) fn node_key(node: NodeId) -> SigningKey {
    SigningKey::generate(&SimEntropy::new(node.get()))
}

/// Hands each edge an envelope for each open epoch. It holds only the edge's id, because all nodes of a run share one key ring.
pub(super) struct Envelopes;

impl Handover for Envelopes {
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<Envelope>, RecordError> {
        let prefix = Prefix::keyspace(Keyspace::KekEpoch);
        let epochs = state.propagated().scan(&prefix).filter_map(|(_, content)| KekEpochRecord::decode(content.inline()?).ok());
        let open = epochs.filter(|epoch| epoch.state != KekState::Destroyed && !RELAYS.contains(&node));
        Ok(open.map(|epoch| Envelope { domain: domain().to_string(), epoch: epoch.n.get(), envelope: node.to_string().into() }).collect())
    }
}

/// The epochs whose envelopes have reached the process of one node.
pub(super) struct Epochs(NodeId, Mutex<BTreeSet<u32>>);

impl Epochs {
    pub(super) fn new(node: NodeId) -> Arc<Self> {
        Arc::new(Self(node, Mutex::default()))
    }
}

impl KeyReceiver for Epochs {
    fn received(&self, envelopes: Vec<Envelope>) {
        lock(&self.1).extend(envelopes.iter().filter(|sealed| sealed.envelope == self.0.to_string()).map(|sealed| sealed.epoch));
    }

    fn held_epochs(&self) -> Vec<KeyEpoch> {
        lock(&self.1).iter().map(|epoch| KeyEpoch { domain: domain().to_string(), epoch: *epoch }).collect()
    }
}

/// A report that a relay has dropped is made up for at the next roll call.
const RECEIPT_MAX: Duration = HEAL_MAX.saturating_add(feed::ROLL_CALL_EVERY);

impl World {
    /// Returns the nodes that relay.
    pub(super) fn relays(&self) -> impl Iterator<Item = &Arc<Edge>> {
        self.edges.iter().filter(|edge| edge.place.relays)
    }

    /// Returns the voters and the relays.
    pub(super) fn upstreams(&self) -> Vec<NodeId> {
        self.fleet.alive().iter().map(|voter| voter.node).chain(self.relays().map(|relay| relay.node)).collect()
    }

    /// Breaks all streams of all relays, and with them the reports that are under way.
    pub(super) fn sever_relays(&self) {
        self.relays().for_each(|relay| self.network.sever(relay.node));
    }

    /// Checks that no relay follows itself, and asks for receipts like a client that waits for one.
    pub(super) fn watch_tree(&self) {
        for relay in self.relays() {
            let path = relay.relay().map(|relay| relay.path()).unwrap_or_default();
            if path.iter().collect::<BTreeSet<_>>().len() < path.len() {
                self.history.violated("no loop", format_args!("the path of relay {} is {path:?}", relay.node));
            }
            if path.len() > 3 {
                self.history.count("sightings of a relay below two others");
            }
        }
        self.check_no_fork();
        self.want_receipts(self.oracle.acknowledged().unwrap_or_default());
    }

    pub(super) fn check_no_fork(&self) {
        if self.alarms.forks() > 0 {
            self.history.violated("P3", format_args!("{} times an edge was said to have another history", self.alarms.forks()));
        }
    }

    fn want_receipts(&self, position: Position) {
        self.fleet.running().iter().filter_map(|voter| voter.acks()).for_each(|acks| acks.want(position));
    }

    /// Checks that each edge gets its keys and its receipt, or the proof of its revocation, wherever it is in the tree.
    pub(super) async fn lacks_nothing(&self, newest: &State) {
        let (at, epoch) = (newest.position(), newest.active_kek_epoch(&domain()).ok().flatten().map(|epoch| epoch.n.get()));
        self.want_receipts(at);
        for edge in self.edges.iter().filter(|edge| edge.place.role == NodeRole::Edge) {
            if self.history.violation().is_some() {
                return;
            }
            let node = edge.node;
            if newest.node(node).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
                // An edge that has lost its disk knows no signer, so it can verify no proof.
                let has_learnt = || edge.knows_revocation() || edge.status().is_some_and(|status| status.durable.is_none());
                if !until(has_learnt, RECEIPT_MAX).await {
                    self.history.violated("P7", format_args!("edge {node} does not learn that it was revoked: {:?}", edge.status()));
                }
            } else if !edge.may_be_revoked() {
                if !until(|| edge.held_epochs().iter().any(|held| Some(held.epoch) == epoch), HEAL_MAX).await {
                    self.history.violated("healing", format_args!("edge {node} gets no envelope for epoch {epoch:?}"));
                }
                let is_counted =
                    || self.fleet.running().iter().any(|voter| voter.acks().and_then(|acks| acks.row(node)?.durable) >= Some(at));
                if !until(is_counted, RECEIPT_MAX).await {
                    self.history.violated("healing", format_args!("no voter learns that edge {node} holds {at}: {:?}", edge.status()));
                }
            }
        }
    }
}
