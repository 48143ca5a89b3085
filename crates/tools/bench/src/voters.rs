//! Runs `scripts/bench/nodes write --voters N`, which measures writes to a cluster of separate processes. Each write
//! is durable on a quorum before it is acknowledged.
//!
//! The writers run in this process. The nodes' figures come from their metrics, and their CPU time from the OS.
//!
//! `leader commit us` is the mean time from propose to applied. The fsync columns count only the Raft log, except for
//! `all fsyncs/write`. The voters share one disk, so three of them sync it three times for each group, where real
//! voters would each sync their own once.

use std::time::Duration;

use anyhow::{Context, Result};
use seams::Clock;

use crate::{
    environment::{Environment, Span},
    fleet::Fleet,
    grammar::BenchWrite,
    records::{Apps, Records},
    report::{Measurement, Report},
    usage::coarse_cpu_time,
    write::{run_rounds, with_edges, write_over_tls},
};

/// Create the records over this many connections.
const CONNECTIONS: usize = 4;

pub(crate) async fn run(environment: &Environment, arguments: &BenchWrite, voters: u8) -> Result<Report> {
    let max_writers = arguments.writers.iter().copied().max().unwrap_or(1);
    let edge_counts = arguments.edges.iter().map(u16::to_string).collect::<Vec<_>>().join(", then ");
    let target = if arguments.spread { "all voters evenly" } else { "the leader" };
    let mut report = environment.report([
        (
            "nodes",
            format!(
                "{voters} voters and {edge_counts} edges, each a process with its own data directory, sharing this \
                 machine and one disk"
            ),
        ),
        ("links", "gRPC with mTLS (TLS 1.3) over loopback; every edge replicates from the first voter".to_owned()),
        (
            "writers",
            format!(
                "in this process, over gRPC with TLS 1.3, by token, to {target}; each writes to the store of its \
                 own app, one write at a time"
            ),
        ),
        ("values", format!("{} random bytes", arguments.value_bytes)),
        (
            "connections",
            format!("{} to each node that is written to, or as many as there are writers", arguments.connections),
        ),
        ("duration", format!("{:?} per measurement and round, after a warm-up", arguments.duration)),
    ])?;

    let mut fleet = environment.fleet(voters).await?;
    let operator = fleet.client(&fleet.leader_first().await?, CONNECTIONS)?;
    let records = Records::begin(operator, fleet.account().to_owned(), 1, arguments.value_bytes).await?;
    let apps = Apps::create(&records, max_writers).await?;

    let mut edges = arguments.edges.clone();
    edges.sort_unstable();
    edges.dedup();
    for edges in edges {
        fleet.grow_edges(edges, &environment.bar("starting edges", u64::from(edges))).await?;
        let what = with_edges("write", edges);
        let measure =
            async |writers| Ok(vec![measure_span(environment, &fleet, &apps, arguments, &what, writers).await?]);
        report.rounds(&run_rounds(environment, arguments, &format!("writing, {edges} edges"), measure).await?);
    }
    Ok(report)
}

/// Runs all writers for one measurement window, and records the voters' syncs, commits and CPU time.
async fn measure_span(
    environment: &Environment,
    fleet: &Fleet,
    apps: &Apps,
    arguments: &BenchWrite,
    what: &str,
    writers: u32,
) -> Result<Measurement> {
    let voters = fleet.leader_first().await?;
    let targets = if arguments.spread { voters.as_slice() } else { &voters[..1] };
    let connections = writers.min(arguments.connections) as usize;
    let clients = targets
        .iter()
        .map(|name| environment.callers().client(|| fleet.client(std::slice::from_ref(name), connections)));
    let clients = clients.collect::<Result<Vec<_>>>()?;

    let before = Counts::read_all(fleet, &voters).await?;
    let span = Span::starting(environment.clock.monotonic(), arguments.duration);
    let tally = environment.callers().tally(writers, |number| {
        let client = clients[number as usize % clients.len()].clone();
        write_over_tls(client, apps.store_of(number).clone(), environment.clock, span)
    });
    let tallies = tally.await?;

    let deltas: Vec<Counts> = Counts::read_all(fleet, &voters)
        .await?
        .into_iter()
        .zip(before)
        .map(|(after, before)| after.since(&before))
        .collect();

    let (leader, followers) = deltas.split_first().context("there is no voter")?;
    let writes = tallies.operations.max(1) as f64;
    let mean = |figure: fn(&Counts) -> f64| followers.iter().map(figure).sum::<f64>() / followers.len().max(1) as f64;
    let row = Measurement::new(what, writers, &tallies.latencies, Some(span.length()))
        .with_figure("leader commit us", leader.commit_seconds / leader.commits.max(1.0) * 1e6)
        .with_figure("entries/fsync", writes / leader.raft_syncs.max(1.0))
        .with_figure("leader fsyncs/write", leader.raft_syncs / writes)
        .with_figure("all fsyncs/write", deltas.iter().map(|counts| counts.syncs).sum::<f64>() / writes)
        .with_figure("leader cpu us", leader.cpu.as_secs_f64() * 1e6 / writes);

    Ok(match followers {
        [] => row,
        _ => row
            .with_figure("follower fsyncs/write", mean(|counts| counts.raft_syncs) / writes)
            .with_figure("follower cpu us", mean(|counts| counts.cpu.as_secs_f64()) * 1e6 / writes),
    })
}

/// The counters of a voter since it started.
struct Counts {
    /// The number of fdatasyncs of the voter's Raft log.
    raft_syncs: f64,
    /// The number of fdatasyncs of all the voter's files, including the audit log and progress markers.
    syncs: f64,
    /// The number of commands that the voter proposed. `commit_seconds` is their total time from proposal to apply.
    commits: f64,
    commit_seconds: f64,
    cpu: Duration,
}

impl Counts {
    async fn read_all(fleet: &Fleet, voters: &[String]) -> Result<Vec<Self>> {
        let mut counts = Vec::with_capacity(voters.len());
        for name in voters {
            let process = fleet.process(name)?;
            let metrics = process.metrics().await?;
            counts.push(Self {
                raft_syncs: metrics.value("log_groups_total{log=\"raft\"}"),
                syncs: metrics.value("disk_syncs_total"),
                commits: metrics.value("consensus_commit_seconds_count"),
                commit_seconds: metrics.value("consensus_commit_seconds_sum"),
                cpu: coarse_cpu_time(&[process.pid()]),
            });
        }
        Ok(counts)
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            raft_syncs: self.raft_syncs - before.raft_syncs,
            syncs: self.syncs - before.syncs,
            commits: self.commits - before.commits,
            commit_seconds: self.commit_seconds - before.commit_seconds,
            cpu: self.cpu.saturating_sub(before.cpu),
        }
    }
}
