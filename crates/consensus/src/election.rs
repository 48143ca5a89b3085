//! Elections that do not wait for Raft's timeout: when a voter starts, when the leader's process has exited, when its
//! lease ends, and when nobody can call the leader.
//!
//! The first three begin with pre-votes. A leader with a quorum rejects those, and so does every voter that holds a
//! lease. So one voter that is mistaken cannot cause an election.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, raft::TransferLeaderRequest};
use types::{Backoff, NodeId};

use crate::{
    Runtime,
    clock::judge::Verdict,
    error::StopReason,
    network::{EncodedOverview, LeaderResponse, Timed, decode_forward, encode_forward},
    options::Timing,
    peer::{PeerRpc, call_within},
    raft::{Fatal, Vote},
    voter::{Voter, back_off},
};

/// A leader steps down after this many rounds of clock readings, a second or two each, in which nobody has called it.
const UNASKED_ROUNDS_MAX: u32 = 5;

impl<R: Runtime> Voter<R> {
    /// Lets a voter that has just started stand for election without the usual timeout. A sole voter does so at once.
    pub(crate) async fn elect_early(self: &Arc<Self>) -> Result<(), StopReason> {
        if !self.core.integrity.is_intact() {
            return Ok(());
        }
        let node = self.node.get();
        let read = self.raft.with_raft_state(move |state| {
            (state.membership_state.effective().voter_ids().eq([node]), state.vote_last_modified())
        });
        let (alone, known_since) = read.await.map_err(|fatal| StopReason(types::with_causes(&fatal)))?;
        if alone {
            return self.raft.trigger().elect(true).await.map_err(|fatal| StopReason(types::with_causes(&fatal)));
        }
        let voter = self.clone();
        // Nobody joins this task, which ends within the time of an election. If Raft has failed, the ticks say so.
        drop(R::spawn(async move { drop(voter.campaign_at_startup(known_since).await) }));
        Ok(())
    }

    /// At startup, openraft renews the lease of the stored leader, which would delay the election after a restart of
    /// the whole cluster. A dropped lease stays disabled for the rest of the term, so it is kept if that node still
    /// leads.
    async fn campaign_at_startup(&self, known_since: Option<R::Instant>) -> Result<(), Fatal<R>> {
        if let Some((leader, address)) = self.leader_elsewhere()
            && !self.is_peer_leading(leader, &address).await
        {
            let (vote, changed_at) =
                self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
            if changed_at == known_since {
                self.drop_lease(vote, leader).await?;
            }
        }

        self.ask_for_pre_votes(known_since).await
    }

    async fn is_peer_leading(&self, peer: NodeId, address: &str) -> bool {
        let timeout = self.timing.heartbeat;
        let request = encode_forward(&Timed::new(timeout, ()));
        let Ok(response) = call_within::<R>(&*self.transport, peer, address, PeerRpc::Progress, request, timeout).await
        else {
            return false;
        };

        matches!(
            decode_forward::<LeaderResponse<EncodedOverview>>("progress response", response),
            Ok(LeaderResponse::Done(_))
        )
    }

