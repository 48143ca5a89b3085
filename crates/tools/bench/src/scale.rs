//! Runs `scripts/bench/nodes scale`, which measures what many secrets cost a control node and an edge: the time to
//! fill, start and bootstrap them, their memory and their disk.
//!
//! Every node is a separate process. With several voters, the benchmark measures and restarts a follower. A single
//! voter must elect itself first, which is included in its startup time. To measure a bootstrap, the benchmark deletes
//! all of the edge's data except its keys and certificate.
//!
//! Throughput is per secret, and latency per call. Figures for each secret exclude the empty node. Files come from the
//! page cache, so startup after a reboot takes longer.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use seams::Clock;
use types::Position;

use crate::{
    environment::Environment,
    fleet::Fleet,
    grammar::BenchScale,
    node::disk_bytes,
    records::{self, Records, SECRETS_PER_CALL},
    report::{Latencies, Measurement, Report},
    usage,
};

/// The number of concurrent calls that create the secrets.
const FILLERS: u32 = 4;
const EDGE: &str = "edge-1";
const MIB: f64 = (1 << 20) as f64;
/// This metric counts the bytes of snapshots that a control node has sent.
const SNAPSHOT_BYTES_METRIC: &str = "feed_snapshot_sent_bytes_total";

pub(crate) async fn run(environment: &Environment, arguments: &BenchScale) -> Result<Report> {
    let &BenchScale { secrets, value_bytes, voters, .. } = arguments;
    let mut report = environment.report([
        (
            "nodes",
            format!(
                "{voters} voters and 1 edge, each a process with its own data directory, sharing this machine and one \
             disk"
            ),
        ),
        (
            "secrets",
            format!("{secrets} in one account and store, one value of {value_bytes} random bytes each, not bound"),
        ),
        ("start", "from process start until /readyz succeeds, polled every 5 ms, with a warm page cache".to_owned()),
        ("memory", "current and peak resident size; the peak includes memory that was later freed".to_owned()),
        (
            "disk",
            "allocated space: preallocated logs, snapshots and the edge's table; not meaningful for 10,000 \
             secrets or fewer"
                .to_owned(),
        ),
    ])?;

    let mut fleet = environment.fleet(voters).await?;
    fleet.grow_edges(1, &environment.bar("starting edges", 1)).await?;
    let control = find_follower(&fleet).await?;
    let empty = [&control, EDGE].map(|name| Footprint::measure(&fleet, name));

    let (row, records, last) = fill(environment, &fleet, arguments).await?;
    let began = environment.clock.monotonic();
    records.wait_live(last).await?;
    let edge_lag = environment.clock.monotonic() - began;
    report.rows.push(row.with_figure("s until the edge has it", edge_lag.as_secs_f64()));

    for ((what, name), empty) in
        [("control node, filled", control.as_str()), ("edge, filled", EDGE)].into_iter().zip(empty)
    {
        report.rows.push(Footprint::measure(&fleet, name)?.add_to(
            Measurement::without_latencies(what)?,
            secrets,
            Some(&empty?),
        ));
    }

    let bar = environment.bar("starting", u64::from(environment.rounds) * 3);
    let mut measured = Vec::new();
    for _ in 0..environment.rounds {
        let mut rows = Vec::new();
        let restarted = find_follower(&fleet).await?;
        for (what, name) in [("control node: start to ready", restarted.as_str()), ("edge: start to ready", EDGE)] {
            fleet.stop_node(name).await?;
            rows.push(measure_start(&mut fleet, what, name, secrets).await?);
            bar.inc(1);
        }

        fleet.stop_node(EDGE).await?;
        fleet.wipe_data(EDGE)?;

        // Restart the control nodes, so that the edge receives a snapshot. Otherwise they might replay the whole
        // history from their cache of recent changes.
        for name in fleet.leader_first().await?.into_iter().filter(|name| *name != restarted) {
            fleet.stop_node(&name).await?;
            fleet.start_node(&name).await?;
        }

        let sent = count_snapshot_bytes(&fleet).await?;
        let row = measure_start(&mut fleet, "edge with an empty disk: start to ready", EDGE, secrets).await?;
        rows.push(row.with_figure("MiB received", (count_snapshot_bytes(&fleet).await? - sent) / MIB));
        bar.inc(1);
        measured.push(rows);
    }
    bar.finish_and_clear();

    report.rounds(&measured);
    for (what, name) in [("control node's disk", control.as_str()), ("edge's disk", EDGE)] {
        report.fact(what, describe_dirs(&fleet.data(name))?);
    }
    Ok(report)
}

/// Returns a follower, or the leader if it is the only voter.
async fn find_follower(fleet: &Fleet) -> Result<String> {
    fleet.leader_first().await?.pop().context("there is no voter")
}

