//! The setup that all scenarios share: their sizes, and a populated cluster that is written to at a steady rate.

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::Result;
use launcher::EdgeTopology;
use runtime::RealClock;
use seams::Clock;
use types::Position;

use crate::{
    environment::Environment,
    fleet::Fleet,
    records::Records,
    report::{Measurement, median},
    usage::Usage,
};

/// The time that nodes get to finish earlier work before a measurement.
const SETTLE_TIME: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub(super) struct Sizes {
    pub(super) voters: u8,
    /// The number of relays in the `control` scenario. For comparison, the scenario also connects this many edges
    /// directly to the voters.
    pub(super) relays: usize,
    pub(super) edges_behind_relays: usize,
    /// The interval at which each edge behind a relay reports. Measurements last this long, so that they include the
    /// reports.
    pub(super) report_period: Duration,
    pub(super) receipts: u32,
    /// The number of replication streams in the `feeder` scenario. Each first replicates `caught_up_secrets` secrets.
    pub(super) streams: usize,
    pub(super) caught_up_secrets: u32,
    /// The duration of one round of a CPU time measurement.
    pub(super) round: Duration,
    pub(super) bootstrap_secrets: u32,
    /// The one-way latency from the control plane to each region.
    pub(super) delays_ms: &'static [u64],
    pub(super) edges_in_region: usize,
    /// How long each measurement of propagation to the regions lasts.
    pub(super) phase: Duration,
    pub(super) storm_relays: usize,
    pub(super) storm_edges: usize,
}

impl Sizes {
    pub(super) const FULL: Self = Self {
        voters: 3,
        relays: 10,
        edges_behind_relays: 1000,
        report_period: Duration::from_secs(30),
        receipts: 10,
        streams: 100,
        caught_up_secrets: 3000,
        round: Duration::from_secs(2),
        bootstrap_secrets: 100_000,
        delays_ms: &[170, 130, 90, 50, 20],
        edges_in_region: 5,
        phase: Duration::from_secs(15),
        storm_relays: 4,
        storm_edges: 200,
    };
    pub(super) const TINY: Self = Self {
        voters: 1,
        relays: 2,
        edges_behind_relays: 4,
        report_period: Duration::from_millis(300),
        receipts: 1,
        streams: 2,
        caught_up_secrets: 20,
        round: Duration::from_millis(200),
        bootstrap_secrets: 20,
        delays_ms: &[20],
        edges_in_region: 2,
        phase: Duration::from_secs(1),
        storm_relays: 1,
        storm_edges: 3,
    };
}

/// The settings of one run.
pub(super) struct Run<'a> {
    pub(super) environment: &'a Environment,
    pub(super) own: &'a Path,
    pub(super) beside: Option<&'a Path>,
    pub(super) sizes: Sizes,
    pub(super) secrets: u32,
    pub(super) value_bytes: u32,
}

