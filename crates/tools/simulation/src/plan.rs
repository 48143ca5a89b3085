//! The parameters of a run, other than its seed.
//!
//! A mixed run draws from all kinds of fault. It finds unknown bugs, but each only under some seeds. A focused run
//! repeats a few faults, with less load and the smallest size limits. It finds one known bug within seconds, under
//! nearly every seed.

use super::{Lie, Trick, faults::InjectedFault};

/// The lowest supported bandwidth: 1 Mbit/s.
pub(super) const BYTES_PER_SECOND_MIN: u64 = 125_000;

/// A part of the simulated environment that is broken on purpose, to test that the problem is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    Nothing,
    /// Voter disks ignore log syncs, so voters acknowledge writes that are not durable. The run must detect this.
    VoterLogsNotSynced,
    /// Edge disks ignore log syncs, so edges publish and acknowledge states that are not durable. The run must detect
    /// this.
    EdgeLogsNotSynced,
    /// A man in the middle constantly tampers with messages, using one trick per edge. The edges must reject the
    /// result.
    InTheMiddle([Trick; 3]),
    /// All relays constantly send the given kind of false message. The other nodes must not be deceived.
    Liars(Lie),
    /// A voter's disk is rolled back while every node that could detect it is down. The voters must agree in the end,
    /// or raise a divergence alert.
    UnseenRollback,
}

/// The faults, topology and workload of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub broken: Broken,
    /// The faults that a focused run repeats in turn. `None` in a mixed run.
    pub(crate) focus: Option<&'static [InjectedFault]>,
    /// One of these faults is injected at the end of the run, and a write must commit while it lasts.
    pub(crate) lasting_faults: &'static [LastingFault],
    /// Whether the run ends with a revocation while the disks of all edges and relays fail.
    pub(crate) fails_edge_disks: bool,
    /// The run consists of replacing the recovery key.
    pub(crate) replaces_recovery_key: bool,
    /// Whether the run has relays regardless of its seed.
    needs_tree: bool,
    /// A client rolls values out in stages.
    pub(crate) has_rollouts: bool,
    /// Nearly every change set is sent in its own message, ahead of the signature.
    pub(crate) has_small_batches: bool,
    /// One write in this many has no request id, like the writes of simple clients.
    pub(crate) keyless_one_in: u64,
}

impl Plan {
    pub const MIXED: Self = Self {
        broken: Broken::Nothing,
        focus: None,
        lasting_faults: &LastingFault::ALL,
        fails_edge_disks: true,
        replaces_recovery_key: false,
        needs_tree: false,
        has_small_batches: false,
        has_rollouts: true,
        keyless_one_in: 6,
    };

    pub const UNSEEN_ROLLBACK: Self = Self::focus_on(&[]).with(Broken::UnseenRollback);

    pub const RECOVERY_KEY: Self = Self { replaces_recovery_key: true, ..Self::focus_on(&[]) };

    pub(crate) const fn focus_on(faults: &'static [InjectedFault]) -> Self {
        Self { focus: Some(faults), lasting_faults: &[], fails_edge_disks: false, has_rollouts: false, ..Self::MIXED }
    }

    #[must_use]
    pub const fn with(self, broken: Broken) -> Self {
        Self { broken, ..self }
    }

    pub(crate) const fn ending_under(self, lasting_faults: &'static [LastingFault]) -> Self {
        Self { lasting_faults, ..self }
    }

    pub(crate) const fn ending_with_failed_edge_disks(self) -> Self {
        Self { fails_edge_disks: true, ..self }
    }

    pub(crate) const fn in_tree(self) -> Self {
        Self { needs_tree: true, ..self }
    }

    pub(crate) const fn with_rollouts(self) -> Self {
        Self { has_rollouts: true, ..self }
    }

    pub(crate) const fn in_small_batches(self) -> Self {
        Self { has_small_batches: true, ..self }
    }

    pub(crate) const fn without_request_ids(self) -> Self {
        Self { keyless_one_in: 1, ..self }
    }

    pub(crate) const fn has_tree(self, seed: u64) -> bool {
        self.needs_tree || self.focus.is_none() && seed % 2 == 1
    }

    /// Returns the number of clients that write.
    pub(crate) const fn writers(self) -> u8 {
        if self.focus.is_some() { 2 } else { 6 }
    }
}

/// A fault during which the cluster must still commit writes. `liveness.rs` injects one at the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastingFault {
    LeaderDiskHangs,
    LeaderDiskIsSlow,
    LeaderLosesLargeMessages,
    FollowerDiskHangs,
    AllLinksAreSlow,
    AllDisksAreSlow,
}

impl LastingFault {
    pub(super) const ALL: [Self; 6] = [
        Self::LeaderDiskHangs,
        Self::LeaderDiskIsSlow,
        Self::LeaderLosesLargeMessages,
        Self::FollowerDiskHangs,
        Self::AllLinksAreSlow,
        Self::AllDisksAreSlow,
    ];

    pub(super) const fn is_at_leader(self) -> bool {
        matches!(self, Self::LeaderDiskHangs | Self::LeaderDiskIsSlow | Self::LeaderLosesLargeMessages)
    }
}