/// Creates the secrets. Returns the figures, the records, and the position of the last change.
async fn fill(
    environment: &Environment,
    fleet: &Fleet,
    arguments: &BenchScale,
) -> Result<(Measurement, Records, Position)> {
    let names = fleet.leader_first().await?;
    let client = environment.callers().client(|| fleet.client(&names, FILLERS as usize))?;
    let records =
        Records::begin(client.clone(), fleet.account().to_owned(), arguments.secrets, arguments.value_bytes).await?;
    let batches: Arc<Vec<_>> = Arc::new(records::batches(arguments.secrets).collect());
    let bar = environment.bar("filling", u64::from(arguments.secrets));

    let clock = environment.clock;
    let began = environment.clock.monotonic();
    let filled = environment.callers().run(FILLERS, |number| {
        let records = records.clone();
        let client = client.clone();
        let batches = batches.clone();
        let bar = bar.clone();
        async move {
            let mut latencies = Latencies::new()?;
            let mut last = None;
            for numbers in batches.iter().skip(number as usize).step_by(FILLERS as usize) {
                let began = clock.monotonic();
                last = Some(records.create(&client, numbers.clone()).await?);
                latencies.record(clock.monotonic() - began);
                bar.inc(u64::from(numbers.end - numbers.start));
            }
            Ok((latencies, last))
        }
    });
    let filled = filled.await?;
    let took = clock.monotonic() - began;
    bar.finish_and_clear();

    let mut latencies = Latencies::new()?;
    for (caller_latencies, _) in &filled {
        latencies.add(caller_latencies);
    }
    let last = filled.into_iter().filter_map(|(_, last)| last).max_by_key(|position| position.revision);

    let row = Measurement::new(format!("fill, {SECRETS_PER_CALL} secrets a call"), FILLERS, &latencies, None);
    let rate = f64::from(arguments.secrets) / took.as_secs_f64();
    let row = Measurement { count: u64::from(arguments.secrets), per_second: Some(rate), ..row };
    Ok((row.with_figure("s", took.as_secs_f64()), records, last.context("nothing was filled")?))
}

/// Starts a stopped node, and measures it when it is ready.
async fn measure_start(fleet: &mut Fleet, what: &str, name: &str, secrets: u32) -> Result<Measurement> {
    let took: Duration = fleet.start_node(name).await?;
    let mut latencies = Latencies::new()?;
    latencies.record(took);
    Ok(Footprint::measure(fleet, name)?.add_to(Measurement::new(what, 1, &latencies, None), secrets, None))
}

async fn count_snapshot_bytes(fleet: &Fleet) -> Result<f64> {
    let mut sum = 0.0;
    for name in fleet.leader_first().await? {
        sum += fleet.process(&name)?.metrics().await?.value(SNAPSHOT_BYTES_METRIC);
    }
    Ok(sum)
}

/// The memory and the disk that a node uses, in bytes.
struct Footprint {
    resident: u64,
    peak: u64,
    disk: u64,
}

impl Footprint {
    fn measure(fleet: &Fleet, name: &str) -> Result<Self> {
        let (resident, peak) = usage::memory(fleet.process(name)?.pid());
        Ok(Self { resident, peak, disk: disk_bytes(&fleet.data(name)) })
    }

    /// Adds these figures to a row. Given the footprint of an `empty` node, also adds the cost per secret.
    fn add_to(&self, row: Measurement, secrets: u32, empty: Option<&Self>) -> Measurement {
        let row = row
            .with_figure("MiB resident", self.resident as f64 / MIB)
            .with_figure("MiB at most", self.peak as f64 / MIB)
            .with_figure("MiB on disk", self.disk as f64 / MIB);

        let per_secret = |now: u64, before: u64| now.saturating_sub(before) as f64 / f64::from(secrets.max(1));
        match empty {
            None => row,
            Some(empty) => row
                .with_figure("B resident/secret", per_secret(self.resident, empty.resident))
                .with_figure("B on disk/secret", per_secret(self.disk, empty.disk)),
        }
    }
}

/// Lists the disk usage of each subdirectory of a node's data directory.
fn describe_dirs(data: &Path) -> Result<String> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(data)? {
        let entry = entry?;
        if entry.path().is_dir() {
            sizes.insert(entry.file_name().to_string_lossy().into_owned(), disk_bytes(&entry.path()) as f64 / MIB);
        }
    }

    let sizes = sizes.into_iter().filter(|(_, mib)| *mib >= 0.1).map(|(name, mib)| format!("{name} {mib:.1} MiB"));
    Ok(sizes.collect::<Vec<_>>().join(", "))
}
