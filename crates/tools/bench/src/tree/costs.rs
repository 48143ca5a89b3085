//! Measures the CPU time per change on the control plane, on an upstream node, and on an edge.

use std::{path::Path, time::Duration};

use anyhow::Result;
use seams::Clock;

use super::{
    light::{Followers, Identities, Upstream},
    setup::{FilledCluster, Run, compare, edge_name, relay_name, rotate, to_us},
};
use crate::{
    report::{Latencies, Measurement, Report},
    usage::{self, Usage},
};

/// Changes per second in the `control` scenario. At a higher rate, the 1,000 followers and their relays would saturate
/// two cores.
const CONTROL_RATE: u32 = 10;
/// Changes per second in all scenarios except `control`: slow enough that no node can batch a change with the next.
const UNBATCHED_RATE: u32 = 20;
/// The pause between two measured waits for a receipt, to be multiplied by the number of edges. A control node leaves
/// this much time between its queries for the edges' positions. Without the pause, the benchmark would measure that
/// rate limit.
const RECEIPT_PAUSE_PER_EDGE: Duration = Duration::from_micros(200);
/// The number of read reports sent to measure the average cost of one report.
const READER_REPORTS: usize = 200;
/// How long to let a node free memory after its replication streams have caught up.
const MEMORY_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The control plane's costs, in microseconds of CPU time summed over all voters.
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
    let (mut cluster, mut identities, direct) = measure_direct_edges(run, run.own).await?;

    // Measure the voters' CPU time per joining edge.
    let pids = cluster.voter_pids().await?;
    let usage = Usage::read(&pids);
    identities.grow(run, &cluster.fleet, edges).await?;
    let join_us = to_us(usage.spent_since()) / (edges - relays) as f64;

    let voters = cluster.fleet.voter_addresses();
    let addresses =
        run.add_relays(&mut cluster.fleet, (0..relays).map(|number| rotate(&voters, number)).collect()).await?;

    // Only the first follower downloads the records. The other followers start at the position that it reached, because
    // 1,000 downloads would be slow.
    let mut followers = Followers::new(run.environment.clock);
    for (number, identity) in identities.iter().enumerate() {
        followers.add(identity, Upstream::Relay(addresses[number % relays]), followers.first_head())?;
        if number == 0 {
            followers.wait_for(cluster.change_secret().await?).await?;
        }
    }
    let tree = measure_voters(run, &mut cluster, &followers, run.sizes.report_period).await?;

    // Measure the voters' CPU time per read report.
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

async fn measure_direct_edges(run: &Run<'_>, program: &Path) -> Result<(FilledCluster, Identities, ControlCost)> {
    let mut cluster = run.start_cluster(program, run.sizes.voters, run.secrets).await?;
    let mut identities = Identities::default();
    identities.grow(run, &cluster.fleet, run.sizes.relays).await?;

    let voters = cluster.fleet.voter_addresses();
    let mut followers = Followers::new(run.environment.clock);
    for (identity, voter) in identities.iter().zip(voters.iter().cycle()) {
        followers.add(identity, Upstream::Control(*voter), None)?;
    }

    let cost = measure_voters(run, &mut cluster, &followers, run.sizes.report_period / 3).await?;
    Ok((cluster, identities, cost))
}

async fn measure_voters(
    run: &Run<'_>,
    cluster: &mut FilledCluster,
    followers: &Followers,
    length: Duration,
) -> Result<ControlCost> {
    let clock = run.environment.clock;
    let bar = run.environment.bar("writing", 2);

    // Finding the voters sends a cluster status request, which can trigger reports from all edges. Do so first, so that
    // those reports are not part of the measurement.
    let pids = cluster.voter_pids().await?;
    let first = cluster.change_secret().await?;
    followers.wait_for(first).await?;
    followers.wait_for_receipt(&cluster.records, first).await?;

    let streams = followers.streams();
    let change = cluster.measure_change(&pids, CONTROL_RATE, length).await?;
    bar.inc(1);

    let usage = Usage::read(&pids);
    let mut receipts = Latencies::new()?;
    for _ in 0..run.sizes.receipts {
        let sent = clock.monotonic();
        let position = cluster.change_secret().await?;
        followers.wait_for_receipt(&cluster.records, position).await?;
        receipts.record(clock.monotonic() - sent);
        clock.sleep((RECEIPT_PAUSE_PER_EDGE * followers.count()).max(Duration::from_secs(1) / CONTROL_RATE)).await;
    }
    let change_with_receipt = to_us(usage.spent_since()) / f64::from(run.sizes.receipts);

    followers.check_no_redials(streams)?;
    Ok(ControlCost { change, change_with_receipt, receipts })
}

