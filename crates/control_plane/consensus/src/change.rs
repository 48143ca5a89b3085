//! Membership changes and leadership transfers. Any node accepts a request, and the leader carries it out.
//!
//! A change adds or removes one voter, so the old and new quorums overlap and one log entry is enough. Releases up to
//! 0.2.0 use a joint membership and two entries. If such a leader is lost between them, the next change finishes the
//! interrupted one first.
//!
//! **Invariants**
//! 1. A leader makes one change at a time.
//! 2. A learner becomes a voter only once its log reaches the point where the leader's log ended when the promotion
//!    began.
//! 3. A change counts as done only once its entry is committed. An entry that only the leader has may be lost with that
//!    leader.
//! 4. A removal is proposed only after a quorum of the remaining voters has responded since the request arrived, unless
//!    it is forced. The last voter is never removed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::{
    BasicNode, ChangeMembers, Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use types::{LogIndex, NodeId, to_millis};

use crate::{
    Runtime,
    error::ReadError,
    integrity::DataFault,
    members::{ChangeError, Membership, Overview, Progress},
    network::{self, Change, LeaderResponse, Timed, encode_forward},
    options::{ADDRESS_BYTES_MAX, MEMBERS_MAX},
    peer::PeerRpc,
    voter::{RETRY_BACKOFF, Voter, back_off, describe_unconfirmed},
};

/// A member that responded within this time counts as reachable. It spans several election timeouts, so that a busy
/// member does not count as dead.
const REACHABLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The leader stops waiting this long before the deadline, so that its response still arrives.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for the leadership transfer at shutdown. It is short, because an election would take only slightly
/// longer.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two checks, for example whether a learner has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What shows that a member is reachable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contact {
    Recent,
    /// It must answer a message that is sent after the question arose. A voter that died a second ago is still recent.
    FromNowOn,
}

/// The response to a membership change or leadership transfer that did not complete.
type Unfinished = LeaderResponse<u64>;

impl<R: Runtime> Voter<R> {
    /// Whether the newest membership in this node's log is applied, and therefore committed.
    fn is_membership_committed(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        *metrics.membership_config.log_id() <= metrics.last_applied
    }

