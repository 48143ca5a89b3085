//! Measures the time from a commit until the change is readable at the last edge of several distant regions.
//!
//! Each region has two relays, which reach the voters through proxies that add latency. Its edges connect only to these
//! relays, without added latency. The edges of the `--beside` binary have no relays, and follow the voters through the
//! proxies. At each edge, a watch records when a change becomes readable, and a reader checks that reads are monotonic.
//!
//! The proxies lose nothing. Each scenario has 20 writes per second for 15 s.

use std::{convert::Infallible, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use client::Client;
use indicatif::ProgressBar;
use launcher::EdgeTopology;
use parking_lot::Mutex;
use runtime::RealClock;
use seams::Clock;
use tokio::task::JoinSet;
use types::Position;
use wire::v1;

use super::setup::{FilledCluster, Run, edge_name, relay_name, rotate};
use crate::{
    fleet::Fleet,
    proxy::Proxy,
    records::Records,
    report::{Latencies, Measurement, Report},
};

const RELAYS_IN_REGION: usize = 2;
/// The minimum time between writes. Each write also waits for the previous response.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a write to succeed, and again for it to become readable on all edges.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disruption {
    None,
    KillRelays,
    KillLeaders,
}

impl Disruption {
    const fn describe(self) -> &'static str {
        match self {
            Self::None => "calm",
            Self::KillRelays => "a relay is killed every 3 s",
            Self::KillLeaders => "the leader is killed every 5 s",
        }
    }
}

/// The times until changes were readable at the last edge.
struct Delays {
    from_commit: Latencies,
    from_sent: Latencies,
}

pub(super) async fn measure(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => measure_program(run, program, &[Disruption::None, Disruption::KillLeaders]).await?,
        None => Vec::new(),
    };

    let delays = run.sizes.delays_ms;
    let edges = run.sizes.delays_ms.len() * run.sizes.edges_in_region;
    let slowest_us = delays.iter().copied().max().unwrap_or(1) as f64 * 1000.0;
    let summarise = |what: String, latencies: &Latencies| Measurement::new(what, edges as u32, latencies, None);

    for (disruption, own) in
        measure_program(run, run.own, &[Disruption::None, Disruption::KillRelays, Disruption::KillLeaders]).await?
    {
        let row = summarise(format!("regions: {}", disruption.describe()), &own.from_commit);
        let p99_us = row.p99_us;
        report.rows.push(row.with_figure("ratio of p99 to the path", p99_us / slowest_us));
        report.rows.push(summarise("from sending the write".to_owned(), &own.from_sent).part_of(edges as u32));
        if let Some((_, beside)) = beside.iter().find(|(other, _)| *other == disruption) {
            let row = summarise("beside, without relays".to_owned(), &beside.from_commit).part_of(edges as u32);
            let ratio = p99_us / row.p99_us;
            report.rows.push(row.with_figure("ratio of p99", ratio));
        }
    }

    report.fact(
        "regions",
        format!(
            "from the write response until a watch on the last of {edges} edges has the value; all reads were \
             monotonic. Full nodes only: {} voters, and {RELAYS_IN_REGION} relays per region. Proxies delay each \
             direction by {delays:?} ms, without packet loss",
            run.sizes.voters
        ),
    );
    Ok(())
}

/// Builds the regions, and measures propagation during each disruption. The regions get relays only if one of the
/// disruptions targets relays.
async fn measure_program(
    run: &Run<'_>,
    program: &Path,
    disruptions: &[Disruption],
) -> Result<Vec<(Disruption, Delays)>> {
    let FilledCluster { mut fleet, mut records, .. } = run.start_cluster(program, run.sizes.voters, 1).await?;
    records.bind(1, 1, &ProgressBar::hidden()).await?;

    // Each region reaches each voter through a proxy that adds the region's latency.
    let mut proxies = Vec::new();
    let mut regions = Vec::new();
    for &delay in run.sizes.delays_ms {
        let first = proxies.len();
        for voter in fleet.voter_addresses() {
            proxies.push(Proxy::open(voter, Duration::from_millis(delay)).await?);
        }
        regions.push(proxies[first..].iter().map(Proxy::address).collect::<Vec<_>>());
    }

    let has_relays = disruptions.contains(&Disruption::KillRelays);
    if has_relays {
        let upstreams =
            (0..regions.len() * RELAYS_IN_REGION).map(|number| rotate(&regions[number / RELAYS_IN_REGION], number));
        let relays = run.add_relays(&mut fleet, upstreams.collect()).await?;
        regions = relays.chunks(RELAYS_IN_REGION).map(<[_]>::to_vec).collect();
    }

    let edges = regions.len() * run.sizes.edges_in_region;
    let topologies = (0..edges).map(|number| {
        let upstreams = rotate(&regions[number / run.sizes.edges_in_region], number);
        let topology = if has_relays {
            EdgeTopology { relays: upstreams, ..EdgeTopology::default() }
        } else {
            EdgeTopology { controls: upstreams, ..EdgeTopology::default() }
        };
        (edge_name(number), topology)
    });
    fleet.add_edges(topologies.collect(), &run.environment.bar("starting edges", edges as u64)).await?;

    let mut readers = Readers::start(&fleet, &records, edges, run.environment.clock)?;
    let bar = run.environment.bar("writing to regions", disruptions.len() as u64);
    let mut measured = Vec::new();
    for &disruption in disruptions {
        readers.wait_for(records.set(0).await?).await?;

        let deadline = run.environment.clock.monotonic() + run.sizes.phase;
        let (written, disrupted) = tokio::join!(
            write_until(run.environment.clock, &records, deadline),
            disrupt(run, &mut fleet, disruption, deadline)
        );
        disrupted?;
        measured.push((disruption, readers.measure(written?).await?));
        bar.inc(1);
    }
    Ok(measured)
}

