//! Keeps a voter with lost data or a diverged state out of every quorum.
//!
//! Raft assumes that a voter never forgets a vote or an acknowledged entry. Disks and operators break that assumption,
//! so every Raft message, in either direction, first passes [`Integrity::admit`]:
//!
//! | phase | entered when | replicates | votes and leads |
//! |---|---|---|---|
//! | intact | | yes | yes |
//! | fenced | the log is missing or corrupt (`store`), or a peer knows that it was longer (`reports`) | no | no |
//! | catching up | the other voters have committed a new entry without this one (`repair`) | yes | no |
//! | outvoted | a quorum has another history (`reports`) | no | no |
//! | diverged | a quorum has another state (`hashes`), or lacks a change of this node (`outvoted`) | no | no |
//!
//! A voter detects a loss in three ways:
//! 1. At startup, the log is missing, corrupt above the newest intact snapshot, or shorter than `identity/voter` says.
//!    That file records the length every 5 seconds and at shutdown.
//! 2. A peer knows that it had stored more committed entries. A starting node asks before it handles any Raft message.
//! 3. A heartbeat names an entry that the node has acknowledged, but does not have.
//!
//! **Invariants**
//! 1. A restart never makes a node intact. The phase is stored outside the Raft directory (`marker`).
//! 2. A fenced node moves no file.
//! 3. A diverged node stops, and never starts again. It may hold the only copy of a write.
//!
//! **Concurrency**: any task may fence the node or mark it as diverged, with immediate effect. One task (`repair`)
//! stores the phase, and makes all other transitions.

pub(crate) mod exchange;
pub(crate) mod hashes;
pub(crate) mod marker;
mod outvoted;
mod repair;
pub(crate) mod reports;

use std::{fmt, sync::atomic::AtomicBool};

use parking_lot::Mutex;
use seams::mutation::{self, Mutation};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, SetOnce};

use self::{hashes::StateHashes, reports::PeerReports};
use crate::peer::{PeerError, PeerRpc};

/// What is wrong with a member's data. The strings describe the evidence to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataFault {
    /// The member has lost data, and does not vote until it has repaired itself.
    Lost(String),
    /// The member's history differs from that of a quorum, so the member has stopped.
    Diverged(String),
    /// The member's state differs from this node's after the entry at `index`. Either of the two may be right.
    Mismatch { index: u64 },
}

/// Formats the fault as text to print after the member's name.
impl fmt::Display for DataFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(cause) => write!(f, "has lost data, and does not vote until it is repaired: {cause}"),
            Self::Diverged(cause) => write!(f, "has diverged from the other voters, and has stopped: {cause}"),
            Self::Mismatch { index } => write!(f, "has a different state after log entry {index}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Intact,
    Fenced {
        cause: String,
    },
    /// The node is intact again once it has stored and applied the entry at `barrier`.
    CatchingUp {
        cause: String,
        barrier: u64,
    },
    Outvoted,
    Diverged {
        cause: String,
    },
}

#[derive(Default)]
pub(crate) struct Integrity {
    phase: Mutex<Phase>,
    phase_changed: Notify,
    /// Set once this node has queried its peers, after startup, for how long they remember its log to be.
    has_queried_peers: SetOnce<()>,
    /// Set once a peer reports that this node has diverged.
    is_divergence_known: SetOnce<()>,
    /// Set if the voter has stopped only in order to repair itself at its next start.
    pub(crate) needs_restart: AtomicBool,
    pub(crate) reports: Mutex<PeerReports>,
    pub(crate) hashes: Mutex<StateHashes>,
}

impl Integrity {
    pub(crate) fn is_intact(&self) -> bool {
        *self.phase.lock() == Phase::Intact
    }

    pub(crate) fn own_fault(&self) -> Option<DataFault> {
        match self.phase.lock().clone() {
            Phase::Intact => None,
            Phase::Fenced { cause } | Phase::CatchingUp { cause, .. } => Some(DataFault::Lost(cause)),
            Phase::Outvoted => Some(DataFault::Lost(outvoted::CAUSE.to_owned())),
            Phase::Diverged { cause } => Some(DataFault::Diverged(cause)),
        }
    }

    /// Checks that this node may send or receive a Raft message of this kind. Just after startup, this waits for the
    /// peers' reports.
    pub(crate) async fn admit(&self, rpc: PeerRpc) -> Result<(), PeerError> {
        self.has_queried_peers.wait().await;
        self.check(rpc)
    }

    /// Checks that this node may send or receive a Raft message of this kind. Unlike [`Integrity::admit`], it never
    /// waits.
    pub(crate) fn check(&self, rpc: PeerRpc) -> Result<(), PeerError> {
        let is_replication = matches!(rpc, PeerRpc::Append | PeerRpc::Heartbeat | PeerRpc::Snapshot);
        match *self.phase.lock() {
            Phase::Intact => Ok(()),
            Phase::CatchingUp { .. } if is_replication => Ok(()),
            _ => Err(PeerError::Fenced),
        }
    }

    /// Fails if the log history of `peer` is known to differ from this node's.
    pub(crate) fn check_peer(&self, peer: u64) -> Result<(), PeerError> {
        if self.reports.lock().has_other_history(peer) { Err(PeerError::Fenced) } else { Ok(()) }
    }

    /// Stops this node from voting and replicating, because its disk may have lost a vote or a log entry.
    pub(crate) fn fence(&self, cause: String) {
        let mut phase = self.phase.lock();
        if matches!(*phase, Phase::Fenced { .. } | Phase::Outvoted | Phase::Diverged { .. })
            || mutation::is_on(Mutation::DataLossIgnored)
        {
            return;
        }

        tracing::error!(
            cause,
            "this node has lost data; it does not vote until it has repaired itself from the other voters"
        );
        *phase = Phase::Fenced { cause };
        self.phase_changed.notify_one();
    }

    pub(crate) fn mark_diverged(&self, cause: String) {
        self.leave_cluster(Phase::Diverged { cause });
    }

    fn leave_cluster(&self, next: Phase) {
        let mut phase = self.phase.lock();
        if !matches!(*phase, Phase::Outvoted | Phase::Diverged { .. }) {
            *phase = next;
            self.phase_changed.notify_one();
        }
    }

    /// Takes the next step of a repair, unless another fault was found meanwhile.
    fn advance(&self, from: &Phase, to: Phase) {
        let mut phase = self.phase.lock();
        if *phase == *from {
            *phase = to;
        }
    }
}
