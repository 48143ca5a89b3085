//! `Renew`: issues a new certificate for a registered key, even if the old certificate has expired.

use std::sync::Arc;

use runtime::{
    config::HostPort,
    listen::Peer,
    tls::{Endorsements, PeerCertificate},
};
use state::{
    CommandBody, Principal, State,
    record::{NodeRecord, TrustRecord},
};
use types::{FeatureLevel, NodeId};
use wire::{
    ErrorKind,
    internal::{RenewReply, RenewRequest},
};

use super::{
    authority, names, node_keys,
    registry::{certificate_request, control_nodes},
    replace,
};
use crate::{core::Core, error::ApiError, request::call::Call};

/// Authenticates a registered, unrevoked node against the newest state, which is also returned.
pub(crate) async fn identify_member<'a>(
    core: &Arc<Core>,
    call: &Call,
    peer: Option<&'a Peer>,
) -> Result<(NodeId, NodeRecord, &'a PeerCertificate, State), ApiError> {
    // Accept an expired certificate: the TLS handshake still proves that the caller holds the private key.
    let Some((node, certificate)) = core.certified_node(peer) else {
        let message = "only nodes can renew certificates: connect with a node certificate (an expired one is accepted)";
        return Err(ApiError::new(ErrorKind::Unauthenticated, message));
    };

    // Count the request against the node's rate limit only if the caller has the registered key. Otherwise someone with
    // a stolen CA key could use up the limit and stop the node from renewing.
    let registered =
        core.consensus.local_state().node(node)?.is_some_and(|record| certificate.continues(&record.public_key));
    core.enrolment.renewals.enter(registered.then_some(node), core.clock.monotonic())?;

    // Use the newest state. A node that was revoked a moment ago must not get a certificate from a control node that is
    // behind.
    let state = core.newest_state().await?;
    let record = match state.node_even_former(node)? {
        None => {
            return Err(ApiError::new(
                ErrorKind::Denied,
                "this node is not registered: join it to the cluster with a join token",
            ));
        }
        Some(record) if record.revoked.is_some() => {
            return Err(ApiError::new(ErrorKind::Revoked, "this node was revoked or removed"));
        }
        Some(record) if !certificate.continues(&record.public_key) => {
            node_keys::report_old_key(core, certificate, &call.origin.peer);
            return Err(ApiError::new(
                ErrorKind::Denied,
                "the certificate's key does not match the key registered for this node",
            ));
        }
        Some(record) => record,
    };
    Ok((node, record, certificate, state))
}

pub(crate) async fn renew(
    core: &Arc<Core>,
    call: &Call,
    peer: Option<&Peer>,
    message: RenewRequest,
) -> Result<RenewReply, ApiError> {
    let (node, record, _, state) = identify_member(core, call, peer).await?;

    let request = certificate_request(&message.certificate_request)?;
    let endorsements = Endorsements::new(message.endorsements.iter().map(AsRef::as_ref));
    if !endorsements.link(&record.public_key, &request.public_key) {
        let message =
            "the key in the request is neither the registered key nor signed by it: rejoin the node with a join token";
        return Err(ApiError::new(ErrorKind::Denied, message));
    }

    let level = FeatureLevel::new(message.feature_level);
    if level > FeatureLevel::new(0) && level != record.feature_level {
        let update = CommandBody::UpdateNode { node, address: record.address.clone(), feature_level: level };
        // A failure to record the node's feature level does not fail the renewal. The next renewal reports the level
        // again.
        if let Err(error) = core.propose(call, Principal::Node { node: core.node }, update).await {
            tracing::warn!(
                %node,
                %level,
                kind = error.kind.name(),
                reason = error.message,
                "cannot record a node's feature level"
            );
        }
    }

    let own_host = record
        .address
        .as_ref()
        .and_then(|address| address.parse::<HostPort>().ok())
        .map(|address| address.host().to_owned());
    let names: Vec<String> =
        own_host.into_iter().chain(names::select_allowed(core, &state, record.role, &request.names)?).collect();

    // Record the certificate before issuing it. A node that does not receive it will retry.
    replace::note_certificate(core, call, &state, node).await?;
    let issued = authority::certify(core, &state, node, record.role, &request.public_key, endorsements, &names)?;

    let trust = state.trust()?;
    let authorities = trust.iter().flat_map(TrustRecord::certificates).map(bytes::Bytes::copy_from_slice).collect();
    let trust_version = trust.as_ref().map_or(0, |trust| trust.version);
    let mut reply = RenewReply {
        certificates: issued.chain,
        serving_certificate: issued.serving,
        control_nodes: control_nodes(&state)?,
        authorities,
        trust_version,
        proof: None,
    };

    if !message.challenge.is_empty() {
        let digest = ::enrol::hash_renewal(&message.challenge, &reply);
        reply.proof = core.publisher.prove(state::RenewalStatement { cluster: core.cluster, digest }, &state);
    }
    Ok(reply)
}
