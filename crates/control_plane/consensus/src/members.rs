//! The public types for cluster membership and status.

use std::{collections::BTreeMap, time::Duration};

use types::{LogIndex, NodeId};

use crate::integrity::DataFault;

/// The newest membership in this node's log, committed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters and their addresses, by id. During a change, these are the old and the new voters.
    pub voters: Vec<(NodeId, String)>,
    /// The learners and their addresses, by id.
    pub learners: Vec<(NodeId, String)>,
    /// Whether this is a joint membership, which contains both the old and the new voters of an unfinished change. Only
    /// releases up to 0.2.0 create one. The next membership change completes the unfinished one first.
    pub joint: bool,
}

impl Membership {
    /// Whether there is no membership yet. The node then waits to be added.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty() && self.learners.is_empty()
    }

    pub fn votes(&self, node: NodeId) -> bool {
        self.voters.iter().any(|(voter, _)| *voter == node)
    }

    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.voters
            .iter()
            .chain(&self.learners)
            .find(|(member, _)| *member == node)
            .map(|(_, address)| address.as_str())
    }

    /// Whether `node` is a voter or a learner.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.address(node).is_some()
    }
}

/// A point-in-time view of a voter, for status pages and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub node: NodeId,
    /// The term of this voter, which may be behind that of the others.
    pub term: u64,
    /// The leader of the term, if it is known. It may have lost its quorum, or be gone: see
    /// [`Engine::confirmed_leader`](crate::Engine::confirmed_leader).
    pub leader: Option<NodeId>,
    /// The voters and their addresses.
    pub voters: Vec<(NodeId, String)>,
    /// The learners and their addresses.
    pub learners: Vec<(NodeId, String)>,
    /// The progress of each member. The list is empty if this voter does not lead.
    pub progress: Vec<Progress>,
    /// The last entry in the log here.
    pub last_log: Option<LogIndex>,
    /// The last entry applied here.
    pub applied: Option<LogIndex>,
    /// The last entry that the newest snapshot file covers.
    pub snapshot: Option<LogIndex>,
    /// Why the last snapshot file could not be written, if it failed. The voter keeps running and retries.
    pub snapshot_error: Option<String>,
    /// The reason why the Raft files could not be verified or replaced.
    pub scrub_failure: Option<String>,
    /// The last entry purged from the log.
    pub purged: Option<LogIndex>,
    /// For each member, the index below which it is known to have stored all committed entries.
    pub log_ends: BTreeMap<NodeId, u64>,
    /// The data loss or divergence, if any, that keeps this node from voting.
    pub data_fault: Option<DataFault>,
    /// The other members whose data is lost, or differs from this node's.
    pub peer_faults: BTreeMap<NodeId, DataFault>,
    /// How many proposals were made here and have no response yet.
    pub in_flight: usize,
}

/// The leader's view of a member's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub node: NodeId,
    /// The last entry known to match the leader's log, or `None` before the member's first response.
    pub matched: Option<LogIndex>,
    /// The time since the member last responded, or `None` if it has not in this term.
    pub contact: Option<Duration>,
}

/// The members as the leader sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overview {
    pub leader: NodeId,
    pub term: u64,
    /// The last entry of the leader's log.
    pub last_log: Option<LogIndex>,
    /// The progress of each member, including the leader.
    pub progress: Vec<Progress>,
}

/// The reason why the membership or the leader was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is impossible or not safe. Nothing was changed.
    #[error("{reason}")]
    Rejected { reason: String },
    /// The learner is too far behind to vote. Nothing was changed. It keeps catching up, so retry later.
    #[error(
        "the node has received {} of {} log entries, and must catch up before it can vote. Run the same command \
         again in a moment",
        matched.map_or(0, |index| index.get() + 1),
        last.map_or(0, |index| index.get() + 1)
    )]
    Behind {
        /// The last entry up to which the learner's log matches the leader's.
        matched: Option<LogIndex>,
        /// The leader's last entry.
        last: Option<LogIndex>,
    },
    /// Nothing was changed, because no leader or no quorum was found within the deadline.
    #[error("nothing was changed: {reason}. Try again")]
    Unavailable { reason: String },
    /// The change may be complete or half done. Repeating the command finishes it.
    #[error("the change may be incomplete: {reason}. Run the same command again to finish it")]
    Unknown { reason: String },
}
