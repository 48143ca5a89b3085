//! The environment of every benchmark: a temporary directory on a real disk, and full nodes with real sockets and TLS.
//! The clients that generate load run in the same process as the nodes, but on separate threads.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use client::Client;
use dev_cluster::{
    cluster::{Cluster, Watchers},
    prepare::{self, Admission, Ports},
};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use runtime::{RealClock, telemetry::Metrics};
use seams::Clock;
use tempfile::TempDir;

use crate::{
    disk::{self, CountingDisk},
    fleet::Fleet,
    grammar::BenchCommon,
    machine,
    report::{Latencies, Report},
};

/// Retry limit and delay for removing the directory of an interrupted benchmark.
const ABANDON_ATTEMPTS: u32 = 20;
const ABANDON_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Environment {
    pub(crate) clock: RealClock,
    pub(crate) disk: CountingDisk,
    pub(crate) rounds: u32,
    dir: TempDir,
    metrics: Metrics,
    quiet: bool,
    callers: Callers,
}

impl Environment {
    /// Creates the temporary directory. Logging and metrics must already be initialised.
    pub(crate) fn new(common: &BenchCommon, quiet: bool, metrics: Metrics) -> Result<Self> {
        let parent = common
            .data
            .canonicalize()
            .with_context(|| format!("cannot find {}: create the directory first", common.data.display()))?;
        let dir = tempfile::Builder::new().prefix(".cinnabar-bench-").tempdir_in(&parent);
        let dir = dir.with_context(|| {
            format!("cannot create a temporary directory in {}: choose another with --data", parent.display())
        })?;

        let clock = RealClock::new();
        Ok(Self {
            disk: CountingDisk::new(clock)?,
            clock,
            rounds: common.rounds,
            dir,
            metrics,
            quiet,
            callers: Callers::new()?,
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a report with the setup that all benchmarks share, and the sync latency of the idle disk.
    pub(crate) fn report(&self, setup: impl IntoIterator<Item = (&'static str, String)>) -> Result<Report> {
        let mut report = Report::new([
            ("disk", format!("{}, one disk shared by all nodes", machine::file_system(self.dir.path()))),
            ("durability", "on: fdatasync before every acknowledgement, and before an edge serves a value".to_owned()),
        ]);
        for (name, fact) in setup {
            report.fact(name, fact);
        }
        report.fact(
            "rounds",
            format!("{}; each figure is the median over the rounds, counts are their sum", self.rounds),
        );

        report.rows.push(disk::probe(self.dir.path(), &self.clock)?);
        Ok(report)
    }

    /// Starts a control node and edges in a directory of their own.
    pub(crate) async fn cluster(&self, edges: u16, watchers: Watchers) -> Result<Cluster> {
        self.cluster_in(&format!("e{edges}"), edges, watchers).await
    }

    pub(crate) async fn cluster_in(&self, name: &str, edges: u16, watchers: Watchers) -> Result<Cluster> {
        let bar = self.bar("starting edges", u64::from(edges));
        let prepared = prepare::prepare(&self.dir.path().join(name), edges, Ports::EachStart, Admission::Registered)?;

        let watchers = Watchers { disk: Some(Arc::new(self.disk.clone())), ..watchers };
        let cluster = Cluster::start_watched(prepared, self.metrics.clone(), watchers, |running| {
            bar.set_position(running as u64)
        })
        .await;
        bar.finish_and_clear();
        cluster
    }

    /// Starts a cluster in which each voter is a separate process of `cinnabar`.
    pub(crate) async fn fleet(&self, voters: u8) -> Result<Fleet> {
        let bar = self.bar("starting voters", u64::from(voters));
        let fleet = Fleet::start(&machine::find_cinnabar()?, self.dir.path(), voters).await;
        bar.finish_and_clear();
        fleet
    }

    /// Stops a cluster and removes its files.
    pub(crate) async fn tear_down(&self, cluster: Cluster) -> Result<()> {
        let dir = cluster.prepared().dir.clone();
        cluster.stop().await;
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))
    }

    /// Removes the directory while nodes are still running. They may keep writing, so this can take several attempts.
    pub(crate) async fn abandon(self) {
        for _ in 0..ABANDON_ATTEMPTS {
            if !self.dir.path().exists() || std::fs::remove_dir_all(self.dir.path()).is_ok() {
                return;
            }
            self.clock.sleep(ABANDON_PAUSE).await;
        }
    }

    /// Creates a progress bar on stderr. It is hidden with `--quiet`, or without a terminal.
    pub(crate) fn bar(&self, what: impl Into<String>, length: u64) -> ProgressBar {
        let bar = if self.quiet { ProgressBar::hidden() } else { ProgressBar::new(length) };
        // This cannot fail, because the template is a valid constant.
        if let Ok(style) = ProgressStyle::with_template("{msg:40} {bar:32} {pos}/{len} {elapsed}") {
            bar.set_style(style);
        }
        bar.with_message(what.into()).with_finish(ProgressFinish::AndClear)
    }

    pub(crate) fn callers(&self) -> &Callers {
        &self.callers
    }
}

/// A dedicated tokio runtime for the tasks that generate load. The nodes run on the main runtime.
pub(crate) struct Callers(Option<tokio::runtime::Runtime>);

impl Callers {
    fn new() -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().thread_name("callers").enable_all().build();
        Ok(Self(Some(runtime.context("cannot start the caller threads")?)))
    }

    /// Creates a client whose connections run on this runtime.
    pub(crate) fn client(&self, create: impl FnOnce() -> Result<Client>) -> Result<Client> {
        let _inside = self.handle()?.enter();
        create()
    }

    /// Runs `count` callers concurrently, and returns their results.
    pub(crate) async fn run<T, F>(&self, count: u32, caller: impl Fn(u32) -> F) -> Result<Vec<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let handle = self.handle()?;
        let running: Vec<_> = (0..count).map(|number| handle.spawn(caller(number))).collect();

        let mut results = Vec::with_capacity(running.len());
        for caller in running {
            results.push(caller.await.context("a caller exited early")??);
        }
        Ok(results)
    }

