//! Background jobs that do deferred work in bounded steps, such as purging a deleted store or secret. One also keeps
//! this node's address and feature level up to date in the registry.

use std::{sync::Arc, time::Duration};

use runtime::jobs::{Job, step};
use state::CommandBody;

use crate::{
    cluster::{enrol::replace, level},
    core::Core,
    error::ApiError,
    keys::root_key,
};

/// How often the jobs poll for work.
const INTERVAL: Duration = Duration::from_millis(500);
const DEADLINES_INTERVAL: Duration = Duration::from_secs(5);

/// Caps the count of overdue reminders. A larger number would not be more useful.
const OVERDUE_MAX: usize = 10_000;

pub(crate) fn start_jobs(core: &Arc<Core>) {
    let core = core.clone();
    let leader = core.leader_jobs();
    let job = |name| Job { delay: INTERVAL, ..Job::new(name, INTERVAL) };

    leader.start(job("purge_deleted"), core.clone(), |core| step(purge_deleted(core)));
    leader.start(job("reset_time"), core.clone(), |core| step(continue_time_reset(core)));
    leader.start(job("rotate_ca"), core.clone(), |core| step(replace::maintain_authorities(core)));
    leader.start(job("retire_root_key"), core.clone(), |core| step(root_key::retire_if_due(core)));
    let deadlines = Job { delay: DEADLINES_INTERVAL, ..Job::new("note_deadlines", DEADLINES_INTERVAL) };
    leader.start(deadlines, core.clone(), |core| step(note_deadlines(core)));

    core.jobs.start(job("update_registry"), core.clone(), |core| step(report_address_and_level(core)));
    core.jobs.start(job("raise_level"), core.clone(), |core| step(level::raise_to_minimum(core)));
    core.jobs.start(job("record_certificate"), core.clone(), |core| step(replace::note_own_certificate(core)));
    core.jobs.clone().watch(job("count_overdue"), move || count_overdue(&core));
}

/// Purges deleted stores and secrets, and versions above a lowered limit, step by step. It also converts secrets to the
/// form of level 12. The remaining work is recorded in the state, so it survives a restart.
async fn purge_deleted(core: &Core) -> Result<(), ApiError> {
    while let Some(job) = core.consensus.local_state().next_job() {
        core.propose_own(CommandBody::Step { job }).await?;
    }
    Ok(())
}

async fn note_deadlines(core: &Core) -> Result<(), ApiError> {
    while core.consensus.local_state().has_deadlines_to_note(core.consensus.time())? {
        core.propose_own(CommandBody::NoteDeadlines).await?;
    }
    Ok(())
}

async fn continue_time_reset(core: &Core) -> Result<(), ApiError> {
    if matches!(core.consensus.local_state().time_reset(), Ok(Some(reset)) if !reset.is_complete) {
        core.propose_own(CommandBody::ContinueTimeReset).await?;
    }
    Ok(())
}

/// Exports the number of secrets with an overdue reminder, by kind of reminder. The count is capped, which bounds its
/// cost.
fn count_overdue(core: &Core) {
    let now = core.consensus.time();
    for (kind, count) in core.consensus.local_state().overdue(now, OVERDUE_MAX) {
        metrics::gauge!("cinnabar_control_secrets_overdue", "kind" => kind.name()).set(count as f64);
    }
}

/// Updates this node's address and feature level in the registry if they changed, for example after an upgrade. Does
/// nothing on an unregistered node.
pub(crate) async fn report_address_and_level(core: &Core) -> Result<(), ApiError> {
    let Some(record) = core.consensus.local_state().node(core.node).ok().flatten() else { return Ok(()) };
    let node = core.node;
    let address = Some(core.advertised.clone());
    let feature_level = core.level_max;
    if record.revoked.is_some() || record.address == address && record.feature_level == feature_level {
        return Ok(());
    }

    core.propose_own(CommandBody::UpdateNode { node, address, feature_level }).await.map(drop)
}
