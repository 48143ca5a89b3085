//! Runs `scripts/bench/nodes propagate --rows`, which measures trees of relays and what a change costs each node.
//!
//! Every node is a separate process, so its CPU time and memory can be measured in isolation. This also allows a
//! comparison with another version in the same run (`--beside`). A *row* is one scenario. Each row uses its own
//! cluster, and reports which nodes were real and which were simulated.

mod bootstrap;
mod costs;
mod light;
mod regions;
mod setup;
mod storm;

use anyhow::{Result, ensure};

use crate::{
    environment::Environment,
    grammar::{BenchPropagate, BenchRow},
    machine, node,
    report::Report,
};
use setup::{Run, Sizes};

const ROWS: [(BenchRow, &str); 6] = [
    (BenchRow::Control, "control"),
    (BenchRow::Feeder, "feeder"),
    (BenchRow::Edge, "edge"),
    (BenchRow::Bootstrap, "bootstrap"),
    (BenchRow::Regions, "regions"),
    (BenchRow::Storm, "storm"),
];

pub(crate) async fn run(environment: &Environment, arguments: &BenchPropagate) -> Result<Report> {
    let own = machine::find_cinnabar()?;
    let beside = arguments.beside.as_deref();
    let mut report = environment.report([
        (
            "nodes",
            "each is a process with its own data directory; all links are TCP on loopback with TLS 1.3".to_owned(),
        ),
        ("values", format!("{} random bytes", arguments.value_bytes)),
    ])?;

    if let Some(program) = beside {
        ensure!(
            program.is_file(),
            "{} is not a file: set --beside to the path of another `cinnabar` binary",
            program.display()
        );
        node::run(std::process::Command::new(program), &["--version"], &environment.dir().join("contexts.toml"))
            .await?;
        report
            .fact("beside", format!("{}; ratios are this binary's result divided by that binary's", program.display()));
    }

    let sizes = if arguments.tiny { Sizes::TINY } else { Sizes::FULL };
    if arguments.tiny {
        report.fact("size", "tiny: do not quote these figures");
    }

    let run =
        Run { environment, own: &own, beside, sizes, secrets: arguments.secrets, value_bytes: arguments.value_bytes };
    for (row, name) in ROWS {
        if !arguments.rows.contains(&row) && !arguments.rows.contains(&BenchRow::All) {
            continue;
        }

        // Record a failure and continue, to keep the results of the other scenarios, which take minutes to measure.
        if let Err(error) = measure_row(row, &run, &mut report).await {
            report.failures.push(format!("the row `{name}` failed: {error:#}"));
        }
    }
    Ok(report)
}

async fn measure_row(row: BenchRow, run: &Run<'_>, report: &mut Report) -> Result<()> {
    match row {
        BenchRow::All => Ok(()),
        BenchRow::Control => Box::pin(costs::measure_control(run, report)).await,
        BenchRow::Feeder => Box::pin(costs::measure_feeders(run, report)).await,
        BenchRow::Edge => Box::pin(costs::measure_edge(run, report)).await,
        BenchRow::Bootstrap => Box::pin(bootstrap::measure(run, report)).await,
        BenchRow::Regions => Box::pin(regions::measure(run, report)).await,
        BenchRow::Storm => Box::pin(storm::measure(run, report)).await,
    }
}
