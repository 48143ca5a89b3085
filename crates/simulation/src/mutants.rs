//! Lists the deliberate bugs of the product. Each is caught by a run of a whole cluster or by a test of the crate that has the bug.

use seams::mutation::{Mutation, with};

use super::{Broken, Lie, Trick, run};

/// The suite runs the seeds from 1 to this number. They miss hardly any deliberate bug, so they should not miss a real one that is as bad.
pub const SEEDS: u64 = 6;

/// The bugs that runs of whole clusters catch. Some need something else to be broken beside them before they show. The number is a seed
/// that finds the bug soon.
pub const SEEN: &[(Mutation, Broken, u64)] = &[
    (Mutation::VoteForgotten, Broken::Nothing, 2),
    (Mutation::AppliedTwice, Broken::Nothing, 2),
    (Mutation::ReadIndexSkipped, Broken::Nothing, 2),
    (Mutation::LostProposalRepeated, Broken::Nothing, 10),
    (Mutation::RevisionReused, Broken::Nothing, 2),
    (Mutation::StaleGrantAccepted, Broken::Nothing, 2),
    (Mutation::RequestForgotten, Broken::Nothing, 2),
    (Mutation::ExpectationIgnored, Broken::Nothing, 2),
    (Mutation::GraceEndless, Broken::Nothing, 2),
    (Mutation::TickUncommitted, Broken::Nothing, 2),
    (Mutation::ReceiptEarly, Broken::Nothing, 2),
    (Mutation::ReportUnchecked, Broken::Liars(Lie::InflatesReports), 1),
    (Mutation::ReportRepeated, Broken::Liars(Lie::RepeatsReports), 1),
    (Mutation::LoopUnnoticed, Broken::Nothing, 1),
    (Mutation::RevokedFed, Broken::Nothing, 5),
    (Mutation::RelayPointsBelieved, Broken::Liars(Lie::InventsChainPoints), 3),
    (Mutation::ChainUnchecked, Broken::InTheMiddle([Trick::DropsChangeSets; 3]), 2),
    (Mutation::StatementUnchecked, Broken::Nothing, 2),
    (Mutation::SignatureUnchecked, Broken::InTheMiddle([Trick::TurnsSignatures; 3]), 2),
    (Mutation::HalfShown, Broken::Nothing, 2),
    (Mutation::PublishedBeforeDurable, Broken::Nothing, 4),
    (Mutation::AcknowledgedBeforeDurable, Broken::Nothing, 2),
    (Mutation::SnapshotPutOnTop, Broken::Nothing, 4),
    (Mutation::SnapshotUnproven, Broken::InTheMiddle([Trick::ChangesSnapshots; 3]), 2),
    (Mutation::MarkForgotten, Broken::Nothing, 6),
    (Mutation::CheckpointRepeated, Broken::InTheMiddle([Trick::RepeatsCheckpoints; 3]), 2),
    (Mutation::AbsentWhenNotSynced, Broken::Nothing, 1),
    (Mutation::RevocationIgnored, Broken::Nothing, 2),
    (Mutation::MinPositionIgnored, Broken::Nothing, 2),
    (Mutation::AgeUnbounded, Broken::Nothing, 2),
];

/// The other bugs, each with the crate and the test that catch it.
pub const SEEN_ELSEWHERE: &[(Mutation, &str, &str)] = &[
    (Mutation::AppendAcknowledgedEarly, "consensus", "append_that_is_acknowledged_early_is_caught"),
    (Mutation::LeaderRestored, "consensus", "leader_that_leads_on_after_a_restart_is_caught"),
    (Mutation::AuditLeftBehind, "consensus", "snapshot_ahead_of_the_audit_log_is_caught"),
    (Mutation::PurgedEarly, "consensus", "log_that_is_purged_early_is_caught"),
    (Mutation::EndBelieved, "storage", "block_that_is_believed_for_its_end_is_caught_where_a_disk_writes_in_any_order"),
    (Mutation::FailedSyncBelieved, "storage", "log_that_believes_a_sync_after_a_failed_one_is_caught"),
    (Mutation::OwnClockBelieved, "consensus", "leader_that_believes_its_own_clock_is_caught"),
    (Mutation::SnapshotMerged, "consensus", "snapshot_that_is_received_takes_the_place_of_all_that_was_there"),
    (Mutation::BackupUnnoticed, "feed", "position_presented_counts_only_when_its_history_is_ours_and_readers_see_it"),
    (Mutation::ReadPermissionIgnored, "control", RULES),
    (Mutation::ReachIgnored, "control", RULES),
    (Mutation::QuotaIgnored, "control", RULES),
    (Mutation::ForeignAccountShown, "control", RULES),
    (Mutation::RepetitionUnseen, "control", RULES),
    (Mutation::RateIgnored, "control", RULES),
    (Mutation::RefusalUnnoted, "control", RULES),
];

/// A single test covers all rules of the API in a table.
const RULES: &str = "rule_of_the_api_that_is_left_out_is_caught_by_the_test_of_what_it_protects";

/// Returns the other fault that must be injected so that a run can see a deliberate bug.
pub fn beside(mutation: Mutation) -> Broken {
    SEEN.iter().find(|(seen, ..)| *seen == mutation).map_or(Broken::Nothing, |(_, broken, _)| *broken)
}

/// Returns a seed that catches a deliberate bug, and the promise that it breaks. Tries `first` before the other seeds.
pub fn caught(mutation: Mutation, first: u64) -> Option<(u64, String)> {
    let broken = |seed| with(mutation, || run(seed, beside(mutation), false)).violation;
    let others = (1..=SEEDS).filter(|seed| *seed != first);
    std::iter::once(first).chain(others).find_map(|seed| Some((seed, broken(seed)?.lines().next().unwrap_or_default().to_owned())))
}
