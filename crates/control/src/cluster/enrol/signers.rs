//! Lets the signer set follow the membership. A control node that is removed no longer signs. If it is added again, it
//! signs again.

use state::{
    CommandBody, NewSignerSet, Principal, State,
    record::{MemberKey, SignerSetRecord},
};
use types::NodeId;
use wire::{ErrorKind, PublicError};

use crate::{api::call::Call, core::Core, error::corrupt};

/// If another signer set comes first, this one must be made again. Try this many times.
const ATTEMPTS_MAX: u32 = 4;

/// Makes the next signer set and signs it. One signature is enough for the signer sets of today.
pub(crate) fn sign_next_set(
    core: &Core,
    state: &State,
    change: impl FnOnce(&mut Vec<MemberKey>),
) -> Result<NewSignerSet, PublicError> {
    let unavailable = |message: &str| PublicError::new(ErrorKind::Unavailable, message);
    let set = state.signer_set().map_err(corrupt)?.ok_or_else(|| unavailable("the cluster has no signer set yet"))?;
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

/// Adopts a signer set without a node that was removed. Returns true if the node was a signer until then.
pub(crate) async fn remove_signer(core: &Core, call: &Call, node: NodeId) -> Result<bool, PublicError> {
    let without = |set: &SignerSetRecord| set.key_of(node).map(|key| MemberKey { node, key: *key });
    let left =
        adopt_set(core, call, |_, set| Ok(without(set)), |keys, gone| keys.retain(|member| *member != gone)).await;
    left.map_err(|error| {
        half_done_error(
            &error,
            &format!("node {node} was removed from the cluster, but edges still accept its signatures"),
        )
    })
}

/// Adopts a signer set with a node that had signed before and was removed. A node that has just joined is a signer
/// already.
pub(crate) async fn restore_signer(core: &Core, call: &Call, node: NodeId) -> Result<(), PublicError> {
    let lacking = |state: &State, set: &SignerSetRecord| {
        if set.key_of(node).is_some() {
            return Ok(None);
        }
        for version in (1..set.version).rev() {
            let key =
                state.signer_set_by_version(version).map_err(corrupt)?.and_then(|before| before.key_of(node).copied());
            if let Some(key) = key {
                return Ok(Some(MemberKey { node, key }));
            }
        }
        Ok(None)
    };
    let come = adopt_set(core, call, lacking, Vec::push).await;
    come.map(drop).map_err(|error| {
        half_done_error(
            &error,
            &format!(
                "node {node} was added to the cluster, but cannot serve edges yet because it is not in the signer set"
            ),
        )
    })
}

/// Reports that the membership has changed but the signer set has not. The caller must not take this for a success.
fn half_done_error(error: &PublicError, stands: &str) -> PublicError {
    PublicError::new(error.kind, format!("{stands} ({}): run the same command again to finish", error.message))
}

/// Proposes the next signer set, if `wanted` finds a member to remove or to add. Returns true if there was one.
async fn adopt_set(
    core: &Core,
    call: &Call,
    wanted: impl Fn(&State, &SignerSetRecord) -> Result<Option<MemberKey>, PublicError>,
    change: impl Fn(&mut Vec<MemberKey>, MemberKey),
) -> Result<bool, PublicError> {
    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let Some(set) = state.signer_set().map_err(corrupt)? else { return Ok(false) };
        let Some(member) = wanted(&state, &set)? else { return Ok(false) };
        let set = sign_next_set(core, &state, |keys| change(keys, member))?;
        match core.propose(call, Principal::Node { node: core.node }, CommandBody::SetSignerSet { set }).await {
            Err(error) if error.kind == ErrorKind::Precondition => continue,
            result => return result.map(|_| true),
        }
    }
    Err(PublicError::new(ErrorKind::Busy, "the signer set kept changing"))
}
