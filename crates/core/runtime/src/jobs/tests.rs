//! Tests the background job runner with a virtual clock.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use seams::sim::{ManualClock, SimEntropy};
use tokio_util::sync::CancellationToken;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

struct Node {
    jobs: Jobs,
    clock: Arc<ManualClock>,
    fails: Arc<AtomicBool>,
    runs: Arc<Mutex<Vec<Duration>>>,
}

impl Node {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::default());
        let tasks = TokioSpawn::new(tokio::runtime::Handle::current(), CancellationToken::new());
        let jobs = Jobs::new("n1".to_owned(), tasks, clock.clone(), Arc::new(SimEntropy::new(1)));
        Self { jobs, clock, fails: Arc::default(), runs: Arc::default() }
    }

    fn start(&self, jobs: &Jobs, job: Job) {
        jobs.start(job, (self.clock.clone(), self.fails.clone(), self.runs.clone()), |(clock, fails, runs)| {
            runs.lock().push(clock.monotonic());
            step(async { if fails.load(Relaxed) { Err("disk full") } else { Ok(()) } })
        });
    }

    /// Advances the clock, and returns the times at which the job ran.
    async fn advance(&self, seconds: u32) -> Vec<Duration> {
        for _ in 0..seconds * 100 {
            tokio::task::yield_now().await;
            self.clock.advance(SECOND / 100);
        }
        std::mem::take(&mut self.runs.lock())
    }
}

#[tokio::test]
async fn hung_job_does_not_delay_other_jobs() {
    let node = Node::new();
    node.jobs.start(Job::new("hangs", SECOND), (), |()| Box::pin(std::future::pending()));
    node.start(&node.jobs, Job { delay: SECOND * 2, ..Job::new("sweep", SECOND * 5) });

    assert_eq!(node.advance(15).await, [2, 7, 12].map(Duration::from_secs));
}

/// The job is also listed as failing until it succeeds again.
#[tokio::test]
async fn failing_job_is_retried_with_backoff() {
    let metrics = crate::telemetry::init_metrics().unwrap();
    let node = Node::new();
    let read = |name: &str| -> f64 {
        let prefix = format!("cinnabar_job_{name}{{node=\"n1\",name=\"backups\"}} ");
        metrics.render().lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap()
    };

    node.start(&node.jobs, Job { backoff: Backoff::new(SECOND, SECOND * 8), ..Job::new("backups", SECOND) });
    node.advance(2).await;
    let last_success = read("last_success_timestamp_seconds");

    node.fails.store(true, Relaxed);
    let mut runs = node.advance(9).await;
    assert_eq!(node.jobs.describe_failing(), "");
    runs.extend(node.advance(30).await);
    assert_eq!(node.jobs.describe_failing(), "backups: disk full");
    for (run, ceiling) in [1, 2, 4, 8, 8, 8].into_iter().enumerate() {
        assert!((SECOND * ceiling / 2..=SECOND * ceiling).contains(&(runs[run + 1] - runs[run])), "{runs:?}");
    }
    assert_eq!((read("failures_total"), read("last_success_timestamp_seconds")), (runs.len() as f64, last_success));

    node.fails.store(false, Relaxed);
    node.advance(9).await;
    assert_eq!((node.jobs.describe_failing().as_str(), node.advance(3).await.len()), ("", 3));
    assert!(read("last_success_timestamp_seconds") > last_success + 45.0);
}

#[tokio::test]
async fn leader_job_runs_only_while_the_node_is_leader() {
    let node = Node::new();
    let leads = Arc::new(AtomicBool::new(false));
    let reader = leads.clone();
    node.start(&node.jobs.only_while(move || reader.load(Relaxed)), Job::new("sweep", SECOND * 3600));
    assert!(node.advance(5).await.is_empty());

    node.fails.store(true, Relaxed);
    leads.store(true, Relaxed);
    assert!(node.advance(20).await[0] <= SECOND * 6);
    assert_eq!(node.jobs.describe_failing(), "sweep: disk full");

    leads.store(false, Relaxed);
    assert_eq!((node.advance(2).await, node.jobs.describe_failing()), (Vec::new(), String::new()));
}

#[tokio::test]
async fn shutdown_waits_only_for_jobs_that_write_files() {
    let node = Node::new();
    for (name, writes_files) in [("calls", false), ("writes", true)] {
        node.jobs.start(Job { writes_files, ..Job::new(name, SECOND) }, (), |()| Box::pin(std::future::pending()));
    }
    node.advance(1).await;

    node.jobs.tasks.token().cancel();
    node.advance(1).await;
    assert_eq!(node.jobs.tasks.drain(Duration::ZERO).await.unwrap_err().tasks, ["writes"]);
}

/// Even if the error message keeps changing, it is logged at most once a minute.
#[tokio::test]
async fn job_error_logging_is_rate_limited() {
    let node = Node::new();
    let mut streak = None;

    for (error, logged_at) in
        [("disk full", 0), ("read-only", 0), ("read-only", 80), ("read-only", 80), ("read-only", 80)]
    {
        node.jobs.record_failure(&Job::new("backup", SECOND), &mut streak, error.to_owned());
        assert_eq!(streak.as_ref().unwrap().logged.as_ref().unwrap().at, SECOND * logged_at);
        node.clock.advance(SECOND * 40);
    }
}

#[tokio::test]
async fn hung_job_is_reported_until_it_finishes() {
    let node = Node::new();
    let readiness = Readiness::new();
    node.jobs.watch_for_hangs(readiness.clone());
    node.jobs.start(Job::new("backup", SECOND), node.clock.clone(), |clock| {
        Box::pin(async {
            clock.sleep(SECOND * 70).await;
            Ok(Outcome::Done)
        })
    });

    node.advance(65).await;
    assert!(node.jobs.describe_failing().starts_with("backup: hung for more than"));
    assert_eq!(readiness.report(), "[!] jobs ready, but these background jobs are hung: backup\n");

    node.advance(10).await;
    assert_eq!(node.jobs.describe_failing() + &readiness.report(), "");
}

#[tokio::test]
async fn job_is_hung_only_after_its_own_progress_stops() {
    let node = Node::new();
    node.jobs.start(Job::new("backup", SECOND), (), |()| Box::pin(std::future::pending()));
    node.jobs.start(Job::new("purge", SECOND), node.clock.clone(), |clock| {
        Box::pin(async {
            for _ in 0..3 {
                clock.sleep(SECOND * 40).await;
                report_progress();
            }
            std::future::pending().await
        })
    });

    node.advance(175).await;
    assert!(node.jobs.describe_failing().starts_with("backup: hung"));

    node.advance(10).await;
    assert!(node.jobs.describe_failing().starts_with("backup, purge: hung"));
}