    /// Waits until the newest membership is committed.
    async fn await_membership_committed(&self, deadline: R::Instant) -> Result<(), Unfinished> {
        while !self.is_membership_committed() {
            if !self.is_leader() {
                return Err(LeaderResponse::NotLeader(None));
            }
            if R::Instant::now() + RESPONSE_MARGIN >= deadline {
                return Err(LeaderResponse::Unknown(
                    "a quorum has not confirmed the previous membership change yet".to_owned(),
                ));
            }
            R::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a membership change or leadership transfer on the leader, which may be this node. Both are idempotent, so
    /// this retries until the deadline.
    pub(crate) async fn submit_change(self: &Arc<Self>, change: Change) -> Result<NodeId, ChangeError> {
        if let Change::Add { node, address } = &change
            && *node == self.node.get()
            && !self.core.integrity.is_intact()
        {
            return self.move_during_repair(address).await.map(|()| self.node);
        }

        let deadline = R::Instant::now() + self.timing.deadline;
        let mut backoff = RETRY_BACKOFF;
        let mut may_have_succeeded = false;
        let mut attempts = 0;

        loop {
            self.check_running()
                .map_err(|reason| ChangeError::Unavailable { reason: format!("this node has stopped: {reason}") })?;

            let remaining = deadline - R::Instant::now();
            let mut response = match self.remote_leader().or_else(|| self.pick_fallback_target(attempts)) {
                Some(leader) => self.forward_change(&leader, &change, remaining).await,
                None => self.spawn_change(change.clone(), remaining).await,
            };

            // Follow a redirect. This node may not know the leader, for example if the leader sends its heartbeats to
            // this node's old address.
            if let LeaderResponse::NotLeader(Some((leader, address))) = &response
                && *leader != self.node.get()
            {
                let leader = (NodeId::new(*leader), address.clone());
                response = self.forward_change(&leader, &change, deadline - R::Instant::now()).await;
            }
            attempts += 1;

            let reason = match response {
                LeaderResponse::Done(node) => return Ok(NodeId::new(node)),
                // An earlier attempt may have succeeded although its response was lost.
                LeaderResponse::Rejected(_) if may_have_succeeded && self.is_change_committed(&change) => {
                    return Ok(self.node);
                }
                LeaderResponse::Rejected(reason) => return Err(ChangeError::Rejected { reason }),
                LeaderResponse::Behind { matched, last } => {
                    return Err(ChangeError::Behind {
                        matched: matched.map(LogIndex::new),
                        last: last.map(LogIndex::new),
                    });
                }
                LeaderResponse::Unknown(reason) => {
                    may_have_succeeded = true;
                    reason
                }
                other @ (LeaderResponse::NotLeader(_) | LeaderResponse::NotDone(_)) => other.into_reason(),
            };

            if R::Instant::now() + POLL_INTERVAL * 4 >= deadline || self.is_shutting_down() {
                return Err(if may_have_succeeded {
                    ChangeError::Unknown { reason }
                } else {
                    ChangeError::Unavailable { reason }
                });
            }
            back_off::<R>(&mut backoff).await;
        }
    }

    /// Picks the member to try while no leader is known: first this node (`None`), then each other voter in turn.
    fn pick_fallback_target(&self, attempts: usize) -> Option<(NodeId, String)> {
        let members = self.members();
        let others = members.voters.into_iter().filter(|(node, _)| *node != self.node);
        let turns: Vec<_> = std::iter::once(None).chain(others.map(Some)).collect();
        let target = turns.into_iter().cycle().nth(attempts % MEMBERS_MAX).flatten()?;
        if self.is_leader() { None } else { Some(target) }
    }

    fn is_change_committed(&self, change: &Change) -> bool {
        // Read the members before checking that the membership is committed. In the opposite order, an uncommitted
        // membership could arrive between the check and the read.
        let members = self.members();
        if !self.is_membership_committed() {
            return false;
        }

        match change {
            Change::Add { node, address } => members.address(NodeId::new(*node)) == Some(address),
            Change::Promote { node } => !members.joint && members.votes(NodeId::new(*node)),
            Change::Remove { node, .. } => !members.joint && !members.is_member(NodeId::new(*node)),
            Change::Transfer { .. } => false,
        }
    }

    pub(crate) async fn forward_change(
        &self,
        leader: &(NodeId, String),
        change: &Change,
        within: Duration,
    ) -> LeaderResponse<u64> {
        self.call_leader(leader, PeerRpc::Change, encode_forward(&Timed::new(within, change.clone())), within).await
    }

    /// Runs the change in its own task, so that a cancelled caller cannot leave it half done.
    pub(crate) async fn spawn_change(self: &Arc<Self>, change: Change, within: Duration) -> LeaderResponse<u64> {
        let permit = match self.acquire_permit(0) {
            Ok(permit) => permit,
            Err(response) => return response,
        };

        let voter = self.clone();
        let deadline = R::Instant::now() + within;
        // Shutdown waits for the permit, and therefore for this task.
        let work = R::spawn(async move {
            let _permit = permit;
            voter.run_change(change, deadline).await.map_or_else(|response| response, LeaderResponse::Done)
        });

        match R::timeout(self.add_grace(within), work).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => LeaderResponse::Unknown("this node is shutting down".to_owned()),
            Err(_) => LeaderResponse::Unknown(describe_unconfirmed(within)),
        }
    }

    /// Runs the change if this node is the leader, and otherwise redirects to the leader.
    async fn run_change(&self, change: Change, deadline: R::Instant) -> Result<u64, Unfinished> {
        if !self.is_leader() {
            return Err(self.redirect_to_leader());
        }

        let busy = |_| LeaderResponse::NotDone("another membership change is in progress".to_owned());
        let _change_guard = R::timeout(deadline - R::Instant::now(), self.change_lock.lock()).await.map_err(busy)?;
        self.await_membership_committed(deadline).await?;

        let interrupted = self.members().joint;
        if interrupted {
            tracing::info!("finishing an interrupted membership change");
            self.commit_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), false, deadline).await?;
        }

