//! The leader's rollout jobs, which propose the next step of each rollout when it is due.
//!
//! Plans and failures are in the state, and every control node gets the edges' reports, so a new leader simply
//! continues. Without a leader, every rollout stays at its current stage.

pub(crate) mod wording;

use std::{sync::Arc, time::Duration};

use runtime::jobs::{self, Job, Outcome};
use state::{CommandBody, RecordError, State};
use types::{Backoff, UnixMillis};
use wire::ErrorKind;

use crate::{cluster::usage, core::Core, error::ApiError, keys};

/// The polling interval, which bounds the delay between a reported failure and its rollback.
const INTERVAL: Duration = Duration::from_millis(200);
/// The pause after checking the rollouts, as a multiple of the time that the check took. A check can be slow, because
/// it can read the whole registry for each rollout.
const PAUSE_FACTOR: u32 = 4;

/// Starts two jobs: one rolls back failed rollouts, and one advances healthy rollouts. They are separate so that a
/// rollback never waits for a slow check of a healthy rollout.
pub(crate) fn start_jobs(core: &Arc<Core>) {
    for (name, have_failed) in [("roll_back", true), ("advance_rollouts", false)] {
        let job = Job { backoff: Backoff::new(INTERVAL, Duration::from_secs(1)), ..Job::new(name, INTERVAL) };
        core.leader_jobs().start(job, core.clone(), move |core| jobs::step(propose_due_steps(core, have_failed)));
    }

    core.leader_jobs().start(Job::new("purge_candidates", Duration::from_secs(5)), core.clone(), |core| {
        jobs::step(purge_candidates(core))
    });
}

async fn purge_candidates(core: &Core) -> Result<(), ApiError> {
    let state = core.consensus.local_state();
    let expired = keys::run_blocking(move || state.list_expired_candidates(state.last_time())).await??;
    if !expired.is_empty() {
        core.propose_own(CommandBody::PurgeCandidates).await?;
    }
    Ok(())
}

async fn propose_due_steps(core: &Arc<Core>, have_failed: bool) -> Result<Outcome, ApiError> {
    let state = core.consensus.local_state();
    if state.list_running_rollouts().is_empty() {
        return Ok(Outcome::Done);
    }

    let started = core.clock.monotonic();
    let now = keys::now(core, &state);
    let task_core = core.clone();
    let steps = keys::run_blocking(move || list_due_steps(&task_core, &state, have_failed, now)).await??;

    let mut result =
        Ok(Outcome::RunAgainIn(INTERVAL.max(core.clock.monotonic().saturating_sub(started) * PAUSE_FACTOR)));
    for step in steps {
        // If one rollout's step fails, continue with the other rollouts. A precondition error only means that the
        // rollout changed concurrently.
        if let Err(error) = core.propose_own(step).await
            && error.kind != ErrorKind::Precondition
        {
            result = Err(error);
        }
    }
    result
}

fn list_due_steps(
    core: &Core,
    state: &State,
    have_failed: bool,
    now: UnixMillis,
) -> Result<Vec<CommandBody>, RecordError> {
    let mut steps = Vec::new();
    for (account, rollout) in state.list_running_rollouts() {
        let Some(record) = state.rollout(account, rollout)?.filter(|record| record.has_failed() == have_failed) else {
            continue;
        };

        if let Some(evaluation) = usage::evaluate_rollout(core, state, rollout, &record, now)? {
            steps.extend(evaluation.into_command(account, rollout, &record));
        } else if state.find_rollout_step(rollout, &record, now)?.is_due() {
            steps.push(CommandBody::StepRollout { account, rollout });
        }
    }
    Ok(steps)
}
