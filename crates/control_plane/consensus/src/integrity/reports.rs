//! The reports that members exchange about their data, and the faults that a node infers from them.
//!
//! A committed entry never leaves a member's disk, except into a snapshot. So each node remembers how many committed
//! entries each member has stored, and passes that on. A member that has fewer was started from an old disk image.
//!
//! If nobody noticed such a rollback in time, there are two histories. Two nodes *conflict* if they have applied
//! different entries at one index. They exchange no Raft messages, because openraft would mix the histories.
//!
//! **Invariants**
//! 1. A missing report is not evidence of a fault, because the member may be down.
//! 2. A node is outvoted only by a quorum of the full membership whose members agree with each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use seams::mutation::{self, Mutation};
use serde::{Deserialize, Serialize};
use state::State;
use types::{Generation, NodeId, UnixMillis};

use super::{
    DataFault,
    hashes::{Comparison, StateHash},
};

/// How long a member's report of data loss stays valid. After that, a silent member counts as down rather than under
/// repair.
const REPAIR_REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// Both the request and the response of [`PeerRpc::Report`](crate::PeerRpc::Report).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(super) node: u64,
    /// `None` while the node has no state.
    pub(super) generation: Option<Generation>,
    pub(super) fault: Option<DataFault>,
    /// For each member, the index below which it is known to have stored all committed entries.
    pub(super) log_ends: BTreeMap<u64, u64>,
    pub(super) hashes: Vec<StateHash>,
    /// The checksum of the last applied entry, or `None` if that entry is only in a snapshot.
    pub(super) last_applied: Option<EntryChecksum>,
    pub(super) progress: Option<StateProgress>,
    /// The members that have applied a different entry than the sender, and the index of that entry. It is sent because
    /// those members often cannot detect the difference themselves.
    pub(super) conflicts: BTreeMap<u64, u64>,
    /// The members that have stopped because they diverged, and why. The list is passed on, because a member may notify
    /// only one peer before it stops.
    pub(super) diverged: BTreeMap<u64, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EntryChecksum {
    pub(super) index: u64,
    pub(super) checksum: u32,
}

/// The index and the log time of a state's last command.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct StateProgress {
    pub(super) index: u64,
    time_resets: u16,
    time: UnixMillis,
}

impl StateProgress {
    pub(super) fn read(state: &State) -> Option<Self> {
        Some(Self {
            index: state.applied_index().get(),
            time_resets: state.count_time_resets().ok()?,
            time: state.last_time(),
        })
    }

    /// Whether the two states must come from different histories, because one has a later index but an earlier time.
    /// This needs no log entries, so it works even if the longer history's log has been purged.
    pub(super) fn contradicts(self, other: Self) -> bool {
        self.time_resets == other.time_resets
            && self.time != other.time
            && self.time.cmp(&other.time) != self.index.cmp(&other.index)
    }
}

/// What this process has learned about the members.
#[derive(Default)]
pub(crate) struct PeerReports {
    pub(super) log_ends: BTreeMap<u64, u64>,
    /// The members that have applied a different entry than this node, and the index of that entry.
    pub(super) conflicts: BTreeMap<u64, u64>,
    /// The members that have stopped because they diverged, and why. A divergence is final.
    pub(super) diverged: BTreeMap<u64, String>,
    latest: BTreeMap<u64, LatestReport>,
}

struct LatestReport {
    report: Report,
    received_at: Duration,
    /// The log index at which the peer's state hash was last compared with this node's, if the hashes differed.
    mismatch: Option<u64>,
    /// The log index at which, according to the peer, it applied a different entry than this node.
    reported_conflict: Option<u64>,
}

impl PeerReports {
    /// Whether `node`, whose log now ends at `last_index`, is known to have had a longer log. Peers check this because
    /// the node itself might not have noticed the loss.
    pub(crate) fn is_rolled_back(&self, node: u64, last_index: Option<u64>) -> bool {
        let end = last_index.map_or(0, |last| last.saturating_add(1));
        self.log_ends.get(&node).is_some_and(|known| end < *known) && !mutation::is_on(Mutation::DataLossIgnored)
    }

    pub(super) fn has_other_history(&self, node: u64) -> bool {
        self.diverged.contains_key(&node) || self.find_conflict(node).is_some()
    }

