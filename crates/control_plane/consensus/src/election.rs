//! Elections that do not wait for Raft's timeout: when a voter starts, when the leader's process has exited, when its
//! lease expires, and when no peer can connect to the leader.
//!
//! The first three begin with pre-votes. A leader with a quorum rejects those, and so does every voter that holds a
//! lease. So one voter that is mistaken cannot cause an election.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, raft::TransferLeaderRequest};
use types::{Backoff, NodeId};

use crate::{
    Runtime,
    clock::agreement::Verdict,
    error::StopReason,
    network::{EncodedOverview, LeaderResponse, Timed, decode_forward, encode_forward},
    options::Timing,
    peer::{PeerRpc, call_within},
    raft::{Fatal, Vote},
    voter::{Voter, back_off},
};

/// A leader steps down if no peer has called it for this many rounds of clock polling. A round takes a second or two.
const ROUNDS_WITHOUT_INBOUND_MAX: u32 = 5;

impl<R: Runtime> Voter<R> {
    /// Campaigns at startup without waiting for the election timeout. A sole voter does so immediately.
    pub(crate) async fn elect_early(self: &Arc<Self>) -> Result<(), StopReason> {
        if !self.core.integrity.is_intact() {
            return Ok(());
        }

        let node = self.node.get();
        let read = self.raft.with_raft_state(move |state| {
            (state.membership_state.effective().voter_ids().eq([node]), state.vote_last_modified())
        });
        let (alone, initial_vote_time) = read.await.map_err(|fatal| StopReason(types::with_causes(&fatal)))?;
        if alone {
            return self.raft.trigger().elect(true).await.map_err(|fatal| StopReason(types::with_causes(&fatal)));
        }

        let voter = self.clone();
        // The task needs no supervision. It exits within an election timeout, and if Raft fails, the tick task reports
        // the error.
        drop(R::spawn(async move { drop(voter.campaign_at_startup(initial_vote_time).await) }));
        Ok(())
    }

