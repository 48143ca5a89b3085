//! The benchmarks of `scripts/bench/nodes`, which measure latency, throughput and resource use on this machine. The
//! comparison with other systems, in `bin/bench-peers`, reuses their clusters and data.
//!
//! Each benchmark starts full nodes with real sockets, TLS and disks, in this process or as separate processes. It
//! prints its setup and results, then removes its temporary data directory. Each benchmark's module explains its rows,
//! and `docs/internals/benchmarks.md` has the measured figures.
//!
//! **Invariants**
//! 1. Benchmarks measure the production path. Hooks only record timestamps, on the thread where the event occurs.
//! 2. Every report states what shares the machine and disk. A debug build warns against quoting its results.

mod bare;
mod boundaries;
mod disk;
mod environment;
mod fleet;
mod grammar;
mod join_endpoint;
mod lookup;
mod machine;
mod milestones;
mod node;
mod propagate;
mod proxy;
mod records;
mod report;
mod scale;
mod tree;
mod usage;
mod voters;
mod watch;
mod write;

use cli_core::{Failure, Output};
use futures::future::LocalBoxFuture;
use runtime::{
    config::{LogConfig, LogFormat},
    process, telemetry,
};
use tokio::signal::unix::{SignalKind, signal};

pub use fleet::Fleet;
pub use grammar::Arguments;
pub use join_endpoint::JoinEndpoint;
pub use machine::{cpu_time, file_system};
pub use node::disk_bytes;
pub use records::{Apps, Records};
pub use usage::{coarse_cpu_time, memory};

use environment::Environment;
use grammar::BenchCommand;

/// Returns a future that completes at SIGINT, SIGTERM or SIGHUP.
pub fn listen_for_interruption() -> std::io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

pub fn run(Arguments { command, format, quiet }: Arguments) -> LocalBoxFuture<'static, Result<(), Failure>> {
    Box::pin(async move {
        let failed = |error: &dyn std::error::Error| Failure::failed(types::with_causes(error));
        process::harden().map_err(|error| Failure::failed(format!("cannot harden the process: {error}")))?;
        let filter = runtime::text_variable("CINNABAR_LOG").unwrap_or_else(|| "error".to_owned());
        telemetry::init_logging(&LogConfig { format: LogFormat::Pretty, filter }).map_err(|error| failed(&error))?;
        let metrics = telemetry::init_metrics().map_err(|error| failed(&error))?;
        let interrupted = listen_for_interruption().map_err(|error| failed(&error))?;

        let common = match &command {
            BenchCommand::Lookup(arguments) => &arguments.common,
            BenchCommand::Write(arguments) => &arguments.common,
            BenchCommand::Propagate(arguments) => &arguments.common,
            BenchCommand::Scale(arguments) => &arguments.common,
            BenchCommand::Environments(arguments) => &arguments.common,
        };
        let environment = Environment::new(common, quiet, metrics).map_err(to_failure)?;

        let measured = async {
            match &command {
                BenchCommand::Lookup(arguments) => lookup::run(&environment, arguments).await,
                BenchCommand::Write(arguments) => match arguments.voters {
                    Some(voters) => voters::run(&environment, arguments, voters).await,
                    None => write::run(&environment, arguments).await,
                },
                BenchCommand::Propagate(arguments) if arguments.rows.is_empty() => {
                    propagate::run(&environment, arguments).await
                }
                BenchCommand::Propagate(arguments) => Box::pin(tree::run(&environment, arguments)).await,
                BenchCommand::Scale(arguments) => scale::run(&environment, arguments).await,
                BenchCommand::Environments(arguments) => boundaries::run(&environment, arguments).await,
            }
        };

        let measured = tokio::select! {
            biased;
            () = interrupted => None,
            report = measured => Some(report),
        };
        match measured {
            // This drops `environment`, which removes its directory.
            Some(report) => report.map_err(to_failure)?.print(Output::with_format(format, quiet)),
            None => {
                environment.abandon().await;
                Err(Failure::failed("interrupted: no measurement was completed"))
            }
        }
    })
}

fn to_failure(error: anyhow::Error) -> Failure {
    Failure::failed(format!("{error:#}"))
}
