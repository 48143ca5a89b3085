//! Tracks nodes that subscribe with a certificate of this cluster but are not in the registry. They joined after the
//! backup from which the cluster was restored. They still serve the lost history, so `fleet` shows them.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use state::State;
use types::{NodeId, UnixMillis};
use wire::v1;

/// How long a node is shown after its last call. Once the former CA is dropped, its calls fail at the TLS handshake.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
const NODES_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Unregistered(Mutex<BTreeMap<NodeId, LastCall>>);

struct LastCall {
    address: String,
    at: UnixMillis,
}

impl Unregistered {
    pub(crate) fn record_call(&self, node: NodeId, address: String, now: UnixMillis) {
        let mut nodes = self.0.lock();
        nodes.retain(|_, call| now.since(call.at) < SHOWN_FOR);
        if nodes.len() < NODES_MAX || nodes.contains_key(&node) {
            nodes.insert(node, LastCall { address, at: now });
        }
    }

    /// Lists the recent callers that are still not in `state`. The configuration may have registered some since.
    pub(crate) fn list_unknown_to(&self, state: &State, now: UnixMillis) -> Vec<v1::UnregisteredNode> {
        let nodes = self.0.lock();
        let recent = nodes
            .iter()
            .filter(|(node, call)| now.since(call.at) < SHOWN_FOR && matches!(state.node(**node), Ok(None)));
        recent
            .map(|(node, call)| v1::UnregisteredNode {
                node_id: node.get(),
                address: call.address.clone(),
                seen_ms: call.at.get(),
            })
            .collect()
    }
}
