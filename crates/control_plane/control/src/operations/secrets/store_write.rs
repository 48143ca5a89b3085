//! The one way to write a value: puts and deletions in one store, each with an optional precondition, applied atomically.
//!
//! The names are resolved here, so that a misspelt one stays out of the log, and an error can list every failing item.
//! `apply` checks the preconditions again, and has the write planned again if a name has changed its meaning.
//!
//! **Invariant**: whether a write fails, and how, does not depend on the stored values that the caller may not read. A
//! wrong guess therefore always overwrites the secret, and a dry run does not compare such values.

mod command;
mod field;
mod request;
mod resolve;
mod response;

use std::sync::Arc;

use state::{CommandKind, List, Principal, Reason, State};
use types::SecretName;
use wire::{requirement::Requirement, v1};

use self::{
    request::{Address, Request},
    resolve::Resolved,
};
use super::{
    find_writable_store,
    plans::{self, Draft, Rehearsed},
};
use crate::{
    cluster::level,
    core::Core,
    error::{ApiError, broken, from_rejection, wrong_reply},
    operations::{
        operation::{KeyUse, Need, Operation},
        receipts::EdgeCounter,
        write::commit_translated,
    },
    request::{call::Call, caller::Caller, resolve::ResolvedStore},
};

pub(crate) static WRITE: Operation<v1::WriteSecretsRequest, v1::WriteSecretsReply> =
    Operation::change("secrets.write", Need::Of(CommandKind::WriteSecrets.right()), &write)
        .with_keys(|message| if message.put.is_empty() { KeyUse::default() } else { KeyUse::SEALS_VALUE });

async fn write(
    core: Arc<Core>,
    call: Call,
    message: v1::WriteSecretsRequest,
) -> Result<v1::WriteSecretsReply, ApiError> {
    let for_leader = message.put.iter().any(|put| put.field.is_some()).then(|| message.clone());
    let may_narrow = !may_be_retried_on_last_release(&core, &call)?;
    let request = Request::parse(message, may_narrow)?;

    let result = match for_leader {
        Some(message) => Box::pin(field::commit_in_turn(&core, &call, &request, message)).await,
        None if request.is_dry_run => Box::pin(request.rehearse(&core, &call)).await,
        None => request.commit(&core, &call, None).await,
    };
    match result {
        Err(error) => Err(request.name_failing_items(request.translate_error(&core, &call, error))),
        reply => reply,
    }
}

/// Kept for the upgrade from 0.4.0, whose nodes can answer a retry only from the stored reply of `WriteSecrets`.
fn may_be_retried_on_last_release(core: &Core, call: &Call) -> Result<bool, ApiError> {
    let content = call.sent.as_ref().and_then(|sent| sent.content.strip_prefix(WRITE.name().as_bytes()));
    let Some([0, message @ ..]) = content else { return Ok(false) };
    Ok(level::has_voter_of_last_release(core)? && Requirement::find(WRITE.name(), message).is_none())
}

impl Request {
    /// Reports the rejection of a command for a single job like that of any other write.
    fn translate_error(&self, core: &Core, call: &Call, error: ApiError) -> ApiError {
        if error.reason == "secret_exists"
            && let Some(Ok(name)) = error.argument("secret").map(SecretName::new)
        {
            // `apply` names only the first name that is taken.
            let state = core.consensus.local_state();
            let store = self.find_store(core, call, &state);
            let all_taken = store.and_then(|store| self.check_conditions(&state, &store).err());
            let (secrets, more) = List::fit_names(&[name]);
            return all_taken.unwrap_or_else(|| from_rejection(Reason::ConditionFailed { secrets, more }.into()));
        }
        error
    }

    /// If another write has deleted a secret since its name was resolved, the name must be resolved again.
    fn translate_deletion(&self, error: ApiError) -> ApiError {
        if error.reason == "no_secret" && self.entries().all(|(address, _)| matches!(address, Address::Name(_))) {
            return from_rejection(Reason::NamesChangedMeanwhile.into());
        }
        error
    }

    /// Returns `None` if the store is gone, or the caller has lost access to it.
    fn find_store(&self, core: &Core, call: &Call, state: &State) -> Option<ResolvedStore> {
        let caller = Caller::identify(state, call, core.now()).ok()?;
        find_writable_store(state, &caller, &self.store).ok()
    }

    /// `turn` is released as soon as the command is applied.
    async fn commit(
        &self,
        core: &Core,
        call: &Call,
        turn: Option<field::Turn<'_>>,
    ) -> Result<v1::WriteSecretsReply, ApiError> {
        // Reserve the wait first, so that `busy` means that nothing was changed.
        let waiting = if self.wait_ms > 0 { Some(call.begin_wait()?) } else { None };

        let find = |state: &State, caller: &Caller| self.resolve(core, state, caller);
        let plan = |state: &State, writer: Principal, resolved: &Resolved<'_>| self.plan(core, state, writer, resolved);
        // A stale node may have missed that a mark was removed, that a skipped value was hidden by another, or that a
        // deployment has replaced the last Worker version with a binding.
        let needs_newest = |resolved: &Resolved<'_>| {
            resolved.base.is_some()
                || resolved.is_bound
                || resolved.updates.iter().any(|update| update.found.is_json_object)
        };
        let translate = |error| self.translate_deletion(error);
        let (resolved, reply) = commit_translated(core, call, find, needs_newest, plan, translate).await?;
        drop(turn);

        let mut response = self.build_response(core, call, resolved.as_ref(), &reply)?;
        if waiting.is_some() {
            call.lock_trace().change_permit = None;
            let counter = self.prepare_counter(core, call);
            let position = response.receipt.and_then(|receipt| receipt.position).map_or(reply.position, Into::into);
            let wait = counter.wait(core, call, position, self.wait_ms, call.sent.is_some());
            response.live = Some(Box::pin(wait).await?);
        }
        Ok(response)
    }

    /// The caller may have lost access since the write, and must still learn whether it is live.
    fn prepare_counter(&self, core: &Core, call: &Call) -> EdgeCounter {
        let state = core.consensus.local_state();
        let Ok(caller) = Caller::identify(&state, call, core.now()) else { return EdgeCounter::default() };
        let store = find_writable_store(&state, &caller, &self.store).ok();
        EdgeCounter::new(&state, &caller, store.map(|store| store.id))
    }

    async fn rehearse(&self, core: &Core, call: &Call) -> Result<v1::WriteSecretsReply, ApiError> {
        let (caller, state) = core.identify_on_newest(call).await?;
        let mut resolved = self.resolve(core, &state, &caller)?;
        let command = self.plan(core, &state, caller.principal(), &resolved)?;

        let store = resolved.store.id;
        let base = resolved.base.as_ref().ok_or_else(|| broken("a dry run has no base"))?;
        let notes = std::mem::take(&mut resolved.notes);
        let draft = Draft { account: resolved.store.account, store, command, base, notes };
        let Rehearsed { reply, after, plan } = plans::rehearse(core, call, &caller, &state, draft).await?;

        // The new ids and etags exist only in the copy of the state.
        let mut secrets = self.list_rehearsed(&after, store, &reply)?;
        for shown in &mut secrets {
            let name = shown.name.parse().map_err(|_| wrong_reply())?;
            (shown.id, shown.etag) = match state.secret_by_name(store, &name)? {
                Some((id, record)) => (id.to_string(), state.compute_etag(id, record.stamp()).to_text()),
                None => Default::default(),
            };
        }
        Ok(v1::WriteSecretsReply { secrets, plan: Some(plan), ..Default::default() })
    }
}
