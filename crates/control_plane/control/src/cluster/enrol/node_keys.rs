//! The control plane's part of a [key replacement](::enrol::KeyReplacement): it registers the new keys,
//! and raises an alert if an old key is used again.

use std::{sync::Arc, time::Duration};

use feed::SigningKey;
use keeper::KeyName;
use runtime::{listen::Peer, tls::PeerCertificate};
use seal::NodePublicKey;
use state::{CommandBody, Principal, record::NodeRole};
use wire::parse::FieldError;

use super::{renew::identify_member, signers};
use crate::{
    core::Core,
    error::{ApiError, broken, internal},
    keys,
    request::call::{Call, own_call},
};

/// How long after a key replacement the node has to close the connections that use its old key.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The use of an old key is recorded at most this often for each node.
const RECORD_INTERVAL: Duration = Duration::from_secs(3600);

/// Registers the new keys of the calling edge or relay.
pub(crate) async fn register(
    core: &Arc<Core>,
    call: &Call,
    peer: Option<&Peer>,
    envelope_key: &[u8],
) -> Result<(), ApiError> {
    NodePublicKey::decode(envelope_key).map_err(|error| FieldError::malformed("envelope_key", error))?;
    let (node, record, certificate, _) = identify_member(core, call, peer).await?;
    let public_key = certificate.public_key.clone();
    if record.public_key == public_key {
        return Ok(());
    }

    let envelope_key = if record.role == NodeRole::Relay { Vec::new() } else { envelope_key.to_vec() };
    let body =
        CommandBody::ReplaceNodeKeys { node, replaces: record.public_key, public_key, envelope_key, signer_set: None };
    core.propose(call, Principal::Node { node: core.node }, body).await.map(drop)
}

/// Registers this control node's new keys. The new signer set, which lists the new signing key, is signed with the
/// previous signing key.
pub(super) async fn register_own(
    core: &Core,
    certificate: PeerCertificate,
    envelope_key: Vec<u8>,
) -> Result<(), ApiError> {
    let state = core.newest_state().await?;
    let node = core.node;
    let replaces = state.node(node)?.ok_or_else(|| broken("a node's record is missing"))?.public_key;
    if replaces == certificate.public_key || !certificate.continues(&replaces) {
        return Ok(());
    }

    let file =
        core.node_keys.get(KeyName::Signing).map_err(|error| internal("cannot get this node's signing key", &error))?;
    let key = SigningKey::read_with_previous(file.expose())
        .map_err(|error| internal("cannot read this node's signing key", &error))?
        .0
        .public();
    let set = signers::sign_next_set(core, &state, |keys| {
        for member in keys.iter_mut().filter(|member| member.node == node) {
            member.key = key;
        }
    })?;

    core.transport.reconnect();
    let public_key = certificate.public_key;
    core.propose_own(CommandBody::ReplaceNodeKeys { node, replaces, public_key, envelope_key, signer_set: Some(set) })
        .await
        .map(drop)
}

/// Records that a rejected caller used a node's old, replaced key. Two machines must then have held the node's keys,
/// and the one that registered the new keys may be the attacker.
pub(crate) fn report_old_key(core: &Arc<Core>, certificate: &PeerCertificate, peer: &str) {
    let state = core.consensus.local_state();
    let Some(node) = certificate.identity.node() else { return };
    let (Ok(Some(replaced)), Ok(Some(record))) = (state.replaced_keys(node), state.node(node)) else { return };

    let now = keys::now(core, &state);
    let is_recent = now.since(replaced.at) < RECONNECT_TIMEOUT
        || replaced.old_key_seen.is_some_and(|seen| now.since(seen) < RECORD_INTERVAL);
    if is_recent || record.revoked.is_some() || certificate.continues(&record.public_key) {
        return;
    }

    let Ok(guard) = core.enrolment.noting_old_key.clone().try_lock_owned() else { return };
    tracing::error!(
        %node,
        name = %record.name,
        peer,
        "rejected a replaced key of this node: a copy of its old disk is in use"
    );

    let task_core = core.clone();
    let mut call = own_call(core);
    peer.clone_into(&mut call.origin.peer);
    core.spawn("note an old key", async move {
        if let Err(error) = task_core
            .propose(&call, Principal::Node { node: task_core.node }, CommandBody::NoteOldNodeKey { node })
            .await
        {
            tracing::warn!(%node, reason = error.message, "cannot record the use of a replaced key");
        }
        drop(guard);
    });
}
