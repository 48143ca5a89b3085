//! Measures the time from the start of an edge with an empty disk until it is ready.

use std::{path::Path, time::Duration};

use anyhow::Result;
use seams::Clock;

use super::stage::{Run, compare, edge_name};
use crate::{
    fleet::Fleet,
    report::Report,
    usage::{self, Usage},
};

/// An edge has finished its work when it uses less than a tenth of a core for this long.
const QUIET: Duration = Duration::from_millis(500);
/// Wait at most this many of those periods.
const QUIET_TRIES: u32 = 240;

struct Start {
    ready: f64,
    /// This includes work that goes on after the edge is ready.
    processor: f64,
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
        compare("bootstrap: an empty edge to ready", "s", own.ready, beside.map(|start| start.ready))?,
        compare("bootstrap: until it is idle", "cpu s", own.processor, beside.map(|start| start.processor))?,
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

async fn start_empty_edge(run: &Run<'_>, program: &Path) -> Result<Start> {
    let edge = edge_name(0);
    let secrets = run.sizes.bootstrap_secrets;
    let mut fleet = Fleet::start(program, run.environment.dir(), 1).await?;
    fleet.grow_edges(1, &run.environment.bar("starting an edge", 1)).await?;
    fleet.stop_node(&edge).await?;
    fleet.wipe_data(&edge)?;
    let mut fleet = run.fill(fleet, secrets).await?.fleet;
    let bar = run.environment.bar("starting an empty edge", 2);
    // A voter keeps recent changes in memory, and those could be all changes. After a restart it has none, and must
    // send a snapshot.
    for voter in fleet.leader_first().await? {
        fleet.stop_node(&voter).await?;
        fleet.start_node(&voter).await?;
        wait_until_idle(run, fleet.process(&voter)?.pid()).await;
    }
    bar.inc(1);
    let ready = fleet.start_node(&edge).await?.as_secs_f64();
    let pid = fleet.process(&edge)?.pid();
    wait_until_idle(run, pid).await;
    let processor = usage::coarse_processor_time(&[pid]).as_secs_f64();
    let (_, peak) = usage::memory(pid);
    Ok(Start { ready, processor, peak_mib: peak as f64 / f64::from(1 << 20) })
}

async fn wait_until_idle(run: &Run<'_>, pid: u32) {
    for _ in 0..QUIET_TRIES {
        let usage = Usage::read(&[pid]);
        run.environment.clock.sleep(QUIET).await;
        if usage.spent_since() < QUIET / 10 {
            return;
        }
    }
}
