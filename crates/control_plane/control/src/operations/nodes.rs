//! Nodes: list the registry, let new nodes join by token, and label, remove or revoke nodes.
//!
//! Nodes and join tokens belong to the whole cluster, so only administrators of the cluster see them. A read-only token
//! is enough for that.

mod label;
mod remove;
pub(super) mod revoke;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use seal::JoinToken;
use state::{
    AccessItem, CommandBody, CommandKind, GrantScope, Modifier, NewJoinToken, ReplyBody, Right, State,
    limits::PAGE_MAX,
    record::{JoinTokenRecord, NodeRecord, NodeRole},
};
use types::{Hash, KeyDomain, NodeId, TokenId, UnixMillis};
use wire::{
    ErrorKind,
    parse::{self, FieldError, IdOrName},
    v1,
};

pub(crate) use self::{
    label::LABEL,
    remove::{REMOVE, REMOVE_UNSEEN},
};
use super::{
    environments::resolve_edge_domains,
    ownership::{show_ownership, warn_about_expiry},
    page_token, parse_page, token_copies,
};
use crate::{
    cluster::{enrol::replace, vanished::ABSENCE_MIN},
    core::Core,
    error::{ApiError, broken, wrong_reply},
    keys::{self, exposure},
    operations::{
        operation::{Need, Operation},
        show::{self, ShownDomains},
        write,
    },
    request::{call::Call, caller::Caller},
};

const DEFAULT_JOIN_TOKEN_LIFETIME_MS: u64 = 60 * 60 * 1000;
/// How long to wait for this node's new certificate after a CA rotation.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many former nodes of the same name a response lists. An autoscaler may reuse a name thousands of times.
const NAMESAKES_MAX: usize = 20;

pub(super) const fn show_role(record: NodeRole) -> v1::NodeRole {
    match record {
        NodeRole::Control => v1::NodeRole::Control,
        NodeRole::Edge => v1::NodeRole::Edge,
        NodeRole::Relay => v1::NodeRole::Relay,
    }
}

fn parse_role(number: i32) -> Result<NodeRole, ApiError> {
    match v1::NodeRole::try_from(number) {
        Ok(v1::NodeRole::Control) => Ok(NodeRole::Control),
        Ok(v1::NodeRole::Edge) => Ok(NodeRole::Edge),
        Ok(v1::NodeRole::Relay) => Ok(NodeRole::Relay),
        Ok(v1::NodeRole::Unspecified) | Err(_) => Err(FieldError::new("role", "must be control, edge or relay").into()),
    }
}

fn show_node(state: &State, node: NodeId, record: NodeRecord) -> Result<v1::Node, ApiError> {
    let ShownDomains { domains, environments } = show::domains(state, state.last_domains_of_node(node)?)?;
    Ok(v1::Node {
        node_id: node.get(),
        name: record.name.to_string(),
        role: show_role(record.role).into(),
        address: record.address.unwrap_or_default(),
        feature_level: record.feature_level.get(),
        labels: record.labels.into_iter().collect(),
        created_ms: record.created.get(),
        revoked_ms: record.revoked.map_or(0, UnixMillis::get),
        domains,
        environments,
        left: state.has_left(node)?,
    })
}

fn show_token(state: &State, token: JoinTokenRecord, now: UnixMillis) -> Result<v1::JoinToken, ApiError> {
    let ShownDomains { domains, environments } = show::domains(state, state.domains_of_join_token(&token)?)?;
    let last_used_ms = show_ownership(&state.ownership(&AccessItem::JoinToken(token.token_id))?).last_used_ms;
    let remove_after_ms = state.join_token_removal(token.token_id)?.unwrap_or(0);
    let state = if token.revoked.is_some() {
        v1::JoinTokenState::Revoked
    } else if token.uses_left == 0 {
        v1::JoinTokenState::UsedUp
    } else if token.expires <= now {
        v1::JoinTokenState::Expired
    } else {
        v1::JoinTokenState::Usable
    };

    Ok(v1::JoinToken {
        token_id: token.token_id.to_string(),
        role: show_role(token.role).into(),
        name: token.name.map(|name| name.to_string()).unwrap_or_default(),
        labels: token.labels.into_iter().collect(),
        created_by: token.created_by.to_string(),
        created_ms: token.created.get(),
        expires_ms: token.expires.get(),
        uses_left: token.uses_left,
        last_used_ms,
        remove_after_ms,
        state: state.into(),
        node_ids: token.enrolled.into_iter().map(NodeId::get).collect(),
        domains,
        environments,
    })
}

