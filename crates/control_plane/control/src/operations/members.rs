//! Members: people and pipelines that hold roles.

use std::{collections::BTreeMap, sync::Arc};

use state::{CommandBody, CommandKind, Grant, GrantScope, MemberRef, Right, State, target::Target};
use types::{AccountId, ConsumerRef, PrincipalName, UnixMillis};
use wire::{
    ErrorKind,
    parse::{self, AccountTarget, FieldError, IdOrName, StoreTarget},
    reason, v1,
};

use super::{
    compute_expiry, issuers, page_token, parse_page,
    tokens::{self, GrantTarget, check_name_not_reserved, show_grant, show_reach},
};
use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        operation::{Need, Operation},
        planning::{Planned, Planning},
        rpcs::rpcs,
        write,
    },
    request::{call::Call, caller::Caller, resolve},
};

/// A member as the request names it. The account has not been looked up yet.
pub(super) struct MemberTarget {
    account: Option<AccountTarget>,
    name: PrincipalName,
}

impl MemberTarget {
    pub(super) fn read(field: &str, member: v1::MemberRef) -> Result<Self, FieldError> {
        let account = AccountTarget::parse_optional(&format!("{field}.account"), member.account)?;
        Ok(Self { account, name: parse::name(&format!("{field}.name"), member.name)? })
    }

    fn required(field: &str, member: Option<v1::MemberRef>) -> Result<Self, FieldError> {
        Self::read(field, parse::required(field, member)?)
    }

    /// Resolves the member, and checks the call's permission in the account or cluster that the member belongs to. If
    /// the request names no account, the default is the cluster for cluster administrators, and otherwise the caller's
    /// only account.
    pub(super) fn resolve(&self, state: &State, caller: &Caller) -> Result<MemberRef, ApiError> {
        let account = match &self.account {
            None if caller.may(Right::ReadTokens, GrantScope::Cluster) => None,
            account => Some(resolve::account(state, caller, account.as_ref())?),
        };
        let member = MemberRef { account, name: self.name.clone() };
        caller.require(member.home())?;

        // Two spellings of an address would give one person two members.
        if member.name.as_str().contains('@') && state.member(&member)?.is_none() {
            let is_same = |known: &MemberRef| {
                known.account == account && known.name.as_str().eq_ignore_ascii_case(member.name.as_str())
            };
            if let Some((known, _)) = state.members(account, None, 1, is_same)?.items.pop() {
                return Ok(known);
            }
        }
        Ok(member)
    }
}

pub(super) fn show_ref(member: &MemberRef) -> v1::MemberRef {
    v1::MemberRef { account: show_home(member.account), name: member.name.to_string() }
}

/// Like [`show_ref`], but with the home account's name instead of its id.
pub(super) fn show_named_ref(state: &State, member: &MemberRef) -> Result<v1::MemberRef, ApiError> {
    Ok(v1::MemberRef { account: show_reach(state, member.home())?.account_name, name: member.name.to_string() })
}

fn show_home(account: Option<AccountId>) -> String {
    account.map(|account| account.to_string()).unwrap_or_default()
}

type ReadGrants = BTreeMap<MemberRef, Vec<ConsumerRef>>;

/// Groups the valid read grants by member. The state indexes them only by consumer.
fn collect_read_grants(state: &State) -> Result<ReadGrants, ApiError> {
    let mut grants = ReadGrants::new();
    for (consumer, member) in state.list_read_grants(None) {
        let expires = state.read_grant(&consumer, &member)?.and_then(|grant| grant.expires);
        if expires.is_none_or(|expires| state.last_time() < expires) {
            grants.entry(member).or_default().push(consumer);
        }
    }
    Ok(grants)
}

/// Converts a member's current record to its API message. Returns `None` if the member has been deleted.
fn show_member(state: &State, member: &MemberRef, grants: &ReadGrants) -> Result<Option<v1::RoleMember>, ApiError> {
    let Some(record) = state.member(member)? else { return Ok(None) };
    let mut read_grants = Vec::new();
    let mut read_grant_account_ids = Vec::new();
    for consumer in grants.get(member).into_iter().flatten() {
        read_grant_account_ids.push(consumer.account.to_string());
        read_grants.push(format!("{}/{consumer}", state.name_scope(GrantScope::Account(consumer.account))?));
    }

    let show_role = |grant| {
        let expires_ms = record.expiry_of(grant).map_or(0, UnixMillis::get);
        Ok::<_, ApiError>(v1::TokenGrant { expires_ms, ..show_grant(state, grant)? })
    };
    Ok(Some(v1::RoleMember {
        read_grants,
        read_grant_account_ids,
        account_id: show_home(member.account),
        account_name: show_reach(state, member.home())?.account_name,
        name: member.name.to_string(),
        roles: record.grants.iter().map(show_role).collect::<Result<_, _>>()?,
        created_ms: record.created.get(),
        modified_ms: record.modified.get(),
        token_ids: state.member_tokens(member).iter().map(ToString::to_string).collect(),
    }))
}

