//! Measures the processor time that a change costs the control plane, a node that feeds others, and an edge.

use std::{path::Path, time::Duration};

use anyhow::Result;
use seams::Clock;

use super::{
    light::{Followers, Identities, Upstream},
    stage::{Run, Stage, compare, edge_name, relay_name, rotate, to_us},
};
use crate::{
    report::{Latencies, Measurement, Report},
    usage::{self, Usage},
};

/// The row `control` makes this many changes a second. More would fill two cores with the 1,000 followers and their
/// relays.
const CONTROL_RATE: u32 = 10;
/// The other rows make this many. Each change is then alone, and no node can batch it with the next.
const LONE_RATE: u32 = 20;
/// A control node keeps its questions this far apart for each edge. Without the same pause, a receipt would wait for
/// the one before.
const RECEIPT_PAUSE_PER_EDGE: Duration = Duration::from_micros(200);
/// The cost of a report of readers is the mean of this many.
const READER_REPORTS: usize = 200;
/// A node gets this long to return memory after its streams have caught up.
const MEMORY_SETTLES: Duration = Duration::from_secs(1);

/// The costs at the control plane, in microseconds of all voters together.
struct ControlCost {
    change: f64,
    change_with_receipt: f64,
    receipts: Latencies,
}

pub(super) async fn measure_control(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let relays = run.sizes.relays;
    let edges = run.sizes.edges_behind_relays;
    let beside = match run.beside {
        Some(program) => Some(measure_direct_edges(run, program).await?.2),
        None => None,
    };
    let (mut stage, mut identities, direct) = measure_direct_edges(run, run.own).await?;
    let pids = stage.voter_pids().await?;
    let usage = Usage::read(&pids);
    identities.grow(run, &stage.fleet, edges).await?;
    let join_us = to_us(usage.spent_since()) / (edges - relays) as f64;
    let voters = stage.fleet.voter_addresses();
    let addresses =
        run.add_relays(&mut stage.fleet, (0..relays).map(|number| rotate(&voters, number)).collect()).await?;
    // Only the first follower fetches the state. The others begin where it stands, because 1,000 copies would take long
    // and show nothing.
    let mut followers = Followers::new(run.environment.clock);
    for (number, identity) in identities.iter().enumerate() {
        followers.add(identity, Upstream::Relay(addresses[number % relays]), followers.first_position())?;
        if number == 0 {
            followers.wait_for(stage.change_secret().await?).await?;
        }
    }
    let tree = measure_voters(run, &mut stage, &followers, run.sizes.report_period).await?;
    let usage = Usage::read(&pids);
    let calls = edges.min(READER_REPORTS);
    for (identity, relay) in identities.iter().zip(addresses.iter().cycle()).take(calls) {
        identity.report_readers(*relay).await?;
    }
    let readers_us = to_us(usage.spent_since()) / calls as f64;

    let few = format!("{relays} direct edges");
    let many = format!("{edges} edges behind {relays} relays");
    let receipt = |what: &str, cost: &ControlCost| {
        Measurement::new(format!("control: a change with its receipt, {what}"), 1, &cost.receipts, None)
            .with_figure("cpu us", cost.change_with_receipt)
    };
    report.rows.extend([
        compare(format!("control: a change, {few}"), "cpu us", direct.change, beside.as_ref().map(|cost| cost.change))?,
        compare(format!("control: a change, {many}"), "cpu us", tree.change, None)?
            .with_figure("ratio to direct", tree.change / direct.change),
        receipt(&few, &direct),
        receipt(&many, &tree),
        compare("control: an edge joins", "cpu us", join_us, None)?,
        compare("control: an edge connects to report its readers", "cpu us", readers_us, None)?,
    ]);
    report.fact(
        "control",
        format!(
            "total for {} voters at {CONTROL_RATE} changes per second; measured behind relays for {:?} to include \
             a report from each edge. Voters and relays are full nodes. The edges are light followers in this \
             process: real identities, sockets, TLS and signed reports, but no verification, disk or readers",
            run.sizes.voters, run.sizes.report_period
        ),
    );
    Ok(())
}

async fn measure_direct_edges(run: &Run<'_>, program: &Path) -> Result<(Stage, Identities, ControlCost)> {
    let mut stage = run.start_stage(program, run.sizes.voters, run.secrets).await?;
    let mut identities = Identities::default();
    identities.grow(run, &stage.fleet, run.sizes.relays).await?;
    let voters = stage.fleet.voter_addresses();
    let mut followers = Followers::new(run.environment.clock);
    for (identity, voter) in identities.iter().zip(voters.iter().cycle()) {
        followers.add(identity, Upstream::Control(*voter), None)?;
    }
    let cost = measure_voters(run, &mut stage, &followers, run.sizes.report_period / 3).await?;
    Ok((stage, identities, cost))
}

