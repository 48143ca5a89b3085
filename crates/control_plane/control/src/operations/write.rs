//! The write path that operations share. An operation passes two functions, `find` and `plan`, to [`commit`], which
//! takes these steps:
//!
//! 1. If the request is a retry of one that was already applied, replay the first response ([`replay_if_retried`]).
//! 2. `find` resolves the target and checks that the caller may change it ([`find_target`]).
//! 3. `plan` builds the command, and seals any values.
//! 4. [`Core::propose`] works out the command's warnings, appends it to the Raft log, and waits until it is applied.
//!
//! **Invariants**
//! 1. A command never contains plaintext.
//! 2. No check here is final. `apply` checks permissions, names, quotas and preconditions again, in log order.
//! 3. If the data key, or a value that the plan has read, was replaced before the command was applied, the command is
//!    planned again.
//! 4. A retry is detected before its target is resolved, because the first attempt may have deleted the target.
//! 5. A stale local state never causes a `NotFound` error. If `apply` does not find the target, its name is resolved
//!    once more in the newest state, where it may refer to something else.
//! 6. A name that matches nothing may be a pasted secret, so it reaches neither the Raft log nor the audit log.
//! 7. Once a request with an id is rejected, no attempt of it that is still under way is applied ([`abandon`]).

use consensus::ProposeError;
use futures::future::BoxFuture;
use state::{
    Command, CommandBody, Modifier, Principal, Reason, Reply, ReplyBody, RequestKey, State,
    record::RequestRecord,
    target::{StoreEffect, Target},
};
use types::{KeyDomain, RequestId};
use wire::{ErrorKind, v1};

use crate::{
    cluster::level,
    cluster::level::if_supported,
    core::Core,
    error::{self, ApiError, IntoApi, convert_check_result},
    keys,
    operations::{
        consent,
        consequences::Consequences,
        planning::{Planned, Planning},
        proposals,
    },
    request::{
        call::{Call, IdempotentRequest, PlannedCommand, own_call},
        caller::Caller,
    },
};

/// How many times a command is planned before the caller gets an error and must retry.
const PLANS_MAX: u32 = 4;

/// The target of a write, and the reply from `apply`. The target is `None` on a retry that can no longer resolve it,
/// for example because the first attempt deleted it.
pub(crate) type Written<T> = (Option<T>, Reply);

/// The state in which a target is resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// Start with this node's state, which may be stale.
    LocalFirst,
    /// Wait for the newest state, which needs a quorum.
    Newest,
}

/// A resolved target, with everything else that `plan` needs.
struct FoundTarget<T> {
    target: T,
    principal: Principal,
    /// The state in which the target was resolved.
    state: State,
}

/// Commits a write. See the module documentation for the steps.
pub(crate) async fn commit<T: Send, P: Into<PlannedCommand>>(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync,
    plan: impl Fn(&State, Principal, &T) -> Result<P, ApiError> + Send + Sync,
) -> Result<Written<T>, ApiError> {
    commit_confirmed(core, call, find, |_| false, plan).await
}

/// Like [`commit`], but if `needs_newest` returns true for a target found in the local state, the target is resolved
/// again in the newest state.
pub(crate) async fn commit_confirmed<T: Send, P: Into<PlannedCommand>>(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync,
    needs_newest: fn(&T) -> bool,
    plan: impl Fn(&State, Principal, &T) -> Result<P, ApiError> + Send + Sync,
) -> Result<Written<T>, ApiError> {
    commit_translated(core, call, find, needs_newest, plan, |error| error).await
}

/// Like [`commit_confirmed`], but `translate` says what a rejection by `apply` means for the request. One that becomes
/// retryable must be translated here, because the others are made final.
pub(crate) async fn commit_translated<T: Send, P: Into<PlannedCommand>>(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync,
    needs_newest: fn(&T) -> bool,
    plan: impl Fn(&State, Principal, &T) -> Result<P, ApiError> + Send + Sync,
    translate: impl Fn(ApiError) -> ApiError + Send + Sync,
) -> Result<Written<T>, ApiError> {
    match plan_and_propose(core, call, &find, needs_newest, plan, translate).await {
        Err(error) if needs_abandoning(&error) => {
            if abandon(core, call).await? {
                return Err(error);
            }
            Box::pin(replay_if_retried(core, call, &find)).await?.ok_or_else(too_far_behind)
        }
        result => result,
    }
}

