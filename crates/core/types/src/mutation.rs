//! A mutation is a deliberate bug that a test must catch. Each one stands for a class of bug that would break a promise
//! of the product.
//!
//! The product checks `if mutation::is_on(Mutation::X)` where the bug would be. Without debug assertions the result is
//! a constant, so an optimised build contains none of these bugs. In a debug build, only [`with`] enables one, and the
//! `cinnabar` binary does not contain that function.
//!
//! This module is here, and not beside the simulated clock and disk in `seams`, because `state` may not use `seams`.
//! All other crates import it as `seams::mutation`.
//!
//! Some of these bugs do no harm while everything else works. A missing check of a hash chain, a signature, a
//! snapshot's root hash or a repeated checkpoint matters only when someone changes the data in transit. A missing limit
//! on a replica's age matters only when nothing arrives for a long time.

use std::cell::Cell;

/// A deliberate bug. Each doc says which part misbehaves, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// A voter reports an append as durable as soon as it can be read back.
    AppendAcknowledgedEarly,
    /// A voter writes a snapshot before the audit entries that it covers are durable.
    AuditLeftBehind,
    /// A voter never writes its vote to disk, so the vote is lost at a restart.
    VoteForgotten,
    /// A voter that has lost its log, or whose log is known to be rolled back, votes as if nothing had happened.
    DataLossIgnored,
    /// A leader that cannot commit keeps sending heartbeats.
    StallIgnored,
    /// A voter purges its log before the snapshot file that replaces the entries is durable.
    PurgedEarly,
    /// The log of a voter or an edge treats a block as complete if its last byte is present, as if disks wrote in
    /// order.
    EndBelieved,
    /// After a failed sync and a restart, the log of a voter or an edge assumes that one more sync makes the data it
    /// reads durable.
    FailedSyncBelieved,
    /// A voter applies every command twice.
    AppliedTwice,
    /// A voter that installs a snapshot keeps its old control-only records, instead of replacing the whole state.
    SnapshotMerged,
    /// A voter serves a linearizable read from its own state, without contacting the leader.
    ReadIndexSkipped,
    /// A voter retries a proposal whose response was lost, although no request id protects it from being applied twice.
    LostProposalRepeated,
    /// `apply` gives the same revision to two change sets in a row.
    RevisionReused,
    /// `apply` trusts the grants that were checked before the proposal. It does not check expiry, revocation and reach
    /// again.
    StaleGrantAccepted,
    /// `apply` does not remember request ids.
    RequestForgotten,
    /// `apply` accepts a check-and-set whatever the current version is.
    ExpectationIgnored,
    /// `apply` accepts a replaced data key for ever.
    GraceEndless,
    /// The permission check ignores that a token is read-only, and permits every write that its roles allow.
    ReadPermissionIgnored,
    /// The permission check applies a role everywhere, not only in the account or store that it was granted for.
    ReachIgnored,
    /// `apply` accepts more secrets than the account's quota allows.
    QuotaIgnored,
    /// A voter, leader or not, ticks every second by its own clock, without waiting for a quorum to commit the tick.
    TickUncommitted,
    /// A leader timestamps commands by its own clock, ignoring the other nodes' clocks.
    OwnClockBelieved,
    /// A control node serves an edge that is behind its last acknowledged position, and does not report it.
    BackupUnnoticed,
    /// A control node shows an account to a caller who has no permissions in it.
    ForeignAccountShown,
    /// A control node treats a request that the client marks as a retry as a new request.
    RepetitionUnseen,
    /// A control node enforces no rate limit.
    RateIgnored,
    /// A control node leaves the requests that it rejects by itself out of the audit log.
    RefusalUnnoted,
    /// A control node counts a change as durable on an edge as soon as it has sent it.
    ReceiptEarly,
    /// A node accepts a report from a relay without verifying its signature.
    ReportUnchecked,
    /// A control node accepts a report from a relay however old it is.
    ReportRepeated,
    /// A relay does not notice that the replication path forms a loop.
    LoopUnnoticed,
    /// A relay keeps replicating to a revoked node.
    RevokedFed,
    /// An edge trusts the unsigned hashes of earlier positions that a relay sends with a snapshot.
    RelayPointsBelieved,
    /// An edge checks neither that a change set continues the hash chain nor that the result has the signed hashes.
    ChainUnchecked,
    /// An edge applies change sets as they arrive, before the signature that covers them.
    StatementUnchecked,
    /// An edge does not verify the signature of a batch or a checkpoint.
    SignatureUnchecked,
    /// An edge publishes half of a change set before the rest.
    HalfShown,
    /// An edge publishes a batch before it is durable.
    PublishedBeforeDurable,
    /// An edge acknowledges a batch that it never writes to its log.
    AcknowledgedBeforeDurable,
    /// An edge merges a snapshot into its state, instead of replacing the state.
    SnapshotPutOnTop,
    /// An edge does not check the records of a snapshot against the signed state root.
    SnapshotUnproven,
    /// After a restart, an edge ignores the position that it had already served. If the restart lost changes, lookups
    /// return older values than before.
    MarkForgotten,
    /// An edge accepts a checkpoint that is not newer than the last one.
    CheckpointRepeated,
    /// A lookup reports a binding as absent while the node has not received its first state.
    AbsentWhenNotSynced,
    /// A revoked node keeps serving lookups. It also accepts an expired token, and treats an unknown token as the
    /// consumer that the request names.
    RevocationIgnored,
    /// A lookup ignores `min_position`.
    MinPositionIgnored,
    /// An edge serves the candidate of a rollout that has not reached it.
    StageIgnored,
    /// A lookup is served from a replica of any age.
    AgeUnbounded,
    /// An edge whose disk fails verifies changes in memory, but does not enforce them.
    UnstoredIgnored,
}

