//! Authenticates and authorizes callers. Only [`Caller::identify`] creates a [`Caller`], so holding a `Caller` proves
//! that authentication succeeded.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use seams::mutation::{self, Mutation};
use seams::timeout;
use state::{
    Grant, GrantScope, Operator, Permission, Principal, Right, Rights, State, StorePlaces,
    record::{NodeRole, RequestOwner, SessionStage},
};
use types::{AccountId, NodeId, PrincipalName, StoreId, TokenId, UnixMillis};
use wire::{ErrorKind, reason};

use crate::{
    core::Core,
    error::{self, ApiError, broken},
    request::{
        call::{Call, Credential, Trace},
        need::Need,
    },
};

/// [`Core::identify_here`] waits this long for the newest state before it checks whether there is a leader.
const NEWEST_TIMEOUT: Duration = Duration::from_secs(1);

/// An operator or pipeline with a token, or a control node with its certificate.
pub(crate) struct Caller {
    principal: Principal,
    rights: Rights,
    places: StorePlaces,
    identity: CallerIdentity,
    /// The permission that the called operation requires.
    needs: Option<Right>,
    trace: Arc<Mutex<Trace>>,
}

/// Looks up a token, and returns `None` if it is unknown or has expired. Both look the same, so that a caller cannot
/// tell them apart.
pub(crate) fn find_valid_token(
    state: &State,
    hash: &[u8; 32],
    now: UnixMillis,
) -> Result<Option<Operator>, state::RecordError> {
    find_token_at(state, hash, now.max(state.last_time()))
}

fn find_token_at(state: &State, hash: &[u8; 32], time: UnixMillis) -> Result<Option<Operator>, state::RecordError> {
    Ok(state.operator_at(*hash, time)?.filter(|operator| operator.token.expires.is_none_or(|expires| expires > time)))
}

/// The identity of a caller. Status replies show it to the caller.
pub(crate) enum CallerIdentity {
    Operator { name: PrincipalName, token: TokenId, expires: Option<UnixMillis> },
    Node(NodeId),
}

impl Caller {
    /// Looks up the caller's token or node in the state. Missing, unknown and expired tokens all get the same error.
    pub(crate) fn identify(state: &State, call: &Call, now: UnixMillis) -> Result<Self, ApiError> {
        if let Some(session) = call.session()
            && state.token_of_session(SessionStage::SignedIn, session, now)?.is_none()
        {
            return Err(ApiError::new(ErrorKind::Unauthenticated, "the session is no longer valid: sign in again"));
        }

        match &call.credential {
            Credential::None | Credential::Malformed => Err(Self::unknown()),
            Credential::Expired => Err(Self::expired()),
            Credential::Token(hash) => Self::identify_operator(state, call, hash, now),
            Credential::Node { node, public_key } => Self::identify_node(state, call, *node, public_key),
        }
    }

    fn identify_operator(state: &State, call: &Call, hash: &[u8; 32], now: UnixMillis) -> Result<Self, ApiError> {
        let time = if call.resets_time { now } else { now.max(state.last_time()) };
        let operator = find_token_at(state, hash, time)?;
        let Operator { token, rights, .. } = operator.ok_or_else(|| Self::reject_token(time.since(now)))?;
        call.lock_trace().token = Some(token.token_id);
        if state.is_suspended(&token)? {
            return Err(crate::error::from_rejection(state::Reason::AccessSuspended.into()));
        }
        Self::confine_backup(&rights, call)?;

        // Any role suffices to propose a change to secrets. `apply` decides whether it does for this store.
        let needs = call.need.and_then(Need::right);
        let is_proposer = call.proposal_note.is_some() && needs.is_some_and(Right::can_be_proposed);
        Ok(Self {
            principal: if is_proposer {
                Principal::Proposer { token: *hash }
            } else {
                Principal::Operator { token: *hash }
            },
            rights,
            places: state.store_places(),
            identity: CallerIdentity::Operator { name: token.name, token: token.token_id, expires: token.expires },
            needs: if is_proposer && needs == Some(Right::ManageSecrets) { Some(Right::Propose) } else { needs },
            trace: call.trace.clone(),
        })
    }

