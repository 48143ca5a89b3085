//! Compares Cinnabar with Vault, etcd and Redis. The systems run one after another on this machine, with the same data.
//! The callers are the same too: `wrk` over HTTPS, and otherwise tasks in this process. `scripts/bench/peers` starts
//! the comparison, and `docs/internals/benchmarks.md` explains it.
//!
//! A run drops the sections that are not done after `--minutes`. The servers' CPU time is counted in hundredths of a
//! second, which is too coarse for a quick run.
//!
//! **Invariants**
//! 1. No server outlives its handle: dropping the handle kills the process by its id.
//! 2. A caller treats every system the same: it sends a request, waits for the response, checks the value's length, and
//!    records the latency.
//! 3. Each result is shown with the guarantees that the system gives when it responds.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a program on a terminal")]
#![allow(clippy::expect_used, clippy::panic, reason = "a benchmark aborts with a message on the first failure")]

mod callers;
mod cinnabar;
mod edge_memory;
mod edges;
mod etcd;
mod etcdserverpb;
mod failover;
mod footprint;
mod https;
mod plan;
mod process;
mod propagation;
mod reads;
mod redis;
mod report;
mod run;
mod vault;
mod writes;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, builder::PossibleValuesParser};
use runtime::RealClock;
use seams::Clock;

use crate::{plan::Plan, run::run};

/// A shell reports this code for a program that was interrupted.
const INTERRUPTED: u8 = 130;
const SECTIONS: [&str; 7] = ["failover", "https", "writes", "reads", "propagation", "edge", "footprint"];

/// Runs Cinnabar, Vault, etcd and Redis in turn with the same callers, and writes a report.
#[derive(Parser)]
struct Arguments {
    /// The directory with the programs `etcd`, `redis-server`, `strace` and `wrk`.
    #[arg(long)]
    programs: PathBuf,
    /// The directory with another version of `etcd`. Its writes and its footprint are measured too.
    #[arg(long)]
    other_etcd: Option<PathBuf>,
    /// The program `cinnabar`.
    #[arg(long)]
    cinnabar: PathBuf,
    /// Another build of `cinnabar`, such as the last release. It is measured too, except for propagation.
    #[arg(long)]
    beside: Option<PathBuf>,
    /// The program `vault`. Without it, the section `https` is left out.
    #[arg(long)]
    vault: Option<PathBuf>,
    /// Writes peers.md and peers.json into this directory. Data lies in the system's temporary directory: `TMPDIR`.
    #[arg(long, default_value = ".")]
    out: PathBuf,
    /// Seconds of one measurement.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Repetitions. The report shows their medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Bytes of a value.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    value_bytes: u32,
    /// Writers at once.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    writers: Vec<u32>,
    /// Readers at once.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64")]
    readers: Vec<u32>,
    /// Watchers of etcd at once.
    #[arg(long, value_delimiter = ',', default_value = "1,100,500")]
    watchers: Vec<u32>,
    /// Edges at once, all in this process. Their data is first on the disk, then in memory (/dev/shm).
    #[arg(long, value_delimiter = ',', default_value = "1,100")]
    edges: Vec<u32>,
    /// Writes in each round that are timed on their way to all watchers or edges.
    #[arg(long, default_value_t = 100)]
    puts: u32,
    /// Secrets that are stored to measure memory, disk, a start and writes. With several numbers, each is measured.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "100000",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    stored: Vec<u32>,
    /// Leaves etcd out of the writes and the footprint. Filling etcd with a million keys takes ten minutes.
    #[arg(long)]
    alone: bool,
    /// Confirms that this process runs under `unshare --net`. Without it, the section `failover` is left out.
    #[arg(long)]
    own_network: bool,
    /// Measures only these sections.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(SECTIONS))]
    only: Vec<String>,
    /// Measures one short round with few callers. This shows that everything works, but says nothing about speed.
    #[arg(long)]
    quick: bool,
    /// Leaves out each section that is not done so many minutes after the start.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=600))]
    minutes: u32,
}

fn main() -> ExitCode {
    runtime::tls::install_provider();
    let arguments = Arguments::parse();
    if cfg!(debug_assertions) && !arguments.quick {
        eprintln!(
            "This is a debug build: its figures say nothing. Run scripts/bench/peers, which makes a release \
             build, or add --quick."
        );
        return ExitCode::from(2);
    }

    if arguments.own_network {
        launcher::Namespaces::enable_routing().expect("routing can be enabled");
    }

    let mut plan = Plan {
        programs: arguments.programs,
        other_etcd: arguments.other_etcd,
        alone: arguments.alone,
        has_own_network: arguments.own_network,
        cinnabar: arguments.cinnabar,
        beside: arguments.beside,
        vault: arguments.vault,
        data: std::env::temp_dir(),
        duration: Duration::from_secs_f64(arguments.seconds.clamp(0.05, 600.0)),
        rounds: arguments.rounds,
        value_bytes: arguments.value_bytes,
        keys: 1000,
        versions: 64,
        writers: arguments.writers,
        apps: 1000,
        readers: arguments.readers,
        watchers: arguments.watchers,
        edges: arguments.edges,
        puts: arguments.puts,
        stored: arguments.stored,
        time_limit: Duration::from_secs(60 * u64::from(arguments.minutes)),
        only: arguments.only,
    };

    if arguments.quick {
        plan = Plan {
            duration: Duration::from_millis(100),
            rounds: 1,
            keys: 64,
            versions: 3,
            puts: 10,
            stored: vec![500, 1000],
            writers: vec![1, 16],
            apps: 20,
            readers: vec![1, 16],
            watchers: vec![1, 10],
            edges: vec![1],
            ..plan
        };
    }

    let clock = RealClock::new();
    let threads = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    let began = clock.monotonic();
    let progress = |step: &str| eprintln!("{:4} s: {step}", (clock.monotonic() - began).as_secs());
    let report = threads.block_on(async {
        // On a signal, the `run` future is dropped, which kills the servers that it has started.
        tokio::select! {
            report = run(&plan, progress) => Some(report),
            () = interrupted() => None,
        }
    });
    let Some(report) = report else {
        eprintln!("Interrupted: the servers are ended, nothing was written.");
        return ExitCode::from(INTERRUPTED);
    };

    std::fs::create_dir_all(&arguments.out).expect("the directory can be created");
    for (name, text) in [("peers.md", report.markdown()), ("peers.json", report.json())] {
        std::fs::write(arguments.out.join(name), text).expect("the report can be written");
    }
    println!("{}", report.markdown());
    progress("done");
    ExitCode::SUCCESS
}

/// Waits for a termination signal.
async fn interrupted() {
    bench::listen_for_interruption().expect("signal handlers").await;

    // Silence panics: the servers are about to be killed, which makes every caller panic.
    std::panic::set_hook(Box::new(|_| {}));
}
