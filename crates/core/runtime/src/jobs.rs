//! Runs the periodic background jobs of a node. Each job has its own task, so a slow one delays no other.
//!
//! A job that fails is retried with backoff, and is logged when it begins to fail, when its error changes and when it
//! recovers. A job that hangs or keeps failing appears in the node's reports and in `cinnabar doctor`.

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::{BoxFuture, Clock, Entropy, Spawn};
use tracing::Instrument;
use types::{Backoff, jitter_between, roughly, to_millis};

use crate::{TokioSpawn, health::Readiness};

/// How often a waiting job rechecks the condition that was set with `Jobs::only_while`.
const TICK: Duration = Duration::from_secs(1);
/// How long a job must keep failing before it is reported. This is longer than a leader election, so failures during an
/// election are not reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// An error that keeps changing is logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The schedule of a job.
#[derive(Clone, Copy)]
pub struct Job {
    /// Appears in logs, metrics and findings.
    pub name: &'static str,
    pub interval: Duration,
    /// The wait before the first run.
    pub delay: Duration,
    pub backoff: Backoff,
    /// If set, shutdown waits for the current run instead of cancelling it.
    pub writes_files: bool,
    /// How long a run may go without finishing or calling [`report_progress`] before it is reported as hung. The run is
    /// not cancelled, because cancelling would not interrupt a blocked system call.
    pub hung_after: Duration,
}

impl Job {
    pub const fn new(name: &'static str, interval: Duration) -> Self {
        let backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
        Self {
            name,
            interval,
            delay: Duration::ZERO,
            backoff,
            writes_files: false,
            hung_after: Duration::from_secs(60),
        }
    }
}

/// The result of a run that did not fail.
pub enum Outcome {
    Done,
    /// Success, with a pause to use instead of the interval.
    RunAgainIn(Duration),
    /// Neither a success nor a failure.
    Skipped,
}

impl From<()> for Outcome {
    fn from((): ()) -> Self {
        Self::Done
    }
}

pub type JobResult = Result<Outcome, Box<dyn Error + Send + Sync>>;

/// Boxes one run of a job.
pub fn step<'a>(
    run: impl Future<Output = Result<impl Into<Outcome>, impl Into<Box<dyn Error + Send + Sync>>>> + Send + 'a,
) -> Step<'a> {
    Box::pin(async { run.await.map(Into::into).map_err(Into::into) })
}

pub type Step<'a> = BoxFuture<'a, JobResult>;

/// Hides the type of a job's state, so that the runner's loop is compiled once.
trait Repeated: Send {
    fn run_once(&mut self) -> Step<'_>;
}

struct WithState<S, F> {
    state: S,
    run: F,
}

impl<S: Send, F: FnMut(&mut S) -> Step<'_> + Send> Repeated for WithState<S, F> {
    fn run_once(&mut self) -> Step<'_> {
        (self.run)(&mut self.state)
    }
}

/// The failures of one job since its last success.
struct FailureStreak {
    since: Duration,
    backoff: Backoff,
    logged: Option<LoggedError>,
}

struct LoggedError {
    at: Duration,
    text: String,
}

struct Run {
    progressed_at: Duration,
    hung_after: Duration,
}

struct CurrentJob {
    jobs: Jobs,
    job: Job,
}

tokio::task_local! {
    static CURRENT_JOB: CurrentJob;
}

/// Reports that the calling job has finished a part of its work, so that a long run does not count as hung. Does
/// nothing outside a job's task.
pub fn report_progress() {
    let _ = CURRENT_JOB.try_with(|current| current.jobs.restart_hang_timer(&current.job));
}

/// The job runner of one node. Clones share the list of failing jobs.
#[derive(Clone)]
pub struct Jobs {
    node: String,
    tasks: TokioSpawn,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    may_run: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The last error of each job that keeps failing.
    failing: Arc<Mutex<BTreeMap<&'static str, String>>>,
    running: Arc<Mutex<BTreeMap<&'static str, Run>>>,
}