fn show_changed_member(core: &Core, body: Option<CommandBody>) -> Result<v1::MemberReply, ApiError> {
    let member = match body.as_ref().map(CommandBody::target) {
        Some(Target::Member(member)) => {
            let deleted = || v1::RoleMember {
                account_id: show_home(member.account),
                name: member.name.to_string(),
                ..Default::default()
            };
            let state = core.consensus.local_state();
            Some(show_member(&state, member, &collect_read_grants(&state)?)?.unwrap_or_else(deleted))
        }
        _ => None,
    };
    Ok(v1::MemberReply { member })
}

pub(crate) static CREATE: Operation<v1::CreateMemberRequest, v1::MemberReply> =
    Operation::change("members.create", Need::Of(CommandKind::CreateMember.right()), &create);

async fn create(core: Arc<Core>, call: Call, message: v1::CreateMemberRequest) -> Result<v1::MemberReply, ApiError> {
    let (body, _) = write::commit_request(&core, &call, &message, plan_create).await?;
    show_changed_member(&core, body)
}

pub(crate) fn plan_create(planning: Planning<'_>, message: v1::CreateMemberRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target = MemberTarget::required("member", message.member)?;
    parse::new_principal("member.name", target.name.to_string())?;
    let roles = GrantTarget::read_all("roles", message.roles, true)?;

    let member = target.resolve(state, caller)?;
    check_name_not_reserved(caller, &member.name)?;
    let grants =
        roles.iter().map(|role| role.resolve(state, caller, member.home())).collect::<Result<Vec<Grant>, _>>()?;
    Ok(CommandBody::CreateMember { member, grants }.into())
}

pub(crate) static LIST: Operation<v1::ListMembersRequest, v1::ListMembersReply> =
    Operation::read("members.list", Need::Somewhere(Right::ReadTokens), &list);

/// Lists the members that the caller may see.
async fn list(core: Arc<Core>, call: Call, message: v1::ListMembersRequest) -> Result<v1::ListMembersReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (after, size) = parse_page(message.page)?;

    let (caller, state) = &core.identify_on_newest(&call).await?;
    caller.require_somewhere()?;
    let home = account.as_ref().map(|account| resolve::account(state, caller, Some(account))).transpose()?;

    let is_visible = |member: &MemberRef| caller.may_call(member.home());
    let found = state.members(home, after.as_ref(), size, is_visible)?;
    let grants = collect_read_grants(state)?;
    let members = found.items.iter().map(|(member, _)| show_member(state, member, &grants));
    let members = members.filter_map(Result::transpose).collect::<Result<_, _>>()?;
    Ok(v1::ListMembersReply { members, next_page: page_token(found.next) })
}

pub(crate) static SHOW: Operation<v1::ShowMemberRequest, v1::RoleMember> =
    Operation::read("members.show", Need::Of(Right::ReadTokens), &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowMemberRequest) -> Result<v1::RoleMember, ApiError> {
    let target = MemberTarget::required("member", message.member)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let member = target.resolve(state, caller)?;

    let missing =
        || ApiError::new(ErrorKind::NotFound, format!("no member {}", target.name)).with_reason(reason::UNKNOWN_MEMBER);
    show_member(state, &member, &collect_read_grants(state)?)?.ok_or_else(missing)
}

pub(crate) static GRANT: Operation<v1::GrantRoleRequest, v1::MemberReply> =
    Operation::change("members.grant", Need::Of(CommandKind::GrantRole.right()), &grant);

async fn grant(core: Arc<Core>, call: Call, message: v1::GrantRoleRequest) -> Result<v1::MemberReply, ApiError> {
    let (body, _) = write::commit_request(&core, &call, &message, plan_grant).await?;
    show_changed_member(&core, body)
}

pub(crate) fn plan_grant(planning: Planning<'_>, message: v1::GrantRoleRequest) -> Planned {
    let Planning { state, caller, now, .. } = planning;
    let target = MemberTarget::required("member", message.member)?;
    let role = GrantTarget::read("role", parse::required("role", message.role)?, true)?;

    let member = target.resolve(state, caller)?;
    let grant = role.resolve(state, caller, member.home())?;
    let creates_member = message.create_member && state.member(&member)?.is_none();
    if creates_member {
        parse::new_principal("member.name", member.name.to_string())?;
        check_name_not_reserved(caller, &member.name)?;
    }

    Ok(match compute_expiry("lifetime_ms", now, message.lifetime_ms)? {
        Some(expires) => CommandBody::GrantRoleUntil { member, grant, expires, creates_member }.into(),
        None if creates_member => CommandBody::CreateMember { member, grants: vec![grant] }.into(),
        None => CommandBody::GrantRole { member, grant }.into(),
    })
}

