//! Runs `scripts/bench/nodes propagate`, which measures how long a write takes to reach every edge.
//!
//! The edges run in this process, each with its own connection, log and table. They share the cores and the disk, which
//! real edges do not. The times are taken where things happen: at the control node when a change is committed and
//! applied, and at each edge when the change is verified in memory and when it is readable. A readable change is
//! already durable at the edge.
//!
//! A row for *each edge* has one sample for each write and edge. A row for the *last edge* has the slowest edge of each
//! write. *Sent to receipt* is the cost of `--wait`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::Client;
use dev_cluster::cluster::Watchers;
use seams::Clock;

use crate::{
    disk,
    environment::Environment,
    grammar::BenchPropagate,
    machine,
    milestones::{Milestone, Milestones},
    records::Records,
    report::{Latencies, Measurement, Report},
};

/// Unmeasured writes that warm up connections, caches and files.
const WARM_UP_WRITES: u32 = 20;
/// The limit on concurrent writes at a fixed rate.
const MAX_IN_FLIGHT: usize = 256;
/// The number of writes at the end of each round for which the client waits until every edge has the value.
const RECEIPTS: u32 = 20;
/// A write must be live at every edge within this time.
const LIVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(environment: &Environment, arguments: &BenchPropagate) -> Result<Report> {
    let pace = arguments.rate.map_or_else(
        || "sequential: each is sent once the previous one is readable on every edge".to_owned(),
        |rate| format!("{rate} per second, without waiting for earlier writes"),
    );
    let mut report = environment.report([
        ("nodes", "1 voter and the edges, all in this process; replication over TLS 1.3".to_owned()),
        ("records", format!("{} secrets of {} bytes", arguments.secrets, arguments.value_bytes)),
        ("writes", format!("{} per round; {pace}", arguments.writes)),
        ("receipts", format!("{RECEIPTS} per round, sequential; their CPU time is not counted")),
        ("readable", "the edge's new root is published; by then the change is durable in the edge's log".to_owned()),
    ])?;

    for &edges in &arguments.edges {
        measure_cluster(environment, arguments, edges, &mut report)
            .await
            .with_context(|| format!("with {edges} edges"))?;
    }
    Ok(report)
}

/// When a write was sent and acknowledged, and its index among the measured changes.
struct Write {
    sent: Duration,
    acknowledged: Duration,
    number: u64,
}

async fn measure_cluster(
    environment: &Environment,
    arguments: &BenchPropagate,
    edges: u16,
    report: &mut Report,
) -> Result<()> {
    let changes = (environment.rounds * (arguments.writes + RECEIPTS) + WARM_UP_WRITES) as usize;
    let milestones = Milestones::new(environment.clock, edges, changes);

    let before = crate::usage::memory(std::process::id()).0;
    let watchers = Watchers { control: Some(milestones.control()), edges: milestones.edges(), ..Watchers::default() };
    let cluster = environment.cluster(edges, watchers).await?;

    let bar = environment.bar("creating records", u64::from(arguments.secrets));
    let records = Records::populate(&cluster, arguments.secrets, arguments.value_bytes, &bar).await?;
    records.wait_live(cluster.position()?).await?;
    bar.finish_and_clear();
    let resident = crate::usage::memory(std::process::id()).0.saturating_sub(before);

    let client = environment.callers().client(|| cluster.operator(1))?;
    milestones.begin(cluster.position()?);
    let bar = environment.bar(format!("writing, {edges} edges"), changes as u64);
    let writer =
        Writer { environment, records: &records, client: &client, milestones: &milestones, secrets: arguments.secrets };
    writer.write_sequentially(0..WARM_UP_WRITES).await?;
    bar.inc(u64::from(WARM_UP_WRITES));

    let mut measured = Vec::new();
    let mut cpu = Duration::ZERO;
    for round in 0..environment.rounds {
        let from = WARM_UP_WRITES + round * (arguments.writes + RECEIPTS);
        let numbers = from..from + arguments.writes;
        let receipts = numbers.end..numbers.end + RECEIPTS;

        // Discard the syncs that were counted before this round.
        environment.disk.take()?;
        let started = environment.clock.monotonic();
        let cpu_before = machine::cpu_time();
        let writes = match arguments.rate {
            None => writer.write_sequentially(numbers).await?,
            Some(rate) => writer.write_at_rate(numbers, rate).await?,
        };
        cpu += machine::cpu_time() - cpu_before;
        let elapsed = environment.clock.monotonic() - started;

        let syncs = disk::rows(&environment.disk.take()?, elapsed);
        let mut rows = summarise_round(edges, &writes, &milestones)?;
        rows.push(Measurement::new(
            "sent to receipt: live on every edge",
            u32::from(edges),
            &writer.measure_receipts(receipts).await?,
            None,
        ));
        rows.extend(syncs.into_iter().map(|row| row.part_of(u32::from(edges))));
        measured.push(rows);
        bar.inc(u64::from(arguments.writes + RECEIPTS));
    }
    bar.finish_and_clear();

    report.rounds(&measured);
    let per_write = cpu.as_secs_f64() * 1e6 / f64::from(environment.rounds * arguments.writes);
    report.fact(
        format!("{edges} edges"),
        format!(
            "{:.1} MiB of memory for all nodes; {per_write:.0} us of CPU time per write, for all nodes and the \
             writer combined",
            resident as f64 / f64::from(1 << 20)
        ),
    );
    environment.tear_down(cluster).await
}