/// Waits until this node has a certificate from the current certificate authority (CA), and returns the newest state.
///
/// A join token pins the current CA, so a joining node accepts this control node only with a certificate from that CA.
/// After a control node was revoked, getting one from the new CA takes a few seconds. If a CA rotation is pending, for
/// example after a restore, it runs first, because it invalidates all join tokens.
async fn wait_for_current_certificate(core: &Core) -> Result<State, ApiError> {
    replace::rotate_if_exposed(core).await?;

    let deadline = core.clock.monotonic() + CERTIFICATE_TIMEOUT;
    loop {
        let state = core.newest_state().await?;
        let issuing = state.trust()?.map_or(0, |trust| trust.issuing);
        let certified_by = state.certified_by(core.node)?.max(core.enrolment.certified_by.load(Ordering::Relaxed));
        if certified_by >= issuing {
            return Ok(state);
        }

        if core.clock.monotonic() >= deadline {
            let message = "the CA was just rotated, and this node is still waiting for its new certificate: try again \
                 in a few seconds";
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        }
        core.clock.sleep(POLL_INTERVAL).await;
    }
}

/// Returns the CA fingerprint and the hash of the first signer set, with which a joining node authenticates the
/// cluster.
pub(super) fn read_pins(core: &Core, state: &State) -> Result<(Hash, Hash), ApiError> {
    let unavailable = || ApiError::new(ErrorKind::Unavailable, "the cluster is not initialised yet");
    let authority = state.authority()?.ok_or_else(unavailable)?;
    let ca = runtime::tls::authority_fingerprint(&authority.certificate)
        .ok_or_else(|| broken("cannot read the CA certificate"))?;

    let first: Hash = state.first_signer_set()?.ok_or_else(unavailable)?.hash(core.cluster);
    Ok((ca, first))
}

pub(crate) static LIST: Operation<v1::ListNodesRequest, v1::ListNodesReply> =
    Operation::read("nodes.list", Need::Everywhere(Right::ReadCluster), &list);

async fn list(core: Arc<Core>, call: Call, message: v1::ListNodesRequest) -> Result<v1::ListNodesReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    let (_, state) = core.require_everywhere(&call).await?;

    let read_page = if message.former { State::unlisted_nodes } else { State::nodes_with_all_revoked };
    // Use a blocking thread, because filling a page may require skipping very many nodes that have left.
    keys::run_blocking(move || {
        let found = read_page(&state, after.as_ref(), size)?;
        let nodes =
            found.items.into_iter().map(|(node, record)| show_node(&state, node, record)).collect::<Result<_, _>>()?;
        Ok(v1::ListNodesReply { nodes, next_page: page_token(found.next) })
    })
    .await?
}

pub(crate) static CREATE_JOIN_TOKEN: Operation<v1::CreateJoinTokenRequest, v1::JoinTokenReply> = Operation::change(
    "nodes.create_join_token",
    Need::Everywhere(CommandKind::CreateJoinToken.right()),
    &create_join_token,
)
.with_map(|message| Some(&mut message.labels));