struct Write {
    sent: Duration,
    /// When the write's response arrived. This stands in for the commit time, which is only one loopback trip earlier.
    acknowledged: Duration,
    position: Position,
}

async fn write_until(clock: RealClock, records: &Records, deadline: Duration) -> Result<Vec<Write>> {
    let mut writes = Vec::new();
    while writes.is_empty() || clock.monotonic() < deadline {
        let sent = clock.monotonic();
        // Retry until there is a leader again, so that the write's latency includes the whole election.
        let position = loop {
            match records.set(0).await {
                Ok(position) => break position,
                Err(error) if clock.monotonic() > sent + TIMEOUT => return Err(error),
                Err(_) => clock.sleep(WRITE_INTERVAL).await,
            }
        };

        writes.push(Write { sent, acknowledged: clock.monotonic(), position });
        clock.sleep((sent + WRITE_INTERVAL).saturating_sub(clock.monotonic())).await;
    }
    Ok(writes)
}

/// Periodically kills a node and restarts it soon after, until `deadline`.
async fn disrupt(run: &Run<'_>, fleet: &mut Fleet, disruption: Disruption, deadline: Duration) -> Result<()> {
    let interval = match disruption {
        Disruption::None => return Ok(()),
        Disruption::KillRelays => Duration::from_secs(3),
        Disruption::KillLeaders => Duration::from_secs(5),
    };
    let clock = run.environment.clock;
    let interval = interval.min(run.sizes.phase);
    let regions = run.sizes.delays_ms.len();

    let mut due = clock.monotonic() + interval / 5;
    for turn in 0.. {
        if due >= deadline {
            break;
        }
        clock.sleep(due.saturating_sub(clock.monotonic())).await;

        let victim = match disruption {
            Disruption::KillLeaders => fleet.leader_first().await?.swap_remove(0),
            _ => relay_name(turn % regions * RELAYS_IN_REGION),
        };
        fleet.kill_node(&victim)?;
        clock.sleep(interval / 2).await;
        fleet.start_node(&victim).await?;
        due += interval;
    }
    Ok(())
}

/// The positions that a watch has seen, each with its time.
type WatchHistory = Arc<Mutex<Vec<(Position, Duration)>>>;

/// Two background tasks per edge: one watches a secret, and one reads it repeatedly. They exit only on error.
struct Readers {
    clock: RealClock,
    seen: Vec<WatchHistory>,
    running: JoinSet<Result<Infallible>>,
}

impl Readers {
    fn start(fleet: &Fleet, records: &Records, edges: usize, clock: RealClock) -> Result<Self> {
        let mut readers = Self { clock, seen: Vec::new(), running: JoinSet::new() };
        for number in 0..edges {
            let client = dev_cluster::cluster::consumer(&fleet.socket(&edge_name(number)), 1)?;
            let seen = WatchHistory::default();
            readers.running.spawn(watch_edge(client.clone(), records.request(0), clock, seen.clone()));
            readers.running.spawn(read_edge(client, records.request(0), clock));
            readers.seen.push(seen);
        }
        Ok(readers)
    }

    /// Waits until every watch has seen `position`. Returns when the last one saw it.
    async fn wait_for(&mut self, position: Position) -> Result<Duration> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        loop {
            if let Some(exited) = self.running.try_join_next() {
                let Err(error) = exited?;
                return Err(error);
            }

            let times = self.seen.iter().map(|seen| {
                let seen = seen.lock();
                seen.get(seen.partition_point(|(seen, _)| *seen < position)).map(|(_, time)| *time)
            });
            if let Some(times) = times.collect::<Option<Vec<_>>>() {
                return times.into_iter().max().context("there is no edge");
            }

            ensure!(self.clock.monotonic() < deadline, "{position} did not become readable at every edge");
            self.clock.sleep(READ_INTERVAL).await;
        }
    }

    async fn measure(&mut self, writes: Vec<Write>) -> Result<Delays> {
        let mut delays = Delays { from_commit: Latencies::new()?, from_sent: Latencies::new()? };
        for Write { sent, acknowledged, position } in writes {
            let readable = self.wait_for(position).await?;
            delays.from_commit.record(readable.saturating_sub(acknowledged));
            delays.from_sent.record(readable.saturating_sub(sent));
        }
        Ok(delays)
    }
}

async fn watch_edge(
    client: Client,
    request: v1::GetRequest,
    clock: RealClock,
    seen: WatchHistory,
) -> Result<Infallible> {
    let mut watch = client.watch(request);
    let mut last = Position::default();
    loop {
        let found = watch.next().await?.map_err(|error| anyhow!("an edge rejected a watch: {error}"))?;
        last = check_order(last, &found)?;
        seen.lock().push((last, clock.monotonic()));
    }
}

async fn read_edge(client: Client, request: v1::GetRequest, clock: RealClock) -> Result<Infallible> {
    let mut last = Position::default();
    loop {
        last = check_order(last, &client.get(request.clone()).await.context("an edge rejected a lookup")?)?;
        clock.sleep(READ_INTERVAL).await;
    }
}

/// Returns the position of a response. Fails if it is older than `last`.
fn check_order(last: Position, found: &v1::Found) -> Result<Position> {
    match found.position.map(Position::from) {
        Some(position) if position >= last => Ok(position),
        Some(position) => bail!("a reader at {} went back from {last} to {position}", found.edge),
        None => bail!("a response has no position"),
    }
}
