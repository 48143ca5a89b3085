//! Rotates KEKs online: on an operator's request, when a KEK reaches its maximum age, after edges have left, and after
//! the root key is retired.
//!
//! 1. The leader announces a new epoch, with envelopes. [`epochs`](super::epochs) adds those that did not fit.
//! 2. When every node has an envelope, and has had the time to open it, the leader activates the epoch. From then on,
//!    values get new data keys.
//! 3. [`retire`] wraps the existing data keys under the new epoch. That ends the rotation.
//! 4. A day later, `retire` destroys the old epoch.
//!
//! A rotation after edges have left skips step 3. Those edges had the data keys, so rewrapping the keys gains nothing.
//!
//! An offline edge does not block a rotation. Its envelope is in the state, and reaches it before any change that needs
//! the key. If it missed an epoch that has since been destroyed, it gets a snapshot instead of the changes.

use std::time::Duration;

use state::{
    CommandBody, KekStep, NewEpoch, RecordError, State,
    limits::DEPARTURE_BATCH_WINDOW,
    record::{KekEpochRecord, KekRotationRecord, KekState},
};
use types::{KeyDomain, UnixMillis};

use crate::{
    core::Core,
    error::ApiError,
    keys::{self, epochs::ENVELOPES_AT_A_TIME, recipients, retire},
};

/// The delay between announcing a key epoch and activating it. It gives the control nodes time to load the new KEK.
const ANNOUNCED_MS: u64 = 2_000;
/// Replacing a node's keys triggers a new key epoch. Such epochs are spaced apart by this duration times the number of
/// nodes.
const PAUSE_PER_NODE: Duration = Duration::from_millis(50);

/// Proposes the next step of a KEK rotation. Returns false if there is nothing to do now.
pub(super) async fn propose_next_step(core: &Core) -> Result<bool, ApiError> {
    let state = core.consensus.local_state();

    let epochs = keys::all_epochs(&state)?;
    let urgent = match advance_announced(core, &state, &epochs).await? {
        None => follow_departures(core, &state, &epochs).await?,
        step => step,
    };
    let body = match (urgent, state.kek_rotation()?) {
        (Some(body), _) => Some(body),
        (None, Some(rotation)) => continue_rotation(core, &state, &epochs, &rotation).await?,
        (None, None) => request_if_due(core, &state, &epochs)?,
    };
    drop(state);

    let Some(body) = body else { return Ok(false) };
    let kind = body.kind();
    core.propose_own(body).await?;
    tracing::info!(step = %kind, "completed a KEK rotation step");
    Ok(true)
}

/// Activates an announced epoch once it is ready. If a revocation or a restore has superseded the epoch, retires it
/// instead, because the revoked nodes may have its KEK.
async fn advance_announced(
    core: &Core,
    state: &State,
    epochs: &[KekEpochRecord],
) -> Result<Option<CommandBody>, ApiError> {
    for announced in epochs.iter().filter(|epoch| epoch.state == KekState::Announced) {
        let is_superseded = epochs.iter().any(|other| other.domain == announced.domain && other.n > announced.n);
        let has_waited = keys::now(core, state).get().saturating_sub(announced.created.get()) >= ANNOUNCED_MS;
        let step = if is_superseded {
            KekStep::Retire
        } else if has_waited && recipients::has_all_envelopes(state, announced).await? {
            KekStep::Activate
        } else {
            continue;
        };
        return Ok(Some(CommandBody::KekEpoch { domain: announced.domain.clone(), epoch: announced.n, step }));
    }
    Ok(None)
}

/// Announces a new key epoch after edges have left a domain. One epoch covers all edges that leave within
/// `DEPARTURE_BATCH_WINDOW` of the first.
async fn follow_departures(
    core: &Core,
    state: &State,
    epochs: &[KekEpochRecord],
) -> Result<Option<CommandBody>, ApiError> {
    for active in epochs.iter().filter(|epoch| epoch.state == KekState::Active) {
        let is_due = find_departures_due(state, &active.domain)?.is_some_and(|due| due <= keys::now(core, state));
        let is_under_way =
            epochs.iter().any(|epoch| epoch.domain == active.domain && epoch.state == KekState::Announced);
        if is_due && !is_under_way && !retire::is_crowded(state, epochs)? {
            return announce_next(core, state, &active.domain).await.map(Some);
        }
    }
    Ok(None)
}

