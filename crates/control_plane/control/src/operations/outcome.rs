//! Ensures that the response to a write has the ids, versions and tags that its command produced, even on a late retry.
//! If a retry returned another writer's version, the caller's next check-and-set would overwrite a value that it has
//! never seen.
//!
//! `apply` stores the ids, versions and tags with the request id ([`OutcomeRecord`]). Other fields, such as the status,
//! come from the current state. Without a request id, the versions come from the command's reply.

use state::{
    Reply, State,
    record::{OutcomeRecord, SecretOutcome},
};
use types::{SecretId, StoreId, Version};
use wire::v1;

use super::show;
use crate::{
    core::Core,
    error::ApiError,
    request::{call::Call, caller::Caller},
};

/// Returns the outcome that `apply` stored for this call. Use it only after the write has succeeded.
pub(super) fn recall(core: &Core, call: &Call) -> Result<Option<OutcomeRecord>, ApiError> {
    Ok(recall_with_caller(core, &core.consensus.local_state(), call)?.map(|(outcome, _)| outcome))
}

fn recall_with_caller(core: &Core, state: &State, call: &Call) -> Result<Option<(OutcomeRecord, Caller)>, ApiError> {
    let Some(sent) = &call.sent else { return Ok(None) };
    let Ok(caller) = Caller::identify(state, call, core.now()) else { return Ok(None) };
    Ok(state.request_outcome(caller.owner(), sent.id)?.map(|outcome| (outcome, caller)))
}

/// Returns the secrets that this call wrote, in the order of its command. Returns `None` if no outcome is stored.
pub(super) fn recall_secrets(core: &Core, call: &Call, reply: &Reply) -> Result<Option<Vec<v1::Secret>>, ApiError> {
    let stored = recall_with_caller(core, &core.consensus.local_state(), call)?;
    let Some((OutcomeRecord::Secrets { account, store, secrets }, caller)) = stored else { return Ok(None) };

    let mut shown = Vec::with_capacity(secrets.len());
    for outcome in secrets {
        // Omit the secret's current metadata if the caller has lost access since the write.
        let current = if caller.sees_store(account, store) {
            show::secret_after(core, store, outcome.id, reply.position)?
        } else {
            v1::Secret { id: outcome.id.to_string(), store_id: store.to_string(), ..Default::default() }
        };
        shown.push(overlay_outcome(current, &outcome));
    }
    Ok(Some(shown))
}

/// Replaces a secret's present versions with those that the write produced.
fn overlay_outcome(current: v1::Secret, outcome: &SecretOutcome) -> v1::Secret {
    let candidate_version = outcome.candidate.map_or(0, Version::get);
    v1::Secret {
        current_version: outcome.current.get(),
        tag: outcome.tag,
        previous_version: outcome.previous.map_or(0, Version::get),
        candidate_version,
        staged_version: if outcome.is_staged { candidate_version } else { 0 },
        modified_ms: outcome.modified.get(),
        ..current
    }
}

/// Builds the secret's metadata for the response to a single-secret write. `found` is the secret that the request
/// resolves to now. `current` is the current version right after the write, if the reply includes it.
pub(super) fn show_secret(
    core: &Core,
    call: &Call,
    reply: &Reply,
    found: Option<(StoreId, SecretId)>,
    current: Option<Version>,
) -> Result<Option<v1::Secret>, ApiError> {
    if let Some(mut secrets) = recall_secrets(core, call, reply)? {
        return Ok(secrets.pop());
    }

    let Some((store, id)) = found else { return Ok(None) };
    Ok(Some(match current {
        Some(version) => show::secret_at_version(core, store, id, reply.position, version)?,
        None => show::secret_after(core, store, id, reply.position)?,
    }))
}
