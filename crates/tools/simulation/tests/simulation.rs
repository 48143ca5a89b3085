//! Seeded runs of whole clusters. The guarantees hold through crashes, partitions, lost disks and membership changes,
//! and the same seed always produces the same history. `docs/internals/testing.md` explains the simulation.
//!
//! The tests run fixed seeds. `scripts/simulate` runs any others on all cores, and replays one with its trace.
#![allow(
    clippy::print_stdout,
    clippy::panic,
    clippy::expect_used,
    reason = "a test prints its report, and fails by panicking"
)]

mod support;

use simulation::{Trick, mutants};

use crate::support::{assert_tampering_is_rejected, is_caught};

#[test]
fn simulation_detects_voter_disks_that_ignore_syncs() {
    assert!(is_caught("voters", mutants::LYING_VOTER_DISKS));
}

#[test]
fn simulation_detects_edge_disks_that_ignore_syncs() {
    assert!(is_caught("edges", mutants::LYING_EDGE_DISKS));
}

#[test]
fn guarantees_hold_with_forged_signatures_and_snapshots() {
    assert_tampering_is_rejected(1, [Trick::TurnsSignatures, Trick::ChangesSnapshots, Trick::RepeatsBatches]);
}

#[test]
fn new_recovery_key_survives_a_loss_of_power_at_each_step() {
    for seed in 1..=2 {
        let report = simulation::run(seed, simulation::Plan::RECOVERY_KEY, false);
        assert_eq!(report.violation, None, "seed {seed}");
        assert!(report.count("steps of a new recovery key that lost power") >= 16, "{}", report.json());
        assert!(report.count("restores by the old key that an edge rejects") > 0, "{}", report.json());
    }
}
