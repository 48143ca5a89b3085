//! The `Leave` RPC: an edge or relay removes itself, so that its shutdown hook needs no operator token. An edge whose
//! machine is gone can also be removed by a successor that joins under the same name.

use std::time::Duration;

use runtime::listen::Peer;
use state::{CommandBody, Principal, State, record::NodeRole};
use types::NodeName;
use wire::{ErrorKind, internal::LeaveReply};

use super::terms::{JoinTerms, Proof};
use crate::{core::Core, error::ApiError, request::call::Call};

/// How long an edge must be silent before another may replace it. Until then, it may just be restarting.
const SILENCE_MIN: Duration = Duration::from_secs(60);

pub(crate) async fn leave(core: &Core, call: &Call, peer: Option<&Peer>) -> Result<LeaveReply, ApiError> {
    // Accept an expired certificate: the TLS handshake still proves that the caller holds the private key.
    let Some((node, certificate)) = core.certified_node(peer) else {
        return Err(ApiError::new(
            ErrorKind::Unauthenticated,
            "only nodes can leave: connect with a node certificate (an expired one is accepted)",
        ));
    };

    let find_own_record = |state: &State| {
        let record = state.node_even_former(node)?;
        Ok::<_, ApiError>(record.filter(|record| certificate.continues(&record.public_key)))
    };
    let is_known = find_own_record(&core.consensus.local_state())?.is_some();
    core.enrolment.renewals.enter(is_known.then_some(node), core.clock.monotonic())?;

    let Some(record) = find_own_record(&core.newest_state().await?)? else {
        return Err(ApiError::new(ErrorKind::Denied, "no node is registered with this certificate's node id and key"));
    };
    if record.revoked.is_none() {
        core.propose(call, Principal::Node { node: core.node }, CommandBody::LeaveCluster { node }).await?;
        tracing::info!(%node, name = %record.name, peer = call.origin.peer, "a node left");
    }
    Ok(LeaveReply { name: record.name.to_string() })
}

/// Removes the edge whose name a joining edge wants to take over. The old edge must not be running, and must have the
/// role and labels that the join token grants, and no other key domains. If the name stays taken, `apply` rejects the new edge.
pub(super) async fn remove_predecessor(
    core: &Core,
    call: &Call,
    state: &State,
    proof: &Proof,
    terms: &JoinTerms,
    name: &NodeName,
) -> Result<(), ApiError> {
    let Some((node, record)) = state.member_named(name)? else { return Ok(()) };

    // Ignore labels for a pod token: issuer rules assign none, so any labels were added by an operator. This is safe
    // because a pod token can claim only the name of its own machine.
    let matches_terms = (proof.is_pod_token() || record.labels == terms.labels)
        && state.domains_of_node(node)?.is_subset(&terms.domains);
    if (terms.role, record.role) != (NodeRole::Edge, NodeRole::Edge) {
        return Ok(());
    }
    if !matches_terms {
        let message = format!(
            "the edge {name} is already registered with other labels, environments or key domains. If it no longer exists, \
             run `cinnabar node remove {name}`"
        );
        return Err(ApiError::new(ErrorKind::AlreadyExists, message));
    }

    // Right after the control nodes start, an edge counts as active even though it has not been seen yet.
    let is_silent = core
        .publisher
        .acks()
        .row(node)
        .is_none_or(|row| row.unseen_for.map_or(!row.active, |unseen| unseen >= SILENCE_MIN));
    if !is_silent || core.now().since(record.created) < SILENCE_MIN || !core.connected_elsewhere().is_empty() {
        let message = format!(
            "the edge {name} may still be running. This node will replace it once it has been unreachable for a minute"
        );
        return Err(ApiError::new(ErrorKind::Busy, message));
    }

    core.propose(call, Principal::Node { node: core.node }, CommandBody::RemoveNode { node }).await?;
    tracing::info!(
        %node,
        %name,
        peer = call.origin.peer,
        "removed an unreachable edge because a new edge is joining with its name"
    );
    Ok(())
}
