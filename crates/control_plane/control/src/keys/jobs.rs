//! The leader's key jobs: rotating KEKs, retiring old epochs, resealing values, deleting unused data keys, and
//! the rotations after a new recovery key.
//!
//! All progress is in the state. Each run reads the state and proposes at most one command. So after a crash or a
//! change of leader, the new leader simply takes the next step.

use std::{sync::Arc, time::Duration};

use runtime::jobs::{Job, Outcome, step};
use state::CommandBody;
use tokio::sync::Mutex;
use types::Backoff;
use wire::ErrorKind;

use crate::{
    core::Core,
    error::ApiError,
    keys::{self, recovery_key, reseal, retire, rotate},
};

/// How often the jobs poll for work.
const INTERVAL: Duration = Duration::from_millis(500);
/// After a step, the jobs pause for as long as the step took, and at least this long. That leaves half of the log's
/// capacity to other writers.
const PAUSE_MIN: Duration = Duration::from_millis(25);
/// How often unused data keys are deleted. The interval is long because finding them reads the header of every value.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60 * 60);
const BACKOFF: Backoff = Backoff::new(INTERVAL, Duration::from_secs(60));

pub(crate) fn start(core: &Arc<Core>) {
    let jobs = core.leader_jobs();
    let work = Arc::new(KeyWork { core: core.clone(), step_lock: Mutex::new(()) });
    let job = |name, interval| Job { delay: INTERVAL, backoff: BACKOFF, ..Job::new(name, interval) };

    jobs.start(job("rotate_kek", INTERVAL), work.clone(), |work| {
        step(work.take_step(rotate::propose_next_step(&work.core)))
    });
    jobs.start(job("retire_kek", INTERVAL), work.clone(), |work| {
        step(work.take_step(retire::propose_next_step(&work.core)))
    });
    jobs.start(job("reseal", INTERVAL), work.clone(), |work| {
        step(work.take_step(reseal::propose_next_step(&work.core)))
    });
    jobs.start(job("rotate_recovery_key", INTERVAL), work.clone(), |work| {
        step(work.take_step(recovery_key::propose_next_step(&work.core)))
    });
    jobs.start(job("delete_data_keys", SWEEP_INTERVAL), work.clone(), |work| {
        step(work.take_step(delete_unused(&work.core)))
    });

    core.jobs.watch(job("key_metrics", INTERVAL), move || report_metrics(&work.core));
}

struct KeyWork {
    core: Arc<Core>,
    /// Serializes the jobs, because they change the same keys.
    step_lock: Mutex<()>,
}

impl KeyWork {
    /// Runs one step of a key job, then pauses to let other writes through. `propose` returns whether it had something
    /// to do.
    async fn take_step(&self, propose: impl Future<Output = Result<bool, ApiError>>) -> Result<Outcome, ApiError> {
        let _guard = self.step_lock.lock().await;
        let clock = &self.core.clock;
        let began = clock.monotonic();

        match propose.await {
            Ok(false) => return Ok(Outcome::Done),
            // Ignore a `Reseal` error: a concurrent write has replaced the data key, and the next step uses the new
            // one.
            Err(error) if error.kind != ErrorKind::Reseal => return Err(error),
            _ => clock.sleep(clock.monotonic().saturating_sub(began).clamp(PAUSE_MIN, INTERVAL)).await,
        }
        Ok(Outcome::RunAgainIn(Duration::ZERO))
    }
}

/// Proposes the deletion of unused data keys. Returns false if there is nothing to delete.
async fn delete_unused(core: &Core) -> Result<bool, ApiError> {
    let state = core.consensus.local_state();

    let unused = keys::run_blocking(move || state.find_unused(1)).await??;
    if unused.deks.is_empty() && unused.origins.is_empty() {
        return Ok(false);
    }

    core.propose_own(CommandBody::DeleteUnusedDeks).await?;
    Ok(true)
}

/// Exports the metrics of key rotations and reseals. Every control node exports them, so that an alert also fires if
/// the leader itself is stuck.
fn report_metrics(core: &Core) {
    let state = core.consensus.local_state();
    let (Ok(rotation), Ok(reseals)) = (state.kek_rotation(), state.reseals()) else { return };

    let age = |began: Option<_>| began.map_or(0.0, |began| keys::now(core, &state).since(began).as_secs_f64());
    let oldest_reseal = reseals.iter().filter(|(_, job)| job.ended.is_none()).map(|(_, job)| job.began).min();
    metrics::gauge!("cinnabar_control_key_job_seconds", "kind" => "rotation")
        .set(age(rotation.map(|rotation| rotation.began)));
    metrics::gauge!("cinnabar_control_key_job_seconds", "kind" => "reseal").set(age(oldest_reseal));

    let unreadable: u64 = reseals.iter().map(|(_, job)| job.values_unreadable).sum();
    metrics::gauge!("cinnabar_control_values_unreadable").set(unreadable as f64);
}
