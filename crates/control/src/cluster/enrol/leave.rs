//! `Leave`: an edge or relay removes itself, so that the shutdown hook of its machine needs no operator's token. An
//! edge whose machine has vanished can also be removed by its successor, when that joins under the same name.

use std::time::Duration;

use runtime::listen::Peer;
use state::{CommandBody, Feature, Principal, State, record::NodeRole};
use types::NodeName;
use wire::{ErrorKind, PublicError, internal::LeaveReply};

use super::terms::{Proof, Terms};
use crate::{api::call::Call, core::Core, error::corrupt};

/// An edge that was heard within this time may only be restarting.
const SILENT_FOR: Duration = Duration::from_secs(60);

pub(crate) async fn leave(core: &Core, call: &Call, peer: Option<&Peer>) -> Result<LeaveReply, PublicError> {
    // The handshake has proved the key, even if the certificate has expired.
    let Some((node, certificate)) = core.certified_node(peer) else {
        return Err(PublicError::new(
            ErrorKind::Unauthenticated,
            "only nodes can leave: connect with a node certificate (an expired one is accepted)",
        ));
    };
    let find_own_record = |state: &State| {
        let record = state.node_even_former(node).map_err(corrupt)?;
        Ok::<_, PublicError>(record.filter(|record| certificate.continues(&record.public_key)))
    };
    let is_known = find_own_record(&core.consensus.local_state())?.is_some();
    core.enrolment.renewals.enter(is_known.then_some(node), core.clock.monotonic())?;
    let Some(record) = find_own_record(&core.newest_state().await?)? else {
        return Err(PublicError::new(
            ErrorKind::Denied,
            "no node is registered with this certificate's node id and key",
        ));
    };
    if record.revoked.is_none() {
        core.propose(call, Principal::Node { node: core.node }, CommandBody::LeaveCluster { node }).await?;
        tracing::info!(%node, name = %record.name, peer = call.origin.peer, "a node left");
    }
    Ok(LeaveReply { name: record.name.to_string() })
}

/// Frees the name for a new edge. A token can displace only an edge like those that it admits, and never one that runs.
/// If the name stays taken, `apply` rejects the new edge.
pub(super) async fn remove_predecessor(
    core: &Core,
    call: &Call,
    state: &State,
    (proof, terms): (&Proof, &Terms),
    name: &NodeName,
) -> Result<(), PublicError> {
    let Some((node, record)) = state.member_named(name).map_err(corrupt)? else { return Ok(()) };
    // A rule gives no labels, so an operator has added those. A pod's token can claim only the name of its own machine.
    let is_alike = (proof.is_of_pod() || record.labels == terms.labels)
        && state.domains_of_node(node).map_err(corrupt)? == terms.domains;
    if (terms.role, record.role) != (NodeRole::Edge, NodeRole::Edge)
        || !state.supports(Feature::NodeRemoval).map_err(corrupt)?
    {
        return Ok(());
    }
    if !is_alike {
        let message = format!(
            "the edge {name} is already registered with different labels or key domains. If it no longer exists, \
             run `cinnabar node remove {name}`"
        );
        return Err(PublicError::new(ErrorKind::AlreadyExists, message));
    }
    // After the control nodes have started, an edge counts as active although nobody has seen it yet.
    let is_silent = core
        .publisher
        .acks()
        .row(node)
        .is_none_or(|row| row.unseen_for.map_or(!row.active, |unseen| unseen >= SILENT_FOR));
    if !is_silent || core.now().since(record.created) < SILENT_FOR || !core.heard_elsewhere().is_empty() {
        let message = format!(
            "the edge {name} may still be running. This node will replace it once it has been unreachable for a minute"
        );
        return Err(PublicError::new(ErrorKind::Busy, message));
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
