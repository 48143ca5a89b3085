//! The grammar of `bench`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};

use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure lookups at one edge, through its UNIX socket and inside it
    Lookup(BenchLookup),
    /// Measure durable writes over TLS.
    ///
    /// By default they go to one control node in this process. With --voters they go to a cluster of separate processes.
    Write(BenchWrite),
    /// Measure the time from a commit until the change is readable at every edge.
    ///
    /// With --rows it measures trees of relays instead: what a change costs each node, distant regions, failures, and a storm of new edges.
    Propagate(BenchPropagate),
    /// Measure what many secrets cost.
    ///
    /// This is the time to fill the cluster, to start it and to bootstrap an edge, and the memory and disk that it needs.
    Scale(BenchScale),
}

/// These options go with every bench.
#[derive(Debug, Clone, Args)]
pub struct BenchCommon {
    /// Measure on the disk of this folder. The data goes into a temporary folder in it, which is removed afterwards
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub data: PathBuf,
    /// Repeat each measurement this many times, and show the medians
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub rounds: u32,
}

#[derive(Debug, Args)]
pub struct BenchLookup {
    #[command(flatten)]
    pub common: BenchCommon,
    /// Run this many callers at once. With several numbers, each is measured
    #[arg(long, default_value = "1,64", value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub callers: Vec<u32>,
    /// Create this many secrets, at most 1,000 for each consumer
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub secrets: u32,
    /// Bind the secrets to this many consumers, in equal parts
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub consumers: u32,
    /// Change this many secrets each second while lookups are measured
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub changes: u32,
    /// Use values of this many bytes
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub value_bytes: u32,
    /// Give each secret this many versions
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub versions: u32,
    /// Spend this time on each measurement of a round
    #[arg(long, default_value = "3s", value_name = "D", value_parser = parse_duration)]
    pub duration: Duration,
    /// Share this many connections among the callers, never more than there are callers
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub connections: u32,
    /// Let each caller have this many lookups in flight on its stream
    #[arg(long, default_value_t = 32, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub depth: u32,
    /// Ask for this many secrets in one call of `GetMany`
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub batch: u32,
}

#[derive(Debug, Args)]
pub struct BenchWrite {
    #[command(flatten)]
    pub common: BenchCommon,
    /// Run this many writers at once, each with its own secret. With several numbers, each is measured
    #[arg(long, default_value = "1,16,64,256", value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub writers: Vec<u32>,
    /// Use values of this many bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub value_bytes: u32,
    /// Spend this time on each measurement of a round
    #[arg(long, default_value = "3s", value_name = "D", value_parser = parse_duration)]
    pub duration: Duration,
    /// Share this many connections among the writers, never more than there are writers
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub connections: u32,
    /// Let this many edges follow meanwhile. With several numbers, each is measured
    #[arg(long, default_value = "0", value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u16).range(0..=100))]
    pub edges: Vec<u16>,
    /// Run 1, 3 or 5 voters and the edges as separate processes. By default one control node runs in this process
    #[arg(long, value_name = "N", value_parser = voters)]
    pub voters: Option<u8>,
    /// Spread the writers over all voters. By default all write to the leader
    #[arg(long, requires = "voters")]
    pub spread: bool,
}

#[derive(Debug, Args)]
pub struct BenchPropagate {
    #[command(flatten)]
    pub common: BenchCommon,
    /// Run this many edges. With several numbers, each is measured
    #[arg(long, default_value = "2,100", value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u16).range(1..=500))]
    pub edges: Vec<u16>,
    /// Create this many secrets
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub secrets: u32,
    /// Use values of this many bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub value_bytes: u32,
    /// Measure this many writes in each round
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub writes: u32,
    /// Send this many writes a second, without waiting. By default each write waits until the one before is at every edge
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: Option<u32>,
    /// Measure these rows, with each node as a separate process. All of them take some minutes, and 6 GiB of disk
    #[arg(long, value_delimiter = ',', value_name = "ROW", conflicts_with_all = ["edges", "writes", "rate"])]
    pub rows: Vec<BenchRow>,
    /// Measure the rows with the nodes of this other `cinnabar` too, and show the ratios. It needs no relays
    #[arg(long, value_name = "PROGRAM", requires = "rows")]
    pub beside: Option<PathBuf>,
    /// Measure the rows briefly and with few nodes. This only shows that they work
    #[arg(long, requires = "rows")]
    pub tiny: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchRow {
    /// Every row
    All,
    /// The control plane's processor time for a change and for a receipt, with 1,000 edges behind 10 relays
    Control,
    /// The processor time and the memory that a control node or a relay needs for each edge
    Feeder,
    /// An edge's processor time for a lone change
    Edge,
    /// The time from an empty edge's start until it is ready with 100,000 secrets
    Bootstrap,
    /// The time until a change is readable at 25 edges in five regions, also while relays and leaders are killed
    Regions,
    /// The start of 200 empty edges at once
    Storm,
}

#[derive(Debug, Args)]
pub struct BenchScale {
    #[command(flatten)]
    pub common: BenchCommon,
    /// Fill the cluster with this many secrets
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub secrets: u32,
    /// Use values of this many bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub value_bytes: u32,
    /// Run 1, 3 or 5 control nodes that vote
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = voters)]
    pub voters: u8,
}

/// Accepts a useful number of voters. An even number survives no more failures than the odd number below it.
fn voters(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(number @ (1 | 3 | 5)) => Ok(number),
        _ => Err("1, 3 or 5".to_owned()),
    }
}