impl Jobs {
    pub fn new(node: String, tasks: TokioSpawn, clock: Arc<dyn Clock>, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            node,
            tasks,
            clock,
            entropy,
            may_run: Arc::new(|| true),
            failing: Arc::default(),
            running: Arc::default(),
        }
    }

    /// Returns a handle for starting jobs that run only while `condition` is true, for example while this node is the
    /// leader. Whenever the condition becomes true, such a job runs without waiting for its interval. The initial delay
    /// still applies.
    #[must_use]
    pub fn only_while(&self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { may_run: Arc::new(condition), ..self.clone() }
    }

    /// Runs a job until the node stops. Each run gets `state`.
    pub fn start<S: Send + 'static>(&self, job: Job, state: S, run: impl FnMut(&mut S) -> Step<'_> + Send + 'static) {
        self.spawn_task(job, Box::new(WithState { state, run }));
    }

    fn spawn_task(&self, job: Job, work: Box<dyn Repeated>) {
        let span = tracing::error_span!(parent: None, "job", job = job.name, node = self.node);
        let task = self.clone().repeat(job, work).instrument(span);
        let current = CurrentJob { jobs: self.clone(), job };
        self.tasks.spawn(job.name, Box::pin(CURRENT_JOB.scope(current, task)));
    }

    /// Runs `check` periodically. If `job.delay` is zero, the first run happens before this method returns, so any
    /// readiness state that `check` sets is available immediately.
    pub fn watch(&self, job: Job, mut check: impl FnMut() + Send + 'static) {
        if job.delay.is_zero() && (self.may_run)() {
            check();
        }

        self.start(job, (), move |()| {
            check();
            Box::pin(async { Ok(Outcome::Done) })
        });
    }

    /// Shows hung jobs in `/readyz` and in the log.
    pub fn watch_for_hangs(&self, readiness: Readiness) {
        let jobs = self.clone();
        let mut reported = String::new();
        self.watch(Job::new("check_jobs", TICK), move || {
            let hung = jobs.list_hung().into_keys().collect::<Vec<_>>().join(", ");
            if hung == reported {
                return;
            }

            if hung.is_empty() {
                tracing::info!(jobs = reported, "hung background jobs have finished");
                readiness.set_warning("jobs", None);
            } else {
                tracing::warn!(jobs = hung, "background jobs are hung");
                readiness.set_warning("jobs", Some(format!("these background jobs are hung: {hung}")));
            }
            reported = hung;
        });
    }

    fn restart_hang_timer(&self, job: &Job) {
        let run = Run { progressed_at: self.clock.monotonic(), hung_after: job.hung_after };
        self.running.lock().insert(job.name, run);
    }

    fn list_hung(&self) -> BTreeMap<&'static str, String> {
        let now = self.clock.monotonic();
        let running = self.running.lock();
        let hung = running.iter().filter(|(_, run)| now >= run.progressed_at + run.hung_after);
        hung.map(|(name, run)| (*name, format!("hung for more than {}", roughly(run.hung_after)))).collect()
    }

    /// Lists the hung or failing jobs, followed by the last one's error. Empty if there are none.
    pub fn describe_failing(&self) -> String {
        let mut failing = self.failing.lock().clone();
        failing.extend(self.list_hung());
        let names = failing.keys().copied().collect::<Vec<_>>().join(", ");
        failing.last_key_value().map(|(_, error)| format!("{names}: {error}")).unwrap_or_default()
    }

    async fn repeat(self, job: Job, mut work: Box<dyn Repeated>) {
        // The label is `name`, because Prometheus reserves `job`.
        let labels = [("node", self.node.clone()), ("name", job.name.to_owned())];
        let last_success = metrics::gauge!("cinnabar_job_last_success_timestamp_seconds", &labels);
        let failures = metrics::counter!("cinnabar_job_failures_total", &labels);
        last_success.set(f64::NAN);

        let first_run_at = self.clock.monotonic() + job.delay;
        let stop = self.tasks.token();
        let mut due = first_run_at;
        let mut streak = None;
        while stop.run_until_cancelled(self.sleep_towards(due)).await.is_some() {
            if !(self.may_run)() {
                self.failing.lock().remove(job.name);
                last_success.set(f64::NAN);
                due = self.schedule(job.interval.min(TICK)).max(first_run_at);
                streak = None;
                continue;
            }
            if self.clock.monotonic() < due {
                continue;
            }

            self.restart_hang_timer(&job);
            let result = if job.writes_files {
                Some(work.run_once().await)
            } else {
                stop.run_until_cancelled(work.run_once()).await
            };
            self.running.lock().remove(job.name);

            due = match result {
                None => return,
                Some(Ok(Outcome::Skipped)) => self.schedule(job.interval),
                Some(Ok(outcome)) => {
                    last_success.set(self.clock.wall().get() as f64 / 1000.0);
                    if streak.take().is_some() {
                        self.failing.lock().remove(job.name);
                        tracing::info!(job = job.name, "background job recovered");
                    }
                    if let Outcome::RunAgainIn(pause) = outcome {
                        self.clock.monotonic() + pause
                    } else {
                        self.schedule(job.interval)
                    }
                }
                Some(Err(error)) => {
                    failures.increment(1);
                    self.record_failure(&job, &mut streak, types::with_causes(&*error))
                }
            };
        }
    }

    /// Records a failed run, and returns the time at which to retry the job.
    fn record_failure(&self, job: &Job, streak: &mut Option<FailureStreak>, error: String) -> Duration {
        let now = self.clock.monotonic();
        let FailureStreak { since, backoff, logged } =
            streak.get_or_insert(FailureStreak { since: now, backoff: job.backoff, logged: None });

        if logged.as_ref().is_none_or(|last| last.text != error && now >= last.at + LOG_INTERVAL) {
            tracing::warn!(job = job.name, error, "background job failed; retrying");
            *logged = Some(LoggedError { at: now, text: error.clone() });
        }
        if now >= *since + REPORT_AFTER {
            self.failing.lock().insert(job.name, error);
        }

        let pause = backoff.next_pause();
        now + jitter_between(pause / 2, pause, self.entropy.number())
    }

    /// Returns the time of a job's next run. For short intervals, the time is rounded to a multiple of the interval, so
    /// that several jobs wake up together. Waking a thread costs more than running most jobs.
    fn schedule(&self, interval: Duration) -> Duration {
        let now = self.clock.monotonic();
        if interval > TICK {
            now + interval
        } else {
            Duration::from_millis((to_millis(now) + 1).next_multiple_of(to_millis(interval).max(1)))
        }
    }

    /// Sleeps until `due` or the next [`TICK`], whichever comes first.
    fn sleep_towards(&self, due: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(due.min(self.schedule(TICK)).saturating_sub(self.clock.monotonic()))
    }
}

#[cfg(test)]
mod tests;
