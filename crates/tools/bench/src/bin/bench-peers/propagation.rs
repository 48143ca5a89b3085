//! Measures the latency from a put to all subscribers: etcd's watchers, or Cinnabar's edges. The next put starts once
//! all of them have received the previous one.

use std::{
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bench::{coarse_cpu_time, cpu_time};
use runtime::RealClock;
use seams::Clock;
use tokio::sync::Semaphore;

use crate::{
    callers::Latencies,
    cinnabar::Cinnabar,
    edges::{Edges, Milestone},
    etcd::Etcd,
    plan::{Plan, key, pluralise},
    process::TIMEOUT,
    report::{RatioBasis, Row, Section},
};

/// An in-memory directory for the edges' data. It keeps a hundred edges from contending for one disk, which real edges
/// would not share.
const TMPFS_DIR: &str = "/dev/shm";
const WARM_UP_PUTS: u32 = 10;

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> Section {
    let mut rounds = Vec::new();
    for round in 1..=plan.rounds {
        let mut rows = Vec::new();
        for &watchers in &plan.watchers {
            progress(&format!("propagation, round {round}: etcd, {}", pluralise(watchers, "watcher")));
            rows.push(measure_etcd_watchers(plan, watchers).await);
        }

        for &edges in &plan.edges {
            progress(&format!("propagation, round {round}: cinnabar, {}", pluralise(edges, "edge")));
            rows.extend(measure_edges(plan, edges, &plan.data, "one disk for all").await);
            if Path::new(TMPFS_DIR).is_dir() {
                rows.extend(measure_edges(plan, edges, Path::new(TMPFS_DIR), "data of edges in memory").await);
            }
        }
        rounds.push(rows);
    }

    let note = "Three nodes, fsync on. From sending a put to each watcher having its event, or to each edge; all \
         watchers and edges are in the process of the callers, each with its own connection. A watcher keeps \
         nothing. An edge checks each change against the chain and its signature (*verified*, in memory), makes it \
         durable in its own log, and only then shows it: *readable* is durable there. A hundred edges share the \
         cores, and one disk that a hundred real ones would not: so once on the disk and once with their data in \
         memory. Server cpu is that of the three nodes for one put; caller cpu that of this process: the writer, \
         and all watchers or edges.";
    Section::from_rounds("From a put to those who wait for it", note, RatioBasis::Median, "etcd", &rounds)
}

fn row(waiting: u32, system: String, promise: &str, times: &Latencies, cost: Cost) -> Row {
    Row {
        case: format!("{waiting} waiting"),
        system,
        promise: promise.to_owned(),
        count: times.count(),
        p50_us: Some(times.us_at(0.5)),
        p99_us: Some(times.us_at(0.99)),
        server_cpu_us: Some(cost.servers),
        caller_cpu_us: Some(cost.own),
        ..Row::default()
    }
}

/// The CPU time per put in microseconds, for the servers and for this process.
#[derive(Clone, Copy)]
struct Cost {
    servers: f64,
    own: f64,
}

/// The CPU time counters at the start of a measurement.
struct CpuMeter {
    pids: Vec<u32>,
    servers: Duration,
    own: Duration,
}

impl CpuMeter {
    fn start(pids: Vec<u32>) -> Self {
        Self { servers: coarse_cpu_time(&pids), own: cpu_time(), pids }
    }

    /// Returns the CPU time used since the start, divided by the number of puts.
    fn finish(self, puts: u32) -> Cost {
        let per_put =
            |now: Duration, then: Duration| now.saturating_sub(then).as_secs_f64() * 1e6 / f64::from(puts.max(1));
        Cost { servers: per_put(coarse_cpu_time(&self.pids), self.servers), own: per_put(cpu_time(), self.own) }
    }
}

async fn measure_etcd_watchers(plan: &Plan, watchers: u32) -> Row {
    let dir = plan.dir();
    let etcd = Etcd::start(&plan.programs, dir.path(), true).await;
    let writer = etcd.client(1);
    let client = etcd.client(watchers);

    let clock = RealClock::new();
    let sent = Arc::new(AtomicU64::new(0));
    let times = Arc::new(Mutex::new(Latencies::new()));
    let seen = Arc::new(Semaphore::new(0));

    let mut watching = tokio::task::JoinSet::new();
    for number in 0..watchers {
        let mut events = client.watch(number, key(0)).await;
        let sent = sent.clone();
        let times = times.clone();
        let seen = seen.clone();
        watching.spawn(async move {
            while let Ok(Some(reply)) = events.message().await {
                let took = clock.monotonic().saturating_sub(Duration::from_nanos(sent.load(Ordering::Acquire)));
                for _ in &reply.events {
                    times.lock().unwrap_or_else(PoisonError::into_inner).record(took);
                }
                seen.add_permits(reply.events.len());
            }
        });
    }

    let mut meter = CpuMeter::start(etcd.pids());
    for number in 0..WARM_UP_PUTS + plan.puts {
        if number == WARM_UP_PUTS {
            meter = CpuMeter::start(etcd.pids());
            *times.lock().unwrap_or_else(PoisonError::into_inner) = Latencies::new();
        }

        sent.store(u64::try_from(clock.monotonic().as_nanos()).expect("an uptime"), Ordering::Release);
        writer.put(0, key(0), plan.value()).await;
        let permits =
            tokio::time::timeout(TIMEOUT, seen.acquire_many(watchers)).await.expect("every watcher sees every put");
        permits.expect("an open semaphore").forget();
    }

    let cost = meter.finish(plan.puts);
    watching.abort_all();
    let times = times.lock().unwrap_or_else(PoisonError::into_inner);
    row(watchers, "etcd".to_owned(), "event received; TLS, nothing kept", &times, cost)
}

async fn measure_edges(plan: &Plan, count: u32, data: &Path, storage: &str) -> [Row; 2] {
    let cinnabar = Cinnabar::start(plan, &plan.cinnabar, 1).await;
    let edges = Edges::start(&cinnabar, count, data).await;

    let mut verified = Latencies::new();
    let mut readable = Latencies::new();
    let pids = cinnabar.voters().await;
    let mut meter = CpuMeter::start(pids.clone());
    for number in 0..WARM_UP_PUTS + plan.puts {
        if number == WARM_UP_PUTS {
            meter = CpuMeter::start(pids.clone());
        }

        let sent = edges.now();
        let position = cinnabar.records.set(0).await.expect("a write");
        edges.wait_all_readable(position).await;

        if number >= WARM_UP_PUTS {
            for at in edges.reached_at(Milestone::Verified, position) {
                verified.record(at.saturating_sub(sent));
            }
            for at in edges.reached_at(Milestone::Readable, position) {
                readable.record(at.saturating_sub(sent));
            }
        }
    }

    let cost = meter.finish(plan.puts);
    edges.stop().await;

    let checked = "TLS, encrypted; checked against chain and signature";
    [
        row(count, format!("cinnabar, verified, {storage}"), checked, &verified, cost),
        row(
            count,
            format!("cinnabar, readable, {storage}"),
            &format!("{checked}, durable at the edge"),
            &readable,
            cost,
        ),
    ]
}
