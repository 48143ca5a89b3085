//! Shows that the crash tests can fail: each test puts in a bug that we fear, and some seed must catch it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use seams::mutation::{Mutation, with};

use super::{
    clocks::leader_whose_clock_steps_spoils_no_log_time_and_gives_up_leadership,
    cluster::{
        leader_without_quorum_neither_acknowledges_nor_reads,
        snapshot_that_is_received_takes_the_place_of_all_that_was_there,
    },
    one_voter::{
        crash_again_and_again, leader_ticks_once_a_second_by_its_clock,
        proposal_is_applied_and_read_back_by_who_was_answered,
    },
    suite::storage_suite_of_openraft_passes_on_the_simulated_disk,
};

/// Returns the first seed under which the run panics.
fn caught(mutation: Mutation, seeds: std::ops::Range<u64>, run: impl Fn(u64)) -> Option<u64> {
    seeds.into_iter().find(|seed| catch_unwind(AssertUnwindSafe(|| with(mutation, || run(*seed)))).is_err())
}

#[test]
fn append_that_is_acknowledged_early_is_caught() {
    assert!(caught(Mutation::AppendAcknowledgedEarly, 0..40, crash_again_and_again).is_some());
}

#[test]
fn snapshot_ahead_of_the_audit_log_is_caught() {
    assert!(caught(Mutation::AuditLeftBehind, 0..40, crash_again_and_again).is_some());
}

#[test]
fn leader_that_believes_its_own_clock_is_caught() {
    let test = leader_whose_clock_steps_spoils_no_log_time_and_gives_up_leadership;
    assert!(catch_unwind(|| with(Mutation::OwnClockBelieved, test)).is_err());
}

#[test]
fn log_that_is_purged_early_is_caught() {
    assert!(caught(Mutation::PurgedEarly, 0..20, crash_again_and_again).is_some());
}

/// Covers the other mutations that show without a whole history. Each is caught by the test of what it breaks.
#[test]
fn mutation_of_a_voter_is_caught_by_the_test_of_what_it_breaks() {
    let table: [(Mutation, fn()); 5] = [
        (Mutation::VoteForgotten, storage_suite_of_openraft_passes_on_the_simulated_disk),
        (Mutation::AppliedTwice, proposal_is_applied_and_read_back_by_who_was_answered),
        (Mutation::SnapshotMerged, snapshot_that_is_received_takes_the_place_of_all_that_was_there),
        (Mutation::ReadIndexSkipped, leader_without_quorum_neither_acknowledges_nor_reads),
        (Mutation::TickUncommitted, leader_ticks_once_a_second_by_its_clock),
    ];
    let survives = |(mutation, test): &(Mutation, fn())| catch_unwind(|| with(*mutation, *test)).is_ok();
    let survivors: Vec<Mutation> = table.iter().filter(|row| survives(row)).map(|(mutation, _)| *mutation).collect();
    assert_eq!(survivors, [], "not caught");
}
