//! Manages the grants that let a member read secrets as a consumer, and issues the tokens for such reads.

use std::sync::Arc;

use seal::ConsumerToken;
use state::{
    AccessItem, CommandBody, CommandKind, MemberRef, Modifier, Operator, Principal, Reason, ReplyBody, Right, Role,
    State, limits::PAGE_MAX, read_all_pages,
};
use types::{AccountId, ConsumerRef, PrincipalName, UnixMillis};
use wire::{
    ErrorKind, parse,
    parse::{ConsumerTarget, FieldError},
    v1,
};

use super::find_managed;
use crate::{
    core::Core,
    error::{ApiError, broken, convert_check_result, from_rejection, wrong_reply},
    keys,
    operations::{
        compute_expiry,
        members::show_named_ref,
        operation::{Need, Operation},
        ownership::{show_ownership, warn_about_expiry},
        planning::{Planned, Planning},
        write,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve::parse_required,
    },
};

/// Resolves a member name, which can exist both in the consumer's account and cluster-wide. Unless the request chooses,
/// the account's member is preferred. The exception is a cluster-wide member that already has a grant for the consumer.
fn choose_member(
    state: &State,
    consumer: &ConsumerRef,
    name: &PrincipalName,
    is_cluster_member: Option<bool>,
) -> Result<MemberRef, ApiError> {
    let local = MemberRef { account: Some(consumer.account), name: name.clone() };
    let global = MemberRef { account: None, name: name.clone() };
    let is_local = match is_cluster_member {
        Some(is_global) => !is_global,
        None => state.member(&local)?.is_some() && state.read_grant(consumer, &global)?.is_none(),
    };
    Ok(if is_local { local } else { global })
}

pub(crate) static CREATE_GRANT: Operation<v1::CreateReadGrantRequest, v1::ReadGrantReply> =
    Operation::change("consumers.create_grant", Need::Of(CommandKind::CreateReadGrant.right()), &create_grant);

async fn create_grant(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateReadGrantRequest,
) -> Result<v1::ReadGrantReply, ApiError> {
    let (body, reply) = write::commit_request(&core, &call, &message, plan_create_grant).await?;

    let mut shown = show_change(&core, &reply)?;
    if let Some(CommandBody::CreateReadGrant { expires, .. }) = body {
        shown.warning = warn_about_expiry(&core, &call, expires);
    }
    Ok(shown)
}

pub(crate) fn plan_create_grant(planning: Planning<'_>, message: v1::CreateReadGrantRequest) -> Planned {
    let Planning { state, caller, now, .. } = planning;
    let target = parse_required("consumer", message.consumer)?;
    let name = parse::name("member", message.member)?;
    let modifiers = if message.replace { vec![Modifier::Replace] } else { Vec::new() };

    let consumer = find_managed(state, caller, &target)?;
    let expires = compute_expiry("lifetime_ms", now, message.lifetime_ms)?;
    let member = choose_member(state, &consumer, &name, message.cluster_member)?;
    Ok(PlannedCommand { body: CommandBody::CreateReadGrant { member, consumer, expires }, modifiers })
}

pub(crate) static REVOKE_GRANT: Operation<v1::RevokeReadGrantRequest, v1::ReadGrantReply> =
    Operation::change("consumers.revoke_grant", Need::Of(CommandKind::RevokeReadGrant.right()), &revoke_grant);

async fn revoke_grant(
    core: Arc<Core>,
    call: Call,
    message: v1::RevokeReadGrantRequest,
) -> Result<v1::ReadGrantReply, ApiError> {
    show_change(&core, &write::commit_request(&core, &call, &message, plan_revoke_grant).await?.1)
}

pub(crate) fn plan_revoke_grant(planning: Planning<'_>, message: v1::RevokeReadGrantRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target = parse_required("consumer", message.consumer)?;
    let name = parse::name("member", message.member)?;

    let consumer = find_managed(state, caller, &target)?;
    let member = choose_member(state, &consumer, &name, message.cluster_member)?;
    Ok(CommandBody::RevokeReadGrant { member, consumer }.into())
}

fn show_change(core: &Core, reply: &state::Reply) -> Result<v1::ReadGrantReply, ApiError> {
    let ReplyBody::ReadGrantChanged { member } = &reply.body else { return Err(wrong_reply()) };
    Ok(v1::ReadGrantReply {
        member: Some(show_named_ref(&core.consensus.local_state(), member)?),
        receipt: Some(reply.position.into()),
        warning: String::new(),
    })
}

pub(crate) static LIST_GRANTS: Operation<v1::ListReadGrantsRequest, v1::ListReadGrantsReply> =
    Operation::read("consumers.list_grants", Need::Of(Right::ReadMetadata), &list_grants);

async fn list_grants(
    core: Arc<Core>,
    call: Call,
    message: v1::ListReadGrantsRequest,
) -> Result<v1::ListReadGrantsReply, ApiError> {
    let target = parse_required("consumer", message.consumer)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let consumer = find_managed(state, caller, &target)?;
    if state.consumer(&consumer)?.is_none() {
        return Err(from_rejection(Reason::NoConsumer { consumer }.into()));
    }

    let show = |(consumer, member): (ConsumerRef, MemberRef)| {
        let grant = state.read_grant(&consumer, &member)?.ok_or_else(|| broken("a listed read grant is missing"))?;
        let created_ms = grant.created.get();
        let expires_ms = grant.expires.map_or(0, UnixMillis::get);
        let ownership = Some(show_ownership(&state.ownership(&AccessItem::ReadGrant(consumer, member.clone()))?));
        Ok(v1::ReadGrant { member: Some(show_named_ref(state, &member)?), created_ms, expires_ms, ownership })
    };
    Ok(v1::ListReadGrantsReply {
        grants: state.list_read_grants(Some(&consumer)).into_iter().map(show).collect::<Result<_, ApiError>>()?,
    })
}

