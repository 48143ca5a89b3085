//! Revokes a node: one command removes all its access and rotates the keys that it may hold.

use seal::Kek;
use state::{
    CommandBody, NewEpoch, NewSignerSet, State,
    limits::PAGE_MAX,
    record::{JoinTokenRecord, KekState, NodeRecord, NodeRole, OutcomeRecord},
};
use types::{Hash, KekEpoch, KeyDomain, NodeId, NodeName};
use wire::{ErrorKind, parse::IdOrName, reason};

use crate::{
    cluster::enrol::{replace, signers},
    core::Core,
    error::{ApiError, IntoApi, broken},
    keys,
    operations::outcome,
    request::call::Call,
};

/// How many times the command is built if the key epochs or the signer set change concurrently.
const ATTEMPTS_MAX: u32 = 4;
/// The maximum number of edge envelopes in a revocation command, summed over its new key epochs. The leader adds any
/// remaining envelopes right afterwards.
const EDGE_ENVELOPES_MAX: usize = 3000;

/// The KEK of a new epoch, held until it is installed in the key ring.
struct PendingKek {
    domain: KeyDomain,
    epoch: KekEpoch,
    commitment: [u8; 32],
    kek: Kek,
}

/// Revokes a node on behalf of the caller. Every control node can decrypt the key of the certificate authority (CA), so
/// the CA is rotated too, unless the caller vouches with `keep_authority` that nobody has the node's disk.
pub(crate) async fn revoke(
    core: &Core,
    call: &Call,
    target: &IdOrName<NodeId, NodeName>,
    keep_authority: bool,
) -> Result<(NodeId, state::Reply), ApiError> {
    if let Some(reply) = core.first_response(call).await? {
        let (node, _) = core.read(call, |state, _| find_changed_node(core, call, state, target)).await?;
        return Ok((node, reply));
    }

    for _ in 0..ATTEMPTS_MAX {
        let (caller, state) = core.require_everywhere(call).await?;
        let (node, record) = find_node(&state, target)?;
        check_revocable(core, node, &record)?;
        if keep_authority && record.role != NodeRole::Control {
            let message = format!("{} is not a control node, so it never had the CA key", record.name);
            return Err(
                ApiError::new(ErrorKind::InvalidArgument, message).with_reason(reason::NODE_NEVER_HAD_AUTHORITY)
            );
        }

        // Revoke the node's join tokens first. Otherwise it could join again right after its revocation.
        for token in list_join_tokens(&state, node, &record)? {
            if !token.is_usable(keys::now(core, &state)) {
                continue;
            }
            // Omit the request id. It can identify only one command, and is reserved for the command that revokes the
            // node.
            let call = Call { sent: None, ..call.clone() };
            core.propose(&call, caller.principal(), CommandBody::RevokeJoinToken { token: token.token_id }).await?;
        }

        let (epochs, pending_keks) = make_epochs(core, &state, node).await?;
        let signer_set = signer_set_without(core, &state, node)?;
        let body = if keep_authority {
            CommandBody::RevokeLostNode { node, epochs, signer_set }
        } else {
            CommandBody::RevokeNode { node, epochs, signer_set }
        };
        let reply = match core.propose(call, caller.principal(), body).await {
            Ok(reply) => reply,
            // Retry after a concurrent change. That includes `InvalidArgument`, which `apply` returns if the command
            // lacks an epoch for a newly created domain.
            Err(error)
                if matches!(error.kind, ErrorKind::Precondition | ErrorKind::InvalidArgument)
                    && has_concurrent_change(&core.newest_state().await?, &state, node)? =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };

        install_keks(core, pending_keks);

        // A revoked control node still knows the CA's private key, so rotate the CA, unless the caller chose to keep
        // it. If this fails, a background job retries.
        if let Err(error) = replace::rotate_if_exposed(core).await {
            tracing::warn!(reason = error.message, "the CA certificate has not been rotated yet; retrying");
        }

        tracing::warn!(%node, name = %record.name, "revoked a node; it can no longer connect or decrypt new values");
        return Ok((node, reply));
    }

    Err(ApiError::new(ErrorKind::Busy, "repeated conflicts with concurrent key or node changes: try again"))
}

/// Adds the new KEKs to the key ring. A failure does not affect the revocation: this node loads the key from its
/// envelope later.
fn install_keks(core: &Core, pending_keks: Vec<PendingKek>) {
    for PendingKek { domain, epoch, commitment, kek } in pending_keks {
        if let Err(error) = core.ring.install_kek(&domain, epoch, &Hash::from_bytes(commitment), kek) {
            tracing::error!(%domain, %epoch, %error, "cannot load the new key epoch yet; retrying");
        }
    }
}

/// Revokes the successor of `former`, if it has one. A machine that was removed can rejoin as a new edge, so revoking
/// only its former node would leave it with access. The machine is already barred from joining again.
pub(crate) async fn revoke_successor(core: &Core, call: &Call, former: NodeId) -> Result<Option<NodeId>, ApiError> {
    let state = core.newest_state().await?;
    let Some(record) = state.node_even_former(former)? else { return Ok(None) };
    let Some(successor) = state.find_successor(former, &record.name)? else { return Ok(None) };
    drop(state);

    // Omit the request id, which the revocation of `former` has already used.
    revoke(core, &Call { sent: None, ..call.clone() }, &IdOrName::parse("node", successor.to_string())?, false).await?;
    Ok(Some(successor))
}

