//! Confirms that the known leader is still active.
//!
//! Raft reports the last leader until there is a new one, even on a leader that has lost its quorum or on a follower
//! that is already campaigning. This module checks the time of the last contact before a leader is shown to users.

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use types::NodeId;

use crate::{Runtime, voter::Voter};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// `None` until this voter knows who has won the term.
    pub leader: Option<NodeId>,
}

impl<R: Runtime> Voter<R> {
    pub(crate) async fn wait_for_other_leadership(&self, known: Option<Leadership>) -> Option<Leadership> {
        let mut server = self.raft.server_metrics();
        loop {
            let current = {
                let server = server.borrow_watched();
                Leadership { term: server.vote.leader_id.term, leader: server.current_leader.map(NodeId::new) }
            };
            if Some(current) != known {
                return Some(current);
            }
            server.changed().await.ok()?;
        }
    }

    /// Returns the leader if its last contact was within `election_max`, the longest that a follower waits before
    /// campaigning. On the leader, a contact is a response from a quorum. On a follower, it is an RPC from the leader.
    pub(crate) async fn confirm_leader(&self) -> Option<NodeId> {
        self.check_running().ok()?;

        let (leader, alone, acknowledged) = {
            // Release the watch's lock quickly, because it blocks the Raft core.
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let alone = metrics.membership_config.membership().voter_ids().eq([self.node.get()]);
            (metrics.current_leader.map(NodeId::new)?, alone, metrics.last_quorum_acked.map(|at| *at))
        };
        if leader == self.node && alone {
            return Some(leader);
        }

        let contact = match acknowledged {
            Some(at) if leader == self.node => Some(at),
            // This node is a follower or a newly elected leader. Use the vote's modification time as the last contact,
            // because openraft updates it at an election and on each RPC from the leader.
            _ => {
                let renewed = self.raft.with_raft_state(|state| state.vote_last_modified());
                R::timeout(self.timing.election_max, renewed).await.ok()?.ok()?
            }
        };

        let is_recent = contact.is_some_and(|at| R::Instant::now() - at <= self.timing.election_max);
        is_recent.then_some(leader)
    }
}
