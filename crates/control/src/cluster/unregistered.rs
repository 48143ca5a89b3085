//! Remembers nodes that ask for the feed with a certificate of this cluster, although the registry lacks them. They
//! joined after the backup from which the cluster was restored. They go on serving the lost history, so `fleet` shows
//! them.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use state::State;
use types::{NodeId, UnixMillis};
use wire::v1;

/// A node is shown for this long after its last call. Its calls end at the handshake once the former certificate
/// authority is dropped.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
const NODES_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Unregistered(Mutex<BTreeMap<NodeId, (String, UnixMillis)>>);

impl Unregistered {
    pub(crate) fn record_call(&self, node: NodeId, address: String, now: UnixMillis) {
        let mut nodes = self.0.lock();
        nodes.retain(|_, (_, seen)| now.since(*seen) < SHOWN_FOR);
        if nodes.len() < NODES_MAX || nodes.contains_key(&node) {
            nodes.insert(node, (address, now));
        }
    }

    /// Lists the recent callers. The configuration may have registered one since its call, so `state` is asked again.
    pub(crate) fn list_unknown_to(&self, state: &State, now: UnixMillis) -> Vec<v1::UnregisteredNode> {
        let nodes = self.0.lock();
        let recent = nodes
            .iter()
            .filter(|(node, (_, seen))| now.since(*seen) < SHOWN_FOR && matches!(state.node(**node), Ok(None)));
        recent
            .map(|(node, (address, seen))| v1::UnregisteredNode {
                node_id: node.get(),
                address: address.clone(),
                seen_ms: seen.get(),
            })
            .collect()
    }
}
