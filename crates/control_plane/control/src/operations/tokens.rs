//! Operator tokens, which authenticate people and programs to the public API.

use std::sync::Arc;

use seal::OperatorToken;
use state::{
    AccessItem, CommandBody, CommandKind, Grant, GrantScope, MemberRef, Modifier, Operator, Permission, Reply,
    ReplyBody, Right, Role, State, TokenHolder, limits::PAGE_MAX, record::Place,
};
use types::{PrincipalName, StoreId, StoreName, TokenId, UnixMillis};
use wire::{
    ErrorKind, parse,
    parse::{AccountTarget, FieldError, IdOrName, StoreTarget},
    reason, v1,
};

pub(crate) use super::logins::{LOG_OUT, REVOKE_LOGINS};
use super::{
    compute_expiry, members,
    ownership::{show_ownership, warn_about_expiry},
    page_token, parse_page, token_copies,
};
use crate::{
    cluster::bootstrap::FIRST_OPERATOR,
    core::Core,
    error::{ApiError, wrong_reply},
    keys,
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller, resolve},
};

/// If several tokens have the same name, an error lists at most this many of them.
const AMBIGUOUS_SHOWN: usize = 4;

/// The reach of a grant or token, as the request names it. Nothing has been looked up yet.
pub(super) struct ReachTarget {
    account: Option<AccountTarget>,
    store: Option<IdOrName<StoreId, StoreName>>,
}

impl ReachTarget {
    fn read(field: &str, reach: v1::TokenReach, has_home: bool) -> Result<Self, FieldError> {
        // Only replies use the name fields. Ignoring them here would grant more than the caller meant.
        let v1::TokenReach { account, store, account_name, store_name } = reach;
        if (account.is_empty() && !account_name.is_empty()) || (store.is_empty() && !store_name.is_empty()) {
            return Err(FieldError::new(field, "must name its target in `account` and `store`"));
        }

        let account = AccountTarget::parse_optional(&format!("{field}.account"), account)?;
        let store = IdOrName::parse_optional(&format!("{field}.store"), store)?;
        if store.is_some() && account.is_none() && !has_home {
            return Err(FieldError::new(format!("{field}.account"), "is missing: specify the store's account"));
        }
        Ok(Self { account, store })
    }

    /// Resolves the account or store. Those hidden from the caller count as missing. The account defaults to `home`.
    fn resolve(&self, state: &State, caller: &Caller, home: GrantScope) -> Result<GrantScope, ApiError> {
        let account = match (&self.account, home.account()) {
            (None, None) if self.store.is_some() => {
                return Err(FieldError::new("account", "is missing: specify the store's account").into());
            }
            (None, None) => return Ok(GrantScope::Cluster),
            (None, Some(home)) => Some(IdOrName { id: Some(home), name: None }),
            (account, _) => account.clone(),
        };

        match &self.store {
            None => Ok(GrantScope::Account(resolve::account(state, caller, account.as_ref())?)),
            Some(store) => {
                let found = resolve::store(state, caller, &StoreTarget { account, store: store.clone() })?;
                Ok(GrantScope::Store(found.account, found.id))
            }
        }
    }
}

/// A grant as the request names it.
pub(super) struct GrantTarget {
    role: Role,
    reach: ReachTarget,
    place: Place,
}

impl GrantTarget {
    /// Reads a grant from a message. If `has_home` is true, the grant is for a member, and its account may be left out.
    pub(super) fn read(field: &str, grant: v1::TokenGrant, has_home: bool) -> Result<Self, FieldError> {
        let role = Role::from_name(&grant.role).ok_or_else(|| {
            FieldError::new(
                format!("{field}.role"),
                "must be super-administrator, admin, deployer, reader, reporter, reviewer, auditor, backup or rotator",
            )
        })?;
        if role == Role::Reader && !has_home {
            return Err(FieldError::new(
                format!("{field}.role"),
                "can be reader only for a member, as it is a read grant",
            ));
        }

        let v1::TokenGrant { account, store, account_name, store_name, project, environment, .. } = grant;
        let place = Place {
            project: parse::optional_name(&format!("{field}.project"), project)?,
            environment: parse::optional_name(&format!("{field}.environment"), environment)?,
        };
        if !place.is_empty() && !store.is_empty() {
            return Err(FieldError::new(
                format!("{field}.store"),
                "cannot be combined with a project or an environment",
            ));
        }
        let reach = v1::TokenReach { account, store, account_name, store_name };
        Ok(Self { role, reach: ReachTarget::read(field, reach, has_home)?, place })
    }

