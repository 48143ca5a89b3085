//! Fuzzes every decoder (see `tests::fuzz`). The suite gives each target its corpus and a fixed, deterministic set of
//! mutated inputs. `scripts/fuzz` runs for any duration, from any seed.
//!
//! `scripts/fuzz` sets `CINNABAR_FUZZ_SECONDS` (the time for each target) and `CINNABAR_FUZZ_SEED`. With
//! `CINNABAR_FUZZ_KEEP=1`, short inputs that showed new behaviour are added to the corpus.
#![allow(clippy::print_stdout, reason = "each run prints its report")]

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
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Seed of the suite. `CINNABAR_FUZZ_SEED` overrides it.
const SEED: u64 = 1;
/// In the suite, a run stops after a fixed number of inputs. This timeout only stops a run that hangs.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Limits for the inputs that one run adds to a corpus, so that it stays small.
const KEEP_INPUTS: usize = 24;
const KEEP_BYTES: usize = 256;
const KEEP_LONG_INPUTS: usize = 3;

fn read_env_number(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}"))
}

fn allocated() -> usize {
    ALLOCATOR.stats().bytes_allocated
}

fn run(name: &str, plan: &Plan) -> Report {
    // Under `cargo test` all targets share one process. Run one at a time, so that allocations are attributed
    // correctly.
    static RUN_LOCK: Mutex<()> = Mutex::new(());
    let _guard = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);

    let target: &'static Target = fuzz::target(name).unwrap_or_else(|| panic!("no target {name}"));
    let report = fuzz::fuzz(target, plan);
    fuzz::stop_node();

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

fn fuzz_target(name: &str) {
    let (time, inputs_max) = match std::env::var_os("CINNABAR_FUZZ_SECONDS") {
        Some(_) => (Duration::from_secs(read_env_number("CINNABAR_FUZZ_SECONDS", 0)), u64::MAX),
        None => (TIMEOUT, fuzz::target(name).map_or(0, |target| target.suite_inputs)),
    };

    let report = run(name, &Plan { seed: read_env_number("CINNABAR_FUZZ_SEED", SEED), time, inputs_max, allocated });
    if std::env::var_os("CINNABAR_FUZZ_KEEP").is_some() {
        extend_corpus(name, &report);
    }
}

fn extend_corpus(name: &str, report: &Report) {
    let path = fuzz::corpus_file(name);
    let mut short: Vec<&Vec<u8>> = report.found.values().filter(|input| !input.is_empty()).collect();
    short.sort_by_key(|input| (input.len(), *input));
    // If all new inputs are long, only the shortest few are kept.
    let kept = short.iter().filter(|input| input.len() <= KEEP_BYTES).count();
    short.truncate(kept.max(KEEP_LONG_INPUTS));

    let before = fs::read_to_string(&path).unwrap_or_default();
    let mut lines: Vec<String> = before.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
    lines.extend(short.into_iter().take(KEEP_INPUTS).map(|input| fuzz::hex(input)));

    // If every mutated input was rejected in the same way, the corpus is still empty. Fall back to the seed inputs.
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
                super::fuzz_target(stringify!($name));
            })*
        }

        const TESTED_TARGETS: &[&str] = &[$(stringify!($name)),*];
    };
}

targets! {
    command change_set record key audit_entry statement state sealed_value
    key_wrap envelope opened_value node_public_key key_file token_text
    segment_log snapshot_file table_pages chain_points
    raft_stored raft_sent feed_stored backup backup_content backup_log
    requests replies frames feed_sent snapshot_chunk
    rest_parts rest_request
    spiffe_name certificate certificate_request joining_files issuer_text
    control_toml edge_toml contexts_toml access_toml import_file audit_export
    vault_request vault_response http2_authority plain_get
    command_line lookup_url connection_string import_forms template_value
}

#[test]
fn every_target_has_a_corpus() {
    let without: Vec<_> = TESTED_TARGETS.iter().filter(|name| fuzz::load_corpus(name).is_empty()).collect();
    assert!(
        without.is_empty(),
        "tests/corpus has no inputs for {without:?}: scripts/fuzz --keep --target NAME finds some"
    );
}

#[test]
fn every_target_has_a_test() {
    let table: BTreeSet<&str> = fuzz::targets().iter().map(|target| target.name).collect();
    assert_eq!(table, TESTED_TARGETS.iter().copied().collect::<BTreeSet<&str>>());
}

/// A failure on one machine must be reproducible on another.
#[test]
fn same_seed_produces_same_inputs() {
    let plan = |seed| Plan { seed, time: Duration::from_secs(600), inputs_max: 3000, allocated: || 0 };
    let findings = [1, 1, 2].map(|seed| format!("{:?}", run("change_set", &plan(seed)).found));
    assert_eq!(findings[0], findings[1]);
    assert_ne!(findings[0], findings[2]);
}

/// Tests the engine itself with two decoders that have a deliberate bug. It must find each bug, and print the input in
/// a form that can be added to the corpus.
#[test]
fn fuzzer_reports_panics_and_excessive_allocations() {
    static PANICS: Target = Target::for_tests("panics", |bytes| {
        if bytes.len() > 8 && bytes[4] == 0xff {
            panic!("byte 4");
        }
        fuzz::Outcome::Read("read".into())
    });
    static TRUSTS_LENGTH: Target = Target::for_tests("believes", |bytes| {
        let claimed = bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        fuzz::Outcome::Read(format!("{}", Vec::<u8>::with_capacity(claimed.min(1 << 30)).capacity() > 0))
    });

    for (target, expected) in [(&PANICS, "it panics: byte 4"), (&TRUSTS_LENGTH, "bytes made it allocate")] {
        let plan = Plan { seed: 1, time: Duration::from_secs(60), inputs_max: u64::MAX, allocated };
        let panic = std::panic::catch_unwind(|| fuzz::fuzz(target, &plan)).expect_err("it is found");
        let text = panic.downcast_ref::<String>().expect("a text");
        assert!(text.contains(expected) && text.contains("add this line to"), "{text}");
    }
}
