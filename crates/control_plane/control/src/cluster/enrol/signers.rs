//! Keeps the signer set in sync with the membership. A removed control node stops signing, and resumes if it is added
//! again.

use state::{
    CommandBody, NewSignerSet, Principal, State,
    record::{MemberKey, SignerSetRecord},
};
use types::NodeId;
use wire::{ErrorKind, PublicError};

use crate::{core::Core, error::ApiError, request::call::Call};

/// How many times a new signer set is proposed. A concurrent change invalidates the set, which must then be rebuilt.
const ATTEMPTS_MAX: u32 = 4;

/// Builds and signs the next signer set. This node's signature is enough, because every set currently requires only
/// one.
pub(crate) fn sign_next_set(
    core: &Core,
    state: &State,
    change: impl FnOnce(&mut Vec<MemberKey>),
) -> Result<NewSignerSet, ApiError> {
    let unavailable = |message: &str| ApiError::new(ErrorKind::Unavailable, message);
    let set = state.signer_set()?.ok_or_else(|| unavailable("the cluster has no signer set yet"))?;
    if set.threshold != 1 || set.key_of(core.node).is_none() {
        return Err(unavailable("this control node may not sign the next signer set alone: try another node"));
    }

    let version =
        set.version.checked_add(1).ok_or_else(|| unavailable("the cluster has run out of signer set numbers"))?;
    let mut keys = set.keys;
    change(&mut keys);
    keys.sort_by_key(|member| member.node);

    let mut next = SignerSetRecord { version, threshold: 1, keys, signatures: Vec::new() };
    next.signatures = vec![
        core.publisher
            .sign_signer_set(state, &next)
            .ok_or_else(|| unavailable("this control node has no signing key: try another node"))?,
    ];
    Ok(NewSignerSet { version, threshold: next.threshold, keys: next.keys, signatures: next.signatures })
}

/// Removes a former member from the signer set. Returns true if it was a signer.
pub(crate) async fn remove_signer(core: &Core, call: &Call, node: NodeId) -> Result<bool, ApiError> {
    let find_key = |set: &SignerSetRecord| set.key_of(node).map(|key| MemberKey { node, key: *key });
    let result =
        adopt_set(core, call, |_, set| Ok(find_key(set)), |keys, removed| keys.retain(|member| *member != removed))
            .await;
    result.map_err(|error| {
        partial_failure(
            &error,
            &format!("node {node} was removed from the cluster, but edges still accept its signatures"),
        )
    })
}

/// Adds a previously removed node back to the signer set. Does nothing for a node that has just joined, which is
/// already a signer.
pub(crate) async fn restore_signer(core: &Core, call: &Call, node: NodeId) -> Result<(), ApiError> {
    let result = adopt_set(core, call, |state, set| find_former_key(state, set, node), Vec::push).await;
    result.map(drop).map_err(|error| {
        partial_failure(
            &error,
            &format!(
                "node {node} was added to the cluster, but cannot serve edges yet because it is not in the signer set"
            ),
        )
    })
}

/// Returns the node's last key in an earlier signer set, unless the node is in the current `set`.
fn find_former_key(state: &State, set: &SignerSetRecord, node: NodeId) -> Result<Option<MemberKey>, ApiError> {
    if set.key_of(node).is_some() {
        return Ok(None);
    }

    for version in (1..set.version).rev() {
        if let Some(former) = state.signer_set_by_version(version)?
            && let Some(key) = former.key_of(node)
        {
            return Ok(Some(MemberKey { node, key: *key }));
        }
    }
    Ok(None)
}

/// Builds the error for a half-finished operation: the Raft membership has changed, but the signer set has not.
fn partial_failure(error: &PublicError, progress: &str) -> ApiError {
    ApiError::new(error.kind, format!("{progress} ({}): run the same command again to finish", error.message))
}

/// Proposes the next signer set, if `find_member` finds a member to remove or to add. Returns true if there was one.
async fn adopt_set(
    core: &Core,
    call: &Call,
    find_member: impl Fn(&State, &SignerSetRecord) -> Result<Option<MemberKey>, ApiError>,
    change: impl Fn(&mut Vec<MemberKey>, MemberKey),
) -> Result<bool, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let Some(set) = state.signer_set()? else { return Ok(false) };
        let Some(member) = find_member(&state, &set)? else { return Ok(false) };

        let set = sign_next_set(core, &state, |keys| change(keys, member))?;
        match core.propose(call, Principal::Node { node: core.node }, CommandBody::SetSignerSet { set }).await {
            Err(error) if error.kind == ErrorKind::Precondition => continue,
            result => return result.map(|_| true),
        }
    }
    Err(ApiError::new(ErrorKind::Busy, "the signer set kept changing"))
}