    pub(super) fn read_all(field: &str, grants: Vec<v1::TokenGrant>, has_home: bool) -> Result<Vec<Self>, FieldError> {
        let read = |(index, grant)| Self::read(&format!("{field}.{index}"), grant, has_home);
        grants.into_iter().enumerate().map(read).collect()
    }

    /// Like [`GrantTarget::resolve`], but also finds a role that the member holds in a deleted store.
    pub(super) fn resolve_held(&self, state: &State, caller: &Caller, member: &MemberRef) -> Result<Grant, ApiError> {
        let held = state.member(member)?.map(|record| record.grants).unwrap_or_default();
        let live = self.resolve(state, caller, member.home());
        let Some(wanted) = &self.reach.store else { return live };
        if live.as_ref().is_ok_and(|grant| held.contains(grant)) {
            return live;
        }

        let whole_account =
            ReachTarget { account: self.reach.account.clone(), store: None }.resolve(state, caller, member.home())?;
        for grant in held.into_iter().filter(|grant| grant.role == self.role && whole_account.covers(&grant.scope)) {
            let GrantScope::Store(account, store) = grant.scope else { continue };
            let name = state.deleted_store_record(account, store)?.map(|deleted| deleted.store.name);
            if wanted.id == Some(store) || (name.is_some() && wanted.name == name) {
                return Ok(grant);
            }
        }
        live
    }

    /// Resolves the grant's account or store among those that the caller can see.
    pub(super) fn resolve(&self, state: &State, caller: &Caller, home: GrantScope) -> Result<Grant, ApiError> {
        let scope = match self.reach.resolve(state, caller, home)? {
            GrantScope::Account(account) => GrantScope::of_place(account, self.place.clone()),
            scope if self.place.is_empty() => scope,
            _ => {
                return Err(
                    FieldError::new("account", "is missing: specify the project's or environment's account").into()
                );
            }
        };
        if self.role == Role::Backup && scope != GrantScope::Cluster {
            return Err(FieldError::new(
                "role",
                "backup can be granted only for the whole cluster, because a backup contains all accounts",
            )
            .into());
        }

        let grant = Grant { role: self.role, scope };
        let needed = grant.level();
        let level = state.feature_level()?;
        if level < needed {
            let reason = state::Reason::CommandNeedsLevel { command: "this role", needed, level };
            return Err(crate::error::from_rejection(reason.into()));
        }
        Ok(grant)
    }
}

/// Converts a grant to its API message, with the names of its account and store. The names leak nothing: a caller who
/// may see a grant either holds it, or administers everything that it covers.
pub(super) fn show_grant(state: &State, grant: &Grant) -> Result<v1::TokenGrant, ApiError> {
    let v1::TokenReach { account, store, account_name, store_name } = show_reach(state, grant.scope.clone())?;
    let Place { project, environment } =
        if let GrantScope::Place(_, place) = &grant.scope { place.clone() } else { Place::default() };
    Ok(v1::TokenGrant {
        role: grant.role.name().to_owned(),
        account,
        store,
        account_name,
        store_name,
        project: project.map(String::from).unwrap_or_default(),
        environment: environment.map(String::from).unwrap_or_default(),
        expires_ms: 0,
    })
}

/// Finds when the last of these members loses a role. Returns `None` if one of them keeps it, or none has it.
pub(super) fn find_role_expiry<'a>(
    state: &State,
    members: impl IntoIterator<Item = &'a MemberRef>,
    grant: &Grant,
) -> Result<Option<UnixMillis>, ApiError> {
    let mut last = None;
    for member in members {
        if let Some(record) = state.member(member)?.filter(|record| record.grants.contains(grant)) {
            let Some(expires) = record.expiry_of(grant) else { return Ok(None) };
            last = last.max(Some(expires));
        }
    }
    Ok(last)
}

pub(super) fn show_reach(state: &State, scope: GrantScope) -> Result<v1::TokenReach, ApiError> {
    let mut shown = v1::TokenReach::default();
    if let Some(account) = scope.account() {
        shown.account = account.to_string();
        shown.account_name = state.account(account)?.map(|record| record.name.to_string()).unwrap_or_default();
    }
    if let GrantScope::Store(_, store) = scope {
        shown.store = store.to_string();
        shown.store_name = state.store(store)?.map(|record| record.name.to_string()).unwrap_or_default();
    }
    Ok(shown)
}

