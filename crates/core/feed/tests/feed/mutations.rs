//! Shows that the tests of the feed can fail: with each deliberate bug switched on, a test of the broken rule must
//! fail.

use std::panic::catch_unwind;

use seams::mutation::{Mutation, with};

use super::{
    crashes::crashes_lose_no_acknowledged_change,
    forged::{invalid_batch_is_rejected_and_never_published, only_authentic_newer_checkpoint_is_accepted},
    recovery::restart_with_lost_log_publishes_nothing_until_caught_up,
    serving::{receipt_requires_acknowledgement, receipts_ignore_unverified_or_unpublished_positions},
    snapshots::{full_snapshot_removes_deleted_records, invalid_snapshot_chunk_is_rejected},
};

#[test]
fn each_deliberate_replication_bug_fails_a_test() {
    let table: [(Mutation, fn()); 12] = [
        (Mutation::ChainUnchecked, invalid_batch_is_rejected_and_never_published),
        (Mutation::StatementUnchecked, invalid_batch_is_rejected_and_never_published),
        (Mutation::SignatureUnchecked, invalid_batch_is_rejected_and_never_published),
        (Mutation::CheckpointRepeated, only_authentic_newer_checkpoint_is_accepted),
        (Mutation::SnapshotUnproven, invalid_snapshot_chunk_is_rejected),
        (Mutation::SnapshotPutOnTop, full_snapshot_removes_deleted_records),
        (Mutation::HalfShown, crashes_lose_no_acknowledged_change),
        (Mutation::PublishedBeforeDurable, crashes_lose_no_acknowledged_change),
        (Mutation::AcknowledgedBeforeDurable, crashes_lose_no_acknowledged_change),
        (Mutation::MarkForgotten, restart_with_lost_log_publishes_nothing_until_caught_up),
        (Mutation::BackupUnnoticed, receipts_ignore_unverified_or_unpublished_positions),
        (Mutation::ReceiptEarly, receipt_requires_acknowledgement),
    ];

    let survives = |(mutation, test): &(Mutation, fn())| catch_unwind(|| with(*mutation, *test)).is_ok();
    let survivors: Vec<Mutation> = table.iter().filter(|row| survives(row)).map(|(mutation, _)| *mutation).collect();
    assert_eq!(survivors, [], "not caught");
}
