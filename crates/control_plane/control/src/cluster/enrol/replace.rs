//! Rotates the certificate authority (CA): on request, and automatically after a control node is revoked, because that
//! node held the CA key.
//!
//! One command makes the new CA the issuer. Each node sees this in its state and renews its certificate. A second
//! command drops the former CAs, when their overlap expires ([`maintain_authorities`]) or at an operator's request. All
//! progress is in the state, so the next leader resumes an interrupted rotation.

use std::sync::atomic::Ordering;

use state::{CommandBody, Principal, State};
use types::NodeId;
use wire::ErrorKind;

use super::authority::{self, TrustOverlap};
use crate::{
    core::Core,
    error::ApiError,
    keys,
    request::call::{Call, own_call},
};

/// How many times a CA rotation is attempted. A concurrent registry change invalidates the new CA, which must then be
/// recreated.
pub(crate) const ATTEMPTS_MAX: u32 = 4;
/// How long a CA stays trusted at most after a node that held its key is revoked. During this time, an attacker with
/// the key can impersonate any node or consumer.
const EXPOSED_FOR_MS: u64 = 10 * 60 * 1000;

/// Replaces the CA if a revoked node has had its key.
pub(crate) async fn rotate_if_exposed(core: &Core) -> Result<(), ApiError> {
    let terms = TrustOverlap { keep_ms: 0, drop_after_ms: Some(EXPOSED_FOR_MS) };
    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let is_exposed = state.trust()?.is_some_and(|trust| trust.exposed.is_some());
        if !is_exposed || try_rotate(core, &own_call(core), Principal::Node { node: core.node }, &state, terms).await? {
            return Ok(());
        }
    }
    Err(ApiError::new(ErrorKind::Busy, "the set of control nodes kept changing"))
}

/// Makes one attempt to rotate the CA. Returns false if the state changed concurrently, in which case a retry may
/// succeed.
pub(crate) async fn try_rotate(
    core: &Core,
    call: &Call,
    principal: Principal,
    state: &State,
    terms: TrustOverlap,
) -> Result<bool, ApiError> {
    let new = authority::make_successor(core, state, terms)?;
    let number = new.number;

    match core.propose(call, principal, CommandBody::RotateAuthority(Box::new(new))).await {
        Ok(_) => {
            tracing::warn!(authority = number, "rotated the CA; every node will request a new certificate");
            Ok(true)
        }
        // The second case: another task has replaced the exposed CA since `state` was read.
        Err(error) if error.kind == ErrorKind::Precondition || error.reason == "authority_not_exposed" => Ok(false),
        Err(error) => Err(error),
    }
}

/// Runs only on the leader. Rotates the CA if its key was exposed, and stops trusting former CAs whose grace period has
/// ended.
pub(crate) async fn maintain_authorities(core: &Core) -> Result<(), ApiError> {
    let state = core.consensus.local_state();
    let Some(trust) = state.trust()? else { return Ok(()) };
    if trust.exposed.is_some() {
        rotate_if_exposed(core).await?;
    }

    // Scan the registry only if a former CA could be dropped once all nodes have renewed.
    let now = keys::now(core, &state);
    let is_over = |all_renewed| trust.former.iter().any(|former| former.is_over(now, all_renewed));
    if is_over(true) && is_over(nodes_behind(&state, trust.issuing)?.names.is_empty()) {
        core.propose_own(CommandBody::FinishAuthority { number: trust.issuing, force: false }).await?;
        tracing::warn!(issuing = trust.issuing, "previous CA certificates are no longer trusted");
    }
    Ok(())
}

/// Records that the current CA issued this node's certificate, unless that is already in the state.
pub(crate) async fn note_own_certificate(core: &Core) -> Result<(), ApiError> {
    let authority = core.enrolment.certified_by.load(Ordering::Relaxed);
    let recorded = core.consensus.local_state().certified_by(core.node).unwrap_or(authority);
    if authority > recorded {
        core.propose_own(CommandBody::NoteCertificate { node: core.node, authority }).await?;
    }
    Ok(())
}

/// Records that the current CA is issuing a certificate to `node`.
pub(super) async fn note_certificate(core: &Core, call: &Call, state: &State, node: NodeId) -> Result<(), ApiError> {
    let authority = authority::issuing_number(state)?;
    if state.certified_by(node)? >= authority {
        return Ok(());
    }

    core.propose(call, Principal::Node { node: core.node }, CommandBody::NoteCertificate { node, authority })
        .await
        .map(drop)
}

/// Renewal progress among the unrevoked nodes.
pub(crate) struct RenewalProgress {
    pub(crate) all: u32,
    /// The nodes that have no certificate from the current CA.
    pub(crate) names: Vec<String>,
}

pub(crate) fn nodes_behind(state: &State, issuing: u32) -> Result<RenewalProgress, ApiError> {
    let mut progress = RenewalProgress { all: 0, names: Vec::new() };
    for node in state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_some() {
            continue;
        }

        progress.all += 1;
        if state.certified_by(node)? < issuing {
            progress.names.push(record.name.to_string());
        }
    }
    Ok(progress)
}