pub(crate) static REVOKE: Operation<v1::RevokeRoleRequest, v1::MemberReply> =
    Operation::change("members.revoke", Need::Of(CommandKind::RevokeRole.right()), &revoke);

async fn revoke(core: Arc<Core>, call: Call, message: v1::RevokeRoleRequest) -> Result<v1::MemberReply, ApiError> {
    let (body, _) = write::commit_request(&core, &call, &message, plan_revoke).await?;
    show_changed_member(&core, body)
}

pub(crate) fn plan_revoke(planning: Planning<'_>, message: v1::RevokeRoleRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target = MemberTarget::required("member", message.member)?;
    let role = GrantTarget::read("role", parse::required("role", message.role)?, true)?;

    let member = target.resolve(state, caller)?;
    let grant = role.resolve_held(state, caller, &member)?;
    Ok(CommandBody::RevokeRole { member, grant }.into())
}

pub(crate) static DELETE: Operation<v1::DeleteMemberRequest, v1::DeleteMemberReply> =
    Operation::change("members.delete", Need::Of(CommandKind::DeleteMember.right()), &delete);

/// Deletes a member. Its tokens stop working.
async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteMemberRequest,
) -> Result<v1::DeleteMemberReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_delete).await?;
    let state::ReplyBody::MemberDeleted { tokens } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::DeleteMemberReply { tokens, ..Default::default() })
}

pub(crate) fn plan_delete(planning: Planning<'_>, message: v1::DeleteMemberRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target = MemberTarget::required("member", message.member)?;
    let member = target.resolve(state, caller)?;
    Ok(CommandBody::DeleteMember { member }.into())
}

pub(crate) static ALLOWED: Operation<v1::ListAllowedRequest, v1::ListAllowedReply> =
    Operation::read("members.allowed", Need::Known, &allowed).polled();

/// Lists the operations that the caller may run on an account or store, or anywhere if the request names neither. This
/// needs no quorum, so that the dashboard can still show the fleet during an outage.
async fn allowed(
    core: Arc<Core>,
    call: Call,
    message: v1::ListAllowedRequest,
) -> Result<v1::ListAllowedReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let store = if message.store.is_empty() { None } else { Some(IdOrName::parse("store", message.store)?) };

    let (caller, state) = &core.identify_here(&call).await?;
    let scope = match (account, store) {
        (account, Some(store)) => Some(resolve::store(state, caller, &StoreTarget { account, store })?.reach()),
        (Some(account), None) => Some(GrantScope::Account(resolve::account(state, caller, Some(&account))?)),
        (None, None) => None,
    };

    let outer = scope.clone().unwrap_or(GrantScope::Cluster);
    let granted = caller.grants().iter().map(|grant| grant.scope.clone());
    let nested: Vec<_> = granted.filter(|inner| outer.covers(inner)).chain([outer.clone()]).collect();
    let is_login = caller.token_id().map(|token| state.is_login(token)).transpose()? == Some(true);
    let within = list_allowed_operations(caller, is_login, &nested);

    let operations = match scope {
        Some(scope) => list_allowed_operations(caller, is_login, &[scope]),
        None => within.clone(),
    };
    Ok(v1::ListAllowedReply { operations, within })
}

/// Returns the sorted names of the operations that the caller may run in at least one of `scopes`.
fn list_allowed_operations(caller: &Caller, is_login: bool, scopes: &[GrantScope]) -> Vec<String> {
    let is_met = |need| match need {
        Need::Of(right) => scopes.iter().any(|scope| caller.may(right, scope.clone())),
        Need::OfSeen(see, change) => {
            scopes.iter().any(|scope| caller.may(see, scope.clone()) && caller.may(change, scope.clone()))
        }
        Need::Everywhere(right) => caller.may(right, GrantScope::Cluster),
        Need::Somewhere(right) => caller.grants().iter().any(|grant| caller.may(right, grant.scope.clone())),
        Need::Known | Need::OwnProof => true,
    };

    let mut names: Vec<_> =
        rpcs().filter(|(_, declared)| is_met(declared.need)).map(|(_, declared)| declared.name.to_owned()).collect();
    // What these make would outlive a login.
    let lasting = [
        tokens::CREATE.name(),
        tokens::ROLL.name(),
        issuers::CREATE.name(),
        issuers::EDIT.name(),
        issuers::CREATE_RULE.name(),
    ];
    names.retain(|name| !is_login || !lasting.contains(&name.as_str()));
    names.sort();
    names
}
