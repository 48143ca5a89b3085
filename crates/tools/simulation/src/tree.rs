//! The replication tree of a run: which nodes relay, and which upstreams each node prefers.
//!
//! Mixed runs with an odd seed have a tree. Its relays prefer each other in a cycle, so only loop prevention keeps one
//! of them connected to a voter. Edge 52 can reach only relays.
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

/// A node's role and upstreams in the tree.
#[derive(Clone, Debug)]
pub(super) struct TreeNode {
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    pub(super) relays: bool,
    /// The upstream relays, in order of preference.
    pub(super) prefers: Vec<NodeId>,
    pub(super) reaches_voters: bool,
}

/// Returns the layout of a run without relays.
pub(super) fn lay_out_flat() -> Vec<TreeNode> {
    EDGES
        .map(|node| TreeNode { node, role: NodeRole::Edge, relays: false, prefers: Vec::new(), reaches_voters: true })
        .into()
}

/// Returns the layout of a run with relays. The relays prefer each other as upstreams, which forms a cycle. The cycle
/// has three relays if `has_long_cycle` is set, and two otherwise.
pub(super) fn lay_out_tree(has_long_cycle: bool) -> Vec<TreeNode> {
    let [inner, leaf, other] = EDGES;
    let [top, second] = RELAYS;
    let tree_node = |node, role, relays, prefers: &[NodeId]| TreeNode {
        node,
        role,
        relays,
        prefers: prefers.to_vec(),
        reaches_voters: true,
    };

    vec![
        tree_node(inner, NodeRole::Edge, true, &[second, top]),
        TreeNode { reaches_voters: false, ..tree_node(leaf, NodeRole::Edge, false, &[inner, second]) },
        tree_node(other, NodeRole::Edge, false, &[second, top]),
        tree_node(top, NodeRole::Relay, true, &[if has_long_cycle { inner } else { second }]),
        tree_node(second, NodeRole::Relay, true, &[top]),
    ]
}

/// Returns the registered key of a node, with which it signs its reports.
pub(super) fn node_key(node: NodeId) -> SigningKey {
    SigningKey::generate(&SimEntropy::new(node.get()))
}

/// Gives each edge an envelope for every epoch that is not destroyed. An envelope contains only the edge's id, because
/// all simulated nodes share one key ring.
pub(super) struct Envelopes;

impl Handover for Envelopes {
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<Envelope>, RecordError> {
        let prefix = Prefix::keyspace(Keyspace::KekEpoch);
        let epochs =
            state.propagated().scan(&prefix).filter_map(|(_, content)| KekEpochRecord::decode(content.as_bytes()).ok());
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
pub(super) struct Epochs {
    node: NodeId,
    held: Mutex<BTreeSet<u32>>,
}

impl Epochs {
    pub(super) fn new(node: NodeId) -> Arc<Self> {
        Arc::new(Self { node, held: Mutex::default() })
    }
}

impl KeyReceiver for Epochs {
    fn received(&self, envelopes: Vec<Envelope>) {
        let own = envelopes.iter().filter(|sealed| sealed.envelope == self.node.to_string());
        lock(&self.held).extend(own.map(|sealed| sealed.epoch));
    }

    fn held_epochs(&self) -> Vec<KeyEpoch> {
        lock(&self.held).iter().map(|epoch| KeyEpoch { domain: domain().to_string(), epoch: *epoch }).collect()
    }
}
