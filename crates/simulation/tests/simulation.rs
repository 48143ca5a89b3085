//! Seeded runs of whole clusters. The promises hold through crashes, cuts in the network, lost disks and changes of
//! members, and the same seed always gives the same history. `docs/internals/testing.md` explains the simulation.
//!
//! The tests run fixed seeds. `scripts/simulate` runs any others on all cores, and replays one with its trace.
#![allow(
    clippy::print_stdout,
    clippy::panic,
    clippy::expect_used,
    reason = "a run's report is what it is run for, and a broken promise is a failed test"
)]

use std::{
    fs,
    path::{Path, PathBuf},
};

use seams::mutation::{Mutation, with};
use simulation::{Broken, Plan, Report, Trick, mutants, run};

/// At most this many seeds in a row may have too few faults to count.
const IDLE_MAX: usize = 3;

fn run_kept(seed: u64) -> Report {
    let report = run(seed, Plan::MIXED, false);
    println!("{}", report.json());
    if let Some(violation) = &report.violation {
        panic!("seed {seed}: {violation}\nreplay: ./scripts/simulate --replay {seed}");
    }
    report
}

/// Runs a seed of the suite. If too little happens under it, the next seed with the same shape takes its place.
fn run_until_one_counts(seed: u64) {
    let mut seeds = (seed..).step_by(4).take(IDLE_MAX + 1);
    assert!(seeds.any(|seed| run_kept(seed).counts()), "too little happens under seed {seed}, and those in its place");
}

// Seed 1 runs twice in a test of its own, below.
#[test]
fn heavy_simulation_keeps_its_promises_without_relays() {
    run_until_one_counts(2);
}

#[test]
fn heavy_simulation_keeps_its_promises_with_a_long_circle_of_relays() {
    run_until_one_counts(3);
}

#[test]
fn heavy_simulation_of_the_same_seed_has_the_same_history() {
    let first = run_kept(1);
    let second = run_kept(1);
    assert_eq!(
        (&first.hash, first.events),
        (&second.hash, second.events),
        "a seed has two histories: something in it is not simulated"
    );
    assert!(
        first.count("faults of relays") > 0 && first.count("times of a relay that lies") > 0,
        "the seed has no tree"
    );
    assert!(first.count("KEKs rotated") > 0 && first.count("reseals") > 0, "no keys were rotated");
}

#[test]
fn heavy_simulation_checks_each_kind_of_rollout_decision() {
    let mut unseen = vec!["rollout edges selected", "rollouts promoted", "rollouts rolled back"];
    for report in (5..15).map(run_kept) {
        unseen.retain(|decision| report.count(decision) == 0);
        if unseen.is_empty() {
            return;
        }
    }
    panic!("no seed had {unseen:?}");
}

#[test]
fn heavy_unseen_rollback_ends_in_agreement_or_the_alert() {
    let mut alerts = 0;
    for seed in 1..=10 {
        let report = run(seed, Plan::UNSEEN_ROLLBACK, false);
        assert_eq!(report.violation, None, "seed {seed}");
        alerts += report.count("unseen rollbacks that end in the alert");
    }
    assert!(alerts > 0, "no seed made the voters diverge");
}

/// Runs a plan in which something is wrong on purpose. Returns whether a promise breaks, and prints how.
fn is_caught(name: &str, plan: Plan) -> bool {
    let Some(report) = mutants::find_violation(plan) else { return false };
    println!("{name}: {}", report.json());
    true
}

#[test]
fn simulation_catches_disks_of_voters_that_lie() {
    assert!(is_caught("voters", mutants::LYING_VOTER_DISKS));
}

#[test]
fn simulation_catches_disks_of_edges_that_lie() {
    assert!(is_caught("edges", mutants::LYING_EDGE_DISKS));
}

/// Changes messages to the edges all the time. None of this may become visible, and all edges must heal when it ends.
fn keeps_promises_with_somebody_in_the_middle(seed: u64, tricks: [Trick; 3]) {
    let report = run(seed, Plan::MIXED.with(Broken::InTheMiddle(tricks)), false);
    println!("{}", report.json());
    assert_eq!(report.violation, None, "{tricks:?}");
    assert!(
        report.count("messages tampered with") >= 2 && report.count("faults refused") >= 2,
        "{tricks:?} were not at work"
    );
}

#[test]
fn heavy_simulation_keeps_its_promises_with_somebody_who_drops_turns_and_repeats() {
    keeps_promises_with_somebody_in_the_middle(
        4,
        [Trick::DropsChangeSets, Trick::TurnsBits, Trick::RepeatsCheckpoints],
    );
}

#[test]
fn simulation_keeps_its_promises_with_somebody_who_forges_signatures_and_snapshots() {
    keeps_promises_with_somebody_in_the_middle(
        1,
        [Trick::TurnsSignatures, Trick::ChangesSnapshots, Trick::RepeatsBatches],
    );
}

/// Switches on every fourth deliberate bug, beginning with number `first`. Each must break a promise in the run that
/// provokes it.
fn mutations_are_caught(first: usize) {
    let survives =
        |(mutation, plan): &&(Mutation, Plan)| !with(*mutation, || is_caught(&format!("{mutation:?}"), *plan));
    let survivors: Vec<_> =
        mutants::SEEN.iter().skip(first).step_by(4).filter(survives).map(|(mutation, _)| mutation).collect();
    assert!(survivors.is_empty(), "the simulation is blind to {survivors:?}");
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_0() {
    mutations_are_caught(0);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_1() {
    mutations_are_caught(1);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_2() {
    mutations_are_caught(2);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_3() {
    mutations_are_caught(3);
}

/// Each deliberate bug must be caught by some test, and `docs/internals/testing.md` must name that test.
#[test]
fn deliberate_bugs_are_each_caught_by_a_run_or_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/internals/testing.md")).expect("the page is there");
    for mutation in Mutation::ALL {
        let rows: Vec<&str> = page.lines().filter(|line| line.starts_with(&format!("| `{mutation:?}` |"))).collect();
        let seen = mutants::SEEN.iter().filter(|(seen, ..)| seen == mutation).count();
        let elsewhere: Vec<_> = mutants::SEEN_ELSEWHERE.iter().filter(|(seen, ..)| seen == mutation).collect();
        assert_eq!(
            (rows.len(), seen + elsewhere.len()),
            (1, 1),
            "{mutation:?}: rows in docs/internals/testing.md, and places in the lists of simulation::mutants"
        );
        for (_, dir, test) in elsewhere {
            let found = sources(&root.join("crates").join(dir)).iter().any(|source| {
                let text = fs::read_to_string(source).expect("a source can be read");
                text.contains(&format!("fn {test}("))
            });
            assert!(found, "crate {dir} has no test {test}, which is to catch {mutation:?}");
            assert!(
                rows[0].contains(test),
                "docs/internals/testing.md names another test than {test} for {mutation:?}"
            );
        }
    }
}

/// All source files below a directory.
fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a folder of sources").flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            found.push(path);
        }
    }
    found
}
