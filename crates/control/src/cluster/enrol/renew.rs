//! `Renew`: issues a new certificate for a registered key, even if the old certificate has expired.

use runtime::{config::HostPort, listen::Peer};
use state::{CommandBody, Principal, record::TrustRecord};
use types::FeatureLevel;
use wire::{
    ErrorKind, PublicError,
    internal::{RenewReply, RenewRequest},
};

use super::{
    authority, names,
    registry::{certificate_request, control_nodes},
    replace,
};
use crate::{api::call::Call, core::Core, error::damaged};

pub(crate) async fn renew(core: &Core, call: &Call, peer: Option<&Peer>, message: RenewRequest) -> Result<RenewReply, PublicError> {
    // The handshake has proved the key, even if the certificate has expired.
    let Some((node, certificate)) = core.certified_node(peer) else {
        let message = "only nodes renew certificates: connect with a node's certificate, even an expired one";
        return Err(PublicError::new(ErrorKind::Unauthenticated, message));
    };
    let public_key = certificate.public_key.as_slice();
    // Count this against the node only if the caller has the registered key. Otherwise someone with a stolen CA key could stop the node
    // from renewing.
    let registered = core.consensus.local_state().node(node).map_err(damaged)?.is_some_and(|record| record.public_key == public_key);
    core.enrolment.renewals.enter(registered.then_some(node), core.clock.monotonic())?;
    let request = certificate_request(&message.certificate_request)?;
    if request.public_key != public_key {
        let message = "the key in the request differs from the key in the connection's certificate. A node cannot change its key: let it join again with a join token";
        return Err(PublicError::new(ErrorKind::Denied, message));
    }
    // Use the newest state. A node that was revoked a moment ago must not get a certificate from a control node that is behind.
    let state = core.newest_state().await?;
    let record = match state.node_even_former(node).map_err(damaged)? {
        None => return Err(PublicError::new(ErrorKind::Denied, "this node is not registered: let it join with a join token")),
        Some(record) if record.revoked.is_some() => return Err(PublicError::new(ErrorKind::Revoked, "this node was revoked or removed")),
        Some(record) if record.public_key != public_key => {
            return Err(PublicError::new(ErrorKind::Denied, "the certificate's key is not the one registered for this node"));
        }
        Some(record) => record,
    };
    let level = FeatureLevel::new(message.feature_level);
    if level > FeatureLevel::new(0) && level != record.feature_level {
        let update = CommandBody::UpdateNode { node, address: record.address.clone(), feature_level: level };
        // The certificate does not depend on this. If it fails, the next renewal reports the level again.
        if let Err(error) = core.propose(call, Principal::Node { node: core.node }, update).await {
            tracing::warn!(%node, %level, kind = error.kind.name(), reason = error.message, "cannot record a node's feature level");
        }
    }
    let own = record.address.as_ref().and_then(|address| address.parse::<HostPort>().ok()).map(|address| address.host().to_owned());
    let names: Vec<String> = own.into_iter().chain(names::select_allowed(core, &state, record.role, &request.names)?).collect();
    // Record this before the certificate is made. If the node does not receive the certificate, it will ask again.
    replace::note_certificate(core, call, &state, node).await?;
    let certificates = authority::certify(core, &state, (node, record.role), public_key, &names)?;
    let trust = state.trust().map_err(damaged)?;
    let authorities = trust.iter().flat_map(TrustRecord::certificates).map(bytes::Bytes::copy_from_slice).collect();
    let trust_version = trust.as_ref().map_or(0, |trust| trust.version);
    Ok(RenewReply { certificates, control_nodes: control_nodes(&state)?, authorities, trust_version })
}
