//! Runs the leader's work on rollouts: it proposes a step for each rollout that is due for one.
//!
//! Plans and failures are in the state, and every control node gets the evidence, so a new leader simply continues.
//! Without a leader nothing moves, and each edge stays at its stage.

use std::{sync::Arc, time::Duration};

use runtime::jobs::{self, Job, Outcome};
use state::{CommandBody, RecordError, State};
use types::{Backoff, UnixMillis};
use wire::{ErrorKind, PublicError};

use crate::{cluster::usage, core::Core, error::corrupt, keys};

/// The leader looks this often, so a reported failure is taken back this soon.
const INTERVAL: Duration = Duration::from_millis(200);
/// A look may read the registry of a large fleet for each rollout. The leader rests this many times as long as the last
/// look took.
const REST_FACTOR: u32 = 4;

/// Failed rollouts have their own job, so a rollback never waits for the slow looks at the others.
pub(crate) fn start_jobs(core: &Arc<Core>) {
    for (name, have_failed) in [("roll_back", true), ("advance_rollouts", false)] {
        let job = Job { backoff: Backoff::new(INTERVAL, Duration::from_secs(1)), ..Job::new(name, INTERVAL) };
        core.leader_jobs().start(job, core.clone(), move |core| jobs::step(take_due_steps(core, have_failed)));
    }
    core.leader_jobs().start(Job::new("purge_candidates", Duration::from_secs(5)), core.clone(), |core| {
        jobs::step(purge_candidates(core))
    });
}

async fn purge_candidates(core: &Core) -> Result<(), PublicError> {
    let state = core.consensus.local_state();
    if !keys::run_blocking(move || state.list_expired_candidates(state.last_time())).await?.map_err(corrupt)?.is_empty()
    {
        core.propose_own(CommandBody::PurgeCandidates).await?;
    }
    Ok(())
}

async fn take_due_steps(core: &Arc<Core>, have_failed: bool) -> Result<Outcome, PublicError> {
    let state = core.consensus.local_state();
    if state.list_running_rollouts().is_empty() {
        return Ok(Outcome::Done);
    }
    let began = core.clock.monotonic();
    let now = keys::now(core, &state);
    let judging = core.clone();
    let steps =
        keys::run_blocking(move || list_due_steps(&judging, &state, have_failed, now)).await?.map_err(corrupt)?;
    let mut result = Ok(Outcome::RunAgainIn(INTERVAL.max(core.clock.monotonic().saturating_sub(began) * REST_FACTOR)));
    for step in steps {
        // A step that fails must not hold up the others. A precondition fails if somebody has changed the rollout
        // meanwhile.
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
        steps.extend(match usage::judge_rollout(core, state, rollout, &record, now)? {
            Some(judgement) => judgement.into_command(account, rollout, &record),
            None => state
                .find_rollout_step(rollout, &record, now)?
                .is_due()
                .then_some(CommandBody::StepRollout { account, rollout }),
        });
    }
    Ok(steps)
}
