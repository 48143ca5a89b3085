//! Reads the newest state, wherever the leader is.
//!
//! The node asks the leader how far it must have applied the log ([`PeerRpc::ReadIndex`]), and waits for that. The
//! question costs a round of heartbeats to a quorum.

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
    voter::{ATTEMPT, RETRIES, RETRY_MAX, Voter, back_off},
};

impl<R: Runtime> Voter<R> {
    /// Returns the newest state.
    pub(crate) async fn read(&self) -> Result<State, ReadError> {
        if mutation::is_on(Mutation::ReadIndexSkipped) {
            return Ok(self.core.shown_state());
        }
        let deadline = R::Instant::now() + self.timing.deadline;
        let mut backoff = RETRIES;
        loop {
            self.check_running().map_err(ReadError::Stopped)?;
            self.core.vitals.check_serving().map_err(|reason| ReadError::Unavailable { reason })?;
            let left = deadline - R::Instant::now();
            let response = match self.core.integrity.own_fault() {
                Some(fault) => LeaderResponse::NotDone(format!("this node {fault}")),
                None => self.read_index(left.min(ATTEMPT)).await,
            };
            let is_led = matches!(response, LeaderResponse::Done(_));
            let reason = match response {
                LeaderResponse::Done(index) if self.await_applied(index, deadline - R::Instant::now()).await => {
                    return Ok(self.core.shown_state());
                }
                LeaderResponse::Done(index) => format!("this node has not applied entry {index} yet"),
                other => other.into_reason(),
            };
            if let Some(reason) = self.explain_if_no_member(self.timing.deadline.saturating_sub(left)) {
                return Err(ReadError::Unavailable { reason });
            }
            if R::Instant::now() + RETRY_MAX >= deadline || self.gives_up() {
                let what =
                    if is_led { "this node has not caught up with the leader" } else { "no quorum confirmed a leader" };
                let reason = format!("{what} within {:?} ({reason})", self.timing.deadline);
                return Err(ReadError::Unavailable { reason });
            }
            back_off::<R>(&mut backoff).await;
        }
    }

    async fn read_index(&self, within: Duration) -> LeaderResponse<u64> {
        let leader = match self.leader_elsewhere() {
            Some(leader) => leader,
            None => match self.read_index_here(within).await {
                LeaderResponse::NotLeader(Some((leader, address))) => (NodeId::new(leader), address),
                response => return response,
            },
        };
        let request = encode_forward(&Timed::new(within, ()));
        self.while_it_leads(leader.0, self.ask_leader(&leader, PeerRpc::ReadIndex, request, within)).await
    }

    /// Has a quorum confirm that this node leads, and returns the index that a reader must wait for.
    pub(crate) async fn read_index_here(&self, within: Duration) -> LeaderResponse<u64> {
        let deadline = R::Instant::now() + within;
        let mut backoff = RETRIES;
        loop {
            let left = deadline - R::Instant::now();
            match R::timeout(left, self.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
                Ok(Ok(linearizer)) => return LeaderResponse::Done(linearizer.read_log_id().index()),
                Ok(Err(RaftError::Fatal(fatal))) => {
                    self.record_fatal(&fatal);
                    return LeaderResponse::NotDone(fatal.to_string());
                }
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                    if let Some(leader) = self.leader_named_by(forward) {
                        return LeaderResponse::NotLeader(Some(leader));
                    }
                    if !self.leads() {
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
