//! Writes a node's access log, and keeps its list of holders across restarts.
//!
//! ```text
//! lookup -> counter -> the job `access_log`, each second -> bounded queue -> writer thread -> files or stdout
//! ```
//!
//! The job checks the holders' processes with `kill(pid, 0)`, because the systemd units hide `/proc`.
//!
//! **Invariants**
//! 1. Only the writer thread touches the log, so a full disk or a blocked pipe delays nothing else.
//! 2. Every loss is visible: as a `lost` line, a gap in `seq`, or a `start` without a `stop`. The job also fails, which
//!    `doctor` reports.
//!
//! **Out of scope**: there is no blocking mode, because a full disk would then stop lookups.

mod files;
mod holders;
mod writer;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, SyncSender, TrySendError},
    },
    time::Duration,
};

use lookup::Serving;
use runtime::{
    config::{AccessLogConfig, Node},
    jobs::{Job, JobResult, Jobs, Outcome, step},
};

use types::{Backoff, UnixMillis};

pub use self::holders::HolderReports;
use self::{
    files::Sink,
    holders::HolderFile,
    writer::{Batch, Losses, Writer},
};

const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
const QUEUED_BATCHES_MAX: usize = 8;
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(2);

pub struct AccessLog {
    serving: Arc<Serving>,
    /// None if the log is disabled.
    queue: Option<SyncSender<Batch>>,
    losses: Arc<Losses>,
    holders: HolderFile,
}

impl AccessLog {
    /// Starts the access log and loads the saved holders. Call this before the first lookup. Failures here do not
    /// prevent the node from starting.
    ///
    /// `role` is part of the log file names. `served_until` is the latest creation time of any value that this node
    /// could have served before it restarted.
    pub fn start(
        config: &AccessLogConfig,
        node: &Node,
        role: &str,
        serving: Arc<Serving>,
        served_until: Option<UnixMillis>,
        jobs: &Jobs,
    ) -> Arc<Self> {
        let losses = Arc::new(Losses::new(node, serving.clock().clone()));
        let (queue, batches) = mpsc::sync_channel(QUEUED_BATCHES_MAX);
        if config.enabled {
            let (path, mode) = choose_path(config, &node.data_dir);
            let sink = Sink::new(path, mode, role, config.bytes_max.bytes());
            let writer = Writer::new(sink, config, node, losses.clone());
            // If the thread cannot be spawned, the queue is closed and every event counts as lost.
            drop(std::thread::Builder::new().name("access-log".into()).spawn(move || writer.run(&batches)));
        }

        let holders = HolderFile::restore(&node.data_dir, &serving, served_until);
        let log = Arc::new(Self { serving, queue: config.enabled.then_some(queue), losses, holders });

        let every = config.every;
        let job = Job {
            backoff: Backoff::new(COLLECT_INTERVAL, COLLECT_INTERVAL),
            writes_files: true,
            ..Job::new("access_log", COLLECT_INTERVAL)
        };
        jobs.start(job, log.clone(), move |log| step(log.run_blocking(move |log| log.queue_events(every, None))));

        let job = Job { writes_files: true, ..Job::new("save_holders", COLLECT_INTERVAL) };
        jobs.start(job, log.clone(), |log| step(log.run_blocking(|log| log.holders.save(&log.serving, false))));
        log
    }

    /// Writes the remaining events and the holders. Call this after the last lookup.
    pub async fn close(self: &Arc<Self>) {
        let closing = self.run_blocking(|log| {
            let (written, done) = mpsc::sync_channel(1);
            drop(log.queue_events(Duration::ZERO, Some(written)));
            let _ = done.recv_timeout(LAST_LINES_TIMEOUT);
            log.holders.save(&log.serving, true)
        });

        if let Err(error) = closing.await {
            tracing::warn!(%error, "cannot save the list of holders; `secret usage` will show this node as incomplete");
        }
    }

    async fn run_blocking(self: &Arc<Self>, work: impl FnOnce(&Self) -> JobResult + Send + 'static) -> JobResult {
        let log = self.clone();
        tokio::task::spawn_blocking(move || work(&log)).await?
    }

    fn queue_events(&self, interval: Duration, last: Option<SyncSender<()>>) -> JobResult {
        let (events, lost) = self.serving.take_access_events(interval);
        let Some(queue) = &self.queue else { return Ok(Outcome::Done) };
        self.losses.add("table_full", lost);

        if let Err(TrySendError::Full(batch) | TrySendError::Disconnected(batch)) =
            queue.try_send(Batch { events, last })
        {
            self.losses.add("blocked", batch.events.iter().map(|event| event.count).sum());
            return Err("writes to the access log are blocked".into());
        }
        self.losses.describe_problem().map_or(Ok(Outcome::Done), |problem| Err(problem.into()))
    }
}

/// Returns the log directory and its mode. Inside the data directory, only the owner gets access.
fn choose_path(config: &AccessLogConfig, data: &Path) -> (PathBuf, u32) {
    let of_unit = || std::env::split_paths(&runtime::variable("LOGS_DIRECTORY")?).next();
    match config.path.clone().or_else(of_unit) {
        Some(path) => (path, 0o750),
        None => (data.join("access-log"), 0o700),
    }
}
