//! Each test here enables a deliberate bug, and checks that another test catches it under some seed.

use std::panic::{AssertUnwindSafe, catch_unwind};

use seams::mutation::{Mutation, with};

use super::{
    clocks::leader_with_wrong_clock_steps_down_without_skewing_log_time,
    cluster::{leader_without_quorum_serves_neither_writes_nor_reads, received_snapshot_replaces_entire_state},
    one_voter::{acknowledged_proposal_is_immediately_readable, leader_ticks_once_per_second, run_crash_loop},
    suite::openraft_storage_suite_passes_on_simulated_disk,
};

/// Returns the first seed under which the run panics.
fn find_failing_seed(mutation: Mutation, seeds: std::ops::Range<u64>, run: impl Fn(u64)) -> Option<u64> {
    seeds.into_iter().find(|seed| catch_unwind(AssertUnwindSafe(|| with(mutation, || run(*seed)))).is_err())
}

#[test]
fn tests_catch_append_acknowledged_before_sync() {
    assert!(find_failing_seed(Mutation::AppendAcknowledgedEarly, 0..40, run_crash_loop).is_some());
}

#[test]
fn tests_catch_snapshot_written_before_audit_log_sync() {
    assert!(find_failing_seed(Mutation::AuditLeftBehind, 0..40, run_crash_loop).is_some());
}

#[test]
fn tests_catch_leader_that_trusts_its_own_clock() {
    let test = leader_with_wrong_clock_steps_down_without_skewing_log_time;
    assert!(catch_unwind(|| with(Mutation::OwnClockBelieved, test)).is_err());
}

#[test]
fn tests_catch_log_purged_before_snapshot_is_durable() {
    assert!(find_failing_seed(Mutation::PurgedEarly, 0..20, run_crash_loop).is_some());
}

/// Covers the deliberate bugs that have no test of their own in this file and need no full simulation.
#[test]
fn tests_catch_deliberate_bugs_in_the_voter() {
    let table: [(Mutation, fn()); 5] = [
        (Mutation::VoteForgotten, openraft_storage_suite_passes_on_simulated_disk),
        (Mutation::AppliedTwice, acknowledged_proposal_is_immediately_readable),
        (Mutation::SnapshotMerged, received_snapshot_replaces_entire_state),
        (Mutation::ReadIndexSkipped, leader_without_quorum_serves_neither_writes_nor_reads),
        (Mutation::TickUncommitted, leader_ticks_once_per_second),
    ];

    let survives = |(mutation, test): &(Mutation, fn())| catch_unwind(|| with(*mutation, *test)).is_ok();
    let survivors: Vec<Mutation> = table.iter().filter(|row| survives(row)).map(|(mutation, _)| *mutation).collect();
    assert_eq!(survivors, [], "not caught");
}
