//! Runs `cinnabar bench propagate --rows`, which measures trees of relays and what a change costs each node.
//!
//! Every node is a process, so its processor time and its memory are its own. That also lets another version's nodes do the same work in
//! the same run (`--beside`). Each row has a cluster of its own, and adds a fact that says which of its parts were real.

mod bootstrap;
mod costs;
mod light;
mod regions;
mod stage;
mod storm;

use anyhow::{Context, Result, ensure};
use cli::{BenchPropagate, BenchRow};

use crate::{ground::Ground, machine, node, report::Report};
use stage::{Run, Sizes};

pub(crate) async fn run(ground: &Ground, arguments: &BenchPropagate) -> Result<Report> {
    let (own, beside) = (machine::own_program()?, arguments.beside.as_deref());
    let mut report = ground.report([
        ("nodes", "each is a process with its own data folder; all links are TCP on loopback with TLS 1.3".to_owned()),
        ("values", format!("{} random bytes", arguments.value_bytes)),
    ])?;
    if let Some(program) = beside {
        ensure!(program.is_file(), "{} is not a file: give --beside the path of another `cinnabar`", program.display());
        node::run(program, &["--version"], &ground.folder().join("contexts.toml")).await?;
        report.fact("beside", format!("{}; a ratio is this program's figure divided by that one's", program.display()));
    }
    let sizes = if arguments.tiny { Sizes::TINY } else { Sizes::FULL };
    if arguments.tiny {
        report.fact("size", "tiny: do not quote these figures");
    }
    let run = Run { ground, own: &own, beside, sizes, secrets: arguments.secrets, value_bytes: arguments.value_bytes };
    let wants = |row| arguments.rows.contains(&row) || arguments.rows.contains(&BenchRow::All);
    if wants(BenchRow::Control) {
        Box::pin(costs::measure_control(&run, &mut report)).await.context("in the row `control`")?;
    }
    if wants(BenchRow::Feeder) {
        Box::pin(costs::measure_feeders(&run, &mut report)).await.context("in the row `feeder`")?;
    }
    if wants(BenchRow::Edge) {
        Box::pin(costs::measure_edge(&run, &mut report)).await.context("in the row `edge`")?;
    }
    if wants(BenchRow::Bootstrap) {
        Box::pin(bootstrap::measure(&run, &mut report)).await.context("in the row `bootstrap`")?;
    }
    if wants(BenchRow::Regions) {
        Box::pin(regions::measure(&run, &mut report)).await.context("in the row `regions`")?;
    }
    if wants(BenchRow::Storm) {
        Box::pin(storm::measure(&run, &mut report)).await.context("in the row `storm`")?;
    }
    Ok(report)
}