    /// Authenticates a node by its key in the registry. Only control nodes may read metadata.
    fn identify_node(state: &State, call: &Call, node: NodeId, public_key: &[u8]) -> Result<Self, ApiError> {
        let record = state.node(node)?.ok_or_else(Self::unknown)?;
        if record.revoked.is_some() || record.public_key != public_key || record.role != NodeRole::Control {
            return Err(Self::unknown());
        }

        Ok(Self {
            principal: Principal::Node { node },
            rights: Rights::new(Permission::Read, Vec::new(), &[], state),
            places: StorePlaces::default(),
            identity: CallerIdentity::Node(node),
            needs: call.need.and_then(Need::right),
            trace: call.trace.clone(),
        })
    }

    /// Restricts a token whose only role is `backup`, before the operation starts. That role cannot read metadata, but
    /// most operations assume that every role can, and look up their target before they check permissions.
    fn confine_backup(rights: &Rights, call: &Call) -> Result<(), ApiError> {
        let is_backup_only =
            !rights.grants().is_empty() && rights.grants().iter().all(|grant| grant.role == state::Role::Backup);

        match call.need {
            Some(Need::Everywhere(right)) if is_backup_only && right != Right::SaveBackups => {
                Err(Self::rejection(right, "the whole cluster"))
            }
            Some(Need::Of(right) | Need::Somewhere(right)) if is_backup_only => {
                Err(Self::rejection(right, "the cluster, an account or a store"))
            }
            _ => Ok(()),
        }
    }

    /// The error for a node whose certificate has expired.
    pub(crate) fn expired() -> ApiError {
        let message = "the client certificate has expired. Nodes renew their certificates automatically: check the \
             node's log for renewal errors, and check its clock";
        ApiError::new(ErrorKind::Unauthenticated, message)
    }

    /// Builds the error for an unknown or expired token. `lead` is how far cluster time is ahead of the clock. A large
    /// lead makes tokens expire early, so the error mentions it: without a valid token, the operator cannot run
    /// `doctor` to find out.
    fn reject_token(lead: Duration) -> ApiError {
        if lead < Duration::from_secs(60) {
            return Self::unknown();
        }

        let message = format!(
            "no valid token. Cluster time is {} ahead, which expires tokens early: an administrator can run \
             `cinnabar cluster reset-time`",
            types::roughly(lead)
        );
        ApiError::new(ErrorKind::Unauthenticated, message)
    }

    /// The error for a caller that cannot be authenticated.
    pub(crate) fn unknown() -> ApiError {
        ApiError::new(
            ErrorKind::Unauthenticated,
            "no valid token or certificate: the token may have expired or been revoked. Programs send it as \
             `authorization: Bearer cbo_…`",
        )
    }

    pub(crate) fn principal(&self) -> Principal {
        self.principal
    }

    /// Returns the token or node to which the caller's request ids are scoped.
    pub(crate) fn owner(&self) -> RequestOwner {
        match self.identity {
            CallerIdentity::Operator { token, .. } => RequestOwner::Token(token),
            CallerIdentity::Node(node) => RequestOwner::Node(node),
        }
    }

    pub(crate) fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    pub(crate) const fn token_id(&self) -> Option<TokenId> {
        match self.identity {
            CallerIdentity::Operator { token, .. } => Some(token),
            CallerIdentity::Node(_) => None,
        }
    }

    pub(crate) fn name(&self) -> String {
        match &self.identity {
            CallerIdentity::Operator { name, .. } => name.to_string(),
            CallerIdentity::Node(node) => format!("node {node}"),
        }
    }

    /// Returns the intersection of the caller's roles and its token's reach.
    pub(crate) fn grants(&self) -> &[Grant] {
        self.rights.grants()
    }

    pub(crate) fn permission(&self) -> Permission {
        self.rights.permission()
    }

    /// Returns true if the caller has the permission `right` on `target`.
    pub(crate) fn may(&self, right: Right, target: GrantScope) -> bool {
        match self.identity {
            CallerIdentity::Operator { .. } => self.rights.allows(right, &target, &self.places),
            CallerIdentity::Node(_) => right.open_to_nodes(),
        }
    }

    /// Like [`Caller::may`], but also true if the token is read-only.
    pub(crate) fn has_role(&self, right: Right, target: GrantScope) -> bool {
        self.rights.has_role(right, &target, &self.places)
    }