    /// openraft ends a lease only for a transfer of leadership. One to the old leader itself makes nobody a candidate.
    /// Reads and writes do not rely on leases, so this is safe even if the leader is alive.
    async fn drop_lease(&self, vote: Vote, leader: NodeId) -> Result<(), Fatal<R>> {
        *self.lease_dropped.lock() = Some(R::Instant::now());
        self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader.get(), None)).await.map(drop)
    }

    /// Asks for pre-votes until a leader is heard. `known_since` is when the vote last changed before this began.
    async fn ask_for_pre_votes(&self, known_since: Option<R::Instant>) -> Result<(), Fatal<R>> {
        let end = R::Instant::now() + self.timing.election_max;
        let pause_max = self.timing.election_min / 4;
        let mut backoff = Backoff::new(pause_max / 8, pause_max);
        while R::Instant::now() < end {
            back_off::<R>(&mut backoff).await;
            let (granted, changed_at) =
                self.raft.with_raft_state(|state| (state.vote_ref().committed, state.vote_last_modified())).await?;
            match changed_at.filter(|_| changed_at != known_since) {
                _ if !self.core.integrity.is_intact() => break,
                Some(_) if granted => break,
                // An election is running. Let it end.
                Some(at) if R::Instant::now() - at < pause_max => {}
                _ => self.raft.trigger().elect(true).await?,
            }
        }
        Ok(())
    }

    /// Runs after each round of clock readings. Behind a firewall that blocks only inbound connections, a leader keeps
    /// its quorum, but no write reaches it. It notices that the others, which answer, have stopped asking for its
    /// clock.
    pub(crate) async fn step_down_if_unreachable(&self) {
        let counts = self.leads() && self.reaches_quorum() && self.members().voters.len() > 1;
        let rounds = {
            let mut known = self.clocks.lock();
            known.rounds_unasked = if counts { known.rounds_unasked.saturating_add(1) } else { 0 };
            known.rounds_unasked
        };
        // The successor cannot call this node, so it may still name itself as the leader after a transfer.
        if rounds < UNASKED_ROUNDS_MAX || self.confirm_leader().await != Some(self.node) {
            return;
        }
        let successor = self.find_successor().await;
        if self.clocks.lock().rounds_unasked == 0 {
            // A call has arrived meanwhile.
            return;
        }
        let transferred = self.transfer_to(successor).await;
        let mut known = self.clocks.lock();
        match transferred {
            Ok(to) => {
                known.rounds_unasked = 0;
                tracing::warn!(
                    %to,
                    "stepped down as leader because no control node can connect to this one. Check its address \
                     and firewall"
                );
            }
            Err(reason) if !known.has_warned_unreachable => {
                known.has_warned_unreachable = true;
                tracing::warn!(
                    reason,
                    "no control node can connect to this leader, and it cannot step down. Check its address and \
                     firewall"
                );
            }
            Err(_) => {}
        }
    }

    async fn transfer_to(&self, successor: Option<NodeId>) -> Result<NodeId, String> {
        let to = successor.ok_or("no other voter confirms that it reaches a quorum")?;
        let _alone = self.changing.try_lock().map_err(|_| "a membership change is in progress")?;
        match self.hand_over(Some(to), R::Instant::now()).await {
            // The transfer has begun, but the successor cannot call this node to confirm it. If it expires, this node
            // campaigns again.
            Ok(_) | Err(LeaderResponse::NotDone(_)) => Ok(to),
            Err(failure) => Err(failure.into_reason()),
        }
    }

    /// Tells if a quorum, counting this node, answered its last round of clock readings.
    pub(crate) fn reaches_quorum(&self) -> bool {
        self.verdict() != Verdict::Unknown
    }

    /// Finds a voter that can win an election without calling this node. A transfer to any other would leave the
    /// cluster without a leader, for example with two voters, or if the fault is in the followers' outbound
    /// connections.
    async fn find_successor(&self) -> Option<NodeId> {
        for (voter, address) in self.members().voters.into_iter().filter(|(voter, _)| *voter != self.node) {
            let within = self.timing.election_max;
            let response =
                R::timeout(within, self.transport.call(voter, &address, PeerRpc::Reach, encode_forward(&()), within))
                    .await;
            if response.is_ok_and(|response| {
                response.is_ok_and(|response| decode_forward("reach response", response).unwrap_or(false))
            }) {
                return Some(voter);
            }
        }
        None
    }

    /// See [`Engine::replace_leader`](crate::Engine::replace_leader).
    pub(crate) async fn replace_exited_leader(&self, leader: NodeId, term: u64) -> Result<(), Fatal<R>> {
        let (vote, last_contact) =
            self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
        let Some(delay) = self.find_turn_after(vote) else { return Ok(()) };
        if vote.leader_id.term != term {
            return Ok(());
        }

        self.drop_lease(vote, leader).await?;
        R::sleep(delay).await;
        self.ask_for_pre_votes(last_contact).await
    }

    /// Returns how long this node waits before it tries to succeed the leader with this vote, or `None` if it cannot.
    /// All followers notice a failure at the same moment. They take turns, or they would split the vote.
    fn find_turn_after(&self, vote: Vote) -> Option<Duration> {
        if !vote.committed {
            return None;
        }

        let voters = self.members().voters;
        let rank = voters
            .iter()
            .filter(|(voter, _)| voter.get() != vote.leader_id.voted_for)
            .position(|(voter, _)| *voter == self.node)?;
        Some(self.timing.election_min / 4 * rank as u32)
    }

    /// openraft waits for the lease and then for an election timeout. The second wait spares no election, because a
    /// leader whose lease has ended pauses its heartbeats anyway.
    pub(crate) async fn campaign_when_leases_end(self: Arc<Self>) {
        // If Raft has failed, the ticks say so.
        while let Ok(pause) = self.campaign_if_lease_ended().await {
            let due = R::Instant::now() + pause;
            R::sleep(pause).await;

            // This process was paused, so heartbeats may be waiting in its sockets.
            if R::Instant::now() > due + self.timing.heartbeat / 4 {
                R::sleep(self.timing.heartbeat).await;
            }
        }
    }

    /// Returns the time until the next check.
    async fn campaign_if_lease_ended(&self) -> Result<Duration, Fatal<R>> {
        let Timing { heartbeat, election_min, election_max: lease, .. } = self.timing;
        let (vote, last_contact) =
            self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
        let Some((last_contact, delay)) = last_contact.zip(self.find_turn_after(vote)) else { return Ok(lease) };

        // The other followers' leases end a moment later.
        let turn = last_contact + lease + heartbeat / 32 + delay;
        let now = R::Instant::now();
        if now < turn {
            return Ok(turn - now);
        }
        if now > turn + election_min || !self.core.integrity.is_intact() {
            return Ok(lease);
        }

        let supports_another = self.server.pre_vote_granted.lock().is_some_and(|at| now < at + election_min);
        if !supports_another {
            self.raft.trigger().elect(true).await?;
        }
        Ok(heartbeat / 3)
    }

    /// Tells if a leader is in contact again after this node dropped its lease. openraft would grant pre-votes for the
    /// rest of the term, so two mistakes that are days apart would add up to an election.
    pub(crate) async fn has_regained_lease(&self) -> bool {
        let Some(dropped) = *self.lease_dropped.lock() else { return false };
        // The last messages of a leader that has exited may still be on their way.
        let since = dropped + self.timing.heartbeat / 2;
        let contact =
            self.raft.with_raft_state(|state| state.vote_last_modified().filter(|_| state.vote_ref().committed)).await;
        contact.is_ok_and(|contact| {
            contact.is_some_and(|at| at > since && R::Instant::now() - at < self.timing.election_max)
        })
    }
}