async fn create_join_token(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateJoinTokenRequest,
) -> Result<v1::JoinTokenReply, ApiError> {
    let role = parse_role(message.role)?;
    let name = if message.name.is_empty() { None } else { Some(parse::name("name", message.name)?) };
    let labels: BTreeMap<String, String> = message.labels.into_iter().collect();
    let uses = if message.uses == 0 { 1 } else { message.uses };
    let lifetime = if message.expires_in_ms == 0 { DEFAULT_JOIN_TOKEN_LIFETIME_MS } else { message.expires_in_ms };
    let remove_after_ms = message.remove_after_ms;
    let call = add_removal(call, role, remove_after_ms)?;

    core.require_everywhere(&call).await?;
    let id = TokenId::from_bytes(core.entropy.id());
    let state = wait_for_current_certificate(&core).await?;
    let (authority, signers) = read_pins(&core, &state)?;
    let token = JoinToken::generate(&*core.entropy, core.cluster, authority, signers);
    let hints = crate::cluster::enrol::describe::format_hints(&core, role);
    let text = [token.text().expose(), &hints].concat();
    let call = token_copies::attach(&core, call, &text)?;

    let expires = UnixMillis::new(keys::now(&core, &state).get().saturating_add(lifetime));
    let new = NewJoinToken { id, role, name, labels, uses, expires };
    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        let domains = resolve_edge_domains(state, caller, &message.domains, &message.environments)?;
        // A token for only the default key domain needs no record of its domains.
        let names_none = message.domains.is_empty() && message.environments.is_empty();
        if names_none || role == NodeRole::Edge && domains.iter().all(KeyDomain::is_global) {
            return Ok(CommandBody::CreateJoinToken { token: new.clone(), hash: token.hash() });
        }
        Ok(CommandBody::CreateJoinTokenForDomains { token: new.clone(), hash: token.hash(), domains })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::JoinTokenCreated { token: stored_id } = reply.body else { return Err(wrong_reply()) };
    let warning = warn_about_expiry(&core, &call, Some(expires));
    if stored_id == id {
        return Ok(v1::JoinTokenReply {
            token_id: stored_id.to_string(),
            token: text,
            expires_ms: expires.get(),
            warning,
        });
    }

    // This is a retry.
    let token = token_copies::recall(&core, &call, &reply, find_join_token).await?;
    let state = core.consensus.local_state();
    let tokens = state::read_all_pages(|after| state.join_tokens(after, PAGE_MAX)).collect::<Result<Vec<_>, _>>()?;
    let expires_ms = tokens.iter().find(|token| token.token_id == stored_id).map_or(0, |token| token.expires.get());
    Ok(v1::JoinTokenReply { token_id: stored_id.to_string(), token, expires_ms, warning })
}

fn find_join_token(state: &State, caller: &Caller, text: &str) -> Result<Option<TokenId>, ApiError> {
    caller.require(GrantScope::Cluster)?;
    Ok(state.join_token(JoinToken::parse(text)?.hash())?.map(|found| found.token_id))
}

fn add_removal(call: Call, role: NodeRole, after_ms: u64) -> Result<Call, FieldError> {
    if after_ms == 0 {
        return Ok(call);
    }
    if role != NodeRole::Edge {
        return Err(FieldError::new("remove_after_ms", "applies only to edges"));
    }
    if Duration::from_millis(after_ms) < ABSENCE_MIN {
        return Err(FieldError::new("remove_after_ms", "must be at least a minute"));
    }
    Ok(call.with_modifier(Modifier::RemoveEdgesAfter(after_ms)))
}

pub(crate) static LIST_JOIN_TOKENS: Operation<v1::ListJoinTokensRequest, v1::ListJoinTokensReply> =
    Operation::read("nodes.list_join_tokens", Need::Everywhere(Right::ReadCluster), &list_join_tokens);

async fn list_join_tokens(
    core: Arc<Core>,
    call: Call,
    message: v1::ListJoinTokensRequest,
) -> Result<v1::ListJoinTokensReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    let (_, state) = &core.require_everywhere(&call).await?;

    let found = state.join_tokens(after.as_ref(), size)?;
    let now = keys::now(&core, state);
    let tokens = found.items.into_iter().map(|token| show_token(state, token, now)).collect::<Result<_, _>>()?;
    Ok(v1::ListJoinTokensReply { tokens, next_page: page_token(found.next) })
}