/// Whether the client will give up, although another attempt may meet a state in which the request is valid.
fn needs_abandoning(error: &ApiError) -> bool {
    matches!(error.kind, ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::Precondition)
        && error.retry_after.is_none()
        && ![wire::reason::PROPOSED, wire::reason::WARNINGS_NOT_ACCEPTED].contains(&error.reason.as_str())
}

/// Makes a rejection final, unless `apply` has stored it. Returns false if another attempt has been decided meanwhile.
fn abandon<'a>(core: &'a Core, call: &'a Call) -> BoxFuture<'a, Result<bool, ApiError>> {
    Box::pin(async move {
        // The first try of a REST request has no other attempt.
        let (Some(sent), false) = (&call.sent, call.first_try) else { return Ok(true) };
        let body = CommandBody::AbandonRequest;
        let state = core.consensus.local_state();
        let level = state.feature_level()?;
        let Ok(caller) = Caller::identify(&state, call, core.now()) else { return Ok(true) };
        if level < body.level() || crate::cluster::hold::check_write(core, body.kind()).is_err() {
            return Ok(true);
        }

        let key = core.make_request_key(&state, sent)?;
        if let Some(recorded) = state.request(caller.owner(), sent.id)?
            && (recorded.fingerprint == key.fingerprint || !recorded.is_abandoned())
        {
            return Ok(recorded.result.is_err());
        }

        let command = Command {
            level,
            principal: match caller.principal() {
                Principal::Proposer { token } => Principal::Operator { token },
                principal => principal,
            },
            stamp: core.clock.wall(),
            request: Some(key),
            origin: call.origin.clone(),
            modifiers: Vec::new(),
            body,
        };
        drop(state);
        match core.consensus.propose_within(command, call.time_left(core)).await {
            Ok(_) => Ok(false),
            Err(ProposeError::Rejected(rejection)) => Ok(rejection == Reason::RequestAbandoned.into()),
            Err(error) => Err(error::not_proposed(error)),
        }
    })
}

async fn plan_and_propose<T: Send, P: Into<PlannedCommand>>(
    core: &Core,
    call: &Call,
    find: &(impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync),
    needs_newest: fn(&T) -> bool,
    plan: impl Fn(&State, Principal, &T) -> Result<P, ApiError> + Send + Sync,
    translate: impl Fn(ApiError) -> ApiError + Send + Sync,
) -> Result<Written<T>, ApiError> {
    let mut freshness = Freshness::LocalFirst;
    let retry_of = call.retried_request_id();
    for _ in 0..PLANS_MAX {
        // Steps 1 and 2: replay the first response, or find the target.
        let found = find_target(core, call, retry_of, freshness, find, needs_newest).await?;
        let Some(FoundTarget { target, principal, state }) = found else {
            match Box::pin(replay_if_retried(core, call, find)).await? {
                Some(written) => return Ok(written),
                // The recorded response has just expired, so handle the request as a new one.
                None => continue,
            }
        };

        // Step 3: plan. Then drop the state, which would otherwise keep overwritten records in memory.
        let planned: PlannedCommand = plan(&state, principal, &target)?.into();
        match check_names(core, call, &state, principal, &planned) {
            Ok(()) => {}
            Err(error) if freshness == Freshness::Newest => return Err(error),
            Err(_) => {
                freshness = Freshness::Newest;
                continue;
            }
        }
        drop(state);

        // Step 4: propose.
        match core.propose(call, principal, planned).await.map_err(&translate) {
            Ok(reply) => return Ok((Some(target), reply)),
            // The plan is outdated (invariant 3).
            Err(error) if error.kind == ErrorKind::Reseal => freshness = Freshness::Newest,
            // The local state may have been stale: resolve the name again (invariant 5).
            Err(error) if error.kind == ErrorKind::NotFound && freshness == Freshness::LocalFirst => {
                freshness = Freshness::Newest;
            }
            Err(error) => return Err(error),
        }
    }

    Err(ApiError::new(
        ErrorKind::Reseal,
        "the secret or the account's data key changed repeatedly while the value was being encrypted: try again",
    ))
}