struct Writer<'a> {
    environment: &'a Environment,
    records: &'a Records,
    client: &'a Client,
    milestones: &'a std::sync::Arc<Milestones>,
    secrets: u32,
}

impl Writer<'_> {
    /// Sends each write only after the one before is readable at every edge.
    async fn write_sequentially(&self, numbers: std::ops::Range<u32>) -> Result<Vec<Write>> {
        let mut writes = Vec::new();
        for number in numbers {
            let write = self
                .environment
                .callers()
                .run(1, |_| self.write(number))
                .await?
                .pop()
                .context("the writer reported no result")?;
            self.milestones.wait_readable_everywhere(write.number).await?;
            writes.push(write);
        }
        Ok(writes)
    }

    /// Sends writes on a fixed schedule, without waiting for earlier ones to propagate.
    async fn write_at_rate(&self, numbers: std::ops::Range<u32>, rate: u32) -> Result<Vec<Write>> {
        let clock = self.environment.clock;
        let started = self.environment.clock.monotonic();
        let permits = std::sync::Arc::new(tokio::sync::Semaphore::new(MAX_IN_FLIGHT));
        let first = numbers.start;

        let writes = self.environment.callers().run(numbers.end - first, |offset| {
            let due = started + Duration::from_secs(1) * offset / rate;
            let write = self.write(first + offset);
            let permits = permits.clone();
            async move {
                clock.sleep(due.saturating_sub(clock.monotonic())).await;
                let _permit = permits.acquire().await?;
                write.await
            }
        });
        let writes = writes.await?;

        for write in &writes {
            self.milestones.wait_readable_everywhere(write.number).await?;
        }
        Ok(writes)
    }

    /// Measures the time to write a value and wait until every edge has it. Like `--wait`, this takes two calls.
    async fn measure_receipts(&self, numbers: std::ops::Range<u32>) -> Result<Latencies> {
        let mut latencies = Latencies::new()?;
        for number in numbers {
            let secret = number % self.secrets;
            let waited = self.environment.callers().run(1, |_| {
                let records = self.records.clone();
                let client = self.client.clone();
                let clock = self.environment.clock;
                async move {
                    let sent = clock.monotonic();
                    let position = records.set_through(&client, secret).await?;
                    let live =
                        client.wait_live(position, LIVE_TIMEOUT).await.context("waiting for a receipt failed")?;
                    ensure!(live.edges_live == live.edges_known, "a write did not reach every edge in time");
                    Ok(clock.monotonic() - sent)
                }
            });
            for took in waited.await? {
                latencies.record(took);
            }
        }
        Ok(latencies)
    }

    fn write(&self, number: u32) -> impl Future<Output = Result<Write>> + Send + 'static {
        let records = self.records.clone();
        let client = self.client.clone();
        let milestones = self.milestones.clone();
        let clock = self.environment.clock;
        let secret = number % self.secrets;

        async move {
            let sent = clock.monotonic();
            let position = records.set_through(&client, secret).await?;
            let acknowledged = clock.monotonic();
            let number = milestones.number(position).context("a write before the measurement")?;
            Ok(Write { sent, acknowledged, number })
        }
    }
}

fn summarise_round(edges: u16, writes: &[Write], milestones: &Milestones) -> Result<Vec<Measurement>> {
    let mut acknowledged = Latencies::new()?;
    let mut committed = Latencies::new()?;
    let mut each_edge = [Latencies::new()?, Latencies::new()?];
    let mut last_edge = [Latencies::new()?, Latencies::new()?];
    let mut from_sent = Latencies::new()?;

    for write in writes {
        let number = write.number as usize;
        let applied = milestones.applied(number)?;
        acknowledged.record(write.acknowledged - write.sent);
        committed.record(applied.saturating_sub(write.sent));

        for milestone in Milestone::ALL {
            let reached = milestones.reached(milestone, number)?;
            for time in &reached {
                each_edge[milestone as usize].record(time.saturating_sub(applied));
            }

            let latest = reached.into_iter().max().context("there is no edge")?;
            last_edge[milestone as usize].record(latest.saturating_sub(applied));
            if milestone == Milestone::Readable {
                from_sent.record(latest.saturating_sub(write.sent));
            }
        }
    }
    ensure!(acknowledged.count() == writes.len() as u64, "writes were lost");

    let row = |what: &str, latencies: &Latencies| Measurement::new(what, u32::from(edges), latencies, None);
    Ok(vec![
        row("write: sent to answered", &acknowledged),
        row("write: sent to committed", &committed),
        row("committed to verified, each edge", &each_edge[Milestone::Verified as usize]),
        row("committed to readable, each edge", &each_edge[Milestone::Readable as usize]),
        row("committed to readable, last edge", &last_edge[Milestone::Readable as usize]),
        row("sent to readable, last edge", &from_sent),
    ])
}
