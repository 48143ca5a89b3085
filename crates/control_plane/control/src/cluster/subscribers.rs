//! Authorises subscriptions to the feed. The certificate identifies the node, and the registry decides whether it may
//! subscribe. The certificate may have expired or come from a retired CA: the registered key would get a new one
//! anyway, and revocations must not wait for that.

use std::sync::Arc;

use runtime::listen::Peer;
use state::record::NodeRole;
use types::{NodeId, UnixMillis};
use wire::ErrorKind;

use crate::{cluster::enrol::node_keys, core::Core, error::ApiError};

/// Returns the node that subscribes, its registered key, and the time at which its certificate expires.
pub(crate) async fn identify_subscriber(
    core: &Arc<Core>,
    peer: Option<&Peer>,
) -> Result<(NodeId, Vec<u8>, UnixMillis), ApiError> {
    let Some((node, certificate)) = core.certified_node(peer) else {
        return Err(ApiError::new(
            ErrorKind::Unauthenticated,
            "only nodes may open the replication stream: connect with a node certificate",
        ));
    };

    // A valid certificate is not enough: its key must also match the node's key in the registry.
    let record = match core.consensus.local_state().node_even_former(node)? {
        // Check the newest state, because the node may have joined at another control node a moment ago.
        None => core.newest_state().await?.node_even_former(node)?,
        known => known,
    };

    let reason = match record {
        None => {
            let address = peer.and_then(Peer::address).map(|address| address.ip().to_string()).unwrap_or_default();
            core.unregistered.record_call(node, address, core.clock.wall());
            "this node is not registered, possibly because an older backup was restored: empty its data \
             directory, and rejoin it with a new join token"
        }
        // A revoked node is admitted, so that the feed can send it proof of its revocation. Its key does not matter,
        // because a discarded history may have given its id to another node.
        Some(record) if record.revoked.is_some() => return Ok((node, record.public_key, certificate.not_after)),
        Some(record) if !certificate.continues(&record.public_key) => {
            node_keys::report_old_key(core, certificate, &peer.map(Peer::to_string).unwrap_or_default());
            "the certificate's key does not match the key registered for this node"
        }
        Some(record) if record.role == NodeRole::Control => {
            "control nodes replicate through the Raft log, not the replication stream"
        }
        Some(record) => return Ok((node, record.public_key, certificate.not_after)),
    };
    Err(ApiError::new(ErrorKind::Denied, reason))
}
