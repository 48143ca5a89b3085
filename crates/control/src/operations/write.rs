//! Makes changes. An operation calls [`commit`] with two functions, and `commit` takes these steps:
//!
//! 1. If the request was answered before, return the first answer.
//! 2. `find` looks up the target and checks that the caller may change it.
//! 3. `plan` makes the command. If it has a value, this is where the value is sealed.
//! 4. [`Core::propose`] sends the command to the log, and waits until it is applied.
//!
//! **Invariants**
//! 1. A command never holds a plaintext.
//! 2. Nothing is decided for good here. `apply` checks rights, names, quotas and preconditions again when the command
//!    has its place in the log.
//! 3. If the data key was replaced before the command was applied, the command is planned again under the new key.
//! 4. A repeated request gets its first answer before its target is looked up, because the first request may have
//!    deleted the target.
//! 5. No caller is told that something is missing only because this node is behind. If `apply` does not find the
//!    target, it is looked up once more in the newest state. The name may belong to something else by now.

use futures::future::BoxFuture;
use state::{Command, CommandBody, Feature, Modifier, Principal, Reason, Reply, ReplyBody, RequestKey, State};
use types::KeyDomain;
use wire::{ErrorKind, PublicError};

use crate::{
    api::{
        call::{Call, IdempotentRequest, own_call},
        caller::Caller,
    },
    core::Core,
    error, keys,
    operations::legacy,
};

/// A command is planned this many times before the caller is told to try again.
const PLANS_MAX: u32 = 4;

/// The target of a change, and the reply to it. There is no target if a repeated request had deleted it.
pub(crate) type Written<T> = (Option<T>, Reply);

/// Makes a change. The module describes the steps.
pub(crate) async fn commit<T: Send>(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<T, PublicError> + Send + Sync,
    plan: impl Fn(&State, Principal, &T) -> Result<CommandBody, PublicError> + Send + Sync,
) -> Result<Written<T>, PublicError> {
    commit_confirmed(core, call, find, |_| false, plan).await
}

/// Makes a change like [`commit`]. If `is_doubtful` holds for what `find` saw in the local state, it looks again in the
/// newest one.
pub(crate) async fn commit_confirmed<T: Send>(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<T, PublicError> + Send + Sync,
    is_doubtful: fn(&T) -> bool,
    plan: impl Fn(&State, Principal, &T) -> Result<CommandBody, PublicError> + Send + Sync,
) -> Result<Written<T>, PublicError> {
    let mut on_newest = false;
    let mut retry_of = call.sent.as_ref().filter(|_| !call.first_try).map(|sent| sent.id);
    for _ in 0..PLANS_MAX {
        // One look serves the first two steps, so that the caller is identified only once.
        let look = |state: &State, caller: &Caller| match retry_of {
            Some(id) if state.request(caller.owner(), id).map_err(error::corrupt)?.is_some() => Ok(None),
            _ => Ok(Some((find(state, caller)?, caller.principal(), state.clone()))),
        };
        let mut found = if on_newest { core.read(call, look).await? } else { core.find(call, look).await? };
        if !on_newest && found.take_if(|(target, ..)| is_doubtful(target)).is_some() {
            found = core.read(call, look).await?;
        }
        retry_of = None;
        let Some((target, principal, state)) = found else {
            let Some(reply) = core.first_response(call).await? else { continue };
            return match core.find(call, &find).await {
                // Without a quorum, nobody knows whether the target is gone. Let the caller ask again.
                Err(error) if error.kind.retryable() => Err(error),
                found => Ok((found.ok(), reply)),
            };
        };
        let body = plan(&state, principal, &target)?;
        // While this copy of the state exists, everything that later changes replace stays in memory.
        drop(state);
        match core.propose(call, principal, body).await {
            Err(error) if error.kind == ErrorKind::Reseal => {}
            Err(error) if error.kind == ErrorKind::NotFound && !on_newest => on_newest = true,
            reply => return Ok((Some(target), reply?)),
        }
    }
    Err(PublicError::new(
        ErrorKind::Reseal,
        "the account's data key was rotated repeatedly while the value was being encrypted: try again",
    ))
}