        match change {
            Change::Add { node, address } => self.add_learner(node, address, deadline).await,
            Change::Promote { node } => self.promote_learner(node, deadline).await,
            Change::Remove { node, force } => self.remove_member(node, force, interrupted, deadline).await,
            Change::Transfer { to } => self.transfer_leadership(to.map(NodeId::new), deadline).await,
        }
    }

    async fn add_learner(&self, node: u64, address: String, deadline: R::Instant) -> Result<u64, Unfinished> {
        let members = self.members();
        let known_address = members.address(NodeId::new(node));
        if known_address == Some(address.as_str()) {
            return Ok(node);
        }

        if address.is_empty() || address.len() > ADDRESS_BYTES_MAX {
            return Err(LeaderResponse::Rejected(format!(
                "the address must be HOST:PORT and at most {ADDRESS_BYTES_MAX} bytes long"
            )));
        }
        if known_address.is_none() && members.voters.len() + members.learners.len() >= MEMBERS_MAX {
            return Err(LeaderResponse::Rejected(format!("cluster member limit reached ({MEMBERS_MAX})")));
        }

        let moved = known_address.is_some();
        let nodes = [(node, BasicNode { addr: address })].into();
        // Changing an address is safe: a peer must prove its node id with its certificate, so another node at the new
        // address cannot take the member's place.
        let change = if moved { ChangeMembers::SetNodes(nodes) } else { ChangeMembers::AddNodes(nodes) };
        self.commit_membership(change, true, deadline).await?;
        tracing::info!(node, moved, "added a member, or changed its address");
        Ok(node)
    }

    async fn promote_learner(&self, node: u64, deadline: R::Instant) -> Result<u64, Unfinished> {
        let members = self.members();
        if members.votes(NodeId::new(node)) {
            return Ok(node);
        }
        if !members.is_member(NodeId::new(node)) {
            return Err(LeaderResponse::Rejected(format!("node {node} is not a member of the cluster: add it first")));
        }

        self.await_caught_up(node, deadline).await?;
        self.commit_membership(ChangeMembers::AddVoterIds([node].into()), true, deadline).await?;
        tracing::info!(node, "promoted a learner to voter");
        Ok(node)
    }

    async fn await_caught_up(&self, node: u64, deadline: R::Instant) -> Result<(), Unfinished> {
        let target = self.raft.metrics().borrow_watched().last_log_index;
        loop {
            if !self.is_leader() {
                return Err(LeaderResponse::NotLeader(None));
            }

            let found = self.progress().into_iter().find(|row| row.node.get() == node);
            let matched = found.and_then(|row| row.matched).map(LogIndex::get);
            if matched >= target && self.find_voting_fault(NodeId::new(node)).is_none() {
                return Ok(());
            }
            if R::Instant::now() + RESPONSE_MARGIN >= deadline {
                return Err(LeaderResponse::Behind { matched, last: target });
            }
            R::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove_member(
        &self,
        node: u64,
        force: bool,
        interrupted: bool,
        deadline: R::Instant,
    ) -> Result<u64, Unfinished> {
        let members = self.members();
        let id = NodeId::new(node);
        if !members.is_member(id) {
            // The node is not a member. If an interrupted membership change was just completed, that change may have
            // removed the node, so report success.
            return if interrupted {
                Ok(node)
            } else {
                Err(LeaderResponse::Rejected(format!("node {node} is not a member of the cluster")))
            };
        }

        if !members.votes(id) {
            self.commit_membership(ChangeMembers::RemoveNodes([node].into()), true, deadline).await?;
            tracing::info!(node, "a learner was removed");
            return Ok(node);
        }

        self.check_quorum_without(id, &members, force, deadline).await?;
        // A leader does not remove itself. It transfers leadership and redirects the request.
        if id == self.node {
            let leader = self.transfer_leadership(None, deadline).await?;
            return Err(LeaderResponse::NotLeader(
                members.address(NodeId::new(leader)).map(|address| (leader, address.to_owned())),
            ));
        }

        self.commit_membership(ChangeMembers::RemoveVoters([node].into()), false, deadline).await?;
        tracing::info!(node, force, "a voter was removed");
        Ok(node)
    }

    async fn check_quorum_without(
        &self,
        id: NodeId,
        members: &Membership,
        force: bool,
        deadline: R::Instant,
    ) -> Result<(), Unfinished> {
        let remaining: Vec<NodeId> =
            members.voters.iter().map(|(voter, _)| *voter).filter(|voter| *voter != id).collect();
        if remaining.is_empty() {
            return Err(LeaderResponse::Rejected(format!("node {id} is the last voter. Promote another node first")));
        }
        if force {
            return Ok(());
        }

        let is_quorum = |reachable: &BTreeSet<NodeId>| {
            remaining.iter().filter(|voter| reachable.contains(voter)).count() > remaining.len() / 2
        };
        let reachable = self.find_reachable(Contact::FromNowOn, deadline, is_quorum).await?;
        if !is_quorum(&reachable) {
            let unreachable: Vec<String> =
                remaining.iter().filter(|voter| !reachable.contains(voter)).map(ToString::to_string).collect();
            return Err(LeaderResponse::Rejected(format!(
                "removing node {id} would lose quorum: {} of the other {} voters are unreachable (nodes {}). \
                 Recover or remove them first, or use force",
                unreachable.len(),
                remaining.len(),
                unreachable.join(", ")
            )));
        }
        Ok(())
    }

    /// Returns the data loss or divergence, if any, that keeps the peer `node` from voting.
    fn find_voting_fault(&self, node: NodeId) -> Option<DataFault> {
        self.list_peer_faults().remove(&node).filter(|fault| !matches!(fault, DataFault::Mismatch { .. }))
    }

    /// Returns the members that have responded and have intact data, including this node. If further responses can
    /// matter, it waits for them until `is_enough` accepts the set. Returns before the deadline.
    async fn find_reachable(
        &self,
        needed: Contact,
        deadline: R::Instant,
        is_enough: impl Fn(&BTreeSet<NodeId>) -> bool,
    ) -> Result<BTreeSet<NodeId>, Unfinished> {
        let started = R::Instant::now();
        loop {
            // A contact dates from when the leader sent the message that the member has answered.
            let age_max = if needed == Contact::Recent { REACHABLE_TIMEOUT } else { R::Instant::now() - started };
            let rows = self.progress();
            if rows.is_empty() {
                return Err(LeaderResponse::NotLeader(None));
            }

            let may_still_respond = |row: &Progress| match row.contact {
                Some(contact) => contact > age_max && contact <= REACHABLE_TIMEOUT,
                None => true,
            };
            let is_open = rows.iter().any(may_still_respond);
            let responsive = rows.into_iter().filter(|row| row.contact.is_some_and(|contact| contact <= age_max));
            let reachable =
                responsive.map(|row| row.node).filter(|node| self.find_voting_fault(*node).is_none()).collect();

            let now = R::Instant::now();
            if is_enough(&reachable)
                || !is_open
                || now - started >= REACHABLE_TIMEOUT
                || now + RESPONSE_MARGIN >= deadline
            {
                return Ok(reachable);
            }
            R::sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers leadership to `to`, or else to the best reachable voter. Returns the new leader.
    pub(crate) async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        deadline: R::Instant,
    ) -> Result<u64, Unfinished> {
        let members = self.members();
        let candidates: Vec<NodeId> = match to {
            Some(to) if to == self.node => return Ok(to.get()),
            Some(to) if !members.votes(to) => {
                return Err(LeaderResponse::Rejected(format!(
                    "node {to} is not a voter, so it cannot become the leader"
                )));
            }
            Some(to) => match self.find_voting_fault(to) {
                Some(fault) => return Err(LeaderResponse::Rejected(format!("node {to} {fault}"))),
                None => vec![to],
            },
            None => members.voters.iter().map(|(voter, _)| *voter).filter(|voter| *voter != self.node).collect(),
        };

        // Choose the reachable candidate with the longest log.
        let reachable = self
            .find_reachable(Contact::Recent, deadline, |reachable| {
                candidates.iter().any(|voter| reachable.contains(voter))
            })
            .await?;
        let rows =
            self.progress().into_iter().filter(|row| candidates.contains(&row.node) && reachable.contains(&row.node));
        let best = rows.max_by_key(|row| (row.matched, std::cmp::Reverse(row.node)));
        let no_candidate = || match to {
            Some(to) => LeaderResponse::Rejected(format!("node {to} is unreachable")),
            None => LeaderResponse::Rejected("no other voter is reachable to take over leadership".to_owned()),
        };
        let to = best.ok_or_else(no_candidate)?.node;

        let failed = |fatal: crate::raft::Fatal<R>| LeaderResponse::NotDone(fatal.to_string());
        self.raft.trigger().transfer_leader(to.get()).await.map_err(failed)?;

        let wait = self.raft.wait(Some(TRANSFER_TIMEOUT));
        let node = self.node.get();
        let moved = wait
            .metrics(move |metrics| metrics.current_leader.is_some_and(|leader| leader != node), "another leader")
            .await;
        match moved.ok().and_then(|metrics| metrics.current_leader) {
            Some(leader) => {
                tracing::info!(leader, "transferred leadership");
                Ok(leader)
            }
            None => {
                Err(LeaderResponse::NotDone(format!("node {to} did not become the leader within {TRANSFER_TIMEOUT:?}")))
            }
        }
    }

    /// Transfers leadership if this node is the leader and another voter can take over.
    pub(crate) async fn transfer_if_leader(&self) {
        if !self.is_leader() || self.members().voters.len() < 2 {
            return;
        }

        let deadline = R::Instant::now() + SHUTDOWN_TRANSFER_TIMEOUT;
        let failure = match R::timeout(SHUTDOWN_TRANSFER_TIMEOUT, self.transfer_leadership(None, deadline)).await {
            Ok(Ok(_)) => None,
            Ok(Err(stopped)) => Some(stopped.into_reason()),
            Err(_) => Some(format!("no other voter became the leader within {SHUTDOWN_TRANSFER_TIMEOUT:?}")),
        };

        if let Some(reason) = failure {
            tracing::info!(
                reason,
                "leadership transfer failed; the other nodes will elect a leader after this node stops"
            );
        }
    }

    /// Commits a new membership before the deadline. With `retain`, a voter that loses its vote stays as a learner.
    async fn commit_membership(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        retain: bool,
        deadline: R::Instant,
    ) -> Result<(), Unfinished> {
        match R::timeout(deadline - R::Instant::now(), self.raft.change_membership(change, retain)).await {
            Err(_) => Err(LeaderResponse::Unknown("timed out waiting for a quorum to confirm the change".to_owned())),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(fatal))) => {
                self.record_fatal(&fatal);
                Err(LeaderResponse::Unknown(fatal.to_string()))
            }
            Ok(Err(RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(_) => LeaderResponse::NotLeader(None),
                ClientWriteError::LogEntryDiscarded(_) => LeaderResponse::Unknown("the leader changed".to_owned()),
                ClientWriteError::ChangeMembershipError(
                    error @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
                ) => LeaderResponse::NotDone(error.to_string()),
                ClientWriteError::ChangeMembershipError(error) => LeaderResponse::Rejected(error.to_string()),
                // Raft accepted the joint (old plus new) membership but rejected the final one. A retry completes the
                // change.
                ClientWriteError::PreconditionFailed(error) => LeaderResponse::Unknown(error.to_string()),
            }),
        }
    }

    /// Returns the leader's view of each member's replication progress.
    pub(crate) async fn query_overview(&self) -> Result<Overview, ReadError> {
        let deadline = R::Instant::now() + self.timing.deadline;
        let mut backoff = RETRY_BACKOFF;

        loop {
            self.check_running().map_err(ReadError::Stopped)?;

            let remaining = deadline - R::Instant::now();
            let response = match self.remote_leader() {
                Some(leader) => {
                    let request = encode_forward(&Timed::new(remaining, ()));
                    self.call_leader(&leader, PeerRpc::Progress, request, remaining.min(REACHABLE_TIMEOUT)).await
                }
                None => self.local_overview(),
            };
            let reason = match response {
                LeaderResponse::Done(overview) => return Ok(overview.into()),
                other => other.into_reason(),
            };

            if R::Instant::now() + POLL_INTERVAL * 4 >= deadline || self.is_shutting_down() {
                return Err(ReadError::Unavailable { reason });
            }
            back_off::<R>(&mut backoff).await;
        }
    }

    /// Handles [`PeerRpc::Progress`].
    pub(crate) fn local_overview(&self) -> LeaderResponse<network::EncodedOverview> {
        let (term, last_log) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_term, metrics.last_log_index)
        };
        let progress = self.progress();
        if progress.is_empty() {
            return self.redirect_to_leader();
        }

        let row = |row: Progress| network::EncodedProgress {
            node: row.node.get(),
            matched: row.matched.map(LogIndex::get),
            contact_ms: row.contact.map(to_millis),
        };
        LeaderResponse::Done(network::EncodedOverview {
            leader: self.node.get(),
            term,
            last_log,
            progress: progress.into_iter().map(row).collect(),
        })
    }
}
