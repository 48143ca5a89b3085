//! Tracks nodes that have a certificate of this cluster but are not in the registry. This happens after a restore, to
//! nodes that joined after the backup was taken. They still serve data from before the restore, so `cinnabar status`
//! lists them.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use state::State;
use types::{NodeId, UnixMillis};
use wire::v1;

/// How long an unregistered node is listed after its last call. Its calls stop arriving once the cluster no longer
/// trusts the CA that issued its certificate.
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