/// Returns when the leader will announce a new epoch because edges have left this domain, or `None` if no departure is
/// pending.
pub(crate) fn find_departures_due(state: &State, domain: &KeyDomain) -> Result<Option<UnixMillis>, ApiError> {
    let waiting = state.list_waiting_departures(domain)?;
    Ok(waiting.iter().map(|(_, departures)| departures.first.plus(DEPARTURE_BATCH_WINDOW)).min())
}

async fn announce_next(core: &Core, state: &State, domain: &KeyDomain) -> Result<CommandBody, ApiError> {
    let first = recipients::list_first(state, domain, ENVELOPES_AT_A_TIME)?;
    let (NewEpoch { domain, epoch, commitment, envelopes }, _) =
        keys::make_next_epoch(core, state, domain, first).await?;
    Ok(CommandBody::KekEpoch { domain, epoch, step: KekStep::Announce { commitment, envelopes } })
}

/// Announces the next epoch that the rotation needs, or finishes the rotation.
async fn continue_rotation(
    core: &Core,
    state: &State,
    epochs: &[KekEpochRecord],
    rotation: &KekRotationRecord,
) -> Result<Option<CommandBody>, ApiError> {
    for (domain, replaces) in &rotation.replaces {
        let newest = epochs.iter().rfind(|epoch| epoch.domain == *domain);

        // Replacing a node's keys triggers a new epoch, which costs an envelope for every node. Throttle these epochs,
        // so that a fleet-wide key replacement does not create one per node.
        let pause = PAUSE_PER_NODE.saturating_mul(state.count_members()?).min(DEPARTURE_BATCH_WINDOW);
        if newest.is_some_and(|newest| newest.n < *replaces && keys::now(core, state) < newest.created.plus(pause)) {
            continue;
        }

        // A node can hold only a limited number of epochs. Announce none while there are many, so that a revocation
        // always has room for its new epoch.
        if newest.is_some_and(|newest| newest.n <= *replaces && newest.state != KekState::Announced)
            && !retire::is_crowded(state, epochs)?
        {
            return announce_next(core, state, domain).await.map(Some);
        }
    }

    Ok(state.find_unfinished_domain(rotation)?.is_none().then_some(CommandBody::FinishKekRotation))
}

fn request_if_due(core: &Core, state: &State, epochs: &[KekEpochRecord]) -> Result<Option<CommandBody>, ApiError> {
    let now = keys::now(core, state);
    let due = list_due_times(state, epochs)?.into_iter().filter(|(_, at)| *at <= now);
    let mut domains: Vec<_> = due.map(|(domain, _)| domain).collect();

    // Also rotate the KEKs that the retired root key could open.
    if let Some(retired) = state.root_key_retired()?
        && domains.is_empty()
        && retired <= now
    {
        let exposed = epochs.iter().filter(|epoch| epoch.state == KekState::Active && epoch.created <= retired);
        domains.extend(exposed.map(|epoch| epoch.domain.clone()));
    }

    Ok((!domains.is_empty()).then_some(CommandBody::RotateKek { domains, reseal: false }))
}

/// Lists when the leader will rotate each active KEK. The list is empty if scheduled rotation is off.
pub(crate) fn list_due_times(
    state: &State,
    epochs: &[KekEpochRecord],
) -> Result<Vec<(KeyDomain, UnixMillis)>, ApiError> {
    let settings = state.key_settings()?;
    let Some(interval_ms) = settings.kek_every_ms else { return Ok(Vec::new()) };

    // If each rotation includes a reseal, measure the interval from the last reseal. Departures and revocations create
    // new KEKs without resealing, so measuring from the newest KEK could postpone the reseal forever.
    let resealed = if settings.reseal_after_rotation { find_last_reseal(state)? } else { None };
    let find_due = |epoch: &KekEpochRecord| {
        let since = resealed.map_or(epoch.created, |resealed| resealed.min(epoch.created));
        (epoch.domain.clone(), UnixMillis::new(since.get().saturating_add(interval_ms)))
    };
    Ok(epochs.iter().filter(|epoch| epoch.state == KekState::Active).map(find_due).collect())
}

/// Returns when the last reseal of all values began. If there was none, returns the bootstrap time, which is when the
/// first control node was registered.
fn find_last_reseal(state: &State) -> Result<Option<UnixMillis>, RecordError> {
    match state.reseals()?.first() {
        Some((None, job)) => Ok(Some(job.began)),
        _ => Ok(state.nodes(None, 1)?.items.first().map(|(_, first)| first.created)),
    }
}