/// Resolves the target of a write. Returns `None` instead if a response to the request `retry_of` is already recorded.
///
/// The retry check and the lookup share one read of the state, so that the caller is authenticated only once.
async fn find_target<T: Send>(
    core: &Core,
    call: &Call,
    retry_of: Option<RequestId>,
    freshness: Freshness,
    find: &(impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync),
    needs_newest: fn(&T) -> bool,
) -> Result<Option<FoundTarget<T>>, ApiError> {
    let find_unless_recorded = |state: &State, caller: &Caller| {
        // An abandoned request is resolved again, which usually repeats its error.
        if let Some(id) = retry_of
            && state.request(caller.owner(), id)?.is_some_and(|recorded| !recorded.is_abandoned())
        {
            return Ok(None);
        }
        Ok(Some(FoundTarget { target: find(state, caller)?, principal: caller.principal(), state: state.clone() }))
    };

    if freshness == Freshness::LocalFirst {
        let Some(found) = core.find(call, find_unless_recorded).await? else { return Ok(None) };
        if !needs_newest(&found.target) {
            return Ok(Some(found));
        }
    }

    Box::pin(core.read(call, find_unless_recorded)).await
}

/// Returns the recorded response to a retried request, with the target that the request names now. Returns `None` if no
/// response is recorded.
async fn replay_if_retried<T: Send>(
    core: &Core,
    call: &Call,
    find: &(impl Fn(&State, &Caller) -> Result<T, ApiError> + Send + Sync),
) -> Result<Option<Written<T>>, ApiError> {
    let Some(reply) = core.first_response(call).await? else { return Ok(None) };

    let target = match core.find(call, find).await {
        Ok(target) => Some(target),
        // Without a quorum, this node cannot know whether the target still exists. Let the caller retry.
        Err(error) if error.kind.retryable() => return Err(error),
        Err(_) => None,
    };
    Ok(Some((target, reply)))
}

/// Commits a write that seals no value, so `find` and `plan` are one step. The command is authorized with the rules of
/// `apply` before it is proposed.
pub(crate) fn commit_command<'a>(
    core: &'a Core,
    call: &'a Call,
    plan: impl Fn(&State, &Caller) -> Result<CommandBody, ApiError> + Send + Sync + 'a,
) -> Committing<'a> {
    commit_checked(core, call, Box::new(move |state, caller| plan(state, caller).map(Into::into)))
}

/// Like [`commit_command`], for an operation that can be [previewed](super::planning).
pub(crate) fn commit_request<'a, M: Clone + Sync>(
    core: &'a Core,
    call: &'a Call,
    message: &'a M,
    plan: fn(Planning<'_>, M) -> Planned,
) -> Committing<'a> {
    let plan = move |state: &State, caller: &Caller| {
        plan(Planning { state, caller, now: keys::now(core, state), entropy: &*core.entropy }, message.clone())
    };
    commit_checked(core, call, Box::new(plan))
}

type Committing<'a> = BoxFuture<'a, Result<Written<CommandBody>, ApiError>>;
type Plan<'a> = dyn Fn(&State, &Caller) -> Result<PlannedCommand, ApiError> + Send + Sync + 'a;

fn commit_checked<'a>(core: &'a Core, call: &'a Call, plan: Box<Plan<'a>>) -> Committing<'a> {
    let find = move |state: &State, caller: &Caller| {
        let mut planned = plan(state, caller)?;
        let is_limited = state.limit_lifetime(caller.principal(), &mut planned.body, core.now());
        call.lock_trace().has_limited_lifetime = convert_check_result(is_limited.map(Ok))?;
        authorize_command(core, state, caller, &planned.body)?;
        Ok(planned)
    };

    Box::pin(async move {
        let (planned, reply) = commit(core, call, find, |_, _, planned| Ok(planned.clone())).await?;
        Ok((planned.map(|planned| planned.body), reply))
    })
}

