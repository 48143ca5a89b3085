//! Measures the time from the start of an edge with an empty disk until it is ready.

use std::{path::Path, time::Duration};

use anyhow::Result;
use seams::Clock;

use super::setup::{Run, compare, edge_name};
use crate::{
    fleet::Fleet,
    report::Report,
    usage::{self, Usage},
};

/// A node is idle once it uses less than a tenth of a core for this long.
const IDLE_PERIOD: Duration = Duration::from_millis(500);
const MAX_IDLE_CHECKS: u32 = 240;

struct StartupCost {
    ready_seconds: f64,
    /// The CPU time used, including background work after the edge becomes ready.
    cpu_seconds: f64,
    peak_mib: f64,
}

pub(super) async fn measure(run: &Run<'_>, report: &mut Report) -> Result<()> {
    let beside = match run.beside {
        Some(program) => Some(start_empty_edge(run, program).await?),
        None => None,
    };
    let own = start_empty_edge(run, run.own).await?;

    let beside = beside.as_ref();
    report.rows.extend([
        compare("bootstrap: an empty edge to ready", "s", own.ready_seconds, beside.map(|start| start.ready_seconds))?,
        compare("bootstrap: until it is idle", "cpu s", own.cpu_seconds, beside.map(|start| start.cpu_seconds))?,
        compare("bootstrap: its memory at most", "MiB", own.peak_mib, beside.map(|start| start.peak_mib))?,
    ]);
    report.fact(
        "bootstrap",
        format!(
            "one full edge, already enrolled, receives a snapshot of {} secrets from one voter; measured once",
            run.sizes.bootstrap_secrets
        ),
    );
    Ok(())
}

async fn start_empty_edge(run: &Run<'_>, program: &Path) -> Result<StartupCost> {
    let edge = edge_name(0);
    let secrets = run.sizes.bootstrap_secrets;

    let mut fleet = Fleet::start(program, run.environment.dir(), 1).await?;
    fleet.grow_edges(1, &run.environment.bar("starting an edge", 1)).await?;
    fleet.stop_node(&edge).await?;
    fleet.wipe_data(&edge)?;

    let mut fleet = run.fill(fleet, secrets).await?.fleet;
    let bar = run.environment.bar("starting an empty edge", 2);

    // Restart the voters, so that the edge receives a snapshot. Otherwise they might replay the whole history from
    // their cache of recent changes.
    for voter in fleet.leader_first().await? {
        fleet.stop_node(&voter).await?;
        fleet.start_node(&voter).await?;
        wait_until_idle(run, fleet.process(&voter)?.pid()).await;
    }
    bar.inc(1);

    let ready_seconds = fleet.start_node(&edge).await?.as_secs_f64();
    let pid = fleet.process(&edge)?.pid();
    wait_until_idle(run, pid).await;

    let cpu_seconds = usage::coarse_cpu_time(&[pid]).as_secs_f64();
    let (_, peak) = usage::memory(pid);
    Ok(StartupCost { ready_seconds, cpu_seconds, peak_mib: peak as f64 / f64::from(1 << 20) })
}

async fn wait_until_idle(run: &Run<'_>, pid: u32) {
    for _ in 0..MAX_IDLE_CHECKS {
        let usage = Usage::read(&[pid]);
        run.environment.clock.sleep(IDLE_PERIOD).await;
        if usage.spent_since() < IDLE_PERIOD / 10 {
            return;
        }
    }
}
