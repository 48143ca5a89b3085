//! Finds out in advance that a rollout plan will not do what it says, for its writer and for `doctor`.

use state::{
    RecordError, State,
    record::{PlanStage, RolloutPlan, RolloutRecord, SecretRecord},
};
use types::{SecretId, StoreId};
use wire::{ErrorKind, reason};

use super::holders::HolderSurvey;
use crate::{core::Core, error::ApiError};

/// Describes the faults of a plan for these secrets of a store.
pub(crate) fn list_faults(
    core: &Core,
    state: &State,
    store: StoreId,
    plan: &RolloutPlan,
    secrets: impl Iterator<Item = Result<(SecretId, SecretRecord), RecordError>>,
) -> Result<Vec<String>, RecordError> {
    let mut faults = Vec::new();
    let domain = state.domain_of_store(store)?;
    for stage in &plan.stages {
        let PlanStage::Label { key, value } = stage else { continue };
        let mut edges = state.each_edge_of(&domain);
        let labelled = edges.find(|found| found.as_ref().map_or(true, |(_, edge)| edge.labels.get(key) == Some(value)));
        if labelled.transpose()?.is_none() {
            faults.push(format!("no edge has the label {stage}, so that stage tests nothing"));
        }
    }

    if plan.is_strict
        && let Some(reader) = HolderSurvey::take(core, state)?.find_untried(secrets)?
    {
        faults.push(format!(
            "it is strict, but {} on {} only writes a file or Kubernetes Secret, so it cannot finish there without \
             `cinnabar rollout promote`",
            reader.consumer, reader.node
        ));
    }
    Ok(faults)
}

pub(crate) fn list_faults_of_rollout(
    core: &Core,
    state: &State,
    rollout: &RolloutRecord,
) -> Result<Vec<String>, RecordError> {
    list_faults(core, state, rollout.store, &rollout.plan, read_secrets(state, rollout))
}

/// Rejects a plan that the writer has asked for, if it would promote the values without anybody trying them. A default plan
/// goes ahead, or its store could take no write. A strict one never promotes such values by itself.
pub(crate) fn check_can_be_tried(core: &Core, state: &State, rollout: &RolloutRecord) -> Result<(), ApiError> {
    if rollout.plan.is_strict {
        return Ok(());
    }
    let secrets = read_secrets(state, rollout).collect::<Result<Vec<_>, _>>()?;
    let Some(reader) = HolderSurvey::take(core, state)?.find_if_all_untried(&secrets) else { return Ok(()) };

    let message = format!(
        "this plan would test nothing: its known readers, such as {} on {}, only write a file or Kubernetes Secret",
        reader.consumer, reader.node
    );
    Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::PLAN_TRIES_NOTHING))
}

fn read_secrets(
    state: &State,
    rollout: &RolloutRecord,
) -> impl Iterator<Item = Result<(SecretId, SecretRecord), RecordError>> {
    let read = |(id, _): &(SecretId, _)| state.secret(rollout.store, *id).map(|found| Some((*id, found?))).transpose();
    rollout.secrets.iter().filter_map(read)
}
