//! The deliberate bugs that the simulation catches. `docs/internals/testing.md` says where the others are tested.
//!
//! The default fault mix exposes some bugs in only a few seeds. So each bug has a *focused* run, which repeats the
//! faults that trigger it.

use seams::mutation::Mutation;

use super::{
    Broken, Lie, Plan, Report, Trick,
    faults::{
        EdgeFault,
        InjectedFault::{CrashAllRelays, Edge, Net, Voter},
        NetFault, StorageFault, VoterFault,
    },
    plan::LastingFault,
    run,
};

/// The number of seeds to try for each deliberate bug. A few are enough, because the bug's plan triggers it with nearly
/// every seed.
const TRIES: u64 = 4;

const CALM: Plan = Plan::focus_on(&[]);
const EDGES_CRASH: Plan = Plan::focus_on(&[Edge(EdgeFault::Crash)]);

/// This run must detect voter disks that only pretend to sync.
pub const LYING_VOTER_DISKS: Plan = Plan::focus_on(&[Voter(VoterFault::CrashAll)]).with(Broken::VoterLogsNotSynced);
/// This run must detect edge disks that only pretend to sync.
pub const LYING_EDGE_DISKS: Plan = EDGES_CRASH.with(Broken::EdgeLogsNotSynced);

/// The bugs that the simulation catches, each with the plan that triggers it.
pub const SEEN: &[(Mutation, Plan)] = &[
    (Mutation::VoteForgotten, Plan::focus_on(&[Voter(VoterFault::CrashLeader)])),
    (Mutation::DataLossIgnored, Plan::focus_on(&[Voter(VoterFault::Storage(StorageFault::WipeAndLoseQuorum))])),
    (Mutation::StallIgnored, CALM.ending_under(&[LastingFault::LeaderLosesLargeMessages])),
    (Mutation::AppliedTwice, CALM),
    (Mutation::ReadIndexSkipped, Plan::focus_on(&[Net(NetFault::Isolate)])),
    (Mutation::LostProposalRepeated, Plan::focus_on(&[Net(NetFault::Loss)]).without_request_ids()),
    (Mutation::RevisionReused, CALM),
    (Mutation::StaleGrantAccepted, CALM),
    (Mutation::RequestForgotten, CALM),
    (Mutation::ExpectationIgnored, CALM),
    (Mutation::GraceEndless, CALM),
    (Mutation::TickUncommitted, CALM),
    (Mutation::ReceiptEarly, Plan::focus_on(&[Net(NetFault::CutEdgeOneWay)])),
    (Mutation::ReportUnchecked, CALM.in_tree().with(Broken::Liars(Lie::InflatesReports))),
    (Mutation::ReportRepeated, CALM.in_tree().with(Broken::Liars(Lie::RepeatsReports))),
    (Mutation::LoopUnnoticed, Plan::focus_on(&[CrashAllRelays]).in_tree()),
    (Mutation::RevokedFed, Plan::focus_on(&[Net(NetFault::Slow), Edge(EdgeFault::Revoke)]).in_tree()),
    (Mutation::RelayPointsBelieved, EDGES_CRASH.in_tree().with(Broken::Liars(Lie::InventsChainPoints))),
    (
        Mutation::ChainUnchecked,
        Plan::focus_on(&[Net(NetFault::Sever)]).with(Broken::InTheMiddle([Trick::DropsChangeSets; 3])),
    ),
    (Mutation::StatementUnchecked, Plan::focus_on(&[Net(NetFault::Sever)]).in_small_batches()),
    (Mutation::SignatureUnchecked, CALM.with(Broken::InTheMiddle([Trick::TurnsSignatures; 3]))),
    (Mutation::HalfShown, CALM),
    (Mutation::PublishedBeforeDurable, Plan::focus_on(&[Edge(EdgeFault::LosePower)])),
    (Mutation::AcknowledgedBeforeDurable, EDGES_CRASH),
    (Mutation::SnapshotPutOnTop, EDGES_CRASH),
    (Mutation::SnapshotUnproven, EDGES_CRASH.with(Broken::InTheMiddle([Trick::ChangesSnapshots; 3]))),
    (Mutation::MarkForgotten, Plan::focus_on(&[Edge(EdgeFault::LoseLog)])),
    (Mutation::CheckpointRepeated, CALM.with(Broken::InTheMiddle([Trick::RepeatsCheckpoints; 3]))),
    (Mutation::AbsentWhenNotSynced, Plan::focus_on(&[Edge(EdgeFault::LoseDisk)])),
    (Mutation::RevocationIgnored, CALM),
    (Mutation::MinPositionIgnored, CALM),
    (Mutation::AgeUnbounded, CALM),
    (Mutation::UnstoredIgnored, CALM.ending_with_failed_edge_disks()),
    (Mutation::StageIgnored, CALM.with_rollouts()),
];

/// Returns the plan that triggers a deliberate bug, if the simulation can detect that bug.
pub fn find_plan(mutation: Mutation) -> Option<Plan> {
    SEEN.iter().find(|(seen, _)| *seen == mutation).map(|(_, plan)| *plan)
}

/// Returns the first run of a plan that violates a guarantee.
pub fn find_violation(plan: Plan) -> Option<Report> {
    (1..=TRIES).map(|seed| run(seed, plan, false)).find(|report| report.violation.is_some())
}