    /// Runs callers that each return a [`Tally`], and adds them up.
    pub(crate) async fn tally<F>(&self, count: u32, caller: impl Fn(u32) -> F) -> Result<Tallies>
    where
        F: Future<Output = Result<Tally>> + Send + 'static,
    {
        let cpu_before = machine::cpu_time();
        let tallies = self.run(count, caller).await?;
        let cpu = machine::cpu_time() - cpu_before;

        let mut latencies = Latencies::new()?;
        let mut operations: u64 = 0;
        for tally in &tallies {
            latencies.add(&tally.latencies);
            operations += tally.operations;
        }
        Ok(Tallies { latencies, operations, cpu_us: cpu.as_secs_f64() * 1e6 / operations.max(1) as f64 })
    }

    fn handle(&self) -> Result<&tokio::runtime::Handle> {
        self.0.as_ref().map(tokio::runtime::Runtime::handle).context("the callers have exited")
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        // A blocking shutdown would panic inside another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// One caller's results: the latencies within the measurement window, and the total number of operations.
pub(crate) struct Tally {
    span: Span,
    clock: RealClock,
    latencies: Latencies,
    operations: u64,
}

impl Tally {
    pub(crate) fn new(span: Span, clock: RealClock) -> Result<Self> {
        Ok(Self { span, clock, latencies: Latencies::new()?, operations: 0 })
    }

    /// Records an operation that has just completed. Returns false once the measurement window has ended.
    pub(crate) fn record(&mut self, began: Duration) -> bool {
        let now = self.clock.monotonic();
        self.operations += 1;
        if began >= self.span.from && now <= self.span.to {
            self.latencies.record(now - began);
        }
        now <= self.span.to
    }
}

/// The combined results of all callers in one measurement window.
pub(crate) struct Tallies {
    pub(crate) latencies: Latencies,
    /// The number of operations, including those during the warm-up.
    pub(crate) operations: u64,
    /// This process's CPU time per operation.
    pub(crate) cpu_us: f64,
}

/// The measured time window, which begins after the warm-up.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

impl Span {
    /// Creates a window of `length` that follows a warm-up. The warm-up lasts a tenth of `length`, up to one second.
    pub(crate) fn starting(now: Duration, length: Duration) -> Self {
        let from = now + (length / 10).min(Duration::from_secs(1));
        Self { from, to: from + length }
    }

    pub(crate) fn length(&self) -> Duration {
        self.to - self.from
    }
}
