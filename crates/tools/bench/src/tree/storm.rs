//! Starts many empty edges at once behind relays, and measures their time to readiness and the load on the control
//! plane.

use std::time::Duration;

use anyhow::{Context, Result};
use enrol::Layout;
use launcher::EdgeTopology;
use runtime::{
    RealClock,
    config::{self, EdgeConfig},
};
use seams::Clock;
use wire::v1;

use super::setup::{Run, edge_name, rotate, to_us};
use crate::{
    fleet::Fleet,
    proxy::Proxy,
    report::{Latencies, Measurement, Report},
    usage::Usage,
};

/// The resources that the control plane used during a measurement.
struct Load {
    seconds: f64,
    cpu_ms: f64,
    kib: f64,
}

/// Measures the [`Load`] between its start and finish.
struct LoadMeter<'a> {
    proxies: &'a [Proxy],
    clock: RealClock,
    usage: Usage,
    bytes: u64,
    began: Duration,
}

impl<'a> LoadMeter<'a> {
    fn start(pids: &[u32], proxies: &'a [Proxy], clock: RealClock) -> Self {
        Self { proxies, clock, usage: Usage::read(pids), bytes: count_bytes(proxies), began: clock.monotonic() }
    }

    fn finish(self) -> Load {
        Load {
            seconds: (self.clock.monotonic() - self.began).as_secs_f64(),
            cpu_ms: to_us(self.usage.spent_since()) / 1000.0,
            kib: (count_bytes(self.proxies) - self.bytes) as f64 / 1024.0,
        }
    }
}

fn count_bytes(proxies: &[Proxy]) -> u64 {
    proxies.iter().map(Proxy::bytes).sum()
}

pub(super) async fn measure(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let clock = run.environment.clock;
    let sizes = run.sizes;
    let mut cluster = run.start_cluster(run.own, sizes.voters, run.secrets).await?;

    // The proxies count the bytes between relays and voters.
    let mut proxies = Vec::new();
    for voter in cluster.fleet.voter_addresses() {
        proxies.push(Proxy::open(voter, Duration::ZERO).await?);
    }

    let voters: Vec<_> = proxies.iter().map(Proxy::address).collect();
    let relays = run
        .add_relays(&mut cluster.fleet, (0..sizes.storm_relays).map(|number| rotate(&voters, number)).collect())
        .await?;
    let topologies = (0..sizes.storm_edges)
        .map(|number| EdgeTopology { relays: rotate(&relays, number), ..EdgeTopology::default() });
    let edges = enrol_edges(run, &mut cluster.fleet, topologies.collect()).await?;

    let pids = cluster.voter_pids().await?;
    let bar = run.environment.bar("starting all edges at once", 2);
    clock.sleep(sizes.round).await;

    let meter = LoadMeter::start(&pids, &proxies, clock);
    clock.sleep(sizes.round * 2).await;
    let idle = meter.finish();
    bar.inc(1);

    let meter = LoadMeter::start(&pids, &proxies, clock);
    let took = cluster.fleet.start_nodes(&edges).await?;
    let storm = meter.finish();

    let mut latencies = Latencies::new()?;
    for &latency in &took {
        latencies.record(latency);
    }
    let first = took.iter().min().context("there is no edge")?;
    let row = Measurement::new("storm: an empty edge to ready", edges.len() as u32, &latencies, None);
    report.rows.push(row.with_figure("s for the first", first.as_secs_f64()).with_figure("s for all", storm.seconds));

    for (what, storm_total, idle_total) in [("cpu ms", storm.cpu_ms, idle.cpu_ms), ("KiB", storm.kib, idle.kib)] {
        let busy = storm_total / storm.seconds;
        let baseline = idle_total / idle.seconds;
        let row = Measurement::without_latencies(format!("storm: control plane, {what} a second"))?
            .with_figure("storm", busy)
            .with_figure("idle", baseline);
        let extra = (busy - baseline) * storm.seconds / edges.len() as f64;
        report.rows.push(row.with_figure("ratio", busy / baseline).with_figure("more in all, for each edge", extra));
    }

    report.fact(
        "storm",
        format!(
            "{} full edges, already enrolled, receive {} secrets from {} relays. They run at low priority, \
             because real edges would not compete with relays and voters for CPU. Bytes are measured between the \
             relays and the {} voters",
            sizes.storm_edges, run.secrets, sizes.storm_relays, sizes.voters
        ),
    );
    Ok(())
}

/// Configures and enrols edges without starting them. Returns their names.
async fn enrol_edges(run: &Run<'_>, fleet: &mut Fleet, topologies: Vec<EdgeTopology>) -> Result<Vec<String>> {
    let bar = run.environment.bar("joining", topologies.len() as u64);
    let join_endpoint = fleet.open_join_endpoint(v1::NodeRole::Edge, topologies.len() as u32).await?;

    let names: Vec<_> = (0..topologies.len()).map(edge_name).collect();
    for (name, topology) in names.iter().zip(&topologies) {
        let config: EdgeConfig = config::load(&fleet.configure_edge(name, topology, None, topologies.len())?)?;
        join_endpoint.enrol_edge(&Layout::edge(&config), &config.node.name, &config.certificate_names()).await?;
        bar.inc(1);
    }
    Ok(names)
}
