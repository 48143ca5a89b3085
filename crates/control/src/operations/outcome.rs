//! Gives the response to a change the ids, versions and tags that its command produced, however much later it is built.
//! If a retry returned another writer's version, the caller's next check-and-set would overwrite a value that it has
//! never seen.
//!
//! `apply` stores these with the request id ([`OutcomeRecord`]). Other fields, such as the status, describe the
//! present. Without a request id, and below feature level 9, the versions come from the command's reply.

use state::{
    Feature, Reply, State,
    record::{OutcomeRecord, SecretOutcome},
};
use types::{SecretId, StoreId, Version};
use wire::{PublicError, v1};

use super::show;
use crate::{
    api::{call::Call, caller::Caller},
    core::Core,
    error::corrupt,
};

/// Returns what `apply` has stored for this call. Ask only after the change has succeeded.
pub(super) fn recall(core: &Core, call: &Call) -> Result<Option<OutcomeRecord>, PublicError> {
    Ok(recall_with_caller(core, &core.consensus.local_state(), call)?.map(|(outcome, _)| outcome))
}

fn recall_with_caller(core: &Core, state: &State, call: &Call) -> Result<Option<(OutcomeRecord, Caller)>, PublicError> {
    let Some(sent) = &call.sent else { return Ok(None) };
    let Ok(caller) = Caller::identify(state, call, core.now()) else { return Ok(None) };
    Ok(state.request_outcome(caller.owner(), sent.id).map_err(corrupt)?.map(|outcome| (outcome, caller)))
}

/// Shows the secrets that a change has written, in the order of its command. Returns `None` if no outcome is stored.
pub(super) fn recall_secrets(core: &Core, call: &Call, reply: &Reply) -> Result<Option<Vec<v1::Secret>>, PublicError> {
    let stored = recall_with_caller(core, &core.consensus.local_state(), call)?;
    let Some((OutcomeRecord::Secrets { account, store, secrets }, caller)) = stored else { return Ok(None) };
    let show = |then: SecretOutcome| {
        // A caller who has lost access since learns nothing new.
        let now = match caller.sees_store(account, store) {
            true => show::secret_after(core, store, then.id, reply.position)?,
            false => v1::Secret { id: then.id.to_string(), store_id: store.to_string(), ..Default::default() },
        };
        Ok(v1::Secret {
            current_version: then.current.get(),
            tag: then.tag,
            previous_version: then.previous.map_or(0, Version::get),
            candidate_version: then.candidate.map_or(0, Version::get),
            staged_version: then.candidate.filter(|_| then.is_staged).map_or(0, Version::get),
            modified_ms: then.modified.get(),
            ..now
        })
    };
    secrets.into_iter().map(show).collect::<Result<_, _>>().map(Some)
}

/// Shows the secret of a change that has only one. `found` is what the request names now, and `current` the version
/// that the change has left current, if the reply tells.
pub(super) fn show_secret(
    core: &Core,
    call: &Call,
    reply: &Reply,
    found: Option<(StoreId, SecretId)>,
    mut current: Option<Version>,
) -> Result<Option<v1::Secret>, PublicError> {
    if let Some(mut secrets) = recall_secrets(core, call, reply)? {
        return Ok(secrets.pop());
    }
    let (Some((store, id)), state) = (found, core.consensus.local_state()) else { return Ok(None) };
    // Without a stored outcome, timestamps keep later secrets and versions out of the response.
    if !state.supports(Feature::RequestOutcomes).map_err(corrupt)?
        && let Some(record) = state.secret(store, id).map_err(corrupt)?
    {
        if record.created > reply.time {
            return Ok(None);
        }
        if current.is_none() && record.current_entry().is_some_and(|entry| entry.created > reply.time) {
            current = Some(
                record
                    .versions
                    .iter()
                    .rfind(|entry| entry.created <= reply.time)
                    .map(|entry| entry.version)
                    .unwrap_or_default(),
            );
        }
    }
    Ok(Some(match current {
        Some(version) => show::secret_at_version(core, store, id, reply.position, version)?,
        None => show::secret_after(core, store, id, reply.position)?,
    }))
}
