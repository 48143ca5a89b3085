//! The leader's part in replacing the recovery key. `docs/internals/recovery-key.md` has the protocol.

use std::time::Duration;

use seal::{NodePublicKey, Recipient};
use state::{
    CommandBody, RecoveryEnvelopes, State,
    record::{EnvelopeRecord, KekState, RecoveryJobRecord, RecoveryRecord, RecoveryStage},
};
use types::NodeId;
use wire::ErrorKind;

use crate::{
    cluster::enrol::authority,
    core::Core,
    error::{ApiError, IntoApi},
    keys,
};

/// A connected node that cannot replace its keys delays the other steps for this long.
const NODE_KEYS_TIMEOUT: Duration = Duration::from_secs(15);

/// Begins the next stage. Returns false if there is nothing to do now.
pub(super) async fn propose_next_step(core: &Core) -> Result<bool, ApiError> {
    let state = core.consensus.local_state();
    let Some((job, key)) = state.recovery_job()?.zip(state.recovery()?) else { return Ok(false) };
    let is_early = job.stage == RecoveryStage::NodeKeys && keys::now(core, &state) < job.began.plus(NODE_KEYS_TIMEOUT);
    if !state.is_recovery_step_due(&job)? || is_early && expects_node_keys(core, &state, &job)? {
        return Ok(false);
    }

    let body = CommandBody::StepRecoveryKey(seal_envelopes(core, &state, &key)?);
    drop(state);
    core.propose_own(body).await?;
    tracing::info!(stage = ?job.stage, "completed a stage of the recovery key's replacement");
    Ok(true)
}

/// Whether a node that is running has yet to replace its keys.
pub(crate) fn expects_node_keys(core: &Core, state: &State, job: &RecoveryJobRecord) -> Result<bool, ApiError> {
    Ok(state.list_nodes_with_old_keys(job)?.into_iter().any(|node| is_connected(core, node)))
}

pub(crate) fn is_connected(core: &Core, node: NodeId) -> bool {
    node == core.node
        || core.peer_reports.is_connected(node)
        || core.publisher.acks().row(node).is_some_and(|row| row.connected)
}

/// Seals every open KEK and the CA key for `key`.
pub(crate) fn seal_envelopes(core: &Core, state: &State, key: &RecoveryRecord) -> Result<RecoveryEnvelopes, ApiError> {
    let public = NodePublicKey::decode(&key.envelope_key).into_api()?;
    keys::refresh_ring(core, state);

    let mut keks = Vec::new();
    for epoch in keys::all_epochs(state)?.into_iter().filter(|epoch| epoch.state != KekState::Destroyed) {
        if !core.ring.has_epoch(&epoch.domain, epoch.n) {
            let message = format!("this control node lacks key epoch {} of {}: try again", epoch.n, epoch.domain);
            return Err(ApiError::new(ErrorKind::Locked, message));
        }
        let bytes = core.ring.seal_envelope(&*core.entropy, &epoch.domain, epoch.n, Recipient::Recovery, &public);
        keks.push((epoch.domain, epoch.n, EnvelopeRecord { bytes: bytes.into_api()? }));
    }

    let authority = authority::share_key(core, state, Recipient::Recovery, &public)?;
    Ok(RecoveryEnvelopes { signing_key: key.signing_key, keks, authority })
}
