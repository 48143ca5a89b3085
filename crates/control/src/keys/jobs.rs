//! Runs the leader's work on keys: it rotates KEKs, retires old epochs, seals values again, and deletes unused data keys.
//!
//! All progress is in the state. Each job looks at the state and proposes at most one command. So after a crash or a change of leader, the
//! new leader simply takes the next step. A job that fails waits longer each time, and does not hold up the others.

use std::{sync::Arc, time::Duration};

use state::CommandBody;
use wire::{ErrorKind, PublicError};

use crate::{
    core::Core,
    error::damaged,
    keys::{self, reseal, retire, rotate},
};

/// The node looks for work this often.
const EVERY: Duration = Duration::from_millis(500);
/// After a step, the jobs rest as long as the step took, and at least this long. That leaves half of the log's time to other writers.
const REST_MIN: Duration = Duration::from_millis(25);
/// Looking for unused data keys reads the head of every value, so it is done seldom.
const SWEEP_EVERY: Duration = Duration::from_secs(60 * 60);
/// The pause after a failure doubles up to this time.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(crate) async fn run(core: Arc<Core>) {
    let [mut rotating, mut retiring, mut resealing, mut sweeping] =
        ["rotate the KEK", "retire an old key epoch", "seal values again", "delete unused data keys"].map(Job::new);
    let mut rest = EVERY;
    while core.pause(rest).await {
        rest = EVERY;
        report_metrics(&core);
        if !core.is_leader() {
            continue;
        }
        let began = core.clock.monotonic();
        let mut has_worked = rotating.try_step(&core, rotate::propose_next_step(&core)).await == Some(true);
        has_worked |= retiring.try_step(&core, retire::propose_next_step(&core)).await == Some(true);
        has_worked |= resealing.try_step(&core, reseal::propose_next_step(&core)).await == Some(true);
        match sweeping.try_step(&core, delete_unused(&core)).await {
            Some(false) => sweeping.not_before = core.clock.monotonic() + SWEEP_EVERY,
            swept => has_worked |= swept.is_some(),
        }
        if has_worked {
            rest = core.clock.monotonic().saturating_sub(began).clamp(REST_MIN, EVERY);
        }
    }
}

struct Job {
    name: &'static str,
    /// A time of the monotonic clock.
    not_before: Duration,
    /// The pause after the last failure. It is zero while the job works.
    pause: Duration,
}

impl Job {
    const fn new(name: &'static str) -> Self {
        Self { name, not_before: Duration::ZERO, pause: Duration::ZERO }
    }

    /// Returns whether the step had something to do, or `None` if the job is paused or has failed.
    async fn try_step(&mut self, core: &Core, step: impl Future<Output = Result<bool, PublicError>>) -> Option<bool> {
        if core.clock.monotonic() < self.not_before {
            return None;
        }
        match step.await {
            Ok(has_worked) => {
                if !std::mem::take(&mut self.pause).is_zero() {
                    tracing::info!(job = self.name, "the job works again");
                }
                Some(has_worked)
            }
            // A writer has replaced the data key at the same moment. The next step uses that key.
            Err(error) if error.kind == ErrorKind::Reseal => None,
            Err(error) => {
                if self.pause.is_zero() {
                    let (kind, reason) = (error.kind.name(), error.message);
                    tracing::warn!(job = self.name, kind, reason, "a step has failed; the leader will try again");
                }
                self.pause = (self.pause * 2).clamp(EVERY, PAUSE_MAX);
                self.not_before = core.clock.monotonic() + self.pause;
                None
            }
        }
    }
}

/// Returns false if there is nothing to delete.
async fn delete_unused(core: &Core) -> Result<bool, PublicError> {
    let state = core.consensus.local_state();
    if state.feature_level().map_err(damaged)? < CommandBody::DeleteUnusedDeks.kind().level() {
        return Ok(false);
    }
    let unused = keys::run_blocking(move || state.find_unused(1)).await?.map_err(damaged)?;
    if unused.deks.is_empty() && unused.origins.is_empty() {
        return Ok(false);
    }
    core.propose_own(CommandBody::DeleteUnusedDeks).await?;
    Ok(true)
}

/// Every control node reports these, so that an alarm also fires if the leader is the one that is stuck.
fn report_metrics(core: &Core) {
    let state = core.consensus.local_state();
    let (Ok(rotation), Ok(reseals)) = (state.kek_rotation(), state.reseals()) else { return };
    let age = |began: Option<_>| began.map_or(0.0, |began| keys::now(core, &state).since(began).as_secs_f64());
    let oldest_reseal = reseals.iter().filter(|(_, job)| job.ended.is_none()).map(|(_, job)| job.began).min();
    metrics::gauge!("cinnabar_control_key_job_seconds", "kind" => "rotation").set(age(rotation.map(|rotation| rotation.began)));
    metrics::gauge!("cinnabar_control_key_job_seconds", "kind" => "reseal").set(age(oldest_reseal));
    let unreadable: u64 = reseals.iter().map(|(_, job)| job.values_unreadable).sum();
    metrics::gauge!("cinnabar_control_values_unreadable").set(unreadable as f64);
}
