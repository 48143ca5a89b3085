//! The command line of `scripts/bench/nodes`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use cli_core::{Format, option_values::parse_duration};

/// Benchmark lookups, writes and replication on this machine
#[derive(Debug, Parser)]
#[command(name = "scripts/bench/nodes", bin_name = "scripts/bench/nodes")]
pub struct Arguments {
    #[command(subcommand)]
    pub(crate) command: BenchCommand,
    /// The output format
    #[arg(long, global = true, value_enum, default_value_t = Format::Table)]
    pub(crate) format: Format,
    /// Print only results and errors
    #[arg(short = 'q', long, global = true)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure lookup latency and throughput on one edge, over its UNIX socket and in process
    Lookup(BenchLookup),
    /// Measure the latency and throughput of durable writes over TLS.
    ///
    /// Uses one in-process control node by default, or a multi-process cluster with --voters.
    Write(BenchWrite),
    /// Measure replication latency, from commit until the change is readable at every edge.
    ///
    /// With --rows, benchmarks relay trees instead: the cost of a change per node, remote regions, failover, and many
    /// edges starting together.
    Propagate(BenchPropagate),
    /// Measure a cluster with many secrets.
    ///
    /// Reports load time, startup time, edge bootstrap time, and memory and disk usage.
    Scale(BenchScale),
    /// Compare writes, lookups and permission checks in many environments with those in one
    Environments(BenchEnvironments),
}

/// Options that every benchmark accepts.
#[derive(Debug, Clone, Args)]
pub(crate) struct BenchCommon {
    /// A directory on the disk to benchmark. Data goes into a temporary subdirectory, which is removed afterwards
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Repeat each measurement this many times, and show the medians
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub(crate) rounds: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BenchLookup {
    #[command(flatten)]
    pub(crate) common: BenchCommon,
    /// The number of concurrent callers. Pass a list to measure each
    #[arg(
        long,
        default_value = "1,64",
        value_delimiter = ',',
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=4096)
    )]
    pub(crate) callers: Vec<u32>,
    /// The number of secrets, at most 1,000 per consumer
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) secrets: u32,
    /// The number of consumers. Secrets are divided evenly among them
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) consumers: u32,
    /// The number of secrets to update per second during the measurement
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub(crate) changes: u32,
    /// The size of each value
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) value_bytes: u32,
    /// The number of versions per secret
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) versions: u32,
    /// The duration of each measurement in a round
    #[arg(long, default_value = "3s", value_name = "D", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// The number of shared connections, at most one per caller
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) connections: u32,
    /// The number of in-flight lookups on each caller's stream
    #[arg(long, default_value_t = 32, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) depth: u32,
    /// The number of secrets per `GetMany` request
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) batch: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BenchWrite {
    #[command(flatten)]
    pub(crate) common: BenchCommon,
    /// The number of concurrent writers, each updating a different secret. Pass a list to measure each
    #[arg(
        long,
        default_value = "1,16,64,256",
        value_delimiter = ',',
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub(crate) writers: Vec<u32>,
    /// The size of each value
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) value_bytes: u32,
    /// The duration of each measurement in a round
    #[arg(long, default_value = "3s", value_name = "D", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// The number of shared connections, at most one per writer
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) connections: u32,
    /// The number of edges replicating during the measurement. Pass a list to measure each
    #[arg(
        long,
        default_value = "0",
        value_delimiter = ',',
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(0..=100)
    )]
    pub(crate) edges: Vec<u16>,
    /// Run 1, 3 or 5 voters and the edges as separate processes. By default one control node runs in this process
    #[arg(long, value_name = "N", value_parser = parse_voters)]
    pub(crate) voters: Option<u8>,
    /// Spread the writers over all voters. By default all write to the leader
    #[arg(long, requires = "voters")]
    pub(crate) spread: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BenchPropagate {
    #[command(flatten)]
    pub(crate) common: BenchCommon,
    /// The number of edges. Pass a list to measure each
    #[arg(
        long,
        default_value = "2,100",
        value_delimiter = ',',
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=500)
    )]
    pub(crate) edges: Vec<u16>,
    /// The number of secrets
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) secrets: u32,
    /// The size of each value
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) value_bytes: u32,
    /// The number of writes per round
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) writes: u32,
    /// Send this many writes per second. By default each write waits until the previous one reaches every edge
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: Option<u32>,
    /// Run these scenarios, with each node in a separate process. Running all of them takes several minutes and 6 GiB
    /// of disk
    #[arg(long, value_delimiter = ',', value_name = "ROW", conflicts_with_all = ["edges", "writes", "rate"])]
    pub(crate) rows: Vec<BenchRow>,
    /// Also run the scenarios with this `cinnabar` binary, and show the ratios. It does not need to support relays
    #[arg(long, value_name = "PROGRAM", requires = "rows")]
    pub(crate) beside: Option<PathBuf>,
    /// Run the scenarios briefly with few nodes, as a smoke test
    #[arg(long, requires = "rows")]
    pub(crate) tiny: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchRow {
    /// Every scenario
    All,
    /// Control plane CPU time per change and per receipt, with 1,000 edges behind 10 relays
    Control,
    /// CPU time and memory per edge on a control node or relay
    Feeder,
    /// Edge CPU time for a single change
    Edge,
    /// Time for an empty edge to become ready with 100,000 secrets
    Bootstrap,
    /// Replication latency to 25 edges in five regions, including during relay and leader failover
    Regions,
    /// 200 empty edges starting simultaneously
    Storm,
}

#[derive(Debug, Args)]
pub(crate) struct BenchScale {
    #[command(flatten)]
    pub(crate) common: BenchCommon,
    /// The number of secrets
    #[arg(
        long,
        default_value_t = 100_000,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    pub(crate) secrets: u32,
    /// The size of each value
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) value_bytes: u32,
    /// The number of voters: 1, 3 or 5
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_voters)]
    pub(crate) voters: u8,
}

#[derive(Debug, Args)]
pub(crate) struct BenchEnvironments {
    #[command(flatten)]
    pub(crate) common: BenchCommon,
    /// The number of environments to compare with one
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=63))]
    pub(crate) environments: u32,
    /// The number of apps
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) apps: u32,
    /// The number of operations in each measurement of a round
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) operations: u32,
    /// Give both clusters that many environments, and protect another one in the second
    #[arg(long)]
    pub(crate) protect: bool,
}

/// Rejects even numbers, which tolerate no more failures than the next lower odd number.
fn parse_voters(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(number @ (1 | 3 | 5)) => Ok(number),
        _ => Err("1, 3 or 5".to_owned()),
    }
}
