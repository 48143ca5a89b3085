//! `scripts/cluster`: a fault injection demo with three control nodes and two edges on this machine, each in its own
//! process.
//!
//! The cluster is set up with the commands that an operator would type, and each command is printed. The program then
//! shows the cluster's status, and key presses kill, freeze, partition and repair nodes. A writer and one reader per
//! edge run continuously to show the impact of a fault. With `--once`, or without a terminal, the program injects a
//! fixed series of faults and exits.
#![allow(clippy::print_stdout, clippy::expect_used, clippy::panic, reason = "this is a demonstration on a terminal")]

use std::{
    io::IsTerminal,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use cli_core::Keyboard;
use runtime::RealClock;
use seams::Clock;
use tests::process::{Fleet, FleetOptions, Operator, Reader, Role};
use types::Position;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// In the non-interactive demo, a faulty node is repaired after this many successful writes.
const WRITES_BEFORE_REPAIR: u64 = 20;
/// The secret that the writer writes and the readers read.
const SECRET: &str = "COUNTER";

fn main() {
    let once = std::env::args().any(|argument| argument == "--once");
    let threads = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    threads.block_on(run(once || !std::io::stdout().is_terminal()));
}

async fn run(once: bool) {
    runtime::tls::install_provider();
    println!(
        "Three control nodes and two edges, each a process of its own on loopback. What an operator types is shown.\n"
    );

    let mut fleet = Fleet::bootstrapped(FleetOptions::default(), &[], true).await;
    for name in ["control-2", "control-3"] {
        fleet.add_voter(name).await;
    }
    for name in ["edge-1", "edge-2"] {
        fleet.add_edge(name).await;
    }

    let operator = fleet.operator();
    operator.create_defaults().await;
    operator.create_bound(SECRET, b"0").await;
    fleet.cli.ok(&["fleet"]).await;

    let stats = ClientStats::start(&fleet);
    println!("\ndata and logs are in {}\n", fleet.dir().display());

    let keyboard = if once { None } else { Keyboard::open() };
    match keyboard {
        Some(keyboard) => run_interactive(&mut fleet, &stats, keyboard).await,
        None => run_tour(&mut fleet, &stats).await,
    }
}

struct ClientStats {
    clock: Arc<RealClock>,
    writes: Arc<AtomicU64>,
    reads: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    /// The time of the last acknowledged write.
    last_write: Arc<Mutex<Duration>>,
}

impl ClientStats {
    /// Starts a writer, whose client knows all control nodes, and a reader at each edge.
    fn start(fleet: &Fleet) -> Self {
        let clock = Arc::new(RealClock::new());
        let last_write = Arc::new(Mutex::new(clock.monotonic()));
        let stats = Self { clock, writes: Arc::default(), reads: Arc::default(), failed: Arc::default(), last_write };

        tokio::spawn(write_forever(
            fleet.operator(),
            stats.clock.clone(),
            stats.writes.clone(),
            stats.last_write.clone(),
        ));
        for (_, reader) in fleet.readers() {
            tokio::spawn(read_forever(reader, stats.reads.clone(), stats.failed.clone()));
        }
        stats
    }

    fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    fn since_last_write(&self) -> Duration {
        self.clock.monotonic().saturating_sub(*self.last_write.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a status line: the leader, each edge's position, the client counters, and the unavailable nodes.
    async fn line(&self, fleet: &Fleet) -> String {
        let leader = fleet.try_leader().await.unwrap_or_else(|| "nobody".to_owned());
        let away: Vec<String> = fleet.list_unhealthy();

        let mut positions = Vec::new();
        for (name, reader) in fleet.readers() {
            positions.push(match reader.get(SECRET).await {
                Ok(found) => format!("{name} at {}", Position::from(found.position.unwrap_or_default())),
                Err(_) => format!("{name} silent"),
            });
        }

        let away = if away.is_empty() { String::new() } else { format!("   away: {}", away.join(", ")) };
        format!(
            "{leader} leads   {}   {} writes, {} reads, {} failed{away}",
            positions.join("   "),
            self.writes(),
            self.reads.load(Ordering::Relaxed),
            self.failed.load(Ordering::Relaxed),
        )
    }
}

async fn write_forever(operator: Operator, clock: Arc<RealClock>, writes: Arc<AtomicU64>, last: Arc<Mutex<Duration>>) {
    for count in 1_u64.. {
        while operator.try_set(SECRET, count.to_string().as_bytes()).await.is_err() {}
        writes.fetch_add(1, Ordering::Relaxed);
        *last.lock().unwrap_or_else(PoisonError::into_inner) = clock.monotonic();
    }
}

async fn read_forever(reader: Reader, reads: Arc<AtomicU64>, failed: Arc<AtomicU64>) {
    let clock = RealClock::new();
    loop {
        let counter = if reader.get(SECRET).await.is_ok() { &reads } else { &failed };
        counter.fetch_add(1, Ordering::Relaxed);
        // Without a pause, the readers would starve the nodes of CPU.
        clock.sleep(Duration::from_millis(5)).await;
    }
}

/// Injects one fault after another, and prints the impact of each.
async fn run_tour(fleet: &mut Fleet, stats: &ClientStats) {
    println!("{}", stats.line(fleet).await);
    for fault in [NodeFault::Kill, NodeFault::Freeze, NodeFault::Cut] {
        let leader = fleet.leader().await;
        demonstrate_fault(fleet, stats, fault, &leader).await;
    }
    demonstrate_fault(fleet, stats, NodeFault::Kill, "edge-1").await;
    println!("{}", stats.line(fleet).await);
}

/// Injects a fault, waits for writes to resume, and repairs the node.
async fn demonstrate_fault(fleet: &mut Fleet, stats: &ClientStats, fault: NodeFault, name: &str) {
    let before = stats.writes();
    let failed = stats.failed.load(Ordering::Relaxed);
    fault.inject(fleet, name);
    let injected_at = stats.clock.monotonic();

    let mut longest_pause = Duration::ZERO;
    while stats.writes() < before + WRITES_BEFORE_REPAIR {
        longest_pause = longest_pause.max(stats.since_last_write());
        stats.clock.sleep(Duration::from_millis(5)).await;
    }

    let took = (stats.clock.monotonic() - injected_at).as_secs_f64();
    println!(
        "  {} {name}: the longest wait for a write {:.2} s, {WRITES_BEFORE_REPAIR} writes after {took:.2} s",
        fault.past_tense(),
        longest_pause.as_secs_f64()
    );
    if matches!(fleet.role(name), Role::Control) {
        let failed = stats.failed.load(Ordering::Relaxed) - failed;
        println!("  the edges answered all the while: {failed} lookups failed");
    }
    println!("  {}", stats.line(fleet).await);

    fleet.repair(name).await;
    println!("  {name} is well again");
}

#[derive(Clone, Copy)]
enum NodeFault {
    Kill,
    Freeze,
    Cut,
}

impl NodeFault {
    const fn past_tense(self) -> &'static str {
        match self {
            Self::Kill => "killed",
            Self::Freeze => "froze",
            Self::Cut => "cut off",
        }
    }

    fn inject(self, fleet: &mut Fleet, name: &str) {
        match self {
            Self::Kill => fleet.kill(name),
            Self::Freeze => fleet.freeze(name),
            Self::Cut => fleet.net.isolate(name),
        }
    }
}

/// Shows the cluster's status, and handles key presses until `q`.
async fn run_interactive(fleet: &mut Fleet, stats: &ClientStats, mut keyboard: Keyboard) {
    let names: Vec<String> = fleet.names(Role::Control).into_iter().chain(fleet.names(Role::Edge)).collect();
    println!("  a number chooses a node, then: k kills   f freezes   x cuts off   r recovers   q quits");

    let mut chosen = 0;
    let mut shown = String::new();
    loop {
        let pressed = tokio::select! {
            biased;
            key = keyboard.next_key() => Some(key),
            () = stats.clock.sleep(POLL_INTERVAL) => None,
        };

        let name = names[chosen].clone();
        match pressed {
            Some('q') => return,
            Some(key @ '1'..='9') => {
                let number = key as usize - '1' as usize;
                if number < names.len() {
                    chosen = number;
                }
                println!("  {} is chosen", names[chosen]);
            }
            Some(key @ ('k' | 'f' | 'x')) if !fleet.is_healthy(&name) => {
                println!("  {key}: {name} is away already; r repairs it")
            }
            Some(key @ ('k' | 'f' | 'x')) => {
                let fault = match key {
                    'k' => NodeFault::Kill,
                    'f' => NodeFault::Freeze,
                    _ => NodeFault::Cut,
                };
                fault.inject(fleet, &name);
                println!("  {} {name}", fault.past_tense());
            }
            Some('r') => {
                fleet.repair(&name).await;
                println!("  {name} is well again");
            }
            _ => {}
        }

        // The counters change constantly, so print a line only when the leader or a node's availability changes, and
        // otherwise every few seconds.
        let line = stats.line(fleet).await;
        let without_counters = |line: &str| {
            line.split("   ").filter(|part| !part.contains(" at ") && !part.contains("writes")).collect::<String>()
        };
        if without_counters(&line) != without_counters(&shown) || stats.clock.monotonic().subsec_millis() < 100 {
            println!("{line}");
            shown = line;
        }
    }
}