/// Establishes invariant 6. A command that the feature level rules out would be rejected before its names are checked.
fn check_names(
    core: &Core,
    call: &Call,
    state: &State,
    principal: Principal,
    planned: &PlannedCommand,
) -> Result<(), ApiError> {
    let modifiers = [&call.modifiers[..], &planned.modifiers].concat();
    level::check_command(core, state, principal, &planned.body, &modifiers)?;
    convert_check_result(state.check_names(principal, &planned.body, &modifiers, core.now()))
}

/// Denies a command that `apply` would deny, so that an unauthorized caller adds nothing to the log.
pub(crate) fn authorize_command(
    core: &Core,
    state: &State,
    caller: &Caller,
    body: &CommandBody,
) -> Result<(), ApiError> {
    convert_check_result(state.authorize_body(caller.principal(), body, core.now()))
}

/// Dry-runs a command on this state, and returns any rejection that `apply` would give. Call this before work that is
/// expensive to undo.
pub(crate) fn rehearse_command(
    core: &Core,
    state: &State,
    caller: &Caller,
    body: &CommandBody,
) -> Result<(), ApiError> {
    level::check_command(core, state, caller.principal(), body, &[])?;
    convert_check_result(state.dry_run_body(caller.principal(), body, core.now()))
}

/// Applies a command to a copy of the state, with the errors and warnings that proposing it would give. Returns the copy.
pub(super) async fn dry_run(
    core: &Core,
    call: &Call,
    state: &State,
    principal: Principal,
    planned: PlannedCommand,
) -> Result<(Reply, State), ApiError> {
    let mut after = state.clone();
    let (command, reply) = apply_to_copy(core, call, &mut after, principal, planned)?;

    if let Some(consequences) = Consequences::expect(state, &command)? {
        let warnings = consequences.for_dry_run().warn(core, call, state, Some((&reply, &after))).await?;
        call.lock_trace().warnings.extend(warnings);
    }
    if call.accepted_warnings.is_some() {
        let warnings = consent::list_disruptions(state, &after, &command).await?;
        call.lock_trace().warnings.extend(warnings);
    }
    Ok((reply, after))
}

pub(super) fn apply_to_copy(
    core: &Core,
    call: &Call,
    copy: &mut State,
    principal: Principal,
    planned: PlannedCommand,
) -> Result<(Command, Reply), ApiError> {
    let PlannedCommand { body, modifiers } = planned;
    crate::cluster::hold::check_write(core, body.kind())?;
    level::check_command(core, copy, principal, &body, &modifiers)?;

    let modifiers = [call.modifiers.clone(), modifiers].concat();
    let level = copy.feature_level()?;
    let command =
        Command { level, principal, stamp: core.now(), request: None, origin: call.origin.clone(), modifiers, body };
    let reply = apply_next(copy, &command)?;
    Ok((command, reply))
}

fn apply_next(copy: &mut State, command: &Command) -> Result<Reply, ApiError> {
    let index = copy.applied_index().next().ok_or_else(|| error::broken("the log index overflowed"))?;
    convert_check_result(copy.try_out(index, command).map(|applied| applied.result))
}