impl Mutation {
    /// All deliberate bugs that tests can enable, in declaration order.
    pub const ALL: &[Self] = &[
        Self::AppendAcknowledgedEarly,
        Self::AuditLeftBehind,
        Self::VoteForgotten,
        Self::DataLossIgnored,
        Self::StallIgnored,
        Self::PurgedEarly,
        Self::EndBelieved,
        Self::FailedSyncBelieved,
        Self::AppliedTwice,
        Self::SnapshotMerged,
        Self::ReadIndexSkipped,
        Self::LostProposalRepeated,
        Self::RevisionReused,
        Self::StaleGrantAccepted,
        Self::RequestForgotten,
        Self::ExpectationIgnored,
        Self::GraceEndless,
        Self::ReadPermissionIgnored,
        Self::ReachIgnored,
        Self::QuotaIgnored,
        Self::TickUncommitted,
        Self::OwnClockBelieved,
        Self::BackupUnnoticed,
        Self::ForeignAccountShown,
        Self::RepetitionUnseen,
        Self::RateIgnored,
        Self::RefusalUnnoted,
        Self::ReceiptEarly,
        Self::ReportUnchecked,
        Self::ReportRepeated,
        Self::LoopUnnoticed,
        Self::RevokedFed,
        Self::RelayPointsBelieved,
        Self::ChainUnchecked,
        Self::StatementUnchecked,
        Self::SignatureUnchecked,
        Self::HalfShown,
        Self::PublishedBeforeDurable,
        Self::AcknowledgedBeforeDurable,
        Self::SnapshotPutOnTop,
        Self::SnapshotUnproven,
        Self::MarkForgotten,
        Self::CheckpointRepeated,
        Self::AbsentWhenNotSynced,
        Self::RevocationIgnored,
        Self::MinPositionIgnored,
        Self::StageIgnored,
        Self::AgeUnbounded,
        Self::UnstoredIgnored,
    ];
}

/// Whether this build contains the deliberate bugs.
pub const ARE_COMPILED: bool = cfg!(debug_assertions);

// Each simulation runs in a single thread. A thread-local switch keeps one test's deliberate bug from affecting the
// tests that run in parallel.
thread_local!(static ON: Cell<Option<Mutation>> = const { Cell::new(None) });

/// Whether a deliberate bug is enabled in this thread.
#[cfg(debug_assertions)]
pub fn is_on(mutation: Mutation) -> bool {
    ON.get() == Some(mutation)
}

/// Always false, because this build has no deliberate bugs.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn is_on(_mutation: Mutation) -> bool {
    false
}

/// Whether [`debug_invariant`](crate::debug_invariant) checks anything. It does not while a deliberate bug is enabled,
/// because that tests whether the simulation's own checks catch it.
#[doc(hidden)]
#[inline]
pub fn checks_invariants() -> bool {
    ARE_COMPILED && ON.get().is_none()
}

/// Like `debug_assert!`, but follows this crate's `debug-assertions`. Most crates are built without that setting,
/// because it also enables the standard library's slow checks.
#[doc(hidden)]
#[macro_export]
macro_rules! debug_invariant {
    ($($assertion:tt)+) => {
        if $crate::mutation::checks_invariants() {
            assert!($($assertion)+);
        }
    };
}

/// Runs `run` with a deliberate bug enabled in this thread, if they [`ARE_COMPILED`]. Work that `run` hands to other
/// threads is not affected.
pub fn with<T>(mutation: Mutation, run: impl FnOnce() -> T) -> T {
    run_with(Some(mutation), run)
}

/// Runs `run` with all deliberate bugs disabled. The simulation's checker uses this, so that the bug does not
/// affect the expected results too.
pub fn without<T>(run: impl FnOnce() -> T) -> T {
    run_with(None, run)
}

fn run_with<T>(mutation: Option<Mutation>, run: impl FnOnce() -> T) -> T {
    struct RestoreOnDrop(Option<Mutation>);
    impl Drop for RestoreOnDrop {
        fn drop(&mut self) {
            ON.set(self.0);
        }
    }

    // The guard restores the previous setting even if `run` panics, as a test usually does when it catches the bug.
    let _guard = RestoreOnDrop(ON.replace(mutation));
    run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliberate_bug_affects_only_the_enabling_call() {
        let seen = with(Mutation::AppliedTwice, || {
            let other = std::thread::spawn(|| is_on(Mutation::AppliedTwice)).join().unwrap_or(true);
            let checker = without(|| is_on(Mutation::AppliedTwice));
            (checker, is_on(Mutation::AppliedTwice), is_on(Mutation::VoteForgotten), other)
        });
        assert_eq!((seen, is_on(Mutation::AppliedTwice)), ((false, true, false, false), false));

        let panicked = std::panic::catch_unwind(|| with(Mutation::AppliedTwice, || panic!("as it should")));
        assert!(panicked.is_err() && !is_on(Mutation::AppliedTwice));
    }

    #[test]
    fn list_of_deliberate_bugs_has_no_duplicates() {
        assert!(Mutation::ALL.windows(2).all(|pair| pair[0] < pair[1]), "in the order of their declaration");
        assert_eq!(Mutation::ALL.last(), Some(&Mutation::UnstoredIgnored));
    }
}
