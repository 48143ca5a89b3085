//! `Leave`: an edge or relay removes itself, so that the shutdown hook of its machine needs no operator's token.

use runtime::listen::Peer;
use state::{CommandBody, Principal};
use wire::{ErrorKind, PublicError, internal::LeaveReply};

use crate::{api::call::Call, core::Core, error::damaged};

pub(crate) async fn leave(core: &Core, call: &Call, peer: Option<&Peer>) -> Result<LeaveReply, PublicError> {
    // The handshake has proved the key, even if the certificate has expired.
    let Some((node, certificate)) = core.certified_node(peer) else {
        return Err(PublicError::new(
            ErrorKind::Unauthenticated,
            "only nodes leave: connect with a node's certificate, even an expired one",
        ));
    };
    let find_own_record = |state: &state::State| {
        let record = state.node_even_former(node).map_err(damaged)?;
        Ok::<_, PublicError>(record.filter(|record| record.public_key == certificate.public_key))
    };
    let is_known = find_own_record(&core.consensus.local_state())?.is_some();
    core.enrolment.renewals.enter(is_known.then_some(node), core.clock.monotonic())?;
    let Some(record) = find_own_record(&core.newest_state().await?)? else {
        return Err(PublicError::new(ErrorKind::Denied, "no node is registered with this certificate's number and key"));
    };
    if record.revoked.is_none() {
        core.propose(call, Principal::Node { node: core.node }, CommandBody::LeaveCluster { node }).await?;
        tracing::info!(%node, name = %record.name, peer = call.origin.peer, "a node left");
    }
    Ok(LeaveReply { name: record.name.to_string() })
}
