//! Runs many edges in this process. Each has its own identity, connection, log and table. All join the cluster with the
//! same token.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bench::Entrance;
use edge::{Edge, EdgeObserver, EdgeOptions};
use enrol::Layout;
use runtime::{RealClock, config::EdgeConfig, telemetry};
use seams::Clock;
use tokio::sync::Notify;
use types::Position;
use wire::v1;

use crate::{ours::Ours, process::TIMEOUT};

/// This many edges join at the same time.
const AT_ONCE: usize = 4;

/// The steps of a change at an edge.
#[derive(Clone, Copy)]
pub(crate) enum Moment {
    Verified,
    Readable,
}

/// The positions that an edge reached, each with its time: one list for each [`Moment`].
#[derive(Default)]
struct Seen([Mutex<Vec<(Position, Duration)>>; 2]);

impl Seen {
    /// Returns the time at which the edge first reached `position` or a later one.
    fn at(&self, moment: Moment, position: Position) -> Option<Duration> {
        let list = self.0[moment as usize].lock().unwrap_or_else(PoisonError::into_inner);
        let first = list.partition_point(|(seen, _)| *seen < position);
        list.get(first).map(|(_, at)| *at)
    }
}

struct Watcher {
    clock: RealClock,
    seen: Arc<Seen>,
    moved: Arc<Notify>,
}

impl Watcher {
    fn note(&self, moment: Moment, position: Position) {
        let now = self.clock.monotonic();
        self.seen.0[moment as usize].lock().unwrap_or_else(PoisonError::into_inner).push((position, now));
        self.moved.notify_one();
    }
}

impl EdgeObserver for Watcher {
    fn verified(&self, position: Position) {
        self.note(Moment::Verified, position);
    }

    fn readable(&self, position: Position) {
        self.note(Moment::Readable, position);
    }
}

/// Dropping them removes their data.
pub(crate) struct Edges {
    edges: Vec<Edge>,
    seen: Vec<Arc<Seen>>,
    moved: Arc<Notify>,
    clock: RealClock,
    dir: tempfile::TempDir,
}

impl Edges {
    /// Starts `count` edges with their data below `data`, and waits until all have the newest state of the cluster.
    pub(crate) async fn start(ours: &Ours, count: u32, data: &Path) -> Self {
        let dir = tempfile::Builder::new().prefix(".edges-").tempdir_in(data).expect("a temporary folder");
        let entrance = ours.fleet.open_entrance(v1::NodeRole::Edge, count).await.expect("a join token");
        let mut edges =
            Self { edges: Vec::new(), seen: Vec::new(), moved: Arc::default(), clock: RealClock::new(), dir };
        let numbers: Vec<u32> = (1..=count).collect();
        for numbers in numbers.chunks(AT_ONCE) {
            let starting = numbers.iter().map(|number| edges.start_edge(ours, *number, &entrance));
            let started: Vec<_> = futures::future::join_all(starting).await;
            for (edge, seen) in started {
                edges.edges.push(edge);
                edges.seen.push(seen);
            }
        }
        let position = ours.records.set(0).await.expect("a write");
        edges.all_readable(position).await;
        edges
    }

    async fn start_edge(&self, ours: &Ours, number: u32, entrance: &Entrance) -> (Edge, Arc<Seen>) {
        /// A process can have only one recorder, so all edges share it.
        static METRICS: OnceLock<telemetry::Metrics> = OnceLock::new();
        let metrics = METRICS.get_or_init(|| telemetry::init_metrics().expect("a recorder of metrics")).clone();
        let config = self.config(ours, number);
        entrance
            .enrol_edge(&Layout::edge(&config), &config.node.name, &config.certificate_names())
            .await
            .expect("the edge joins");
        let seen = Arc::new(Seen::default());
        let watcher = Watcher { clock: self.clock, seen: seen.clone(), moved: self.moved.clone() };
        let options = EdgeOptions { observer: Some(Arc::new(watcher)), ..EdgeOptions::new(config, metrics) };
        (Edge::start(options).await.expect("the edge starts"), seen)
    }

    fn config(&self, ours: &Ours, number: u32) -> EdgeConfig {
        let dir: PathBuf = self.dir.path().join(number.to_string());
        std::fs::create_dir(&dir).expect("a folder");
        let endpoints =
            ours.fleet.voter_addresses().iter().map(|address| format!("\"{address}\"")).collect::<Vec<_>>().join(", ");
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
        // Let the system choose the ports, because nobody calls these edges.
        config.listen.grpc.set_port(0);
        config.listen.health.set_port(0);
        config
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) async fn all_readable(&self, position: Position) {
        let all = async {
            for seen in &self.seen {
                while seen.at(Moment::Readable, position).is_none() {
                    self.moved.notified().await;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, all).await.expect("every edge gets there");
    }

    /// Returns the time at which each edge reached `position`.
    pub(crate) fn moments(&self, moment: Moment, position: Position) -> impl Iterator<Item = Duration> {
        self.seen.iter().filter_map(move |seen| seen.at(moment, position))
    }

    pub(crate) async fn stop(self) {
        let stopping = self.edges.into_iter().map(|edge| edge.shutdown(TIMEOUT));
        futures::future::join_all(stopping).await.into_iter().for_each(|ended| ended.expect("the edge drains"));
    }
}