    /// Drops the lease of the leader from before the restart, and requests pre-votes.
    ///
    /// openraft renews that lease at startup, which would delay the election after a restart of the whole cluster. The
    /// lease is kept if the old leader still leads, because dropping it disables it for the rest of the term.
    async fn campaign_at_startup(&self, initial_vote_time: Option<R::Instant>) -> Result<(), Fatal<R>> {
        if let Some((leader, address)) = self.remote_leader()
            && !self.is_peer_leading(leader, &address).await
        {
            let (vote, changed_at) =
                self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
            if changed_at == initial_vote_time {
                self.drop_lease(vote, leader).await?;
            }
        }

        self.request_pre_votes(initial_vote_time).await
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

    /// Drops the leader's lease on this node, so that this node can vote for another candidate.
    ///
    /// openraft drops a lease only for a leadership transfer, so this simulates a transfer to the old leader itself,
    /// which starts no election. Reads and writes do not rely on leases, so this is safe even if the leader is alive.
    async fn drop_lease(&self, vote: Vote, leader: NodeId) -> Result<(), Fatal<R>> {
        *self.lease_dropped.lock() = Some(R::Instant::now());
        self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader.get(), None)).await.map(drop)
    }

    /// Requests pre-votes until a leader is in contact. `initial_vote_time` is the vote's modification time before the
    /// campaign.
    async fn request_pre_votes(&self, initial_vote_time: Option<R::Instant>) -> Result<(), Fatal<R>> {
        let deadline = R::Instant::now() + self.timing.election_max;
        let pause_max = self.timing.election_min / 4;
        let mut backoff = Backoff::new(pause_max / 8, pause_max);

        while R::Instant::now() < deadline {
            back_off::<R>(&mut backoff).await;
            let (granted, changed_at) =
                self.raft.with_raft_state(|state| (state.vote_ref().committed, state.vote_last_modified())).await?;
            if !self.core.integrity.is_intact() {
                break;
            }

            let new_vote_at = if changed_at == initial_vote_time { None } else { changed_at };
            match new_vote_at {
                Some(_) if granted => break,
                // Let an election in progress finish.
                Some(at) if R::Instant::now() - at < pause_max => {}
                _ => self.raft.trigger().elect(true).await?,
            }
        }
        Ok(())
    }

    /// Transfers leadership if no peer can connect to this leader. Runs after each round of clock readings.
    ///
    /// Behind a firewall that blocks only inbound connections, a leader keeps its quorum, but no write reaches it. The
    /// symptom is that its peers still respond, but no longer request its clock.
    pub(crate) async fn step_down_if_unreachable(&self) {
        let expects_inbound = self.is_leader() && self.reaches_quorum() && self.members().voters.len() > 1;
        let rounds = {
            let mut readings = self.clocks.lock();
            readings.rounds_without_inbound =
                if expects_inbound { readings.rounds_without_inbound.saturating_add(1) } else { 0 };
            readings.rounds_without_inbound
        };

        // Confirm that this node is still the leader. If it has already transferred leadership, it might not know,
        // because the new leader cannot connect to it.
        if rounds < ROUNDS_WITHOUT_INBOUND_MAX || self.confirm_leader().await != Some(self.node) {
            return;
        }

        let successor = self.find_successor().await;
        if self.clocks.lock().rounds_without_inbound == 0 {
            // A peer has called meanwhile, so this node is reachable and can stay the leader.
            return;
        }

        let transferred = self.transfer_to(successor).await;
        let mut readings = self.clocks.lock();
        match transferred {
            Ok(to) => {
                readings.rounds_without_inbound = 0;
                tracing::warn!(
                    %to,
                    "stepped down as leader because no control node can connect to this one. Check its address \
                     and firewall"
                );
            }
            Err(reason) if !readings.has_warned_unreachable => {
                readings.has_warned_unreachable = true;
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
        let _change_guard = self.change_lock.try_lock().map_err(|_| "a membership change is in progress")?;
        match self.transfer_leadership(Some(to), R::Instant::now()).await {
            // The transfer has begun, but the successor cannot call this node to confirm it, so assume success. If the
            // transfer times out, this node campaigns again.
            Ok(_) | Err(LeaderResponse::NotDone(_)) => Ok(to),
            Err(failure) => Err(failure.into_reason()),
        }
    }

    /// Whether a quorum, including this node, responded in the last round of clock readings.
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
            if let Ok(Ok(response)) = response
                && decode_forward("reach response", response).unwrap_or(false)
            {
                return Some(voter);
            }
        }
        None
    }

    pub(crate) async fn replace_exited_leader(&self, leader: NodeId, term: u64) -> Result<(), Fatal<R>> {
        let (vote, last_contact) =
            self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
        let Some(delay) = self.campaign_delay(vote) else { return Ok(()) };
        if vote.leader_id.term != term {
            return Ok(());
        }

        self.drop_lease(vote, leader).await?;
        R::sleep(delay).await;
        self.request_pre_votes(last_contact).await
    }

    /// Returns how long to wait before campaigning to replace the leader of `vote`, or `None` if this node cannot
    /// campaign. All followers detect a failed leader at the same moment, so each waits a different time to avoid a
    /// split vote.
    fn campaign_delay(&self, vote: Vote) -> Option<Duration> {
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

    /// Campaigns as soon as the leader's lease expires. openraft would wait for an additional election timeout. That
    /// wait only delays the election, because a leader with an expired lease pauses its heartbeats anyway.
    pub(crate) async fn campaign_on_lease_expiry(self: Arc<Self>) {
        // Exit silently if Raft fails, because the tick task reports the failure.
        while let Ok(pause) = self.campaign_if_lease_expired().await {
            let due = R::Instant::now() + pause;
            R::sleep(pause).await;

            // Waking up late means that this process was paused. Allow time to read heartbeats that are waiting in its
            // sockets.
            if R::Instant::now() > due + self.timing.heartbeat / 4 {
                R::sleep(self.timing.heartbeat).await;
            }
        }
    }

    /// Starts a campaign if the leader's lease has expired. Returns the time until the next check.
    async fn campaign_if_lease_expired(&self) -> Result<Duration, Fatal<R>> {
        let Timing { heartbeat, election_min, election_max: lease, .. } = self.timing;
        let (vote, last_contact) =
            self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await?;
        let Some((last_contact, delay)) = last_contact.zip(self.campaign_delay(vote)) else { return Ok(lease) };

        // Wait a little longer than the lease. Other followers reject votes until their own leases expire, which can be
        // slightly later.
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

    /// Whether a leader has contacted this node since this node dropped the leader's lease. If so, pre-votes must be
    /// rejected again. openraft alone would keep granting them for the rest of the term, which would let one mistaken
    /// follower depose a healthy leader days later.
    pub(crate) async fn has_regained_lease(&self) -> bool {
        let Some(dropped) = *self.lease_dropped.lock() else { return false };
        // Ignore contact just after the lease was dropped, because an exited leader's last messages may still be in
        // flight.
        let since = dropped + self.timing.heartbeat / 2;

        let contact = self
            .raft
            .with_raft_state(|state| if state.vote_ref().committed { state.vote_last_modified() } else { None });
        let Ok(Some(at)) = contact.await else { return false };
        at > since && R::Instant::now() - at < self.timing.election_max
    }
}