async fn measure_voters(
    run: &Run<'_>,
    stage: &mut Stage,
    followers: &Followers,
    length: Duration,
) -> Result<ControlCost> {
    let clock = run.environment.clock;
    let bar = run.environment.bar("writing", 2);
    // A question about the cluster's status can make all edges report, so it comes before the receipt that ends the
    // preparation.
    let pids = stage.voter_pids().await?;
    let first = stage.change_secret().await?;
    followers.wait_for(first).await?;
    followers.wait_for_receipt(&stage.records, first).await?;
    let streams = followers.streams();
    let change = stage.measure_change(&pids, CONTROL_RATE, length).await?;
    bar.inc(1);
    let usage = Usage::read(&pids);
    let mut receipts = Latencies::new()?;
    for _ in 0..run.sizes.receipts {
        let sent = clock.monotonic();
        let position = stage.change_secret().await?;
        followers.wait_for_receipt(&stage.records, position).await?;
        receipts.record(clock.monotonic() - sent);
        clock.sleep((RECEIPT_PAUSE_PER_EDGE * followers.count()).max(Duration::from_secs(1) / CONTROL_RATE)).await;
    }
    let change_with_receipt = to_us(usage.spent_since()) / f64::from(run.sizes.receipts);
    followers.check_unbroken(streams)?;
    Ok(ControlCost { change, change_with_receipt, receipts })
}

/// The costs of one stream at the node that feeds it.
struct StreamCost {
    change_us: f64,
    /// The node spends this on a change if it has no streams.
    alone_us: f64,
    memory_kib: f64,
}

pub(super) async fn measure_feeders(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => Some(measure_control_feeder(run, program).await?.2),
        None => None,
    };
    let (mut stage, identities, control) = measure_control_feeder(run, run.own).await?;
    let voters = stage.fleet.voter_addresses();
    let address = run.add_relays(&mut stage.fleet, vec![voters]).await?[0];
    let pid = stage.fleet.process(&relay_name(0))?.pid();
    let relay = measure_streams(run, &mut stage, &identities, Upstream::Relay(address), pid).await?;
    for (node, cost) in [("control node", control), ("relay", relay)] {
        let time = beside.as_ref().map(|cost| cost.change_us);
        let memory = beside.as_ref().map(|cost| cost.memory_kib);
        let row = compare(format!("feeder: {node}, for each edge and change"), "cpu us", cost.change_us, time)?;
        report.rows.push(row.with_figure("cpu us without edges", cost.alone_us));
        report.rows.push(compare(format!("feeder: {node}, memory of a stream"), "KiB", cost.memory_kib, memory)?);
    }
    report.fact(
        "feeder",
        format!(
            "a node with {} streams minus a node with none, at {LONE_RATE} changes per second; memory after each \
             has synced {} secrets. The node is a full node, and the edges are light followers. The baseline for \
             both is the other binary's control node",
            run.sizes.streams, run.sizes.caught_up_secrets
        ),
    );
    Ok(())
}

async fn measure_control_feeder(run: &Run<'_>, program: &Path) -> Result<(Stage, Identities, StreamCost)> {
    let mut stage = run.start_stage(program, 1, run.sizes.caught_up_secrets).await?;
    let mut identities = Identities::default();
    identities.grow(run, &stage.fleet, run.sizes.streams).await?;
    let address = stage.fleet.voter_addresses()[0];
    let pid = stage.voter_pids().await?[0];
    let cost = measure_streams(run, &mut stage, &identities, Upstream::Control(address), pid).await?;
    Ok((stage, identities, cost))
}

async fn measure_streams(
    run: &Run<'_>,
    stage: &mut Stage,
    identities: &Identities,
    feeder: Upstream,
    pid: u32,
) -> Result<StreamCost> {
    let alone_us = run.measure_rounds(stage, &[pid], LONE_RATE).await?;
    let (before, _) = usage::memory(pid);
    let mut followers = Followers::new(run.environment.clock);
    identities.iter().try_for_each(|identity| followers.add(identity, feeder, None))?;
    followers.wait_for(stage.change_secret().await?).await?;
    run.environment.clock.sleep(MEMORY_SETTLES.min(run.sizes.round)).await;
    let (after, _) = usage::memory(pid);
    let streams = followers.streams();
    let feeding_us = run.measure_rounds(stage, &[pid], LONE_RATE).await?;
    followers.wait_for(stage.change_secret().await?).await?;
    followers.check_unbroken(streams)?;
    let edges = run.sizes.streams as f64;
    Ok(StreamCost {
        change_us: (feeding_us - alone_us) / edges,
        alone_us,
        memory_kib: (after as f64 - before as f64) / 1024.0 / edges,
    })
}

pub(super) async fn measure_edge(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => Some(measure_lone_change(run, program).await?),
        None => None,
    };
    let (change, idle) = measure_lone_change(run, run.own).await?;
    report.rows.push(compare("edge: a lone change", "cpu us", change, beside.map(|(change, _)| change))?);
    report.rows.push(compare("edge: a second without changes", "cpu us", idle, beside.map(|(_, idle)| idle))?);
    report.fact(
        "edge",
        format!(
            "one full edge with {} secrets and one voter, at {LONE_RATE} changes per second; idle CPU time is \
             subtracted",
            run.secrets
        ),
    );
    Ok(())
}

/// Returns the microseconds that an edge spends on a change, and on an idle second.
async fn measure_lone_change(run: &Run<'_>, program: &Path) -> Result<(f64, f64)> {
    let mut stage = run.start_stage(program, 1, run.secrets).await?;
    stage.fleet.grow_edges(1, &run.environment.bar("starting an edge", 1)).await?;
    let pids = stage.fleet.pids(&[edge_name(0)])?;
    // The edge may still be filling its table.
    run.environment.clock.sleep(run.sizes.round).await;
    let idle = stage.measure_idle(&pids, run.sizes.round).await;
    let busy = run.measure_rounds(&mut stage, &pids, LONE_RATE).await?;
    let last = stage.change_secret().await?;
    stage.records.wait_live(last).await?;
    Ok((busy - idle / f64::from(LONE_RATE), idle))
}