/// Converts a token's reach to its API message. The reach can include an account or store that the caller cannot see,
/// so such names are left out.
fn show_visible_reach(state: &State, caller: &Caller, scope: GrantScope) -> Result<v1::TokenReach, ApiError> {
    let mut shown = show_reach(state, scope.clone())?;
    if scope.account().is_some_and(|account| !caller.sees_account(account)) {
        shown.account_name.clear();
    }
    if matches!(scope, GrantScope::Store(account, store) if !caller.sees_store(account, store)) {
        shown.store_name.clear();
    }
    Ok(shown)
}

fn show_token(state: &State, caller: &Caller, operator: &Operator) -> Result<v1::OperatorToken, ApiError> {
    let Operator { token, terms, rights, .. } = operator;
    let ownership = state.ownership(&AccessItem::OperatorToken(token.token_id))?;
    let reach =
        terms.iter().flat_map(|terms| &terms.reach).map(|scope| show_visible_reach(state, caller, scope.clone()));

    // Hide accounts that the caller may not see. A login that matched several rules can have members in several
    // accounts.
    let is_visible = |scope: &GrantScope| {
        operator.members().count() < 2 || scope.account().is_none_or(|account| caller.sees_account(account))
    };
    let grants = rights.grants().iter().filter(|grant| is_visible(&grant.scope));

    Ok(v1::OperatorToken {
        token_id: token.token_id.to_string(),
        name: token.name.to_string(),
        grants: grants.map(|grant| show_grant(state, grant)).collect::<Result<_, _>>()?,
        created_ms: token.created.get(),
        expires_ms: token.expires.map_or(0, UnixMillis::get),
        member: operator.members().find(|member| is_visible(&member.home())).map(members::show_ref),
        permission: rights.permission().name().to_owned(),
        reach: reach.collect::<Result<_, _>>()?,
        ownership: Some(show_ownership(&ownership)),
        uses_read_grants: state.uses_read_grants(token.token_id)?,
        is_login: state.is_login(token.token_id)?,
    })
}

fn may_call_on(caller: &Caller, token: &Operator) -> bool {
    token.is_managed_by(|scope| caller.may_call(scope))
}

/// The manual tells operators to revoke the cluster's own tokens by name. A tenant must not make those names ambiguous.
pub(super) fn check_name_not_reserved(caller: &Caller, name: &PrincipalName) -> Result<(), FieldError> {
    if [FIRST_OPERATOR, "recovery"].contains(&name.as_str()) && !caller.may(Right::ManageTokens, GrantScope::Cluster) {
        return Err(FieldError::new("name", "is reserved for a token of the cluster: choose another name"));
    }
    Ok(())
}

/// Finds the token with this name among those that the caller may change.
fn token_by_name(state: &State, caller: &Caller, name: &PrincipalName) -> Result<TokenId, ApiError> {
    let is_match = |token: &Operator| {
        (token.token.name == *name
            || PrincipalName::split_label(token.token.name.as_str()).is_some_and(|(_, login)| login == name.as_str()))
            && may_call_on(caller, token)
    };
    let tokens = state::read_all_pages(|after| state.operators(after, PAGE_MAX, is_match));
    let found: Vec<TokenId> = tokens.map(|token| token.map(|token| token.token.token_id)).collect::<Result<_, _>>()?;

    match found[..] {
        [token] => Ok(token),
        // Do not echo the input: it may be a pasted token instead of an id.
        [] => {
            Err(ApiError::new(ErrorKind::NotFound, "no token has this id or name").with_reason(reason::UNKNOWN_TOKEN))
        }
        _ => {
            let shown: Vec<String> = found.iter().take(AMBIGUOUS_SHOWN).map(ToString::to_string).collect();
            let text =
                format!("{} tokens are named {name}: specify one by id, such as {}", found.len(), shown.join(", "));
            Err(ApiError::new(ErrorKind::Precondition, text))
        }
    }
}

pub(crate) static CREATE: Operation<v1::CreateTokenRequest, v1::TokenReply> =
    Operation::change("tokens.create", Need::Of(CommandKind::CreateToken.right()), &create);