/// Lists the join tokens with which a node has joined. Whoever has the node's disk may have these tokens, too.
pub(crate) fn list_join_tokens(
    state: &State,
    node: NodeId,
    record: &NodeRecord,
) -> Result<Vec<JoinTokenRecord>, ApiError> {
    let mut found = Vec::new();
    for token in state::read_all_pages(|after| state.join_tokens(after, PAGE_MAX)) {
        let token = token?;
        if state.has_joined_with(node, &record.public_key, &token)? {
            found.push(token);
        }
    }
    Ok(found)
}

/// Finds a current or former node by id or name. If several nodes have had the name, returns the active one, or else
/// the newest.
pub(crate) fn find_node(state: &State, target: &IdOrName<NodeId, NodeName>) -> Result<(NodeId, NodeRecord), ApiError> {
    let read = |node| state.node_even_former(node).into_api().map(|record| record.map(|record| (node, record)));
    let mut found = target.id.map(read).transpose()?.flatten();
    if found.is_none()
        && let Some(name) = &target.name
    {
        found = match state.member_named(name)? {
            None => list_former_named(state, name)?.pop().map(read).transpose()?.flatten(),
            member => member,
        };
    }

    found.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "no such node").with_reason(reason::UNKNOWN_NODE))
}

/// Finds the node that a call has modified. The name alone is not enough, because by the time of a retry it may belong
/// to a new node.
pub(super) fn find_changed_node(
    core: &Core,
    call: &Call,
    state: &State,
    target: &IdOrName<NodeId, NodeName>,
) -> Result<(NodeId, NodeRecord), ApiError> {
    let Some(OutcomeRecord::Node(node)) = outcome::recall(core, call)? else { return find_node(state, target) };
    Ok((node, state.node_even_former(node)?.ok_or_else(|| broken("a node's record is missing"))?))
}

/// Lists the removed or revoked nodes that had this name, in ascending id order. Scans every node that ever joined.
pub(super) fn list_former_named(state: &State, name: &NodeName) -> Result<Vec<NodeId>, ApiError> {
    let mut found = Vec::new();
    for node in state.each_node().chain(state::read_all_pages(|after| state.unlisted_nodes(after, PAGE_MAX))) {
        let (node, record) = node?;
        if record.name == *name && record.revoked.is_some() {
            found.push(node);
        }
    }

    found.sort_unstable();
    Ok(found)
}

/// Rejects the revocation of a control node that is still a Raft member. A voter would still count towards the quorum
/// size, but never respond.
fn check_revocable(core: &Core, node: NodeId, record: &NodeRecord) -> Result<(), ApiError> {
    if record.role == NodeRole::Control && core.consensus.membership().is_member(node) {
        let name = &record.name;
        let message = format!("{name} is still a member of the cluster: remove it first, then revoke it");
        return Err(ApiError::new(ErrorKind::Precondition, message)
            .with_reason(reason::NODE_IS_MEMBER)
            .with_argument("node", name));
    }
    Ok(())
}

/// Creates a new epoch for each domain whose new values the node can decrypt.
async fn make_epochs(core: &Core, state: &State, node: NodeId) -> Result<(Vec<NewEpoch>, Vec<PendingKek>), ApiError> {
    let domains = state.domains_still_held(node)?;
    let open = keys::all_epochs(state)?.iter().filter(|epoch| epoch.state != KekState::Destroyed).count();
    // The leader destroys old epochs within seconds. A rejection from `apply` would be final, so return `Busy`, which
    // clients retry.
    if open + domains.len() > state.open_epochs_max()? {
        let message = "too many key epochs are in use, and the leader is removing old ones: try again";
        return Err(ApiError::new(ErrorKind::Busy, message).with_retry_after(std::time::Duration::from_secs(5)));
    }

    let mut epochs = Vec::new();
    let mut pending_keks = Vec::new();
    for domain in &domains {
        let mut recipients = keys::recipients::list_first(state, domain, EDGE_ENVELOPES_MAX / domains.len())?;
        recipients.retain(|(recipient, _)| *recipient != seal::Recipient::Node(node));
        let (new, kek) = keys::make_next_epoch(core, state, domain, recipients).await?;
        pending_keks.push(PendingKek { domain: domain.clone(), epoch: new.epoch, commitment: new.commitment, kek });
        epochs.push(new);
    }
    Ok((epochs, pending_keks))
}

/// Creates a signer set without the node. Returns `None` if the node is not a signer.
fn signer_set_without(core: &Core, state: &State, node: NodeId) -> Result<Option<NewSignerSet>, ApiError> {
    let is_signer = state.signer_set()?.is_some_and(|set| set.key_of(node).is_some());
    if !is_signer {
        return Ok(None);
    }
    signers::sign_next_set(core, state, |keys| keys.retain(|member| member.node != node)).map(Some)
}

/// Returns true if the rejection may be due to a change in the meantime, so that another attempt may succeed.
fn has_concurrent_change(now: &State, before: &State, node: NodeId) -> Result<bool, ApiError> {
    let epochs = |state: &State| keys::all_epochs(state).into_api();
    let signers =
        |state: &State| state.settings().into_api().map(|settings| settings.map(|settings| settings.signer_set));
    let is_revocable = now.node(node)?.is_some_and(|record| record.revoked.is_none()) || now.has_left(node)?;
    let nodes = |state: &State| Ok::<_, ApiError>((state.totals()?.nodes, state.count_members()?));

    Ok(is_revocable
        && (epochs(now)? != epochs(before)? || signers(now)? != signers(before)? || nodes(now)? != nodes(before)?))
}
