//! Replaces the certificate authority (CA): on command, and automatically after a control node was revoked, because
//! that node had the CA's key.
//!
//! One command lets the new CA issue certificates. Each node sees this in its state and gets a new certificate. A
//! second command drops the former CAs, when their time is over ([`maintain_authorities`]) or when an operator wants
//! it. All progress is in the state, so the next leader continues whatever was interrupted.

use std::sync::atomic::Ordering;

use state::{CommandBody, Principal, State};
use types::NodeId;
use wire::{ErrorKind, PublicError};

use super::authority::{self, Terms};
use crate::{
    api::call::{Call, own_call},
    core::Core,
    error::corrupt,
    keys,
};

/// If the registry changes meanwhile, a new CA must be made again. Try this many times.
pub(crate) const ATTEMPTS_MAX: u32 = 4;
/// The CA of a revoked node is trusted for at most this long. During this time, a thief of its key can pass for any
/// node or consumer.
const EXPOSED_FOR_MS: u64 = 10 * 60 * 1000;

/// Replaces the CA if a revoked node has had its key.
pub(crate) async fn rotate_if_exposed(core: &Core) -> Result<(), PublicError> {
    let terms = Terms { keep_ms: 0, drop_after_ms: Some(EXPOSED_FOR_MS) };
    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let is_exposed = state.trust().map_err(corrupt)?.is_some_and(|trust| trust.exposed.is_some());
        if !is_exposed || try_rotate(core, &own_call(core), Principal::Node { node: core.node }, &state, terms).await? {
            return Ok(());
        }
    }
    Err(PublicError::new(ErrorKind::Busy, "the set of control nodes kept changing"))
}

/// Makes one attempt. Returns false if the state has changed meanwhile, so that another attempt may succeed.
pub(crate) async fn try_rotate(
    core: &Core,
    call: &Call,
    principal: Principal,
    state: &State,
    terms: Terms,
) -> Result<bool, PublicError> {
    let new = authority::make_successor(core, state, terms)?;
    let number = new.number;
    match core.propose(call, principal, CommandBody::RotateAuthority(Box::new(new))).await {
        Ok(_) => {
            tracing::warn!(authority = number, "rotated the CA; every node will request a new certificate");
            Ok(true)
        }
        Err(error) if error.kind == ErrorKind::Precondition => Ok(false),
        Err(error) => Err(error),
    }
}

/// Runs only on the leader. Replaces the CA if its key was exposed, and drops former CAs whose time is over.
pub(crate) async fn maintain_authorities(core: &Core) -> Result<(), PublicError> {
    let state = core.consensus.local_state();
    let Some(trust) = state.trust().map_err(corrupt)? else { return Ok(()) };
    if trust.exposed.is_some() {
        rotate_if_exposed(core).await?;
    }
    let now = keys::now(core, &state);
    let is_over = |all_renewed| trust.former.iter().any(|former| former.is_over(now, all_renewed));
    if is_over(true) && is_over(nodes_behind(&state, trust.issuing)?.names.is_empty()) {
        core.propose_own(CommandBody::FinishAuthority { number: trust.issuing, force: false }).await?;
        tracing::warn!(issuing = trust.issuing, "previous CA certificates are no longer trusted");
    }
    Ok(())
}

/// Records in the state that this node's own certificate comes from the CA that issues now, unless the state says so
/// already.
pub(crate) async fn note_own_certificate(core: &Core) -> Result<(), PublicError> {
    let authority = core.enrolment.certified_by.load(Ordering::Relaxed);
    let noted = core.consensus.local_state().certified_by(core.node).unwrap_or(authority);
    if authority > noted {
        core.propose_own(CommandBody::NoteCertificate { node: core.node, authority }).await?;
    }
    Ok(())
}

/// Records in the state that a node gets a certificate from the CA that issues now.
pub(super) async fn note_certificate(core: &Core, call: &Call, state: &State, node: NodeId) -> Result<(), PublicError> {
    let authority = authority::issuing_number(state)?;
    if state.certified_by(node).map_err(corrupt)? >= authority {
        return Ok(());
    }
    core.propose(call, Principal::Node { node: core.node }, CommandBody::NoteCertificate { node, authority })
        .await
        .map(drop)
}

/// The nodes that are not revoked.
pub(crate) struct RenewalProgress {
    pub(crate) all: u32,
    /// The names of those without a certificate from the CA that issues now.
    pub(crate) names: Vec<String>,
}

pub(crate) fn nodes_behind(state: &State, issuing: u32) -> Result<RenewalProgress, PublicError> {
    let mut found = RenewalProgress { all: 0, names: Vec::new() };
    for node in state.each_node() {
        let (node, record) = node.map_err(corrupt)?;
        if record.revoked.is_some() {
            continue;
        }
        found.all += 1;
        if state.certified_by(node).map_err(corrupt)? < issuing {
            found.names.push(record.name.to_string());
        }
    }
    Ok(found)
}
