//! Runs many seeds of the simulation on all cores, or repeats one seed with its trace. Started by `scripts/simulate`.
//! See `docs/internals/testing.md`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::expect_used,
    reason = "a developer tool that prints its results"
)]

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use clap::Parser;
use runtime::config::{LogConfig, LogFormat};
use seams::mutation::{self, Mutation};
use simulation::{Plan, Report, mutants, run};

/// Runs seeds of the simulation.
#[derive(Parser)]
struct Arguments {
    /// The number of seeds to run.
    #[arg(long, default_value_t = 200, conflicts_with = "replay")]
    seeds: u64,
    /// The first seed to run.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of threads to use. The default is one for each core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Run only this seed, and print all of its events.
    #[arg(long)]
    replay: Option<u64>,
    /// Run with this deliberate bug, named as in `types::mutation`, until a seed catches it.
    #[arg(long)]
    mutation: Option<String>,
    /// Repeat only the faults that provoke the deliberate bug, as the tests do.
    #[arg(long, requires = "mutation")]
    focused: bool,
    /// Roll a voter back while no running node can know, instead of injecting the usual faults.
    #[arg(long, conflicts_with = "mutation")]
    unseen_rollback: bool,
}

impl Arguments {
    fn format_replay(&self, seed: u64) -> String {
        let mutation = self.mutation.as_ref().map(|name| format!(" --mutation {name}")).unwrap_or_default();
        let focused = if self.focused { " --focused" } else { "" };
        let rollback = if self.unseen_rollback { " --unseen-rollback" } else { "" };
        format!("./scripts/simulate --replay {seed}{mutation}{focused}{rollback}")
    }
}

/// The stack size of a thread that runs seeds. It is large, because one thread polls the futures of a whole cluster.
const STACK_BYTES: usize = 32 << 20;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mutation_name = arguments.mutation.as_ref();
    let mutation =
        mutation_name.and_then(|name| Mutation::ALL.iter().copied().find(|mutation| format!("{mutation:?}") == *name));
    if mutation_name.is_some() && mutation.is_none() {
        eprintln!("there is no such mutation. Choose one of {:?}", Mutation::ALL);
        return ExitCode::from(2);
    }

    if mutation.is_some() && !mutation::ARE_COMPILED {
        eprintln!("this build has no deliberate bugs. Set CINNABAR_SIM_PROFILE=simulation");
        return ExitCode::from(2);
    }

    let focused = mutation.and_then(mutants::find_plan).unwrap_or(Plan::MIXED);
    let plan = if arguments.unseen_rollback {
        Plan::UNSEEN_ROLLBACK
    } else if arguments.focused {
        focused
    } else {
        Plan::MIXED.with(focused.broken)
    };

    let passed = match arguments.replay {
        Some(seed) => replay(seed, plan, mutation),
        None => run_seeds(&arguments, plan, mutation),
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed. A panic counts as a violation too.
fn run_seed(seed: u64, plan: Plan, mutation: Option<Mutation>, trace: bool) -> Report {
    let seeded = || run(seed, plan, trace);
    let result =
        catch_unwind(AssertUnwindSafe(|| mutation.map_or_else(seeded, |mutation| mutation::with(mutation, seeded))));
    result.unwrap_or_else(|_| Report {
        seed,
        hash: String::new(),
        events: 0,
        counts: BTreeMap::new(),
        violation: Some("the run panicked".to_owned()),
        trace: Vec::new(),
    })
}

fn replay(seed: u64, plan: Plan, mutation: Option<Mutation>) -> bool {
    // The nodes' warnings often explain a violation. They are written to stderr during the run.
    runtime::telemetry::init_logging(&LogConfig { format: LogFormat::Pretty, filter: "warn,openraft=off".into() })
        .expect("a logger");

    let running = move || run_seed(seed, plan, mutation, true);
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(running).expect("a thread");
    let report = thread.join().expect("a panic is caught");

    for line in &report.trace {
        // A line looks like "  1234567890 what". The time is in nanoseconds, and is printed in milliseconds.
        let (time, what) = line.trim().split_once(' ').unwrap_or(("0", line));
        println!("{:>13.3} ms  {}", time.parse::<u64>().unwrap_or_default() as f64 / 1e6, what.trim());
    }

    println!("{}", report.json());
    match &report.violation {
        Some(violation) => eprintln!("seed {seed}: {}", violation.lines().next().unwrap_or_default()),
        None => eprintln!("seed {seed}: all promises kept"),
    }
    report.violation.is_none()
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    /// Seeds that passed, but had too few faults or writes to be meaningful.
    idle: Vec<u64>,
    broken: Vec<(u64, String)>,
    counts: BTreeMap<&'static str, u64>,
}

impl Totals {
    fn record(&mut self, seed: u64, report: &Report, arguments: &Arguments) {
        self.seeds += 1;
        if let Some(violation) = &report.violation {
            eprintln!("seed {seed}: {violation}\nreplay: {}\n", arguments.format_replay(seed));
            self.broken.push((seed, violation.lines().next().unwrap_or_default().to_owned()));
        } else if !report.has_enough_coverage() && !arguments.unseen_rollback {
            self.idle.push(seed);
        }

        for (name, count) in &report.counts {
            *self.counts.entry(*name).or_default() += count;
        }
        if self.seeds.is_multiple_of(100) {
            eprintln!("{} seeds, {} broken", self.seeds, self.broken.len());
        }
    }
}

fn run_seeds(arguments: &Arguments, plan: Plan, mutation: Option<Mutation>) -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(arguments.from);
    let end = arguments.from + arguments.seeds;
    let totals = Mutex::new(Totals::default());

    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return;
            }

            let report = run_seed(seed, plan, mutation, false);
            let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
            if report.violation.is_some() && mutation.is_some() {
                // The deliberate bug is caught, so skip the remaining seeds.
                next.store(end, Ordering::Relaxed);
            }
            totals.record(seed, &report, arguments);
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs.unwrap_or(cores).max(1) {
            std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work).expect("a thread");
        }
    });

    let mut totals = totals.into_inner().unwrap_or_else(PoisonError::into_inner);
    totals.idle.sort_unstable();
    totals.broken.sort();

    let summary = serde_json::json!({
        "from": arguments.from,
        "seeds": totals.seeds,
        "broken": totals.broken,
        "seeds_that_do_not_count": totals.idle,
        "counts": totals.counts,
    });
    println!("{summary:#}");
    totals.broken.is_empty()
}
