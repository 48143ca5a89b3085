//! Authenticates and authorizes the caller. [`CommandKind::right`](crate::CommandKind::right) defines the permission
//! that a command requires. This module finds the scopes in which the caller must have it.

use types::{
    AccountId, BindingName, ConsumerRef, FeatureLevel, NodeId, StoreId, TokenId, UnixMillis, WorkerName, mutation,
    mutation::Mutation,
};

use super::{
    Stop, Verdict, View,
    access::{files, lifetimes, logins, operators},
    apps::owners,
    reject,
};
use crate::{
    Command, CommandBody, CommandKind, Feature, GrantScope, Operator, Principal, Reason, RecordError, Right, State,
    key,
    properties::RightOn,
    record::RequestOwner,
    state::{managed_within, member_of},
    target::{Secrets, Target, TokenRoles, WorkerEffect},
};

/// An authenticated caller.
pub(crate) enum Identity {
    Operator(Box<Operator>),
    Node(NodeId),
    System,
}

impl Identity {
    pub(crate) fn operator(&self) -> Option<&Operator> {
        if let Self::Operator(operator) = self { Some(operator) } else { None }
    }

    /// The token or node to which the caller's request ids are scoped; `None` for the cluster bootstrap.
    pub(crate) fn owner(&self) -> Option<RequestOwner> {
        match self {
            Self::Operator(operator) => Some(RequestOwner::Token(operator.token.token_id)),
            Self::Node(node) => Some(RequestOwner::Node(*node)),
            Self::System => None,
        }
    }
}

/// Checks that the command's feature level is enabled, and authenticates the caller.
pub(crate) fn identify_caller(view: &View<'_>, command: &Command) -> Verdict<Identity> {
    let mut needed = command.level.max(command.body.level());
    for modifier in &command.modifiers {
        needed = needed.max(modifier.level());
    }
    check_level(view, &command.body, needed)?;

    match identify_principal(view.state, command.principal, view.time) {
        Err(Stop::Rejected(_)) if mutation::is_on(Mutation::StaleGrantAccepted) => Ok(Identity::System),
        identified => identified,
    }
}

pub(crate) fn check_level(view: &View<'_>, body: &CommandBody, needed: FeatureLevel) -> Verdict<()> {
    let level = view.state.feature_level()?;
    if needed > level {
        return reject(Reason::CommandNeedsLevel { command: body.kind().name(), needed, level });
    }
    Ok(())
}

pub(crate) fn identify_principal(state: &State, principal: Principal, now: UnixMillis) -> Verdict<Identity> {
    match principal {
        Principal::System => Ok(Identity::System),
        Principal::Node { node } => match state.node(node)? {
            Some(record) if record.is_active_control() => Ok(Identity::Node(node)),
            Some(_) => reject(Reason::CallerNoControlNode { node }),
            None => reject(Reason::CallerNotRegistered { node }),
        },
        Principal::Operator { token } | Principal::Proposer { token } => match state.operator_at(token, now)? {
            Some(operator) if state.is_suspended(&operator.token)? => reject(Reason::AccessSuspended),
            Some(operator) if operator.token.expires.is_none_or(|expires| now < expires) => {
                let is_proposer = matches!(principal, Principal::Proposer { .. });
                Ok(Identity::Operator(Box::new(Operator { is_proposer, ..operator })))
            }
            Some(operator) => reject(Reason::TokenExpired { token: operator.token.token_id }),
            None => reject(Reason::TokenUnknown),
        },
    }
}

/// Returns the identity with which a command runs.
pub(crate) fn identify_actor(view: &View<'_>, principal: Principal, body: &CommandBody) -> Verdict<Identity> {
    let caller = identify_principal(view.state, principal, view.time)?;
    Ok(super::approval::find_proposer(view, &caller, body)?.unwrap_or(caller))
}

/// Checks that the caller has `right` on `target`.
pub(crate) fn permit(view: &View<'_>, identity: &Identity, right: Right, target: GrantScope) -> Verdict<()> {
    match identity {
        Identity::System if right == Right::Housekeep => Ok(()),
        Identity::System => reject(Reason::BootstrapOnlyFounds),
        Identity::Node(_) if right.open_to_nodes() => Ok(()),
        Identity::Node(node) => reject(Reason::NotOpenToNodes { node: *node, operation: right.name() }),
        Identity::Operator(operator) if operator.rights.allows(right, &target, view) => Ok(()),
        Identity::Operator(operator) => reject(explain_denial(view, operator, right, &target)),
    }
}

