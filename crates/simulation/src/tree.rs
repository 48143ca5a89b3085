//! The tree of a run: which nodes relay, and whom each node prefers.
//!
//! Mixed runs with an odd seed have a tree. Its relays prefer each other in a circle, so only the rules against loops
//! keep one of them at a voter. Edge 52 can reach only relays.
//!
//! ```text
//! voters ── 61 ── 62 ── 51 ── 52      61 and 62 have the role `relay`, and 51 is an edge that relays
//!                  └─── 53
//! ```

mod checks;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use feed::{Handover, KeyReceiver, SigningKey};
use seams::sim::SimEntropy;
use state::{
    Keyspace, Prefix, RecordError, State,
    record::{KekEpochRecord, KekState, NodeRole},
};
use types::NodeId;
use wire::internal::{Envelope, KeyEpoch};

use super::{keys::domain, runtime::lock, shape::EDGES};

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
    EDGES
        .map(|node| Place { node, role: NodeRole::Edge, relays: false, prefers: Vec::new(), reaches_voters: true })
        .into()
}

/// Returns the places of a tree. Its circle has two relays, or all three.
pub(super) fn lay_out_tree(has_long_circle: bool) -> Vec<Place> {
    let [inner, leaf, other] = EDGES;
    let [top, second] = RELAYS;
    let place = |node, role, relays, prefers: &[NodeId]| Place {
        node,
        role,
        relays,
        prefers: prefers.to_vec(),
        reaches_voters: true,
    };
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

/// Hands each edge an envelope for each open epoch. It holds only the edge's id, because all nodes of a run share one
/// key ring.
pub(super) struct Envelopes;

impl Handover for Envelopes {
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<Envelope>, RecordError> {
        let prefix = Prefix::keyspace(Keyspace::KekEpoch);
        let epochs =
            state.propagated().scan(&prefix).filter_map(|(_, content)| KekEpochRecord::decode(content.inline()?).ok());
        let open = epochs.filter(|epoch| epoch.state != KekState::Destroyed && !RELAYS.contains(&node));
        Ok(open
            .map(|epoch| Envelope {
                domain: domain().to_string(),
                epoch: epoch.n.get(),
                envelope: node.to_string().into(),
            })
            .collect())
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
        lock(&self.1)
            .extend(envelopes.iter().filter(|sealed| sealed.envelope == self.0.to_string()).map(|sealed| sealed.epoch));
    }

    fn held_epochs(&self) -> Vec<KeyEpoch> {
        lock(&self.1).iter().map(|epoch| KeyEpoch { domain: domain().to_string(), epoch: *epoch }).collect()
    }
}
