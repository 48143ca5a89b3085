//! Repairs a node that has lost data, under its old id.
//!
//! While the node is fenced (excluded from Raft), it waits for a *barrier*: an entry that the leader appends after the
//! loss, and commits without this node. The node then stores a vote for nobody in the leader's term (its *promise*),
//! catches up like any lagging member, and votes again once it holds the barrier.
//!
//! A leader never resends entries that the node has acknowledged in its term. So if the leader remembers such
//! acknowledgements, the node asks for a leadership transfer and starts again.
//!
//! Let T be the leader's term, and Q the quorum that stores the barrier. Nothing that the node has forgotten can count
//! twice:
//! 1. *A vote in a term up to T.* The node stores its promise in T before it handles any message, so it never votes in
//!    those terms again.
//! 2. *A vote in a later term.* That candidate also needs a member of Q. Had the member voted first, it would have
//!    rejected the barrier. Once it holds the barrier, it rejects the candidate, whose log predates the loss. That log
//!    cannot end in a term after T, because an election in such a term would have kept Q from storing the barrier.
//! 3. *An acknowledged entry.* It is in the leader's log below the barrier, or can never be committed. The node holds
//!    the barrier before it votes. Acknowledgements while it catches up commit nothing, because everything up to the
//!    barrier is already committed.
//! 4. *An old membership.* Replaying the log, the node may briefly be the only voter. It does not campaign until it
//!    holds the barrier.
//!
//! Asking a quorum for the current term would not be enough. Of five voters, three can confirm the old leader while the
//! forgotten vote is still helping the fourth to win.
//!
//! No step depends on timing.

use std::{io, sync::Arc, sync::atomic::Ordering, time::Duration};

use openraft::{Instant as _, raft::VoteRequest};
use serde::de::DeserializeOwned;
use types::NodeId;