    /// The places of the stores, as they were when the caller was identified.
    pub(crate) const fn places(&self) -> &StorePlaces {
        &self.places
    }

    /// Returns true if the caller has the operation's required permission on `target`.
    pub(crate) fn may_call(&self, target: GrantScope) -> bool {
        self.needs.is_some_and(|right| self.may(right, target))
    }

    fn needed_right(&self) -> Result<Right, ApiError> {
        let message = "this operation declares no required permission, which is a bug in Cinnabar";
        self.needs.ok_or_else(|| broken(message))
    }

    /// Denies the call unless the caller has the required permission in at least one scope. List operations use this
    /// check, and then return only the items within the caller's reach.
    pub(crate) fn require_somewhere(&self) -> Result<(), ApiError> {
        let right = self.needed_right()?;
        match self.grants().iter().find(|grant| grant.has_right(right)) {
            Some(grant) => self.require(grant.scope.clone()),
            None if self.may(right, GrantScope::Cluster) => Ok(()),
            None => {
                self.trace_reach(GrantScope::Cluster);
                Err(Self::rejection(right, "the cluster, an account or a store"))
            }
        }
    }

    /// Denies the call unless the caller has the required permission on `target`. For a read, this is the only
    /// permission check. A write is checked again by `apply`.
    pub(crate) fn require(&self, target: GrantScope) -> Result<(), ApiError> {
        self.require_right(self.needed_right()?, target)
    }

    /// Like [`Caller::require`], for an additional permission that only some requests need.
    pub(crate) fn require_right(&self, right: Right, target: GrantScope) -> Result<(), ApiError> {
        self.trace_reach(target.clone());
        if self.may(right, target.clone()) {
            return Ok(());
        }

        // Give a more specific error if the role allows the call, but the token is read-only.
        if matches!(self.identity, CallerIdentity::Operator { .. }) && self.has_role(right, target.clone()) {
            let what = right.name();
            let needed = right.permission().name();
            let message =
                format!("this token is read-only, so it may not {what}: use a token with the {needed} permission");
            return Err(ApiError::new(ErrorKind::Denied, message));
        }

        let scope = match target {
            GrantScope::Cluster => "the whole cluster",
            GrantScope::Account(_) => "this account",
            GrantScope::Store(..) => "this store",
            GrantScope::Place(_, place) => &place.to_string(),
        };
        Err(Self::rejection(right, scope))
    }

    /// Builds an error that names the role that the caller lacks.
    fn rejection(right: Right, scope: &str) -> ApiError {
        // Suggest the least privileged role that would do.
        let count_rights = |role: &state::Role| Right::ALL.iter().filter(|right| right.roles().contains(*role)).count();
        let needed = right.roles().iter().min_by_key(count_rights).map_or_else(
            || "only cluster nodes have this permission".to_owned(),
            |role| format!("it needs the role {} for {scope}", role.name()),
        );
        ApiError::new(ErrorKind::Denied, format!("this token may not {}: {needed}", right.name()))
    }

    /// Records the call's target scope for the audit log.
    pub(crate) fn trace_reach(&self, reach: GrantScope) {
        self.trace.lock().reach = Some(reach);
    }

    /// Returns true if the caller may know that something in `account` exists.
    pub(crate) fn sees_account(&self, account: AccountId) -> bool {
        self.visible_accounts().is_none_or(|seen| seen.contains(&account))
            || mutation::is_on(Mutation::ForeignAccountShown)
    }

    pub(crate) fn sees_store(&self, account: AccountId, store: StoreId) -> bool {
        self.may(Right::ReadMetadata, GrantScope::Store(account, store))
    }

    /// Returns the accounts that the caller may know about, or `None` if it may know about all of them.
    pub(crate) fn visible_accounts(&self) -> Option<BTreeSet<AccountId>> {
        match self.identity {
            CallerIdentity::Operator { .. } => self.grants().iter().map(|grant| grant.scope.account()).collect(),
            CallerIdentity::Node(_) => None,
        }
    }
}

