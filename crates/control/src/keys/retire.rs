//! Retires old key epochs: wraps their data keys again under the active epoch, then destroys them.
//!
//! Each rotation, and each revocation of a node that holds keys, starts a new epoch, but a node can hold at most
//! [`OPEN_EPOCHS_MAX`]. Retiring an epoch does not protect old values from the revoked node, which had their data keys,
//! too. New values have new data keys.
//!
//! **Invariants**
//! 1. A data key moves to an epoch only when every node of its domain has an envelope of that epoch.
//! 2. An epoch is kept as long as requests from its time are remembered, because their fingerprints need the key of
//!    `global`. If there are too many epochs or envelopes, it is not kept that long, and those of other domains go
//!    first.

use state::{
    CommandBody, KekStep, Rewrap, State,
    limits::{OPEN_EPOCHS_MAX, REQUEST_AGE},
    record::{KekEpochRecord, KekState, WrappedDek},
};
use wire::PublicError;

use super::client_secrets;
use crate::{
    core::Core,
    error::{corrupt, not_sealed},
    keys,
    keys::recipients,
};

/// Data keys move to an epoch only after it was active for this long. By then, the control nodes have opened it.
const SETTLED_MS: u64 = 5_000;
/// If more epochs than this are open, do not wait until their requests are forgotten.
const CROWDED: usize = OPEN_EPOCHS_MAX / 2;
/// A changing fleet retires an epoch each hour, with an envelope for every node. The oldest goes early if the later
/// ones have more envelopes than this, which take 60 MB.
const RETIRED_ENVELOPES_MAX: u64 = 50_000;
/// A command has at most this many data keys, which take about 100 KiB.
const KEYS_AT_A_TIME: usize = 500;

/// Proposes one command for the oldest epoch that is due. Returns false if there is nothing to do.
pub(super) async fn propose_next_step(core: &Core) -> Result<bool, PublicError> {
    let state = core.consensus.local_state();
    let epochs = keys::all_epochs(&state).map_err(corrupt)?;
    // The envelopes of a large fleet go in several steps.
    if let Some(left) =
        epochs.iter().find(|epoch| epoch.state == KekState::Destroyed && state.has_envelopes(&epoch.domain, epoch.n))
    {
        drop(state);
        core.propose_own(CommandBody::KekEpoch { domain: left.domain.clone(), epoch: left.n, step: KekStep::Destroy })
            .await?;
        return Ok(true);
    }
    let Some((over, active)) = find_due(core, &state, &epochs).await? else { return Ok(false) };
    if let Some(body) = client_secrets::plan_reseal(core, &state, &over)? {
        drop(state);
        return core.propose_own(body).await.map(|_| true);
    }
    let keys = state.deks_under(&over.domain, over.n, KEYS_AT_A_TIME).map_err(corrupt)?;
    let body = if keys.is_empty() {
        CommandBody::KekEpoch { domain: over.domain.clone(), epoch: over.n, step: KekStep::Destroy }
    } else {
        let anew = |dek: &state::record::DekRecord| -> Result<Option<Rewrap>, PublicError> {
            let Some(wrap) = dek.wrap(&over.domain) else { return Ok(None) };
            let name = seal::DekName { account: dek.account, dek: dek.id };
            let from = seal::DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes };
            let wrapped = core.ring.rewrap_dek(&*core.entropy, name, (&over.domain, from), (&over.domain, active.n));
            let bytes = wrapped.map_err(not_sealed)?.as_bytes().to_vec();
            let wrap = WrappedDek { domain: over.domain.clone(), epoch: active.n, bytes };
            Ok(Some(Rewrap { account: dek.account, dek: dek.id, from: over.n, wrap }))
        };
        let items = keys.iter().filter_map(|dek| anew(dek).transpose()).collect::<Result<_, _>>()?;
        CommandBody::RewrapDeks { items }
    };
    drop(state);
    core.propose_own(body).await?;
    let domain = &over.domain;
    let epoch = over.n;
    if keys.is_empty() {
        tracing::info!(%domain, %epoch, "destroyed an old key epoch");
    } else {
        tracing::info!(%domain, %epoch, keys = keys.len(), under = %active.n, "rewrapped data keys");
    }
    Ok(true)
}

/// Finds the oldest epoch that is due, and the active epoch of its domain. A domain is skipped while one of its nodes
/// lacks the active one.
async fn find_due(
    core: &Core,
    state: &State,
    epochs: &[KekEpochRecord],
) -> Result<Option<(KekEpochRecord, KekEpochRecord)>, PublicError> {
    let now = keys::now(core, state);
    let crowded = is_crowded(epochs);
    let rotation = state.kek_rotation().map_err(corrupt)?.unwrap_or_default();
    let mut due = Vec::new();
    for epoch in epochs.iter().filter(|epoch| epoch.state == KekState::Retired) {
        let next = epochs.iter().find(|next| next.domain == epoch.domain && next.n > epoch.n);
        let later = epochs
            .iter()
            .filter(|later| later.domain == epoch.domain && later.n > epoch.n && later.state == KekState::Retired);
        let later = later.count() as u64;
        let is_too_costly =
            later > 0 && later * u64::from(state.count_members().map_err(corrupt)?) > RETIRED_ENVELOPES_MAX;
        let is_over = next.is_some_and(|next| crowded || is_too_costly || next.created.plus(REQUEST_AGE) <= now);
        // A rotation moves the data keys at once, although their epoch is kept.
        let is_rotated = rotation.replaces_epoch(&epoch.domain, epoch.n);
        if is_over || is_rotated && state.epoch_uses(&epoch.domain, epoch.n).map_err(corrupt)? > 0 {
            due.push(epoch);
        }
    }
    due.dedup_by_key(|over| over.domain.clone());
    due.sort_by_key(|over| over.domain.is_global());
    let held = |epoch: &KekEpochRecord| core.ring.has_epoch(&epoch.domain, epoch.n);
    for over in due {
        let Some(active) = state.active_kek_epoch(&over.domain).map_err(corrupt)? else { continue };
        let is_settled = now.get().saturating_sub(active.created.get()) >= SETTLED_MS;
        if is_settled && held(&active) && held(over) && recipients::has_all_envelopes(state, &active).await? {
            return Ok(Some((over.clone(), active)));
        }
    }
    Ok(None)
}

pub(super) fn is_crowded(epochs: &[KekEpochRecord]) -> bool {
    epochs.iter().filter(|epoch| epoch.state != KekState::Destroyed).count() > CROWDED
}