use super::{Phase, marker::Marker};
use crate::{
    Runtime,
    error::{StartError, StopReason},
    members::{ChangeError, Overview, Progress},
    network::{Change, EncodedOverview, LeaderResponse, Timed, encode_forward},
    peer::PeerRpc,
    raft::{Vote, log_id},
    voter::{ATTEMPT_TIMEOUT, Voter},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a repair may be blocked before a warning is logged. An ordinary election or leadership transfer takes less
/// time.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const LOG_END_INTERVAL: Duration = Duration::from_secs(5);
/// How long a diverged node waits for a peer to learn why it stops.
const DIVERGENCE_NOTICE_TIMEOUT: Duration = Duration::from_secs(15);
/// A candidate id that matches no node, because node ids begin at 1.
const NOBODY: u64 = 0;

/// A node's id and address.
type Leader = (NodeId, String);

struct Barrier {
    term: u64,
    index: u64,
}

/// Why a repair cannot begin yet.
#[derive(Debug, thiserror::Error)]
enum Blocked {
    #[error("no leader has a quorum without this node ({0})")]
    NoLeader(String),
    #[error("this node is not a member of the cluster")]
    NotMember,
    #[error("the leader has committed no new entry")]
    NoCommit,
    #[error("the leader is changing")]
    LeaderChanging,
    #[error("another process is running with this node's identity; stop this copy")]
    Duplicate,
}

impl<R: Runtime> Voter<R> {
    /// The task that repairs this node after data loss, and stops it after a divergence. Returns only after stopping
    /// the voter.
    pub(crate) async fn maintain_integrity(self: Arc<Self>) {
        loop {
            let phase = self.core.integrity.phase.lock().clone();
            // Allow campaigning only with intact data. A node under repair replays old memberships, in which it may be
            // the only voter.
            self.raft.runtime_config().elect(phase == Phase::Intact);

            let outcome = match &phase {
                Phase::Intact => {
                    self.record_log_end_while_intact().await;
                    Ok(())
                }
                Phase::Fenced { cause } => self.begin_repair(&phase, cause).await,
                Phase::CatchingUp { barrier, .. } => self.finish_repair(&phase, *barrier).await,
                Phase::Outvoted => self.restart_or_diverge().await,
                Phase::Diverged { cause } => return self.stop_diverged(cause).await,
            };
            if self.core.integrity.needs_restart.load(Ordering::Relaxed) {
                return self.core.stop(StopReason("this node must restart to repair its Raft log".to_owned()));
            }
            if let Err(error) = outcome {
                return self.core.stop(StopReason(format!("cannot repair this node: {}", types::with_causes(&error))));
            }
        }
    }

    async fn record_log_end_while_intact(&self) {
        let mut is_failing = false;
        while R::timeout(LOG_END_INTERVAL, self.core.integrity.phase_changed.notified()).await.is_err() {
            let outcome = self.record_log_end().await;
            match &outcome {
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "cannot record the length of the Raft log; retrying")
                }
                Ok(()) if is_failing => tracing::info!("recording of the Raft log's length resumed"),
                _ => {}
            }
            is_failing = outcome.is_err();
        }
    }

    /// Records the log's length in the marker file, so that a disk rollback can be detected. A node without peers skips
    /// this, because it could not repair a rollback anyway.
    pub(crate) async fn record_log_end(&self) -> io::Result<()> {
        if self.list_peers().is_empty() {
            return Ok(());
        }

        let file = self.marker.clone();
        let end = self.stored_end();
        self.offload.run(move || file.raise_log_end(end)).await
    }

    async fn begin_repair(&self, phase: &Phase, cause: &str) -> io::Result<()> {
        self.store_marker(Marker::Lost(cause.to_owned())).await?;
        let Some(barrier) = self.await_barrier(phase).await else { return Ok(()) };

        let store = self.store.clone();
        self.offload.run(move || store.replace_lost_files()).await?;
        self.promise_term(barrier.term).await?;

        tracing::info!(term = barrier.term, index = barrier.index, "repairing this node from the leader");
        self.core.integrity.advance(phase, Phase::CatchingUp { cause: cause.to_owned(), barrier: barrier.index });
        Ok(())
    }

    /// Tells the leader where to send the log. This waits for the barrier, which shows that no other process has this
    /// node's identity. Only the leader's membership counts, so that a removed node does not add itself again.
    pub(crate) async fn move_during_repair(&self, address: &str) -> Result<(), ChangeError> {
        if !matches!(*self.core.integrity.phase.lock(), Phase::CatchingUp { .. }) {
            return Ok(());
        }

        let unavailable = |blocked: Blocked| ChangeError::Unavailable { reason: blocked.to_string() };
        let leader = self.find_confirmed_leader().await.map_err(unavailable)?;
        let overview = self.fetch_overview(&leader).await.map_err(unavailable)?;
        if overview.progress.iter().all(|row| row.node != self.node) {
            return Ok(());
        }

        let change = Change::Add { node: self.node.get(), address: address.to_owned() };
        match self.forward_change(&leader, &change, self.timing.deadline).await {
            LeaderResponse::Done(_) => Ok(()),
            other => Err(ChangeError::Unavailable { reason: other.into_reason() }),
        }
    }

    async fn finish_repair(&self, phase: &Phase, barrier: u64) -> io::Result<()> {
        if self.stored_end() <= barrier {
            R::sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        self.store_marker(Marker::Member { log_end: barrier + 1 }).await?;
        self.core.integrity.advance(phase, Phase::Intact);
        tracing::info!(index = barrier, "this node has repaired itself, and takes part in elections again");

        self.exchange_reports().await;
        Ok(())
    }

    async fn stop_diverged(&self, cause: &str) {
        if let Err(error) = self.store_marker(Marker::Diverged(cause.to_owned())).await {
            tracing::error!(%error, "cannot record that this node has diverged; do not start it again");
        }

        // Stay up until a peer has learned of the divergence, or this node would merely appear to be down. A node that
        // started as the only voter knows no peers, and must wait to be contacted.
        self.exchange_reports().await;
        if R::timeout(DIVERGENCE_NOTICE_TIMEOUT, self.core.integrity.is_divergence_known.wait()).await.is_err() {
            tracing::warn!("no other control node has confirmed that it knows of this node's divergence");
        }
        self.core.stop(StopReason(StartError::Diverged { cause: cause.to_owned() }.to_string()));
    }

    pub(super) async fn store_marker(&self, marker: Marker) -> io::Result<()> {
        let file = self.marker.clone();
        self.offload.run(move || file.store(marker)).await
    }

    /// Waits until the leader has committed a new entry (the barrier) without this node. Returns `None` if the phase
    /// changes first.
    async fn await_barrier(&self, phase: &Phase) -> Option<Barrier> {
        let started = R::Instant::now();
        let mut has_warned = false;

        while *self.core.integrity.phase.lock() == *phase {
            match self.find_barrier().await {
                Ok(barrier) => return Some(barrier),
                Err(reason) if !has_warned && started.elapsed() > WARNING_DELAY => {
                    has_warned = true;
                    tracing::warn!(
                        %reason,
                        "cannot repair this node yet; retrying. Start the other voters. If too many have lost \
                         data, see \"Recover from quorum loss\" in the manual"
                    );
                }
                Err(_) => {}
            }
            R::sleep(RETRY_INTERVAL).await;
        }
        None
    }

    async fn find_barrier(&self) -> Result<Barrier, Blocked> {
        let started = R::Instant::now();

        // First wait for the leader to confirm its leadership. This ensures that the log position fetched next was
        // recorded after this node lost its data.
        let leader = self.find_confirmed_leader().await?;
        let before = self.fetch_overview(&leader).await?;
        let index = before.last_log.map_or(0, |last| last.get() + 1);

        self.await_commit(&leader, index).await?;
        let after = self.fetch_overview(&leader).await?;
        if after.term != before.term {
            return Err(Blocked::LeaderChanging);
        }

        let own = after.progress.iter().find(|row| row.node == self.node).ok_or(Blocked::NotMember)?;
        if own.matched.is_some_and(|matched| matched.get() >= index)
            || own.contact.is_some_and(|contact| contact < started.elapsed())
        {
            return Err(Blocked::Duplicate);
        }
        if own.matched.is_none() {
            return Ok(Barrier { term: after.term, index });
        }

        // Within its term, a leader never resends entries that this node acknowledged before losing them. Request a
        // leadership transfer to start a new term.
        if self.request_transfer(&leader, &after.progress, index).await {
            return Err(Blocked::LeaderChanging);
        }

        // A leader that is the only voter cannot transfer leadership. Use a higher term, which makes it elect itself
        // again.
        Ok(Barrier { term: after.term + 1, index })
    }

    async fn find_confirmed_leader(&self) -> Result<Leader, Blocked> {
        let mut reasons = Vec::new();
        for mut peer in self.list_peers() {
            let mut response = self.query::<u64>(&peer, PeerRpc::ReadIndex).await;
            if let LeaderResponse::NotLeader(Some((leader, address))) = &response
                && *leader != self.node.get()
            {
                peer = (NodeId::new(*leader), address.clone());
                response = self.query(&peer, PeerRpc::ReadIndex).await;
            }

            match response {
                LeaderResponse::Done(_) => return Ok(peer),
                other => reasons.push(other.into_reason()),
            }
        }
        Err(Blocked::NoLeader(reasons.join("; ")))
    }

    async fn fetch_overview(&self, leader: &Leader) -> Result<Overview, Blocked> {
        match self.query::<EncodedOverview>(leader, PeerRpc::Progress).await {
            LeaderResponse::Done(overview) => Ok(overview.into()),
            other => Err(Blocked::NoLeader(other.into_reason())),
        }
    }

    /// Waits until the leader has committed the entry at `index`. This needs no write, because even an idle leader
    /// appends an entry with each tick.
    async fn await_commit(&self, leader: &Leader, index: u64) -> Result<(), Blocked> {
        let deadline = R::Instant::now() + self.timing.deadline;
        while R::Instant::now() < deadline {
            match self.query::<u64>(leader, PeerRpc::ReadIndex).await {
                LeaderResponse::Done(committed) if committed >= index => return Ok(()),
                LeaderResponse::Done(_) => R::sleep(POLL_INTERVAL).await,
                other => return Err(Blocked::NoLeader(other.into_reason())),
            }
        }
        Err(Blocked::NoCommit)
    }

    /// Requests a leadership transfer to a member that has the entry at index `barrier`. Returns false if the leader
    /// rejects every candidate, for example because they are learners.
    async fn request_transfer(&self, leader: &Leader, members: &[Progress], barrier: u64) -> bool {
        for member in members {
            if member.node == leader.0 || member.matched.is_none_or(|matched| matched.get() < barrier) {
                continue;
            }

            let transfer = Change::Transfer { to: Some(member.node.get()) };
            let response = self.forward_change(leader, &transfer, self.timing.deadline).await;
            if !matches!(response, LeaderResponse::Rejected(_)) {
                return true;
            }
        }
        false
    }

    async fn query<T: DeserializeOwned>(&self, peer: &Leader, rpc: PeerRpc) -> LeaderResponse<T> {
        self.call_leader(peer, rpc, encode_forward(&Timed::new(ATTEMPT_TIMEOUT, ())), ATTEMPT_TIMEOUT).await
    }

    /// Votes for nobody in `term`, durably. The node then rejects older leaders, and all candidates up to that term.
    async fn promise_term(&self, term: u64) -> io::Result<()> {
        loop {
            let request = VoteRequest::new(Vote::new(term, NOBODY), Some(log_id(term, 0)));
            let response = self.raft.vote(request).await.map_err(|error| io::Error::other(error.to_string()))?;
            if response.vote.leader_id.term >= term {
                return Ok(());
            }

            // The vote is rejected until the last leader's lease expires, so wait and retry.
            R::sleep(POLL_INTERVAL).await;
        }
    }
}
