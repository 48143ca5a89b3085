//! Runs `scripts/bench/nodes write`, which measures writes to one control node. Each write is durable before it is
//! acknowledged.
//!
//! The full path includes gRPC over TLS, sealing, one voter with fdatasync, and the response with the secret's new
//! metadata. The bare path proposes the same kind of command to a separate voter, without transport, request validation
//! or sealing.
//!
//! Each writer sequentially updates a secret of its own app. `entries/fsync` counts only the syncs of the Raft log.

use std::sync::Arc;

use anyhow::Result;
use client::Client;
use dev_cluster::cluster::Watchers;
use indicatif::ProgressBar;
use runtime::RealClock;
use seams::Clock;

use crate::{
    bare::BareVoter,
    disk::{self, FilePurpose},
    environment::{Environment, Span, Tally},
    grammar::BenchWrite,
    records::{Apps, Records},
    report::{Measurement, Report},
};

pub(crate) async fn run(environment: &Environment, arguments: &BenchWrite) -> Result<Report> {
    let max_writers = arguments.writers.iter().copied().max().unwrap_or(1);
    let edge_counts = arguments.edges.iter().map(u16::to_string).collect::<Vec<_>>().join(", then ");
    let mut report = environment.report([
        ("nodes", format!("1 voter, {edge_counts} edges, all in this process; the bare path uses a separate voter")),
        (
            "writers",
            "on dedicated threads in this process, over gRPC with TLS 1.3, by token; each writes to the store of its \
             own app, one write at a time"
                .to_owned(),
        ),
        ("values", format!("{} random bytes", arguments.value_bytes)),
        ("connections", format!("{}, or as many as there are writers", arguments.connections)),
        ("duration", format!("{:?} per measurement and round, after a warm-up", arguments.duration)),
    ])?;

    for &edges in &arguments.edges {
        let cluster = environment.cluster(edges, Watchers::default()).await?;
        let records = Records::populate(&cluster, 1, arguments.value_bytes, &ProgressBar::hidden()).await?;
        let apps = Apps::create(&records, max_writers).await?;

        let what = with_edges("write over TLS", edges);
        let measure = async |writers: u32| {
            let client =
                environment.callers().client(|| cluster.operator(writers.min(arguments.connections) as usize))?;
            let writer =
                |number, span| write_over_tls(client.clone(), apps.store_of(number).clone(), environment.clock, span);
            measure_span(environment, &what, arguments, writers, writer).await
        };
        report.rounds(&run_rounds(environment, arguments, "writing", measure).await?);
        environment.tear_down(cluster).await?;
    }

    let bare = BareVoter::start(environment, max_writers, arguments.value_bytes).await?;
    let writer = |number, span| write_bare(bare.clone(), number, environment.clock, span);
    let measure = async |writers| measure_span(environment, "bare: propose, apply", arguments, writers, writer).await;
    report.rounds(&run_rounds(environment, arguments, "writing to the log alone", measure).await?);
    bare.stop().await;
    Ok(report)
}

/// Calls `measure` with each number of writers in each round. Returns the rows of each round.
pub(crate) async fn run_rounds(
    environment: &Environment,
    arguments: &BenchWrite,
    title: &str,
    measure: impl AsyncFn(u32) -> Result<Vec<Measurement>>,
) -> Result<Vec<Vec<Measurement>>> {
    let bar = environment.bar(title, u64::from(environment.rounds) * arguments.writers.len() as u64);
    let mut rounds = vec![Vec::new(); environment.rounds as usize];
    for rows in &mut rounds {
        for &writers in &arguments.writers {
            rows.extend(measure(writers).await?);
            bar.inc(1);
        }
    }

    bar.finish_and_clear();
    Ok(rounds)
}

/// Runs all writers for one measurement window, and counts the fdatasyncs during it.
async fn measure_span<F>(
    environment: &Environment,
    what: &str,
    arguments: &BenchWrite,
    writers: u32,
    writer: impl Fn(u32, Span) -> F,
) -> Result<Vec<Measurement>>
where
    F: Future<Output = Result<Tally>> + Send + 'static,
{
    let started = environment.clock.monotonic();
    let span = Span::starting(started, arguments.duration);
    environment.disk.take()?;
    let tallies = environment.callers().tally(writers, |number| writer(number, span)).await?;
    let syncs = environment.disk.take()?;
    let elapsed = environment.clock.monotonic() - started;

    let raft_syncs =
        syncs.iter().find(|(what, _)| *what == FilePurpose::RaftLog).map_or(0, |(_, latencies)| latencies.count());
    let row = Measurement::new(what, writers, &tallies.latencies, Some(span.length()));
    let row = row
        .with_figure("entries/fsync", tallies.operations as f64 / raft_syncs.max(1) as f64)
        .with_figure("cpu us", tallies.cpu_us);

    let mut rows = vec![row];
    rows.extend(disk::rows(&syncs, elapsed).into_iter().map(|row| row.part_of(writers)));
    Ok(rows)
}

/// Adds the number of edges to the name of a measurement, if there are any.
pub(crate) fn with_edges(what: &str, edges: u16) -> String {
    if edges == 0 { what.to_owned() } else { format!("{what}, {edges} edges") }
}

pub(crate) async fn write_over_tls(client: Client, records: Records, clock: RealClock, span: Span) -> Result<Tally> {
    repeat_writes(clock, span, || async { records.set_through(&client, 0).await.map(drop) }).await
}

async fn write_bare(bare: Arc<BareVoter>, number: u32, clock: RealClock, span: Span) -> Result<Tally> {
    repeat_writes(clock, span, || bare.set(number)).await
}

/// Writes until the measurement window ends.
async fn repeat_writes<F: Future<Output = Result<()>>>(
    clock: RealClock,
    span: Span,
    write: impl Fn() -> F,
) -> Result<Tally> {
    let mut tally = Tally::new(span, clock)?;
    loop {
        let began = clock.monotonic();
        write().await?;
        if !tally.record(began) {
            return Ok(tally);
        }
    }
}
