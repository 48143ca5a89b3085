//! Fuzzes every decoder (see `tests::fuzz`). The suite gives each target its corpus and a fixed number of changed
//! inputs, the same ones in every run. `scripts/fuzz` runs for as long as you like, from any seed.
//!
//! `scripts/fuzz` sets `CINNABAR_FUZZ_SECONDS` (the time for each target) and `CINNABAR_FUZZ_SEED`. With
//! `CINNABAR_FUZZ_KEEP=1`, short inputs that showed new behaviour are added to the corpus.
#![allow(clippy::print_stdout, reason = "a run's report is what it is run for")]

use std::{
    alloc::System,
    collections::BTreeSet,
    fs,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tests::fuzz::{self, Plan, Report, Target};

/// Counts what each input allocates.
#[global_allocator]
static COUNTING: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Seed of the suite. `CINNABAR_FUZZ_SEED` overrides it.
const SEED: u64 = 1;
/// In the suite, a run ends after a fixed number of inputs. This limit only ends a run that hangs.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Limits for the inputs that one run adds to a corpus, so that it stays small.
const KEEP_INPUTS: usize = 24;
const KEEP_BYTES: usize = 256;
const KEEP_LONG_INPUTS: usize = 3;

fn variable(name: &str, otherwise: u64) -> u64 {
    std::env::var(name)
        .ok()
        .map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}

fn allocated() -> usize {
    COUNTING.stats().bytes_allocated
}

fn run(name: &str, plan: &Plan) -> Report {
    // Under `cargo test` all targets share one process. They take turns, so that only the running one allocates.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let target: &'static Target = fuzz::target(name).unwrap_or_else(|| panic!("no target {name}"));
    let report = fuzz::fuzz(target, plan);
    fuzz::end_node();
    println!(
        "{name}: {} inputs, {} of them read; {} behaviours known, {} found; one input allocated at most {} bytes",
        report.inputs,
        report.read,
        report.known,
        report.found.len(),
        report.allocated_max
    );
    report
}

fn fuzz_for_the_suite(name: &str) {
    let (time, inputs_max) = match std::env::var_os("CINNABAR_FUZZ_SECONDS") {
        Some(_) => (Duration::from_secs(variable("CINNABAR_FUZZ_SECONDS", 0)), u64::MAX),
        None => (TIMEOUT, fuzz::target(name).map_or(0, |target| target.suite_inputs)),
    };
    let report = run(name, &Plan { seed: variable("CINNABAR_FUZZ_SEED", SEED), time, inputs_max, allocated });
    if std::env::var_os("CINNABAR_FUZZ_KEEP").is_some() {
        keep(name, &report);
    }
}

fn keep(name: &str, report: &Report) {
    let path = fuzz::corpus_file(name);
    let mut short: Vec<&Vec<u8>> = report.found.values().filter(|input| !input.is_empty()).collect();
    short.sort_by_key(|input| (input.len(), *input));
    // If all new inputs are long, only the shortest few are kept.
    let kept = short.iter().filter(|input| input.len() <= KEEP_BYTES).count();
    short.truncate(kept.max(KEEP_LONG_INPUTS));
    let before = fs::read_to_string(&path).unwrap_or_default();
    let mut lines: Vec<String> = before.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
    lines.extend(short.into_iter().take(KEEP_INPUTS).map(|input| fuzz::hex(input)));
    // If every changed input was rejected in the same way, the corpus is still empty. It then gets the inputs that the
    // run began with.
    if lines.is_empty() {
        let seeds = fuzz::target(name).map(|target| (target.seeds)()).unwrap_or_default();
        lines.extend(seeds.iter().take(KEEP_LONG_INPUTS).map(|input| fuzz::hex(input)));
    }
    fs::write(&path, lines.join("\n") + "\n").expect("the corpus can be written");
}

macro_rules! targets {
    ($($name:ident)*) => {
        /// Each target is a test of its own, so that they can run in parallel.
        mod target {
            $(#[test]
            fn $name() {
                super::fuzz_for_the_suite(stringify!($name));
            })*
        }

        const RUN: &[&str] = &[$(stringify!($name)),*];
    };
}

targets! {
    command change_set record key audit_entry statement state sealed_value
    key_wrap envelope opened_value node_public_key key_file token_text
    segment_log snapshot_file value_file table_record chain_points
    raft_stored raft_sent feed_stored backup backup_content
    requests replies frames feed_sent snapshot_chunk
    rest_parts rest_request
    spiffe_name certificate certificate_request joining_files issuer_text
    control_toml edge_toml contexts_toml import_file audit_export
    vault_request vault_response
}

#[test]
fn target_has_inputs_that_are_kept() {
    let without: Vec<_> = RUN.iter().filter(|name| fuzz::committed(name).is_empty()).collect();
    assert!(
        without.is_empty(),
        "tests/corpus has no inputs for {without:?}: scripts/fuzz --keep --target NAME finds some"
    );
}

#[test]
fn target_of_the_table_has_a_test() {
    let table: BTreeSet<&str> = fuzz::targets().iter().map(|target| target.name).collect();
    assert_eq!(table, RUN.iter().copied().collect::<BTreeSet<&str>>());
}

/// The same seed makes the same inputs, so a failure on another machine can be repeated here.
#[test]
fn run_of_a_seed_repeats_itself() {
    let plan = |seed| Plan { seed, time: Duration::from_secs(600), inputs_max: 3000, allocated: || 0 };
    let twice = [1, 1, 2].map(|seed| format!("{:?}", run("change_set", &plan(seed)).found));
    assert_eq!(twice[0], twice[1]);
    assert_ne!(twice[0], twice[2]);
}

/// Tests the engine itself with two decoders that have a deliberate bug. It must find each bug, and print the input in
/// a form that can be added to the corpus.
#[test]
fn engine_finds_a_panic_and_a_claimed_length_and_prints_the_input() {
    static PANICS: Target = Target::for_tests("panics", |bytes| {
        if bytes.len() > 8 && bytes[4] == 0xff {
            panic!("byte 4");
        }
        fuzz::Seen::Read("read".into())
    });
    static BELIEVES: Target = Target::for_tests("believes", |bytes| {
        let claimed = bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        fuzz::Seen::Read(format!("{}", Vec::<u8>::with_capacity(claimed.min(1 << 30)).capacity() > 0))
    });
    for (target, says) in [(&PANICS, "it panics: byte 4"), (&BELIEVES, "bytes made it allocate")] {
        let plan = Plan { seed: 1, time: Duration::from_secs(60), inputs_max: u64::MAX, allocated };
        let panic = std::panic::catch_unwind(|| fuzz::fuzz(target, &plan)).expect_err("it is found");
        let text = panic.downcast_ref::<String>().expect("a text");
        assert!(text.contains(says) && text.contains("add this line to"), "{text}");
    }
}