impl Run<'_> {
    /// Starts voters of `program`, and creates this many secrets.
    pub(super) async fn start_cluster(&self, program: &Path, voters: u8, secrets: u32) -> Result<FilledCluster> {
        self.fill(Fleet::start(program, self.environment.dir(), voters).await?, secrets).await
    }

    pub(super) async fn fill(&self, fleet: Fleet, secrets: u32) -> Result<FilledCluster> {
        let bar = self.environment.bar("filling a cluster", u64::from(secrets));
        let operator = fleet.client(&fleet.leader_first().await?, 1)?;
        let records = Records::begin(operator, fleet.account().to_owned(), secrets, self.value_bytes).await?;
        records.fill(secrets, &bar).await?;
        Ok(FilledCluster { fleet, records, clock: self.environment.clock, secrets, changes: 0 })
    }

    /// Starts a relay for each list of control nodes. They are named by [`relay_name`]. Returns their addresses.
    pub(super) async fn add_relays(
        &self,
        fleet: &mut Fleet,
        upstreams: Vec<Vec<SocketAddr>>,
    ) -> Result<Vec<SocketAddr>> {
        let addresses = upstreams.iter().map(|_| fleet.claim_port()).collect::<Result<Vec<_>>>()?;
        let topologies = upstreams.into_iter().zip(&addresses).map(|(controls, address)| EdgeTopology {
            controls,
            listen: Some(*address),
            ..EdgeTopology::default()
        });
        let relays = topologies.enumerate().map(|(number, topology)| (relay_name(number), topology)).collect();

        fleet.add_edges(relays, &self.environment.bar("starting relays", addresses.len() as u64)).await?;
        Ok(addresses)
    }

    /// Returns the CPU microseconds that `pids` spend per change, as the median over all rounds.
    pub(super) async fn measure_rounds(&self, cluster: &mut FilledCluster, pids: &[u32], rate: u32) -> Result<f64> {
        let bar = self.environment.bar("writing", u64::from(self.environment.rounds));
        let mut rounds = Vec::new();
        for _ in 0..self.environment.rounds {
            rounds.push(cluster.measure_change(pids, rate, self.sizes.round).await?);
            bar.inc(1);
        }
        Ok(median(rounds))
    }
}

pub(super) struct FilledCluster {
    pub(super) fleet: Fleet,
    pub(super) records: Records,
    clock: RealClock,
    secrets: u32,
    changes: u32,
}

impl FilledCluster {
    /// Updates the next secret, round-robin, so that none accumulates many versions.
    pub(super) async fn change_secret(&mut self) -> Result<Position> {
        self.changes += 1;
        self.records.set(self.changes % self.secrets).await
    }

    /// Writes `rate` changes per second for `length`. Returns the CPU microseconds that `pids` spent per change.
    pub(super) async fn measure_change(&mut self, pids: &[u32], rate: u32, length: Duration) -> Result<f64> {
        let pause = Duration::from_secs(1) / rate;
        let changes = (length.div_duration_f64(pause).round() as u32).max(1);
        self.clock.sleep(SETTLE_TIME).await;

        let usage = Usage::read(pids);
        let began = self.clock.monotonic();
        for number in 1..=changes {
            self.change_secret().await?;
            self.clock.sleep((began + pause * number).saturating_sub(self.clock.monotonic())).await;
        }
        Ok(to_us(usage.spent_since()) / f64::from(changes))
    }

    /// Idles for `length`. Returns the CPU microseconds that `pids` spent per second.
    pub(super) async fn measure_idle(&self, pids: &[u32], length: Duration) -> f64 {
        self.clock.sleep(SETTLE_TIME).await;

        let usage = Usage::read(pids);
        let began = self.clock.monotonic();
        self.clock.sleep(length).await;
        to_us(usage.spent_since()) / (self.clock.monotonic() - began).as_secs_f64()
    }

    pub(super) async fn voter_pids(&self) -> Result<Vec<u32>> {
        self.fleet.pids(&self.fleet.leader_first().await?)
    }
}

pub(super) fn relay_name(number: usize) -> String {
    format!("relay-{}", number + 1)
}

pub(super) fn edge_name(number: usize) -> String {
    format!("edge-{}", number + 1)
}

/// Rotates the list so that it starts at index `first`. This spreads nodes over different preferred upstreams.
pub(super) fn rotate(addresses: &[SocketAddr], first: usize) -> Vec<SocketAddr> {
    addresses.iter().cycle().skip(first % addresses.len().max(1)).take(addresses.len()).copied().collect()
}

pub(super) fn to_us(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Creates a row with one figure. If the `--beside` binary was measured too, adds its figure and the ratio.
pub(super) fn compare(
    what: impl Into<String>,
    unit: &'static str,
    own: f64,
    beside: Option<f64>,
) -> Result<Measurement> {
    let row = Measurement::without_latencies(what)?.with_figure(unit, own);
    Ok(match beside {
        Some(beside) => row.with_figure("beside", beside).with_figure("ratio", own / beside),
        None => row,
    })
}