pub(crate) static CREATE_READ_TOKEN: Operation<v1::CreateReadTokenRequest, v1::ReadTokenReply> =
    Operation::repeatable_change("consumers.create_read_token", Need::Known, &create_read_token);

async fn create_read_token(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateReadTokenRequest,
) -> Result<v1::ReadTokenReply, ApiError> {
    if call.browser.is_some() {
        return Err(ApiError::new(ErrorKind::Denied, "the dashboard cannot read secret values"));
    }

    let target = parse_required("consumer", message.consumer)?;
    let token = ConsumerToken::generate(&*core.entropy);

    let plan = |state: &State, caller: &Caller| {
        let body = CommandBody::CreateReadToken { consumer: find_granted(state, caller, &target)?, hash: token.hash() };
        convert_check_result(state.dry_run_body(caller.principal(), &body, keys::now(&core, state)))?;
        Ok(body)
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::ReadTokenCreated { expires } = reply.body else { return Err(wrong_reply()) };

    Ok(v1::ReadTokenReply {
        token: token.text().expose().to_owned(),
        expires_ms: expires.get(),
        receipt: Some(reply.position.into()),
        lookup_addresses: list_lookup_addresses(&core).unwrap_or_default(),
    })
}

/// Finds the consumer among those that the caller has a read grant for. The usual lookup by account would fail for a
/// member without a role in that account. The error does not reveal whether the consumer exists.
fn find_granted(state: &State, caller: &Caller, target: &ConsumerTarget) -> Result<ConsumerRef, ApiError> {
    let needs_login = || from_rejection(Reason::ReadNeedsLogin.into());
    let Principal::Operator { token } = caller.principal() else { return Err(needs_login()) };
    let operator = state.operator(token)?.ok_or_else(needs_login)?;
    let member = operator.member().cloned().ok_or_else(needs_login)?;

    let may_cross_tenants = target.account.is_none() && state.accounts(None, 2, |_| true)?.items.len() > 1;
    let mut found = None;
    for consumer in list_candidates(state, &operator, target)? {
        // An older grant may come from another tenant. Never choose such an account unless the caller has named it.
        if may_cross_tenants && !has_role_in(state, &operator, consumer.account)? {
            continue;
        }

        if lookup::is_same_consumer(target, &consumer, state).map_err(|error| error.public())?
            && found.replace(consumer.clone()).is_some_and(|other| other != consumer)
        {
            return Err(FieldError::new("account", "is required, because grants in several accounts match").into());
        }
    }

    let consumer = format!("{}/{}", target.kind, target.name);
    found.ok_or_else(|| from_rejection(Reason::ReadNotGranted { consumer, member: member.name }.into()))
}

/// Lists the consumers of the operator's read grants, and the apps of the wanted name that it reads by a role.
fn list_candidates(state: &State, operator: &Operator, target: &ConsumerTarget) -> Result<Vec<ConsumerRef>, ApiError> {
    let grants = state.list_read_grants(None).into_iter();
    let granted = grants.filter(|(_, grantee)| operator.members().any(|own| own == grantee));
    let mut candidates = Vec::from_iter(granted.map(|(consumer, _)| consumer));

    let mut roles = Vec::new();
    for member in operator.members() {
        roles.extend(state.member(member)?.into_iter().flat_map(|record| record.grants));
    }
    if roles.iter().any(|grant| grant.role == Role::Reader) {
        let accounts =
            read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)).collect::<Result<Vec<_>, _>>()?;
        let named = accounts.into_iter().map(|(account, _)| ConsumerRef {
            account,
            kind: target.kind,
            name: target.name.clone(),
        });
        let named = named.map(|consumer| state.follow_rename(consumer)).collect::<Result<Vec<_>, _>>()?;
        candidates.extend(state.list_apps_read_by_role(&roles, &state.find_own_stores(named.into_iter())?));
    }
    Ok(candidates)
}

fn has_role_in(state: &State, operator: &Operator, account: AccountId) -> Result<bool, ApiError> {
    for member in operator.members() {
        if state.is_member_in(member, account)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Derives each voter's lookup address. Nodes do not advertise their lookup ports, but `init` and `join` put each at
/// the same offset from the node's API port.
pub(crate) fn list_lookup_addresses(core: &Core) -> Option<Vec<String>> {
    let split = |address: &str| {
        address.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse::<u16>().ok()?)))
    };
    let offset = core.lookups.as_ref()?.address.get()?.port().wrapping_sub(split(&core.advertised)?.1);

    let mut voters = core.consensus.membership().voters;
    voters.sort_by_key(|(node, _)| *node != core.node);
    voters
        .iter()
        .map(|(_, address)| split(address).map(|(host, port)| format!("{host}:{}", port.wrapping_add(offset))))
        .collect()
}