/// Makes a change that seals no value, so `find` and `plan` are one step. The command is authorized by the rules of
/// `apply` first.
pub(crate) async fn commit_command(
    core: &Core,
    call: &Call,
    plan: impl Fn(&State, &Caller) -> Result<CommandBody, PublicError> + Send + Sync,
) -> Result<Written<CommandBody>, PublicError> {
    let find = |state: &State, caller: &Caller| {
        let body = plan(state, caller)?;
        authorize_command(core, state, caller, &body)?;
        Ok(body)
    };
    commit(core, call, find, |_, _, body| Ok(body.clone())).await
}

/// Rejects a command that `apply` would reject for lack of rights. So a caller without rights adds nothing to the log.
pub(crate) fn authorize_command(
    core: &Core,
    state: &State,
    caller: &Caller,
    body: &CommandBody,
) -> Result<(), PublicError> {
    convert_judgement(state.authorize_body(caller.principal(), body, core.now()))
}

/// Rejects a command that `apply` would reject on this state, for whatever reason. Call this before work that is
/// expensive to undo.
pub(crate) fn rehearse_command(
    core: &Core,
    state: &State,
    caller: &Caller,
    body: &CommandBody,
) -> Result<(), PublicError> {
    convert_judgement(state.rehearse_body(caller.principal(), body, core.now()))
}

/// Rejects `what` unless `feature` is enabled. This keeps a command out of the log while some nodes cannot decode it.
pub(super) fn require_feature(state: &State, feature: Feature, what: &str) -> Result<(), PublicError> {
    if !state.supports(feature).map_err(error::corrupt)? {
        return Err(error::level_needed(ErrorKind::Level, what, feature));
    }
    Ok(())
}

pub(crate) fn convert_judgement<T>(judged: Result<Result<T, state::Rejection>, state::Halt>) -> Result<T, PublicError> {
    let judged = judged.map_err(|halt| {
        tracing::error!(%halt, "cannot check a command");
        PublicError::new(ErrorKind::Internal, "this node's state is corrupt; see its log")
    })?;
    judged.map_err(error::from_rejection)
}