async fn create(core: Arc<Core>, call: Call, message: v1::CreateTokenRequest) -> Result<v1::TokenReply, ApiError> {
    let member = message.member.map(|member| members::MemberTarget::read("member", member)).transpose()?;
    if member.is_some() && !(message.name.is_empty() && message.grants.is_empty()) {
        return Err(FieldError::new(
            "member",
            "cannot be combined with a name or grants: specify either a member, or a name and grants",
        )
        .into());
    }
    if message.use_read_grants && member.is_none() {
        return Err(FieldError::new("use_read_grants", "needs a member, because only members have read grants").into());
    }
    let call = if message.use_read_grants { call.with_modifier(Modifier::UseReadGrants) } else { call };

    let name: Option<PrincipalName> =
        if member.is_none() { Some(parse::new_principal("name", message.name)?) } else { None };

    let grant_targets = GrantTarget::read_all("grants", message.grants, false)?;
    let permission = match message.permission.as_str() {
        "" => Permission::Edit,
        name => Permission::from_name(name).ok_or_else(|| FieldError::new("permission", "must be read or edit"))?,
    };
    let reach = message.reach.into_iter().enumerate();
    let reach = reach.map(|(index, reach)| ReachTarget::read(&format!("reach.{index}"), reach, member.is_some()));
    let reach = reach.collect::<Result<Vec<_>, _>>()?;

    let id = TokenId::from_bytes(core.entropy.id());
    let token = OperatorToken::generate(&*core.entropy);
    let hash = token.hash();
    let call = token_copies::attach(&core, call, token.text().expose())?;
    let expires =
        compute_expiry("expires_in_ms", keys::now(&core, &core.consensus.local_state()), message.expires_in_ms)?;

    let plan = |state: &State, caller: &Caller| {
        let holder = match (&member, &name) {
            (Some(member), _) => {
                let member = member.resolve(state, caller)?;
                TokenHolder::Member(member)
            }
            (None, Some(name)) => {
                check_name_not_reserved(caller, name)?;
                let grants = grant_targets.iter().map(|grant| grant.resolve(state, caller, GrantScope::Cluster));
                let grants = grants.collect::<Result<Vec<_>, _>>()?;
                for grant in &grants {
                    caller.require(grant.scope.clone())?;
                }
                TokenHolder::Own { name: name.clone(), grants }
            }
            (None, None) => return Err(FieldError::missing("name").into()),
        };

        let home = if let TokenHolder::Member(member) = &holder { member.home() } else { GrantScope::Cluster };
        let reach =
            reach.iter().map(|reach| reach.resolve(state, caller, home.clone())).collect::<Result<Vec<_>, _>>()?;

        Ok(match holder {
            // An unrestricted token needs only `CreateOperatorToken`, which works at every feature level.
            TokenHolder::Own { name, grants } if permission == Permission::Edit && reach.is_empty() => {
                CommandBody::CreateOperatorToken { token: id, hash, name, grants, expires }
            }
            holder => CommandBody::CreateToken { token: id, hash, holder, permission, reach, expires },
        })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    show_new_token(&core, &call, &token, id, &reply).await
}

fn find_managed_token(state: &State, caller: &Caller, text: &str) -> Result<Option<TokenId>, ApiError> {
    let found = state.operator(OperatorToken::parse(text)?.hash())?;
    Ok(found.filter(|found| may_call_on(caller, found)).map(|found| found.token.token_id))
}

async fn show_new_token(
    core: &Core,
    call: &Call,
    token: &OperatorToken,
    id: TokenId,
    reply: &Reply,
) -> Result<v1::TokenReply, ApiError> {
    let (stored_id, is_first_attempt) = match reply.body {
        ReplyBody::OperatorTokenCreated { token: stored_id } => (stored_id, stored_id == id),
        ReplyBody::OperatorTokenRolled { token: stored_id, check } => {
            (stored_id, token.hash().first_chunk().is_some_and(|start| u64::from_be_bytes(*start) == check))
        }
        _ => return Err(wrong_reply()),
    };

    let token = if is_first_attempt {
        token.text().expose().to_owned()
    } else {
        token_copies::recall(core, call, reply, find_managed_token).await?
    };

    let state = core.consensus.local_state();
    let expires = state.operator_by_id(stored_id)?.and_then(|record| record.expires);

    // A caller that has just rolled its own token can no longer be identified, and gets no details.
    let details = match (state.operator_with_id(stored_id)?, Caller::identify(&state, call, core.now())) {
        (Some(operator), Ok(caller)) => Some(show_token(&state, &caller, &operator)?),
        _ => None,
    };

    Ok(v1::TokenReply {
        token_id: stored_id.to_string(),
        token,
        expires_ms: expires.map_or(0, UnixMillis::get),
        warning: warn_about_expiry(core, call, expires),
        details,
    })
}

pub(crate) static LIST: Operation<v1::ListTokensRequest, v1::ListTokensReply> =
    Operation::read("tokens.list", Need::Somewhere(Right::ReadTokens), &list);

/// Lists the tokens that the caller may see.
async fn list(core: Arc<Core>, call: Call, message: v1::ListTokensRequest) -> Result<v1::ListTokensReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    caller.require_somewhere()?;

    let is_visible = |token: &Operator| may_call_on(caller, token);
    let found = state.operators(after.as_ref(), size, is_visible)?;
    let tokens = found.items.iter().map(|token| show_token(state, caller, token)).collect::<Result<_, _>>()?;
    Ok(v1::ListTokensReply { tokens, next_page: page_token(found.next) })
}