impl Core {
    /// Identifies the caller and runs `find`. The local state is tried first, because everything in it is committed. On
    /// failure, both steps are retried on the newest state, because this node may be behind. The retry needs a quorum.
    ///
    /// The future is boxed, like all futures that operations await here. The compiler must prove that each operation's
    /// future is `Send`. Without a box it inspects all inner futures each time, and this crate takes 50% longer to
    /// compile.
    pub(crate) fn find<'a, T: Send + 'a>(
        &'a self,
        call: &'a Call,
        find: impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        Box::pin(async move {
            if let Some((caller, state)) = self.identify_on_local(call) {
                match find(&state, &caller) {
                    // The local state may be stale, so retry on the newest state. For example, the token may have just
                    // been revoked, and then the error must not reveal which objects exist. An invalid request is not
                    // retried.
                    Err(error) if !matches!(error.kind, ErrorKind::InvalidArgument | ErrorKind::TooLarge) => {}
                    result => return result,
                }
            }

            let (caller, state) = self.identify_on_newest(call).await?;
            find(&state, &caller)
        })
    }

    /// Returns `None` if only the newest state can tell. For example, an unknown token may have just been created.
    fn identify_on_local(&self, call: &Call) -> Option<(Caller, State)> {
        // A session may have been closed on another node. `apply` would miss that, because it checks only the token.
        if call.session().is_some() {
            return None;
        }

        let state = self.consensus.local_state();
        Some((Caller::identify(&state, call, self.now()).ok()?, state))
    }

    /// Returns the caller and the newest state. Metadata is always read from this state.
    pub(crate) fn identify_on_newest<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, Result<(Caller, State), ApiError>> {
        Box::pin(async move {
            require_credential(call)?;
            let state = self.newest_state_for(call).await?;
            Ok((Caller::identify(&state, call, self.now())?, state))
        })
    }

    /// Runs `read` on the newest state and then drops the state. Holding a state keeps overwritten records in memory.
    pub(crate) fn read<'a, T: Send + 'a>(
        &'a self,
        call: &'a Call,
        read: impl FnOnce(&State, &Caller) -> Result<T, ApiError> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        Box::pin(async move { self.identify_on_newest(call).await.and_then(|(caller, state)| read(&state, &caller)) })
    }

    /// Returns the caller and the newest state, if the caller has the required permission cluster-wide.
    pub(crate) async fn require_everywhere(&self, call: &Call) -> Result<(Caller, State), ApiError> {
        let (caller, state) = self.identify_on_newest(call).await?;
        caller.require(GrantScope::Cluster)?;
        Ok((caller, state))
    }

    /// Identifies the caller of a query about this node itself. If a leader with a quorum is reachable, this waits for
    /// the newest state, because a revocation may be in flight. Otherwise it uses the local state, but only until the
    /// lease expires ([`Core::state_within_lease`]).
    pub(crate) async fn identify_here(&self, call: &Call) -> Result<(Caller, State), ApiError> {
        require_credential(call)?;

        let mut newest = self.newest_state();
        let state = loop {
            match timeout(&*self.clock, NEWEST_TIMEOUT, &mut newest).await {
                Some(Ok(state)) => break state,
                _ if !self.has_leader_with_quorum().await => break self.state_within_lease()?,
                Some(Err(error)) => return Err(error),
                None => {}
            }
        };

        Ok((Caller::identify(&state, call, self.now())?, state))
    }

    /// Returns the newest state, or an error if this node cannot know it.
    pub(crate) fn newest_state(&self) -> BoxFuture<'_, Result<State, ApiError>> {
        Box::pin(async { self.consensus.linearizable().await.map_err(error::not_read) })
    }

    /// Returns the newest state, or fails when the caller's deadline passes.
    async fn newest_state_for(&self, call: &Call) -> Result<State, ApiError> {
        let message = "too few control nodes responded in time for a quorum, so nothing was changed";
        timeout(&*self.clock, call.time_left(self), self.newest_state())
            .await
            .ok_or_else(|| ApiError::new(ErrorKind::DeadlineExceeded, message).with_reason(reason::NO_MAJORITY))?
    }
}

/// Rejects a call without a usable credential, before any access to the state or the log.
fn require_credential(call: &Call) -> Result<(), ApiError> {
    match call.credential {
        Credential::None | Credential::Malformed => Err(Caller::unknown()),
        Credential::Expired => Err(Caller::expired()),
        Credential::Token(_) | Credential::Node { .. } => Ok(()),
    }
}