pub(crate) static REVOKE_JOIN_TOKEN: Operation<v1::RevokeJoinTokenRequest, v1::RevokeJoinTokenReply> =
    Operation::change(
        "nodes.revoke_join_token",
        Need::Everywhere(CommandKind::RevokeJoinToken.right()),
        &revoke_join_token,
    );

async fn revoke_join_token(
    core: Arc<Core>,
    call: Call,
    message: v1::RevokeJoinTokenRequest,
) -> Result<v1::RevokeJoinTokenReply, ApiError> {
    let token: TokenId = parse::id("token_id", &message.token_id)?;
    let plan = |_: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        Ok(CommandBody::RevokeJoinToken { token })
    };
    write::commit_command(&core, &call, plan).await?;
    Ok(v1::RevokeJoinTokenReply {})
}

pub(crate) static REVOKE: Operation<v1::RevokeNodeRequest, v1::RevokeNodeReply> =
    Operation::change("nodes.revoke", Need::Everywhere(CommandKind::RevokeNode.right()), &revoke);

async fn revoke(core: Arc<Core>, call: Call, message: v1::RevokeNodeRequest) -> Result<v1::RevokeNodeReply, ApiError> {
    let (node, reply) =
        revoke::revoke(&core, &call, &IdOrName::parse("node", message.node)?, message.keep_authority).await?;
    let successor_id = Box::pin(revoke::revoke_successor(&core, &call, node)).await?.map_or(0, NodeId::get);

    let state = core.consensus.local_state();
    let record = state.node_even_former(node)?.ok_or_else(|| broken("a node's record is missing"))?;
    let revoked_tokens =
        revoke::list_join_tokens(&state, node, &record)?.into_iter().filter(|token| token.revoked.is_some());
    let join_tokens = revoked_tokens.map(|token| token.token_id.to_string()).collect();
    let open_rules = if record.role == NodeRole::Edge { state.list_rules_open_to(node)? } else { Vec::new() };
    let open_rules = open_rules.iter().map(ToString::to_string).collect();

    Ok(v1::RevokeNodeReply {
        node: Some(show_node(&state, node, record)?),
        receipt: Some(reply.position.into()),
        join_tokens,
        open_rules,
        successor_id,
    })
}

pub(crate) static EXPOSURE: Operation<v1::ExposureRequest, v1::ExposureReply> =
    Operation::read("nodes.exposure", Need::Everywhere(Right::ReadCluster), &exposure);

async fn exposure(core: Arc<Core>, call: Call, message: v1::ExposureRequest) -> Result<v1::ExposureReply, ApiError> {
    let is_recovery_key = message.node == "recovery-key";
    let target = IdOrName::parse("node", message.node)?;
    let (after, size) = parse_page(message.page)?;

    let (_, state) = &core.require_everywhere(&call).await?;
    let list = |held| exposure::list_exposed(state, &core.runners, &held, after.as_ref(), size);
    if is_recovery_key && let Some(held) = exposure::list_domains_of_former_key(state)? {
        let (secrets, last) = list(held)?;
        return Ok(v1::ExposureReply { secrets, next_page: page_token(last), ..Default::default() });
    }
    let (node, record) = revoke::find_node(state, &target)?;
    let (secrets, last) = list(state.domains_held_until(node)?)?;

    let namesakes = revoke::list_former_named(state, &record.name)?;
    let mut revoked_namesakes: Vec<_> = namesakes.into_iter().filter(|other| *other != node).map(NodeId::get).collect();
    let left_out = revoked_namesakes.drain(..revoked_namesakes.len().saturating_sub(NAMESAKES_MAX)).count();
    if left_out > 0 {
        call.warn(wire::reason::REPLY_INCOMPLETE, format!("{left_out} earlier nodes with this name are not listed"));
    }

    let new_keys_ms = remove::find_new_keys_ms(state, node)?;
    Ok(v1::ExposureReply {
        secrets,
        next_page: page_token(last),
        node_id: node.get(),
        revoked_namesakes,
        new_keys_ms,
        ..Default::default()
    })
}
