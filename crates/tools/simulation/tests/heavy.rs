//! The simulation runs of the full tier: more fixed seeds, determinism, and the deliberate bugs.
#![allow(clippy::print_stdout, clippy::panic, reason = "a test prints its report, and fails by panicking")]

mod support;

use seams::mutation::{Mutation, with};
use simulation::{Plan, Report, Trick, mutants, run};

use crate::support::{assert_tampering_is_rejected, is_caught};

/// The maximum number of consecutive seeds that may have too little coverage.
const IDLE_MAX: usize = 3;

fn run_and_assert_ok(seed: u64) -> Report {
    let report = run(seed, Plan::MIXED, false);
    println!("{}", report.json());
    if let Some(violation) = &report.violation {
        panic!("seed {seed}: {violation}\nreplay: ./scripts/simulate --replay {seed}");
    }
    report
}

/// Runs a seed. If it has too little coverage, runs the next seed with the same topology instead.
fn run_until_covered(seed: u64) {
    let mut seeds = (seed..).step_by(4).take(IDLE_MAX + 1);
    assert!(
        seeds.any(|seed| run_and_assert_ok(seed).has_enough_coverage()),
        "too little coverage under seed {seed} and its substitutes"
    );
}

// Seed 1 is left out here, because the determinism test below runs it twice.
#[test]
fn heavy_guarantees_hold_without_relays() {
    run_until_covered(2);
}

#[test]
fn heavy_guarantees_hold_with_cyclic_relay_configuration() {
    run_until_covered(3);
}

#[test]
fn heavy_same_seed_produces_same_history() {
    let first = run_and_assert_ok(1);
    let second = run_and_assert_ok(1);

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
    assert!(first.count("take-overs that fill a gap") > 0, "no take-over was planned");
}

#[test]
fn heavy_simulation_checks_each_kind_of_rollout_decision() {
    let mut unseen = vec!["rollout edges selected", "rollouts promoted", "rollouts rolled back"];
    for report in (5..15).map(run_and_assert_ok) {
        unseen.retain(|decision| report.count(decision) == 0);
        if unseen.is_empty() {
            return;
        }
    }

    panic!("no seed had {unseen:?}");
}

#[test]
fn heavy_disk_rollback_never_causes_silent_divergence() {
    let mut alerts = 0;
    for seed in 1..=10 {
        let report = run(seed, Plan::UNSEEN_ROLLBACK, false);
        assert_eq!(report.violation, None, "seed {seed}");
        alerts += report.count("unseen rollbacks that end in the alert");
    }

    assert!(alerts > 0, "no seed made the voters diverge");
}

#[test]
fn heavy_guarantees_hold_despite_message_tampering() {
    assert_tampering_is_rejected(4, [Trick::DropsChangeSets, Trick::TurnsBits, Trick::RepeatsCheckpoints]);
}

/// Enables every fourth deliberate bug, starting at index `first`. Each must cause a violation under its plan.
fn assert_mutations_caught(first: usize) {
    let survives =
        |(mutation, plan): &&(Mutation, Plan)| !with(*mutation, || is_caught(&format!("{mutation:?}"), *plan));
    let survivors: Vec<_> =
        mutants::SEEN.iter().skip(first).step_by(4).filter(survives).map(|(mutation, _)| mutation).collect();

    assert!(survivors.is_empty(), "the simulation is blind to {survivors:?}");
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_0() {
    assert_mutations_caught(0);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_1() {
    assert_mutations_caught(1);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_2() {
    assert_mutations_caught(2);
}

#[test]
fn heavy_simulation_catches_deliberate_bugs_group_3() {
    assert_mutations_caught(3);
}
