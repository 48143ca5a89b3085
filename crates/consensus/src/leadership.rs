//! Finds the leader, but names it only while it has shown itself lately.
//!
//! Raft keeps naming the last leader until there is a new one. A leader that has lost its quorum does not know it, and
//! a follower that hears nothing asks for votes but still names the leader that it followed. So this module checks the
//! time of the last contact before it names a leader to people.

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use types::NodeId;

use crate::{Runtime, voter::Voter};

impl<R: Runtime> Voter<R> {
    /// Returns the leader if its last contact is at most `election_max` ago, the longest time that a follower waits
    /// before it asks for votes. If this node leads, the contact is a response from a quorum. Otherwise it is a call
    /// from the leader.
    pub(crate) async fn confirm_leader(&self) -> Option<NodeId> {
        self.check_running().ok()?;
        let (leader, alone, acknowledged) = {
            // Release the lock of the watch at once, because the Raft core waits for it.
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let alone = metrics.membership_config.membership().voter_ids().eq([self.node.get()]);
            (metrics.current_leader.map(NodeId::new)?, alone, metrics.last_quorum_acked.map(|at| *at))
        };
        let contact = match acknowledged.filter(|_| leader == self.node) {
            _ if leader == self.node && alone => return Some(leader),
            Some(at) => Some(at),
            // Either a quorum has just elected this node, or this node is a follower. Each call from the leader renews
            // a follower's vote.
            None => {
                let renewed = self.raft.with_raft_state(|state| state.vote_last_modified());
                R::timeout(self.timing.election_max, renewed).await.ok()?.ok()?
            }
        };
        contact.filter(|at| R::Instant::now() - *at <= self.timing.election_max).map(|_| leader)
    }
}