/// The cost of one replication stream to the upstream node.
struct StreamCost {
    change_us: f64,
    /// The node's CPU time per change when it has no streams.
    alone_us: f64,
    memory_kib: f64,
}

pub(super) async fn measure_feeders(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => Some(measure_control_feeder(run, program).await?.2),
        None => None,
    };
    let (mut cluster, identities, control) = measure_control_feeder(run, run.own).await?;

    let voters = cluster.fleet.voter_addresses();
    let address = run.add_relays(&mut cluster.fleet, vec![voters]).await?[0];
    let pid = cluster.fleet.process(&relay_name(0))?.pid();
    let relay = measure_streams(run, &mut cluster, &identities, Upstream::Relay(address), pid).await?;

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
            "a node with {} streams minus a node with none, at {UNBATCHED_RATE} changes per second; memory after each \
             has synced {} secrets. The node is a full node, and the edges are light followers. The baseline for \
             both is the other binary's control node",
            run.sizes.streams, run.sizes.caught_up_secrets
        ),
    );
    Ok(())
}

async fn measure_control_feeder(run: &Run<'_>, program: &Path) -> Result<(FilledCluster, Identities, StreamCost)> {
    let mut cluster = run.start_cluster(program, 1, run.sizes.caught_up_secrets).await?;
    let mut identities = Identities::default();
    identities.grow(run, &cluster.fleet, run.sizes.streams).await?;

    let address = cluster.fleet.voter_addresses()[0];
    let pid = cluster.voter_pids().await?[0];
    let cost = measure_streams(run, &mut cluster, &identities, Upstream::Control(address), pid).await?;
    Ok((cluster, identities, cost))
}

async fn measure_streams(
    run: &Run<'_>,
    cluster: &mut FilledCluster,
    identities: &Identities,
    feeder: Upstream,
    pid: u32,
) -> Result<StreamCost> {
    let alone_us = run.measure_rounds(cluster, &[pid], UNBATCHED_RATE).await?;

    let (before, _) = usage::memory(pid);
    let mut followers = Followers::new(run.environment.clock);
    for identity in identities.iter() {
        followers.add(identity, feeder, None)?;
    }
    followers.wait_for(cluster.change_secret().await?).await?;
    run.environment.clock.sleep(MEMORY_SETTLE_TIME.min(run.sizes.round)).await;
    let (after, _) = usage::memory(pid);

    let streams = followers.streams();
    let feeding_us = run.measure_rounds(cluster, &[pid], UNBATCHED_RATE).await?;
    followers.wait_for(cluster.change_secret().await?).await?;
    followers.check_no_redials(streams)?;

    let edges = run.sizes.streams as f64;
    Ok(StreamCost {
        change_us: (feeding_us - alone_us) / edges,
        alone_us,
        memory_kib: (after as f64 - before as f64) / 1024.0 / edges,
    })
}

/// An edge's CPU time per change, and per idle second.
#[derive(Clone, Copy)]
struct EdgeCost {
    change_us: f64,
    idle_us: f64,
}

pub(super) async fn measure_edge(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => Some(measure_edge_cost(run, program).await?),
        None => None,
    };
    let own = measure_edge_cost(run, run.own).await?;

    report.rows.push(compare("edge: a lone change", "cpu us", own.change_us, beside.map(|cost| cost.change_us))?);
    report.rows.push(compare(
        "edge: a second without changes",
        "cpu us",
        own.idle_us,
        beside.map(|cost| cost.idle_us),
    )?);
    report.fact(
        "edge",
        format!(
            "one full edge with {} secrets and one voter, at {UNBATCHED_RATE} changes per second; idle CPU time is \
             subtracted",
            run.secrets
        ),
    );
    Ok(())
}

async fn measure_edge_cost(run: &Run<'_>, program: &Path) -> Result<EdgeCost> {
    let mut cluster = run.start_cluster(program, 1, run.secrets).await?;
    cluster.fleet.grow_edges(1, &run.environment.bar("starting an edge", 1)).await?;
    let pids = cluster.fleet.pids(&[edge_name(0)])?;

    // Wait before measuring idle CPU time, because the edge may still be writing its on-disk table.
    run.environment.clock.sleep(run.sizes.round).await;
    let idle = cluster.measure_idle(&pids, run.sizes.round).await;
    let busy = run.measure_rounds(&mut cluster, &pids, UNBATCHED_RATE).await?;

    let last = cluster.change_secret().await?;
    cluster.records.wait_live(last).await?;
    Ok(EdgeCost { change_us: busy - idle / f64::from(UNBATCHED_RATE), idle_us: idle })
}