impl Core {
    /// Proposes a command on behalf of `principal`, and waits until it is applied.
    pub(crate) fn propose<'a>(
        &'a self,
        call: &'a Call,
        principal: Principal,
        planned: impl Into<PlannedCommand>,
    ) -> BoxFuture<'a, Result<Reply, ApiError>> {
        let PlannedCommand { body, modifiers } = planned.into();
        Box::pin(async move {
            if let Principal::Proposer { token } = principal {
                let reply = Box::pin(proposals::save(self, call, token, PlannedCommand { body, modifiers })).await?;
                return proposals::stop_if_proposed(self, reply);
            }

            crate::cluster::hold::check_write(self, body.kind())?;
            if call.accepted_warnings.is_some() {
                let planned = PlannedCommand { body: body.clone(), modifiers: modifiers.clone() };
                Box::pin(consent::check(self, call, principal, planned)).await?;
            }
            let mut modifiers = [call.modifiers.clone(), modifiers].concat();
            modifiers.extend(call.read_expected_effects()?);
            let state = self.state_at_level_for(principal, &body, &modifiers).await?;
            let mut command = Command {
                level: state.feature_level()?,
                principal,
                stamp: self.clock.wall(),
                request: None,
                origin: call.origin.clone(),
                modifiers,
                body,
            };

            let consequences = Consequences::expect(&state, &command)?;
            let may_warn = consequences.is_some();
            let warnings = match consequences {
                Some(consequences) => Box::pin(self.foresee_warnings(call, &state, &command, consequences)).await?,
                None => Vec::new(),
            };
            if let Some(sent) = &call.sent {
                command.request = Some(self.make_request_key(&state, sent)?);
                let all = [&call.lock_trace().warnings[..], &warnings].concat();
                if !all.is_empty() {
                    // `ExpectEffects` must stay the last modifier.
                    let keep = if_supported(&state, Modifier::KeepWarnings(v1::Warnings::encode_list(all)))?;
                    command.modifiers.splice(..0, keep);
                }
            } else if matches!(principal, Principal::Operator { .. }) && !self.is_leader() {
                // If the leader fails, only a command with a key can be sent to the next one.
                let id = RequestId::from_bytes(self.entropy.id());
                command.request = Some(RequestKey { id, fingerprint: seal::unkeyed_fingerprint(&[id.as_bytes()]) });
            }
            drop(state);

            let planned = first_planned_id(&command.body);
            // From here on, `apply` writes the audit entry.
            call.lock_trace().audited_elsewhere = true;
            let reply =
                self.consensus.propose_within(command, call.time_left(self)).await.map_err(error::not_proposed)?;

            // The reply may be that of an earlier attempt, which had another target. Only the state says which.
            if call.retried_request_id().is_some() && self.consensus.local_state().position() < reply.position {
                return Err(too_far_behind());
            }

            // If a first attempt gets back a different store or secret id than it generated, `apply` has replayed the
            // reply to an identical concurrent request. Report a conflict.
            if call.first_try && first_created_id(&reply.body).is_some_and(|created| Some(created) != planned) {
                let message = "an identical concurrent request has already created this";
                return Err(ApiError::new(ErrorKind::AlreadyExists, message));
            }

            call.lock_trace().warnings.extend(warnings);
            // An earlier attempt may have been applied in the meantime.
            if may_warn && let Some(id) = call.retried_request_id() {
                let state = self.consensus.local_state();
                if let Ok(caller) = Caller::identify(&state, call, self.now())
                    && let Some(recorded) = state.request(caller.owner(), id)?
                {
                    repeat_warnings(call, &recorded);
                }
            }
            Ok(reply)
        })
    }

    /// Returns none for a command that will be rejected. It is proposed all the same, so that the audit log has it.
    async fn foresee_warnings(
        &self,
        call: &Call,
        local: &State,
        command: &Command,
        consequences: Box<Consequences>,
    ) -> Result<Vec<v1::Warning>, ApiError> {
        if !consequences.needs_result() {
            return consequences.warn(self, call, local, None).await;
        }
        let mut after = local.clone();
        if let Ok(reply) = apply_next(&mut after, command) {
            return consequences.warn(self, call, local, Some((&reply, &after))).await;
        }

        // The local state may be stale.
        let newest = self.newest_state().await?;
        let mut after = newest.clone();
        match (Consequences::expect(&newest, command)?, apply_next(&mut after, command)) {
            (Some(consequences), Ok(reply)) => consequences.warn(self, call, &newest, Some((&reply, &after))).await,
            _ => Ok(Vec::new()),
        }
    }

    /// Returns a state whose feature level allows the command, or rejects the command.
    async fn state_at_level_for(
        &self,
        principal: Principal,
        body: &CommandBody,
        modifiers: &[Modifier],
    ) -> Result<State, ApiError> {
        let state = self.consensus.local_state();
        if level::check_command(self, &state, principal, body, modifiers).is_ok() {
            return Ok(state);
        }

        // The feature level may have just been raised, so check the newest state before rejecting.
        let state = Box::pin(self.newest_state()).await?;
        level::check_command(self, &state, principal, body, modifiers)?;
        Ok(state)
    }

    /// Proposes a command with this node as the principal.
    ///
    /// Each commit counts as progress of the calling background job, so a long job is not reported as hung.
    pub(crate) async fn propose_own(&self, body: CommandBody) -> Result<Reply, ApiError> {
        let reply = self.propose(&own_call(self), Principal::Node { node: self.node }, body).await?;
        runtime::jobs::report_progress();
        Ok(reply)
    }

    /// Returns the recorded response to an earlier request with the same id and content, if there is one.
    pub(crate) fn first_response<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, Result<Option<Reply>, ApiError>> {
        Box::pin(async move {
            let Some(sent) = &call.sent else { return Ok(None) };
            let Some(id) = call.retried_request_id() else { return Ok(None) };
            let recorded = self.find(call, |state, caller| state.request(caller.owner(), id).into_api()).await?;
            let Some(recorded) = recorded.filter(|recorded| !recorded.is_abandoned()) else { return Ok(None) };

            // A replay bypasses `apply`, so authenticate the caller against the newest state here.
            self.identify_on_newest(call).await?;

            if self.fingerprint_like(&recorded.fingerprint, sent)? != Some(recorded.fingerprint) {
                return Err(ApiError::new(
                    ErrorKind::RequestReused,
                    "the request id was already used for a different request; use a new id",
                ));
            }

            repeat_warnings(call, &recorded);
            proposals::stop_if_proposed(self, recorded.result.map_err(error::from_rejection)?).map(Some)
        })
    }

    fn make_request_key(&self, state: &State, sent: &IdempotentRequest) -> Result<RequestKey, ApiError> {
        Ok(RequestKey { id: sent.id, fingerprint: self.fingerprint(state, sent)? })
    }

    /// Computes the fingerprint that distinguishes requests with the same id. If the request contains a value, the
    /// fingerprint is keyed, so that the value cannot be brute-forced from the log. Otherwise it is unkeyed, so that a
    /// locked node can accept the request too.
    fn fingerprint(&self, state: &State, sent: &IdempotentRequest) -> Result<[u8; 32], ApiError> {
        if !sent.holds_value {
            return Ok(seal::unkeyed_fingerprint(&[&sent.content]));
        }

        // Always use the `global` domain's key, because a retry must be recognised before its store is looked up.
        let global = KeyDomain::global();
        let epoch = keys::active_epoch(self, state, &global)?;
        self.ring.fingerprint(&global, epoch, &[&sent.content]).into_api()
    }

    /// Computes the request's fingerprint with the same key epoch as `recorded`, because the active epoch may have
    /// changed between two attempts. Returns `None` if only one of the two requests contains a secret value.
    fn fingerprint_like(&self, recorded: &[u8; 32], sent: &IdempotentRequest) -> Result<Option<[u8; 32]>, ApiError> {
        let epoch = seal::fingerprint_epoch(recorded);
        match (epoch == seal::UNKEYED, sent.holds_value) {
            (true, false) => Ok(Some(seal::unkeyed_fingerprint(&[&sent.content]))),
            (false, true) => self.ring.fingerprint(&KeyDomain::global(), epoch, &[&sent.content]).map(Some).into_api(),
            (true, true) | (false, false) => Ok(None),
        }
    }
}

fn too_far_behind() -> ApiError {
    let message = "the request was decided, but this node is too far behind to describe the result: repeat the request \
                   with the same id";
    ApiError::new(ErrorKind::DeadlineExceeded, message)
}

fn repeat_warnings(call: &Call, recorded: &RequestRecord) {
    if let Some(encoded) = &recorded.extras.warnings {
        call.lock_trace().warnings = v1::Warnings::read_from(encoded);
    }
}

/// Returns the id of the store or the first secret that a command creates.
fn first_planned_id(body: &CommandBody) -> Option<[u8; 16]> {
    let secrets = match body.target() {
        Target::Store(_, store, StoreEffect::Create) => return Some(*store.as_bytes()),
        Target::Secrets(secrets) => secrets,
        Target::NewApp(new) => new.target_secrets(),
        _ => return None,
    };
    secrets.created().next().map(|item| *item.id.as_bytes())
}

fn first_created_id(reply: &ReplyBody) -> Option<[u8; 16]> {
    match reply {
        ReplyBody::StoreCreated { store } => Some(*store.as_bytes()),
        ReplyBody::SecretsCreated { secrets } => secrets.first().map(|(id, _)| *id.as_bytes()),
        _ => None,
    }
}