/// Finds the token that the request names. Returns `None` if the request uses a name and is a retry of an applied
/// write, because the first attempt may have removed the token with that name.
async fn find_token(core: &Core, call: &Call, text: String) -> Result<Option<TokenId>, ApiError> {
    let target: IdOrName<TokenId, PrincipalName> = IdOrName::parse("token_id", text)?;
    match (target.id, &target.name) {
        (Some(id), _) => Ok(Some(id)),
        (None, _) if core.first_response(call).await?.is_some() => Ok(None),
        // Use the newest state: an older one may know only one of two tokens with this name.
        (None, Some(name)) => core.read(call, |state, caller| token_by_name(state, caller, name)).await.map(Some),
        (None, None) => Err(FieldError::new("token_id", "is missing").into()),
    }
}

/// Rejects an unknown token id. `apply` returns the same error for a token that is hidden from the caller.
fn check_exists(state: &State, token: TokenId) -> Result<(), ApiError> {
    let found = state.operator_by_id(token)?;
    found.map(drop).ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("no token {token}")))
}

pub(crate) static ROLL: Operation<v1::RollTokenRequest, v1::TokenReply> =
    Operation::change("tokens.roll", Need::OfSeen(Right::ReadTokens, CommandKind::RollOperatorToken.right()), &roll);

/// Replaces a token by a new one.
async fn roll(core: Arc<Core>, call: Call, message: v1::RollTokenRequest) -> Result<v1::TokenReply, ApiError> {
    let take_over = message.take_over;
    if take_over && (message.keep_id || message.grace_ms > 0) {
        return Err(FieldError::new("take_over", "cannot be combined with keep_id or grace_ms").into());
    }
    let old_id = find_token(&core, &call, message.token_id).await?;

    let token = OperatorToken::generate(&*core.entropy);
    let new_id = TokenId::from_bytes(core.entropy.id());
    let hash = token.hash();
    let id = if message.keep_id { old_id.unwrap_or(new_id) } else { new_id };

    let now = keys::now(&core, &core.consensus.local_state());
    let expires = compute_expiry("expires_in_ms", now, message.expires_in_ms)?;
    let old_until = compute_expiry("grace_ms", now, message.grace_ms)?;

    // A token must not be able to decrypt its own replacement, because a leak may be the reason for the roll.
    let is_own = core.find(&call, |_, caller| Ok(caller.token_id() == old_id)).await?;
    let call = if is_own { call } else { token_copies::attach(&core, call, token.text().expose())? };

    // `old_id` is `None` only on a retry. That replays the first response, so the fallback id is never used.
    let replaces = old_id.unwrap_or(new_id);
    let plan = |state: &State, _: &Caller| {
        check_exists(state, replaces)?;
        if take_over {
            return Ok(CommandBody::TakeOverToken { replaces, token: id, hash, expires });
        }
        Ok(CommandBody::RollOperatorToken { replaces, token: id, hash, expires, old_until })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    show_new_token(&core, &call, &token, id, &reply).await
}

pub(crate) static REVOKE: Operation<v1::RevokeTokenRequest, v1::RevokeTokenReply> = Operation::change(
    "tokens.revoke",
    Need::OfSeen(Right::ReadTokens, CommandKind::RevokeOperatorToken.right()),
    &revoke,
);

async fn revoke(
    core: Arc<Core>,
    call: Call,
    message: v1::RevokeTokenRequest,
) -> Result<v1::RevokeTokenReply, ApiError> {
    let Some(token) = find_token(&core, &call, message.token_id).await? else {
        return Ok(v1::RevokeTokenReply::default());
    };
    let plan = |state: &State, _: &Caller| {
        check_exists(state, token)?;
        Ok(CommandBody::RevokeOperatorToken { token })
    };
    write::commit_command(&core, &call, plan).await?;
    Ok(v1::RevokeTokenReply::default())
}
