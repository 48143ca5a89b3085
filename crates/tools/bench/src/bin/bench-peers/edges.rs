//! Runs many edges in this process. Each has its own identity, connection, log and table. All join the cluster with the
//! same token.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bench::JoinEndpoint;
use edge::{Edge, EdgeObserver, EdgeOptions};
use enrol::Layout;
use runtime::{RealClock, config::EdgeConfig, telemetry};
use seams::Clock;
use tokio::sync::Notify;
use types::Position;
use wire::v1;

use crate::{cinnabar::Cinnabar, process::TIMEOUT};

const CONCURRENT_JOINS: usize = 4;

/// How far an edge has got with processing a change.
#[derive(Clone, Copy)]
pub(crate) enum Milestone {
    Verified,
    Readable,
}

/// The positions that an edge reached, each with its time: one list for each [`Milestone`].
#[derive(Default)]
struct History([Mutex<Vec<(Position, Duration)>>; 2]);

impl History {
    /// Returns the time at which the edge first reached `position` or a later one.
    fn at(&self, milestone: Milestone, position: Position) -> Option<Duration> {
        let list = self.0[milestone as usize].lock().unwrap_or_else(PoisonError::into_inner);
        let first = list.partition_point(|(seen, _)| *seen < position);
        list.get(first).map(|(_, at)| *at)
    }
}

struct Watcher {
    clock: RealClock,
    seen: Arc<History>,
    progress: Arc<Notify>,
}

impl Watcher {
    fn record(&self, milestone: Milestone, position: Position) {
        let now = self.clock.monotonic();
        self.seen.0[milestone as usize].lock().unwrap_or_else(PoisonError::into_inner).push((position, now));
        self.progress.notify_one();
    }
}

impl EdgeObserver for Watcher {
    fn verified(&self, position: Position) {
        self.record(Milestone::Verified, position);
    }

    fn readable(&self, position: Position) {
        self.record(Milestone::Readable, position);
    }
}

/// A group of in-process edges. Their data is deleted on drop.
pub(crate) struct Edges {
    edges: Vec<Edge>,
    seen: Vec<Arc<History>>,
    progress: Arc<Notify>,
    clock: RealClock,
    dir: tempfile::TempDir,
}

impl Edges {
    /// Starts `count` edges with their data below `data`, and waits until all have the newest state of the cluster.
    pub(crate) async fn start(cinnabar: &Cinnabar, count: u32, data: &Path) -> Self {
        let dir = tempfile::Builder::new().prefix(".edges-").tempdir_in(data).expect("a temporary directory");
        let join_endpoint = cinnabar.fleet.open_join_endpoint(v1::NodeRole::Edge, count).await.expect("a join token");
        let mut edges =
            Self { edges: Vec::new(), seen: Vec::new(), progress: Arc::default(), clock: RealClock::new(), dir };

        let numbers: Vec<u32> = (1..=count).collect();
        for numbers in numbers.chunks(CONCURRENT_JOINS) {
            let starting = numbers.iter().map(|number| edges.start_edge(cinnabar, *number, &join_endpoint));
            let started: Vec<_> = futures::future::join_all(starting).await;
            for (edge, seen) in started {
                edges.edges.push(edge);
                edges.seen.push(seen);
            }
        }

        let position = cinnabar.records.set(0).await.expect("a write");
        edges.wait_all_readable(position).await;
        edges
    }

    async fn start_edge(&self, cinnabar: &Cinnabar, number: u32, join_endpoint: &JoinEndpoint) -> (Edge, Arc<History>) {
        /// A process can have only one metrics recorder, so all edges share it.
        static METRICS: OnceLock<telemetry::Metrics> = OnceLock::new();
        let metrics = METRICS.get_or_init(|| telemetry::init_metrics().expect("a recorder of metrics")).clone();

        let config = self.config(cinnabar, number);
        join_endpoint
            .enrol_edge(&Layout::edge(&config), &config.node.name, &config.certificate_names())
            .await
            .expect("the edge joins");

        let seen = Arc::new(History::default());
        let watcher = Watcher { clock: self.clock, seen: seen.clone(), progress: self.progress.clone() };
        let options = EdgeOptions { observer: Some(Arc::new(watcher)), ..EdgeOptions::new(config, metrics) };
        (Edge::start(options).await.expect("the edge starts"), seen)
    }

    fn config(&self, cinnabar: &Cinnabar, number: u32) -> EdgeConfig {
        let dir: PathBuf = self.dir.path().join(number.to_string());
        std::fs::create_dir(&dir).expect("a directory");

        let endpoints = cinnabar
            .fleet
            .voter_addresses()
            .iter()
            .map(|address| format!("\"{address}\""))
            .collect::<Vec<_>>()
            .join(", ");
        let text = format!(
            "[node]\nname = \"bench-{number}\"\ndata_dir = {:?}\n\n[listen]\ngrpc = \"127.0.0.1:1\"\nhealth = \
             \"127.0.0.1:2\"\nunix = {{ path = {:?}, mode = \"0600\" }}\n\n[control]\nendpoints = [{endpoints}]\n\n\
             [limits]\nlog_segment_bytes = \"4MiB\"\n",
            dir.join("data"),
            dir.join("sock"),
        );
        let file = dir.join("edge.toml");
        std::fs::write(&file, text).expect("a file");

        let mut config: EdgeConfig = runtime::config::load(&file).expect("a configuration");
        // These edges receive no calls, so the OS may pick their ports.
        config.listen.grpc.set_port(0);
        config.listen.health.set_port(0);
        config
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) async fn wait_all_readable(&self, position: Position) {
        let all = async {
            for seen in &self.seen {
                while seen.at(Milestone::Readable, position).is_none() {
                    self.progress.notified().await;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, all).await.expect("every edge gets there");
    }

    /// Returns the time at which each edge reached `position`.
    pub(crate) fn reached_at(&self, milestone: Milestone, position: Position) -> impl Iterator<Item = Duration> {
        self.seen.iter().filter_map(move |seen| seen.at(milestone, position))
    }

    pub(crate) async fn stop(self) {
        let stopping = self.edges.into_iter().map(|edge| edge.shutdown(TIMEOUT));
        for result in futures::future::join_all(stopping).await {
            result.expect("the edge drains");
        }
    }
}
