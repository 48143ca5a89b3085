//! Retires old key epochs: rewraps their data keys under the active epoch, then destroys the epochs.
//!
//! Each rotation, and each revocation of a node that holds keys, starts a new epoch, but a node can hold at most
//! [`State::open_epochs_max`]. Retiring an epoch does not protect old values from the revoked node, which had their data keys,
//! too. New values have new data keys.
//!
//! A retired epoch is normally destroyed after a day. Once half of that room is used, the delay is
//! skipped, and rotations wait to leave room for revocations. An epoch is also destroyed early if the later retired
//! epochs of its domain total more than 50,000 envelopes. That rule never applies to the latest one.
//!
//! **Invariants**
//! 1. A data key moves to an epoch only when every node of its domain has an envelope of that epoch.
//! 2. An epoch is kept while requests from its time can be retried, because request fingerprints are keyed with the KEK
//!    of the `global` domain. If there are too many epochs or envelopes, epochs are destroyed earlier, starting with
//!    those of other domains.

use state::{
    CommandBody, KekStep, Rewrap, State,
    limits::REQUEST_AGE,
    record::{DekRecord, KekEpochRecord, KekState, WrappedDek},
};

use super::{client_secrets, proposals};
use crate::{
    core::Core,
    error::{ApiError, IntoApi},
    keys,
    keys::recipients,
};

/// How long an epoch must be active before data keys are rewrapped under it. This gives the control nodes time to load
/// its KEK.
const SETTLED_MS: u64 = 5_000;
/// Limits the envelopes that are stored for retired key epochs, to about 60 MB. Beyond the limit, the oldest retired
/// epochs are destroyed early. This matters if edges leave often: an epoch is then retired every hour, and each has an
/// envelope for every node.
const RETIRED_ENVELOPES_MAX: u64 = 50_000;
/// A command has at most this many data keys, which take about 100 KiB.
const KEYS_AT_A_TIME: usize = 500;

/// Proposes one command for the oldest epoch that is due. Returns false if there is nothing to do.
pub(super) async fn propose_next_step(core: &Core) -> Result<bool, ApiError> {
    let state = core.consensus.local_state();
    let epochs = keys::all_epochs(&state)?;

    // Finish destroying an epoch first. Deleting a large fleet's envelopes takes several steps.
    if let Some(destroyed) =
        epochs.iter().find(|epoch| epoch.state == KekState::Destroyed && state.has_envelopes(&epoch.domain, epoch.n))
    {
        drop(state);
        core.propose_own(CommandBody::KekEpoch {
            domain: destroyed.domain.clone(),
            epoch: destroyed.n,
            step: KekStep::Destroy,
        })
        .await?;
        return Ok(true);
    }

    let Some((retired, active)) = find_due(core, &state, &epochs).await? else { return Ok(false) };
    let reseal = match client_secrets::plan_reseal(core, &state, &retired)? {
        None => proposals::plan_reseal(core, &state, &retired)?,
        found => found,
    };
    if let Some(body) = reseal {
        drop(state);
        return core.propose_own(body).await.map(|_| true);
    }

    // Rewrap the next batch of data keys, or destroy the epoch if none is left.
    let keys = state.deks_under(&retired.domain, retired.n, KEYS_AT_A_TIME)?;
    let body = if keys.is_empty() {
        CommandBody::KekEpoch { domain: retired.domain.clone(), epoch: retired.n, step: KekStep::Destroy }
    } else {
        let items = keys
            .iter()
            .filter_map(|dek| rewrap_dek(core, dek, &retired, &active).transpose())
            .collect::<Result<_, _>>()?;
        CommandBody::RewrapDeks { items }
    };
    drop(state);
    core.propose_own(body).await?;

    let domain = &retired.domain;
    let epoch = retired.n;
    if keys.is_empty() {
        tracing::info!(%domain, %epoch, "destroyed an old key epoch");
    } else {
        tracing::info!(%domain, %epoch, keys = keys.len(), under = %active.n, "rewrapped data keys");
    }
    Ok(true)
}

/// Rewraps a data key under the active epoch. Returns `None` if it is not wrapped for the retired epoch's domain.
fn rewrap_dek(
    core: &Core,
    dek: &DekRecord,
    retired: &KekEpochRecord,
    active: &KekEpochRecord,
) -> Result<Option<Rewrap>, ApiError> {
    let domain = &retired.domain;
    let Some(wrap) = dek.wrap(domain) else { return Ok(None) };

    let name = seal::DekName { account: dek.account, dek: dek.id };
    let from = seal::DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes };
    let wrapped = core.ring.rewrap_dek(&*core.entropy, name, domain, from, domain, active.n);
    let bytes = wrapped.into_api()?.as_bytes().to_vec();

    let wrap = WrappedDek { domain: domain.clone(), epoch: active.n, bytes };
    Ok(Some(Rewrap { account: dek.account, dek: dek.id, from: retired.n, wrap }))
}

/// Finds the oldest retired epoch that is ready to be rewrapped or destroyed, and the active epoch of its domain. A
/// domain is skipped while one of its nodes lacks the active epoch.
async fn find_due(
    core: &Core,
    state: &State,
    epochs: &[KekEpochRecord],
) -> Result<Option<(KekEpochRecord, KekEpochRecord)>, ApiError> {
    let now = keys::now(core, state);
    let crowded = is_crowded(state, epochs)?;
    let rotation = state.kek_rotation()?.unwrap_or_default();

    let mut due = Vec::new();
    for epoch in epochs.iter().filter(|epoch| epoch.state == KekState::Retired) {
        let next = epochs.iter().find(|next| next.domain == epoch.domain && next.n > epoch.n);
        let later = epochs
            .iter()
            .filter(|later| later.domain == epoch.domain && later.n > epoch.n && later.state == KekState::Retired);
        let later = later.count() as u64;
        let is_too_costly = later > 0 && later * u64::from(state.count_members()?) > RETIRED_ENVELOPES_MAX;
        let is_expired = next.is_some_and(|next| crowded || is_too_costly || next.created.plus(REQUEST_AGE) <= now);

        // During a KEK rotation, rewrap the data keys right away, even though the old epoch is not destroyed yet.
        let is_rotated = rotation.replaces_epoch(&epoch.domain, epoch.n);
        if is_expired || is_rotated && state.epoch_uses(&epoch.domain, epoch.n)? > 0 {
            due.push(epoch);
        }
    }

    // Keep the oldest due epoch of each domain, and handle `global` last.
    due.dedup_by_key(|retired| retired.domain.clone());
    due.sort_by_key(|retired| retired.domain.is_global());

    let held = |epoch: &KekEpochRecord| core.ring.has_epoch(&epoch.domain, epoch.n);
    for retired in due {
        let Some(active) = state.active_kek_epoch(&retired.domain)? else { continue };
        let is_settled = now.get().saturating_sub(active.created.get()) >= SETTLED_MS;
        if is_settled && held(&active) && held(retired) && recipients::has_all_envelopes(state, &active).await? {
            return Ok(Some((retired.clone(), active)));
        }
    }
    Ok(None)
}

/// Whether retired epochs must be destroyed early. Normally a retired epoch is kept for a while, because its KEK is
/// needed to recognise retried requests.
pub(super) fn is_crowded(state: &State, epochs: &[KekEpochRecord]) -> Result<bool, ApiError> {
    Ok(epochs.iter().filter(|epoch| epoch.state != KekState::Destroyed).count() > state.open_epochs_max()? / 2)
}
