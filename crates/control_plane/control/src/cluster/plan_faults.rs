//! Finds out in advance that a rollout plan will not do what it says, for the writer's warning and for `doctor`.

use state::{
    RecordError, Reply, ReplyBody, State,
    record::{PlanStage, RolloutPlan, RolloutRecord, SecretRecord},
};
use types::{Position, SecretId, StoreId, escape_invisible};

use super::holders::HolderSurvey;
use crate::{core::Core, request::call::Call};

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
    let read = |(id, _): &(SecretId, _)| state.secret(rollout.store, *id).map(|found| Some((*id, found?))).transpose();
    list_faults(core, state, rollout.store, &rollout.plan, rollout.secrets.iter().filter_map(read))
}

/// Adds a warning to a write that has started a rollout with faults. The write has been applied, so this cannot fail.
pub(crate) fn warn_writer(core: &Core, call: &Call, after: &State, reply: &Reply) {
    if let ReplyBody::RolloutStarted { rollout, .. } | ReplyBody::SecretsWritten { rollout: Some(rollout), .. } =
        reply.body
    {
        let describe = |fault: &String| format!("the rollout's plan has a problem: {}", escape_invisible(fault));
        let warnings = match list_faults_by_id(core, after, rollout) {
            Ok(faults) => faults.iter().map(describe).collect(),
            Err(error) => vec![format!("the rollout's plan could not be checked: {error}")],
        };
        call.lock_trace().warnings.extend(warnings);
    }
}

fn list_faults_by_id(core: &Core, state: &State, id: Position) -> Result<Vec<String>, RecordError> {
    let Some((account, _)) = state.list_running_rollouts().into_iter().find(|(_, running)| *running == id) else {
        return Ok(Vec::new());
    };
    state.rollout(account, id)?.map_or(Ok(Vec::new()), |rollout| list_faults_of_rollout(core, state, &rollout))
}