impl Core {
    /// Proposes a command in the name of `principal`, and waits until it is applied.
    pub(crate) fn propose<'a>(
        &'a self,
        call: &'a Call,
        principal: Principal,
        body: CommandBody,
    ) -> BoxFuture<'a, Result<Reply, PublicError>> {
        Box::pin(async move {
            let state = self.state_at_level_for(&body, &call.modifiers).await?;
            let request = call.sent.as_ref().map(|sent| -> Result<RequestKey, PublicError> {
                Ok(RequestKey { id: sent.id, fingerprint: self.fingerprint(&state, sent)? })
            });
            let mut command = Command {
                level: state.feature_level().map_err(error::corrupt)?,
                principal,
                stamp: self.clock.wall(),
                request: request.transpose()?,
                origin: call.origin.clone(),
                modifiers: call.modifiers.clone(),
                body,
            };
            convert_judgement(legacy::checks::check_and_strip_preconditions(self, &state, &mut command))?;
            legacy::checks::reject_own_secret_write(&state, &command)?;
            drop(state);
            let planned = first_planned_id(&command.body);
            // From here on, `apply` makes the audit entry.
            call.lock_trace().audited_elsewhere = true;
            let reply =
                self.consensus.propose_within(command, call.time_left(self)).await.map_err(error::not_proposed)?;
            if call.first_try && planned != first_created_id(&reply.body) {
                let message = "an identical concurrent request has already created this";
                return Err(PublicError::new(ErrorKind::AlreadyExists, message));
            }
            Ok(reply)
        })
    }

    /// Rejects a command above the cluster's feature level. `apply` would reject it too, but a node with an older
    /// program cannot read it, and would stop.
    async fn state_at_level_for(&self, body: &CommandBody, modifiers: &[Modifier]) -> Result<State, PublicError> {
        let command = body.kind().name();
        let needed = body.kind().level();
        let needed = if modifiers.iter().all(Modifier::is_precondition) {
            needed
        } else {
            needed.max(Feature::Modifiers.level())
        };
        let mut state = self.consensus.local_state();
        if state.feature_level().map_err(error::corrupt)? < needed {
            state = self.newest_state().await?;
        }
        match state.feature_level().map_err(error::corrupt)? {
            level if level < needed => {
                Err(error::from_rejection(Reason::CommandNeedsLevel { command, needed, level }.into()))
            }
            _ => Ok(state),
        }
    }

    /// Proposes a command that this node makes on its own.
    pub(crate) async fn propose_own(&self, body: CommandBody) -> Result<Reply, PublicError> {
        self.propose(&own_call(self), Principal::Node { node: self.node }, body).await
    }

    /// Returns the first answer if a request with the same id and content was answered before.
    pub(crate) fn first_response<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, Result<Option<Reply>, PublicError>> {
        Box::pin(async move {
            let Some(sent) = call.sent.as_ref().filter(|_| !call.first_try) else { return Ok(None) };
            let recorded =
                self.find(call, |state, caller| state.request(caller.owner(), sent.id).map_err(error::corrupt)).await?;
            let Some(recorded) = recorded else { return Ok(None) };
            // No `apply` will check the caller of this answer. So check in the newest state that the caller is still
            // known.
            self.identify_on_newest(call).await?;
            if self.fingerprint_like(&recorded.fingerprint, sent)? != Some(recorded.fingerprint) {
                return Err(PublicError::new(
                    ErrorKind::RequestReused,
                    "the request id was already used for a different request; use a new id",
                ));
            }
            recorded.result.map(Some).map_err(error::from_rejection)
        })
    }

    /// Computes the fingerprint that tells requests with the same id apart. If the content holds a value, the
    /// fingerprint needs a key, so that nobody can guess the value from the log. Other content needs none, so that a
    /// node without keys can take the request too.
    fn fingerprint(&self, state: &State, sent: &IdempotentRequest) -> Result<[u8; 32], PublicError> {
        if !sent.holds_value {
            return Ok(seal::unkeyed_fingerprint(&[&sent.content]));
        }
        // A retry is recognised before its store is looked up, so the key cannot depend on the store's domain.
        let global = KeyDomain::global();
        let epoch = keys::active_epoch(self, state, &global)?;
        self.ring.fingerprint(&global, epoch, &[&sent.content]).map_err(error::not_sealed)
    }

    /// Computes the fingerprint under the key epoch of a recorded one, because the epoch may have changed between two
    /// attempts. Returns `None` if only one of the two requests holds a value.
    fn fingerprint_like(&self, recorded: &[u8; 32], sent: &IdempotentRequest) -> Result<Option<[u8; 32]>, PublicError> {
        let epoch = seal::fingerprint_epoch(recorded);
        match (epoch == seal::UNKEYED, sent.holds_value) {
            (true, false) => Ok(Some(seal::unkeyed_fingerprint(&[&sent.content]))),
            (false, true) => self
                .ring
                .fingerprint(&KeyDomain::global(), epoch, &[&sent.content])
                .map(Some)
                .map_err(error::not_sealed),
            (true, true) | (false, false) => Ok(None),
        }
    }
}

/// Returns the id of the first thing that a command creates.
fn first_planned_id(body: &CommandBody) -> Option<[u8; 16]> {
    match body {
        CommandBody::CreateStore { store, .. } | CommandBody::CreateStoreInDomain { store, .. } => {
            Some(*store.as_bytes())
        }
        CommandBody::CreateSecrets { items, .. } | CommandBody::CreateWithReminders { items, .. } => {
            items.first().map(|item| *item.id.as_bytes())
        }
        CommandBody::DuplicateSecret { item, .. } => Some(*item.id.as_bytes()),
        _ => None,
    }
}

fn first_created_id(reply: &ReplyBody) -> Option<[u8; 16]> {
    match reply {
        ReplyBody::StoreCreated { store } => Some(*store.as_bytes()),
        ReplyBody::SecretsCreated { secrets } => secrets.first().map(|(id, _)| *id.as_bytes()),
        _ => None,
    }
}
