//! Starts many empty edges at once behind relays, and measures how long they wait, and how much of it the control plane
//! feels.

use std::time::Duration;

use anyhow::{Context, Result};
use enrol::Layout;
use runtime::config::{self, EdgeConfig};
use seams::Clock;
use wire::v1;

use super::stage::{Run, edge_name, rotate, to_us};
use crate::{
    fleet::Fleet,
    launcher::Place,
    proxy::Proxy,
    report::{Latencies, Measurement, Report},
    usage::Usage,
};

/// The load of the control plane during some work.
struct Load {
    seconds: f64,
    processor_ms: f64,
    kib: f64,
}

pub(super) async fn measure(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let clock = run.environment.clock;
    let sizes = run.sizes;
    let mut stage = run.start_stage(run.own, sizes.voters, run.secrets).await?;
    let mut proxies = Vec::new();
    for voter in stage.fleet.voter_addresses() {
        proxies.push(Proxy::open(voter, Duration::ZERO).await?);
    }
    let voters: Vec<_> = proxies.iter().map(Proxy::address).collect();
    let relays = run
        .add_relays(&mut stage.fleet, (0..sizes.storm_relays).map(|number| rotate(&voters, number)).collect())
        .await?;
    let places = (0..sizes.storm_edges).map(|number| Place { relays: rotate(&relays, number), ..Place::default() });
    let edges = enrol_edges(run, &mut stage.fleet, places.collect()).await?;

    let pids = stage.voter_pids().await?;
    let bar = run.environment.bar("starting all edges at once", 2);
    let count_bytes = || proxies.iter().map(Proxy::bytes).sum::<u64>();
    let begin = || (Usage::read(&pids), count_bytes(), clock.monotonic());
    let end = |(usage, bytes, began): (Usage, u64, Duration)| Load {
        seconds: (clock.monotonic() - began).as_secs_f64(),
        processor_ms: to_us(usage.spent_since()) / 1000.0,
        kib: (count_bytes() - bytes) as f64 / 1024.0,
    };
    clock.sleep(sizes.round).await;
    let began = begin();
    clock.sleep(sizes.round * 2).await;
    let idle = end(began);
    bar.inc(1);
    let began = begin();
    let took = stage.fleet.start_nodes(&edges).await?;
    let storm = end(began);

    let mut latencies = Latencies::new()?;
    took.iter().for_each(|took| latencies.record(*took));
    let first = took.iter().min().context("there is no edge")?;
    let row = Measurement::new("storm: an empty edge to ready", edges.len() as u32, &latencies, None);
    report.rows.push(row.with_figure("s for the first", first.as_secs_f64()).with_figure("s for all", storm.seconds));
    for (what, storm_total, idle_total) in
        [("cpu ms", storm.processor_ms, idle.processor_ms), ("KiB", storm.kib, idle.kib)]
    {
        let busy = storm_total / storm.seconds;
        let calm = idle_total / idle.seconds;
        let row = Measurement::state(format!("storm: control plane, {what} a second"))?
            .with_figure("storm", busy)
            .with_figure("idle", calm);
        let extra = (busy - calm) * storm.seconds / edges.len() as f64;
        report.rows.push(row.with_figure("ratio", busy / calm).with_figure("more in all, for each edge", extra));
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

/// Gives edges their configurations and identities, but does not start them. Returns their names.
async fn enrol_edges(run: &Run<'_>, fleet: &mut Fleet, places: Vec<Place>) -> Result<Vec<String>> {
    let bar = run.environment.bar("joining", places.len() as u64);
    let entrance = fleet.open_entrance(v1::NodeRole::Edge, places.len() as u32).await?;
    let names: Vec<_> = (0..places.len()).map(edge_name).collect();
    for (name, place) in names.iter().zip(&places) {
        let config: EdgeConfig = config::load(&fleet.configure_edge(name, place, None, places.len())?)?;
        entrance.enrol_edge(&Layout::edge(&config), &config.node.name, &config.certificate_names()).await?;
        bar.inc(1);
    }
    Ok(names)
}