    pub(crate) fn record_conflict(&mut self, node: u64, index: u64) {
        if self.conflicts.insert(node, index).is_none() {
            tracing::error!(
                node,
                index,
                "another control node contradicts a committed log entry; ignoring its Raft messages"
            );
        }
    }

    pub(crate) fn list_log_ends(&self) -> BTreeMap<NodeId, u64> {
        self.log_ends.iter().map(|(node, end)| (NodeId::new(*node), *end)).collect()
    }

    pub(crate) fn list_faults(&self, now: Duration) -> BTreeMap<NodeId, DataFault> {
        let nodes = self.latest.keys().chain(self.conflicts.keys()).chain(self.diverged.keys());
        nodes.filter_map(|node| Some((NodeId::new(*node), self.find_fault(*node, now)?))).collect()
    }

    fn find_fault(&self, node: u64, now: Duration) -> Option<DataFault> {
        if let Some(cause) = self.diverged.get(&node) {
            return Some(DataFault::Diverged(cause.clone()));
        }

        let difference = self.find_conflict(node).or(self.latest.get(&node).and_then(|latest| latest.mismatch));
        let mismatch = difference.map(|index| DataFault::Mismatch { index });
        let Some(latest) = self.latest.get(&node) else { return mismatch };

        match &latest.report.fault {
            Some(fault) if mismatch.is_none() && now <= latest.received_at + REPAIR_REPORT_LIFETIME => {
                Some(fault.clone())
            }
            _ => mismatch,
        }
    }

    fn find_conflict(&self, node: u64) -> Option<u64> {
        self.conflicts.get(&node).copied().or(self.latest.get(&node).and_then(|latest| latest.reported_conflict))
    }

    pub(super) fn raise_log_end(&mut self, node: u64, end: u64) {
        let known = self.log_ends.entry(node).or_default();
        *known = end.max(*known);
    }

    pub(super) fn record(&mut self, own: u64, report: Report, comparison: Comparison, now: Duration) {
        // Ignore reports from a diverged member, because an older report may arrive after the one announcing the
        // divergence.
        if self.diverged.contains_key(&report.node) {
            return;
        }

        self.diverged.extend(report.diverged.clone().into_iter().filter(|(node, _)| *node != own));
        if let Some(DataFault::Diverged(cause)) = &report.fault {
            self.diverged.insert(report.node, cause.clone());
        }

        let known_mismatch = self.latest.get(&report.node).and_then(|latest| latest.mismatch);
        let mismatch = match comparison {
            Comparison::NoCommonSample if report.generation.is_some() => known_mismatch,
            Comparison::NoCommonSample | Comparison::Equal => None,
            Comparison::Different(theirs) => Some(theirs.index),
        };
        if let (None, Some(index)) = (known_mismatch, mismatch) {
            tracing::error!(
                node = report.node,
                index,
                "another control node has a different state after the same log entry"
            );
        }

        let reported_conflict = report.conflicts.get(&own).copied();
        self.latest.insert(report.node, LatestReport { report, received_at: now, mismatch, reported_conflict });
    }

    pub(super) fn list_holders_of(&self, hash: StateHash) -> BTreeSet<u64> {
        self.latest.iter().filter(|(_, latest)| latest.report.hashes.contains(&hash)).map(|(node, _)| *node).collect()
    }

    /// Lists the members with intact data whose log histories agree with each other and differ from this node's.
    pub(super) fn list_united_opponents(&self) -> BTreeSet<u64> {
        let is_opponent = |node: &u64| self.find_conflict(*node).is_some();
        let reports = self.latest.values().map(|latest| &latest.report);

        let opponents = reports.filter(|report| report.fault.is_none() && is_opponent(&report.node));
        opponents.filter(|report| !report.conflicts.keys().any(is_opponent)).map(|report| report.node).collect()
    }

    pub(super) fn retain_members(&mut self, is_member: impl Fn(&u64) -> bool) {
        self.log_ends.retain(|node, _| is_member(node));
        self.conflicts.retain(|node, _| is_member(node));
        self.diverged.retain(|node, _| is_member(node));
        self.latest.retain(|node, _| is_member(node));
    }
}
