//! Linearizable reads on any node.
//!
//! The node gets the read index from the leader ([`PeerRpc::ReadIndex`]), and waits until it has applied that entry.
//! Each read costs a round of heartbeats to a quorum.

use std::time::Duration;

use openraft::{
    Instant as _, ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use seams::mutation::{self, Mutation};
use state::State;
use types::NodeId;

use crate::{
    Runtime,
    error::ReadError,
    network::{LeaderResponse, Timed, encode_forward},
    peer::PeerRpc,
    voter::{ATTEMPT_TIMEOUT, RETRY_BACKOFF, RETRY_MAX, Voter, back_off},
};

impl<R: Runtime> Voter<R> {
    /// Returns the newest state.
    pub(crate) async fn read(&self) -> Result<State, ReadError> {
        if mutation::is_on(Mutation::ReadIndexSkipped) {
            return Ok(self.core.visible_state());
        }

        let deadline = R::Instant::now() + self.timing.deadline;
        let mut backoff = RETRY_BACKOFF;
        loop {
            self.check_running().map_err(ReadError::Stopped)?;
            self.core.vitals.check_serving().map_err(|reason| ReadError::Unavailable { reason })?;

            // Get the read index.
            let remaining = deadline - R::Instant::now();
            let response = match self.core.integrity.own_fault() {
                Some(fault) => LeaderResponse::NotDone(format!("this node {fault}")),
                None => self.read_index(remaining.min(ATTEMPT_TIMEOUT)).await,
            };

            // Wait until this node has applied the entry at the read index.
            let has_leader = matches!(response, LeaderResponse::Done(_));
            let reason = match response {
                LeaderResponse::Done(index) if self.await_applied(index, deadline - R::Instant::now()).await => {
                    return Ok(self.core.visible_state());
                }
                LeaderResponse::Done(index) => format!("this node has not applied entry {index} yet"),
                other => other.into_reason(),
            };

            // Give up, or retry.
            if let Some(reason) = self.explain_if_no_member(self.timing.deadline.saturating_sub(remaining)) {
                return Err(ReadError::Unavailable { reason });
            }
            if R::Instant::now() + RETRY_MAX >= deadline || self.is_shutting_down() {
                let problem = if has_leader {
                    "this node has not caught up with the leader"
                } else {
                    "no quorum confirmed a leader"
                };
                let reason = format!("{problem} within {:?} ({reason})", self.timing.deadline);
                return Err(ReadError::Unavailable { reason });
            }
            back_off::<R>(&mut backoff).await;
        }
    }

    async fn read_index(&self, within: Duration) -> LeaderResponse<u64> {
        let leader = match self.remote_leader() {
            Some(leader) => leader,
            None => match self.local_read_index(within).await {
                LeaderResponse::NotLeader(Some((leader, address))) => (NodeId::new(leader), address),
                response => return response,
            },
        };

        let request = encode_forward(&Timed::new(within, ()));
        self.await_while_leader(
            leader.0,
            Duration::ZERO,
            self.call_leader(&leader, PeerRpc::ReadIndex, request, within),
        )
        .await
    }

    /// Confirms this node's leadership with a quorum, and returns the index that a reader must wait for.
    pub(crate) async fn local_read_index(&self, within: Duration) -> LeaderResponse<u64> {
        let deadline = R::Instant::now() + within;
        let mut backoff = RETRY_BACKOFF;

        loop {
            let remaining = deadline - R::Instant::now();
            match R::timeout(remaining, self.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
                Ok(Ok(linearizer)) => return LeaderResponse::Done(linearizer.read_log_id().index()),
                Ok(Err(RaftError::Fatal(fatal))) => {
                    self.record_fatal(&fatal);
                    return LeaderResponse::NotDone(fatal.to_string());
                }
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                    if let Some(leader) = self.leader_named_by(forward) {
                        return LeaderResponse::NotLeader(Some(leader));
                    }
                    if !self.is_leader() {
                        return LeaderResponse::NotLeader(None);
                    }
                }
                Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {}
                Err(_) => return LeaderResponse::NotDone("the leader is not confirmed by a quorum".to_owned()),
            }

            back_off::<R>(&mut backoff).await;
        }
    }
}