/// Chooses the reason for a denial. An operator without any permissions on `target` gets the same response as
/// if the target did not exist.
fn explain_denial(view: &View<'_>, operator: &Operator, right: Right, target: &GrantScope) -> Reason {
    let rights = &operator.rights;
    let name = &operator.token.name;

    match *target {
        GrantScope::Account(account) | GrantScope::Place(account, _)
            if rights.grants().iter().all(|grant| !reaches_into(&grant.scope, target)) =>
        {
            Reason::NoAccount { account }
        }
        GrantScope::Store(_, store) if rights.grants().iter().all(|grant| !grant.scope.includes(target, view)) => {
            Reason::NoStore { store }
        }
        _ if right.roles().is_empty() => Reason::OnlyForNodes { principal: name.clone(), operation: right.name() },
        _ if rights.has_role(right, target, view) => Reason::TokenOnlyReads {
            principal: name.clone(),
            operation: right.name(),
            permission: right.permission().name(),
        },
        _ => Reason::RoleMissing { principal: name.clone(), operation: right.name() },
    }
}

/// Returns whether a grant reaches an account, or at least one of its stores.
fn reaches_into(grant: &GrantScope, account: &GrantScope) -> bool {
    grant.covers(account) || grant.account() == account.account()
}

/// Checks that the caller has every permission that a command requires.
pub(crate) fn permit_body(view: &View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<()> {
    check_roles(view, identity, body)?;

    // A caller must not create anything that outlives its own access.
    let Identity::Operator(caller) = identity else { return Ok(()) };
    logins::check_new_token(view, caller.token.token_id, body)?;
    lifetimes::check(view, caller, body)
}

pub(crate) fn check_roles(view: &View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<()> {
    let permitted = list_required_permissions(view, body)?
        .into_iter()
        .try_for_each(|(right, target)| permit(view, identity, right, target));

    // Apply the exceptions to the permission table.
    match (body, permitted) {
        (CommandBody::InitCluster(_), _) if matches!(identity, Identity::System) => Ok(()),
        (CommandBody::InitCluster(_), _) => reject(Reason::OnlyBootstrapFounds),
        // The Deployer of an app's store may remove any of the app's bindings.
        (CommandBody::Unbind { consumer, .. }, Err(Stop::Rejected(_))) if owns_app(view, identity, consumer)? => Ok(()),
        // Allow a control node to record its own membership change in the audit log. A node configured with
        // `join.voter` becomes a voter without an operator.
        (CommandBody::NoteMembership(note), _)
            if matches!(identity, Identity::Node(node) if note.node == Some(*node))
                && view.state.supports(Feature::JoinAsVoter)? =>
        {
            Ok(())
        }
        // A token outside the caller's reach is reported as not found.
        (
            CommandBody::RevokeOperatorToken { token } | CommandBody::RollOperatorToken { replaces: token, .. },
            Err(Stop::Rejected(rejection)),
        ) => match view.state.operator_by_id(*token)? {
            Some(_)
                if body.kind() == CommandKind::RevokeOperatorToken
                    && is_joined_login_of(view, identity, body.kind().right(), *token)? =>
            {
                Ok(())
            }
            // The caller is allowed to list this token, so its existence need not be hidden. Report the missing
            // permission.
            Some(_) if may_list(view, identity, *token)? => reject(rejection),
            _ => operators::reject_unknown_token(*token),
        },
        (_, Err(Stop::Rejected(denial))) if view.supports(Feature::AppOwners)? => {
            owners::permit_owner(view, identity, body, denial)
        }
        (_, permitted) => permitted,
    }
}

/// Lists the permissions that a command requires, each with its scope.
fn list_required_permissions(view: &View<'_>, body: &CommandBody) -> Verdict<Vec<(Right, GrantScope)>> {
    if let CommandBody::RecordFile { account, objects, .. } = body
        && !objects.is_empty()
    {
        return Ok(objects.iter().flat_map(|object| files::list_required_permissions(*account, object)).collect());
    }

    let properties = body.kind().properties();
    let target = body.target();
    let scopes = match properties.right_on {
        RightOn::Cluster => vec![GrantScope::Cluster],
        RightOn::Account => vec![GrantScope::whole(target.account())],
        RightOn::Target => list_target_scopes(view, target)?,
        RightOn::Nothing => Vec::new(),
    };
    let mut required: Vec<_> = scopes.into_iter().map(|scope| (properties.right, scope)).collect();

    if let Target::Worker(account, worker, effect) = target {
        // Setting a per-Worker secret requires the same permission as setting any other.
        if let WorkerEffect::Change(upload) = effect {
            for (store, _) in upload.written_secrets() {
                required.push((CommandKind::SetValue.right(), GrantScope::Store(account, store)));
            }
        }
        // A worker can read its bound secrets.
        for store in list_bound_stores(view, account, worker, effect)? {
            required.push((CommandKind::Bind.right(), GrantScope::Store(account, store)));
        }
    }

    if let CommandBody::CopySecrets { account, from, .. } = body {
        required.push((CommandKind::Bind.right(), GrantScope::Store(*account, *from)));
    }

    // A key domain determines which edges can decrypt the values, so choosing a non-default one requires a
    // cluster-wide permission. The rejection is the same whether or not the domain exists.
    if let CommandBody::CreateStoreInDomain { account, domain, .. } = body
        && *domain != view.state.default_domain(*account)?
    {
        required.push((Right::ManageDomains, GrantScope::Cluster));
    }
    Ok(required)
}

/// Lists the stores that the uploaded or deployed versions of a worker read.
fn list_bound_stores(
    view: &View<'_>,
    account: AccountId,
    worker: &WorkerName,
    effect: WorkerEffect<'_>,
) -> Verdict<Vec<StoreId>> {
    let mut stores = Vec::new();
    match effect {
        WorkerEffect::Upload(content) => stores.extend(content.bound_stores()),
        WorkerEffect::Change(upload) => {
            // Ignore a failure to build the worker version here, because the handler rejects the command for it later.
            let newest = view.state.newest_worker_version(account, worker)?;
            let content = upload.build_on(newest.as_ref().map(|(_, newest)| &newest.content));
            stores.extend(content.iter().flat_map(|content| content.bound_stores()));
        }
        WorkerEffect::Deploy(deployment) => {
            for share in &deployment.shares {
                let version = view.state.worker_version(account, worker, share.version)?;
                stores.extend(version.iter().flat_map(|version| version.content.bound_stores()));
            }
        }
        WorkerEffect::Maintain => {}
    }
    Ok(stores)
}

/// Lists the narrowest scopes that contain a target.
#[deny(clippy::wildcard_enum_match_arm)]
fn list_target_scopes(view: &View<'_>, target: Target<'_>) -> Verdict<Vec<GrantScope>> {
    let reach = match target {
        Target::Store(account, store, _)
        | Target::Secrets(Secrets { account, store, .. })
        | Target::Rollout(account, Some(store), _) => GrantScope::Store(account, store),
        Target::Binding(consumer, _, Some((store, _))) => GrantScope::Store(consumer.account, store),
        Target::Binding(consumer, name, None) => view.state.reach_of_binding(consumer, name)?,
        Target::App(consumer) => match view.state.app(consumer)? {
            Some(app) => GrantScope::Store(consumer.account, app.store),
            None => GrantScope::Account(consumer.account),
        },
        // Prevent privilege escalation: every grant must be within the caller's own reach.
        Target::Token(_, TokenRoles::Own(grants)) => return Ok(managed_within(grants, None)),
        Target::Token(_, TokenRoles::Stored(token)) => return read_token_scopes(view, token),
        // A member's roles are confined to its home (its account, or the cluster), so the caller only needs to
        // administer that scope.
        Target::Token(_, TokenRoles::Member(member)) | Target::Member(member) => member.home(),
        Target::Account(_)
        | Target::Rollout(_, None, _)
        | Target::NewApp(_)
        | Target::Consumer(_)
        | Target::ConsumerToken(..)
        | Target::Worker(..)
        | Target::Login(_) => GrantScope::whole(target.account()),
        Target::Cluster
        | Target::Caller
        | Target::Token(_, TokenRoles::Cluster)
        | Target::Node(_)
        | Target::Membership(_)
        | Target::Reseal(_) => GrantScope::Cluster,
    };
    Ok(vec![reach])
}

impl State {
    /// Returns the scope in which a caller needs the permission to remove a binding: the target's store, or the whole
    /// account if there is no such binding.
    pub fn reach_of_binding(&self, consumer: &ConsumerRef, name: &BindingName) -> Result<GrantScope, RecordError> {
        Ok(match self.binding(consumer, name)? {
            Some(bound) => GrantScope::Store(consumer.account, bound.target.store()),
            None => GrantScope::Account(consumer.account),
        })
    }
}

/// Whether the consumer is an app, and the caller may bind in its store.
fn owns_app(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef) -> Verdict<bool> {
    let Some(app) = view.state.app(consumer)? else { return Ok(false) };
    Ok(permit(view, identity, Right::Bind, GrantScope::Store(consumer.account, app.store)).is_ok())
}

/// Lists the scopes that a caller must administer to manage a token. Empty if there is no such token.
fn read_token_scopes(view: &View<'_>, token: TokenId) -> Verdict<Vec<GrantScope>> {
    let Some(record) = view.state.operator_by_id(token)? else { return Ok(Vec::new()) };
    let terms = view.state.token_terms(token)?;
    Ok(managed_within(&record.grants, member_of(terms.as_ref())))
}

/// Returns whether the caller can list a token.
fn may_list(view: &View<'_>, identity: &Identity, token: TokenId) -> Verdict<bool> {
    let Identity::Operator(operator) = identity else { return Ok(false) };
    Ok(read_token_scopes(view, token)?.into_iter().all(|scope| operator.rights.allows(Right::ReadTokens, &scope, view)))
}

/// A login that matched several rules acts as additional members. Returns whether the caller has `right` in the home
/// (account or cluster) of any additional member of the login `token`.
fn is_joined_login_of(view: &View<'_>, identity: &Identity, right: Right, token: TokenId) -> Verdict<bool> {
    let joined = view.read(key::JoinedRules { token })?.unwrap_or_default();
    Ok(joined.rules.iter().any(|(_, member)| permit(view, identity, right, member.home()).is_ok()))
}
