//! Rejects a leader that contradicts what this node knows to be committed. Such a leader was elected by a voter with
//! undetected data loss. openraft assumes that this cannot happen, and would mix the two histories, stall or panic.

use std::sync::Arc;

use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};

use crate::{
    Runtime,
    integrity::Integrity,
    peer::{PeerError, PeerRpc},
    raft::{LogId, Raft, Types, Vote},
};

pub(crate) struct LeaderCheck<R: Runtime> {
    pub(crate) raft: Raft<R>,
    pub(crate) integrity: Arc<Integrity>,
    /// The vote that was on disk at startup. It shows whether this node was the leader before its restart, which
    /// openraft's in-memory vote does not.
    pub(crate) vote_at_start: Option<Vote>,
}

impl<R: Runtime> LeaderCheck<R> {
    pub(super) fn check_append(&self, request: &AppendEntriesRequest<Types<R>>) -> Result<(), PeerError> {
        self.check(
            &request.vote,
            request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id)),
        )
    }

    /// Checks that this node may replicate from the leader with this vote, whose log holds the entries `ids`.
    pub(super) fn check(&self, vote: &Vote, ids: impl IntoIterator<Item = LogId>) -> Result<(), PeerError> {
        let leader = vote.leader_id.voted_for;
        if let Some(index) = self.find_contradiction(vote, ids) {
            self.integrity.reports.lock().record_conflict(leader, index);
            return Err(PeerError::Fenced);
        }

        self.integrity.check(PeerRpc::Append)?;
        self.integrity.check_peer(leader)
    }

    /// Detects a leader with a different history: either its log contradicts this node's last applied entry, or its
    /// term already has another leader. In both cases, returns this node's last applied index.
    fn find_contradiction(&self, vote: &Vote, ids: impl IntoIterator<Item = LogId>) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied?;

        // A leader from an older term can legitimately have different entries, and openraft rejects its requests
        // anyway.
        if vote.leader_id.term < metrics.current_term {
            return None;
        }

        let has_rival = self.vote_at_start.iter().chain([&metrics.vote]).any(|known| is_rival_leader(known, vote));
        let lacks_applied = ids.into_iter().any(|id| !can_share_log(id, applied));
        (has_rival || lacks_applied).then_some(applied.index)
    }
}

/// Whether the two votes name different leaders for the same term, which Raft never allows.
fn is_rival_leader(known: &Vote, leader: &Vote) -> bool {
    known.committed
        && known.leader_id.term == leader.leader_id.term
        && known.leader_id.voted_for != leader.leader_id.voted_for
}

/// Whether both entries can belong to the same log, in which each index has one term and terms never decrease.
fn can_share_log(a: LogId, b: LogId) -> bool {
    a.leader_id.term == b.leader_id.term || a.leader_id.term.cmp(&b.leader_id.term) == a.index.cmp(&b.index)
}
