//! Proposes commands, wherever the leader is.
//!
//! [`Voter::propose`] timestamps a command and sends it to the leader, retrying until it is applied. The leader appends
//! it to the log in a group with other queued commands. A follower forwards it ([`PeerRpc::Propose`]), and the leader
//! validates and timestamps it again. The follower then waits until it has applied the entry too, so that callers can
//! read their own writes.
//!
//! **Invariants**
//! 1. A command is retried only if it certainly was not accepted, or if it has a request key, by which `apply`
//!    deduplicates it.
//! 2. Every command in the log has a stamp from [`Voter::stamp`]. The caller's stamp is always replaced.
//! 3. A follower rejects a forwarded command instead of forwarding it again, so there are no forwarding loops.

mod deadline;
mod in_flight;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, channel::oneshot};
use openraft::{Instant as _, errors::ClientWriteError, raft::WriteOption};
use seams::mutation::{self, Mutation};
use state::{Command, Reply, limits::CHANGE_SET_BYTES_MAX};
use types::NodeId;

pub(crate) use self::{deadline::Deadline, in_flight::LargeProposals};
use crate::{
    Runtime,
    error::{ProposeError, StopReason},
    gather::QueuedProposal,
    integrity::DataFault,
    network::{AppliedEntry, LeaderResponse, ProposeCall},
    peer::{PeerError, PeerRpc},
    raft::Proposal,
    upload::{INLINE_BYTES_MAX, Uploader},
    voter::{ATTEMPT_TIMEOUT, ProposalPermit, RETRY_BACKOFF, RETRY_MAX, Voter, back_off, describe_unconfirmed},
};

/// A command of this size fits into a packet on any link, with all headers.
const ONE_PACKET_BYTES: usize = 800;

// Reasons why a leader did not propose a command.
const OVERLOADED: &str = "the leader was overloaded: the command timed out in its queue";
const CLOCKS_UNKNOWN: &str = "the leader has just started and has not checked the other voters' clocks yet";

impl<R: Runtime> Voter<R> {
    /// Proposes a command, and returns its reply once it is committed and applied.
    pub(crate) async fn propose(self: &Arc<Self>, command: Command, within: Duration) -> Result<Reply, ProposeError> {
        self.check_running().map_err(ProposeError::Stopped)?;
        let deadline = Deadline::new(self, within);
        let is_idempotent = command.request.is_some();

        // Replace the caller's timestamp with one that this node trusts.
        let stamp = self
            .stamp(deadline.end())
            .await
            .ok_or_else(|| ProposeError::Unavailable { reason: CLOCKS_UNKNOWN.to_owned() })?;
        let bytes = encode(&Command { stamp, ..command })?;

        // Apply backpressure: fail immediately if too many proposals are in flight.
        let permit = self.acquire_permit::<()>(bytes.len()).map_err(|response| match response {
            LeaderResponse::NotDone(reason) => ProposeError::Unavailable { reason },
            _ => ProposeError::Stopped(StopReason("shutting down".to_owned())),
        })?;

        let applied = deadline.run(self.send_until_applied(bytes, &permit, is_idempotent, &deadline)).await;
        applied.unwrap_or_else(|| Err(ProposeError::Unknown { reason: describe_unconfirmed(deadline.elapsed()) }))
    }

    /// Retries until the deadline. A command that may have arrived is resent only if it `is_idempotent`.
    pub(crate) async fn send_until_applied(
        self: &Arc<Self>,
        bytes: Bytes,
        permit: &ProposalPermit,
        is_idempotent: bool,
        deadline: &Deadline<'_, R>,
    ) -> Result<Reply, ProposeError> {
        let mut backoff = RETRY_BACKOFF;
        // Set after an attempt with an unknown outcome. From then on, the outcome stays unknown until a retry returns a
        // result from `apply`.
        let mut may_be_appended = false;

        let reason = loop {
            // Check that this node still accepts writes.
            match self.check_running() {
                Ok(()) => {}
                Err(reason) if may_be_appended => break reason.0,
                Err(reason) => return Err(ProposeError::Stopped(reason)),
            }
            if let Err(reason) = self.core.vitals.check_serving() {
                break reason;
            }

            // Make one attempt.
            let reason = match self.send_to_leader(&bytes, permit, is_idempotent, deadline).await {
                LeaderResponse::Done((_, result)) => return result.map_err(ProposeError::Rejected),
                LeaderResponse::Rejected(reason) => break reason,
                response @ (LeaderResponse::NotLeader(_) | LeaderResponse::NotDone(_)) => response.into_reason(),
                response @ (LeaderResponse::Unknown(_) | LeaderResponse::Behind { .. }) => {
                    may_be_appended = true;
                    response.into_reason()
                }
            };

            // Give up if a retry is unsafe, pointless or too late.
            if may_be_appended && !is_idempotent && !mutation::is_on(Mutation::LostProposalRepeated) {
                break reason;
            }
            if let Some(reason) = self.explain_if_no_member(deadline.elapsed()) {
                break reason;
            }
            if deadline.time_left() <= RETRY_MAX || self.is_shutting_down() {
                break format!("the cluster did not accept it within {:.1?} ({reason})", deadline.elapsed());
            }

            metrics::counter!("cinnabar_consensus_proposal_retries_total").increment(1);
            back_off::<R>(&mut backoff).await;
        };

        Err(if may_be_appended { ProposeError::Unknown { reason } } else { ProposeError::Unavailable { reason } })
    }

    /// Makes one attempt. The leader may be this node.
    async fn send_to_leader(
        self: &Arc<Self>,
        bytes: &Bytes,
        permit: &ProposalPermit,
        is_idempotent: bool,
        deadline: &Deadline<'_, R>,
    ) -> LeaderResponse<AppliedEntry> {
        let leader = match self.remote_leader() {
            Some(leader) => leader,
            None => match self.append_command(bytes.clone(), permit, deadline.end()).await {
                LeaderResponse::NotLeader(Some((leader, address))) => (NodeId::new(leader), address),
                response => return response,
            },
        };
        // Boxed, so that this large future does not inflate every proposal on the leader.
        Box::pin(self.forward_command(&leader, bytes, is_idempotent, deadline)).await
    }

    /// Sends a command to a remote leader, and waits until it is applied locally too.
    async fn forward_command(
        &self,
        leader: &(NodeId, String),
        bytes: &Bytes,
        is_idempotent: bool,
        deadline: &Deadline<'_, R>,
    ) -> LeaderResponse<AppliedEntry> {
        let is_cheap_to_retry = is_idempotent && bytes.len() <= INLINE_BYTES_MAX;
        let within =
            if is_cheap_to_retry { deadline.time_left().min(ATTEMPT_TIMEOUT) } else { deadline.time_until_limit() };

        // Record attempts to forward large commands. If they keep failing, the health monitor checks whether the
        // network drops large packets to the leader.
        let is_multi_packet = bytes.len() > ONE_PACKET_BYTES;
        if is_multi_packet {
            self.core.vitals.begin_forwarding();
        }

        let call = self.send_proposal(leader, ProposeCall { within, command: bytes.clone() });
        // A command that cannot be retried gives a deposed leader some time to report its outcome.
        let grace = if is_idempotent { Duration::ZERO } else { ATTEMPT_TIMEOUT };
        let response = self.await_while_leader(leader.0, grace, call).await;

        match response {
            LeaderResponse::Done((index, _)) => {
                if is_multi_packet {
                    self.core.vitals.end_forwarding();
                }

                // The caller may read from this node next, so wait for the entry until the deadline. A timeout is not
                // an error: the command is committed, and a linearizable read queries the leader anyway.
                self.await_applied(index, deadline.time_left()).await;
                response
            }
            LeaderResponse::NotLeader(_) => {
                LeaderResponse::NotDone(format!("node {} is no longer the leader", leader.0))
            }
            response => response,
        }
    }

    async fn send_proposal(&self, leader: &(NodeId, String), call: ProposeCall) -> LeaderResponse<AppliedEntry> {
        let (to, address) = leader;
        let uploader =
            Uploader { transport: &*self.transport, to: *to, address, timing: &self.timing, vitals: &self.core.vitals };
        match uploader.upload_if_large::<R>(call.encode(), ProposeCall::HEADER_BYTES).await {
            Ok(request) => self.call_leader(leader, PeerRpc::Propose, request, call.within).await,
            Err(error) => LeaderResponse::NotDone(error.to_string()),
        }
    }

    /// Handles [`PeerRpc::Propose`], a command that a follower has forwarded.
    pub(crate) async fn handle_proposal(
        self: &Arc<Self>,
        request: Bytes,
    ) -> Result<LeaderResponse<AppliedEntry>, PeerError> {
        let malformed = |detail: String| PeerError::Malformed { rpc: PeerRpc::Propose, detail };

        // A large command was uploaded ahead of the request.
        let Some(request) = self.server.uploads.lock().restore_request(request) else {
            return Ok(LeaderResponse::NotDone("the leader no longer has the uploaded command".to_owned()));
        };
        let call = ProposeCall::decode(request).map_err(|error| malformed(error.to_string()))?;
        let deadline = Deadline::new(self, call.within);

        // Decode the command before it enters the log. An entry that cannot be decoded would stop every voter.
        let command = match Command::decode(&call.command) {
            Ok(command) => command,
            Err(error) => {
                let reason =
                    format!("the leader cannot read this request, perhaps because it runs an older version: {error}");
                return Ok(LeaderResponse::Rejected(reason));
            }
        };

        // Timestamp the command and apply the in-flight limits, as for a local proposal.
        let Some(stamp) = self.stamp(deadline.end()).await else {
            return Ok(LeaderResponse::NotDone(CLOCKS_UNKNOWN.to_owned()));
        };
        let bytes = encode(&Command { stamp, ..command }).map_err(|error| malformed(error.to_string()))?;
        let permit = match self.acquire_permit(bytes.len()) {
            Ok(permit) => permit,
            Err(response) => return Ok(response),
        };

        let response = deadline.run(self.append_when_confirmed(&bytes, &permit, &deadline)).await;
        Ok(response.unwrap_or_else(|| LeaderResponse::Unknown(describe_unconfirmed(deadline.elapsed()))))
    }

    /// Appends a command, retrying while this node is the leader but no quorum has confirmed it yet. That takes a
    /// few milliseconds after an election.
    async fn append_when_confirmed(
        self: &Arc<Self>,
        bytes: &Bytes,
        permit: &ProposalPermit,
        deadline: &Deadline<'_, R>,
    ) -> LeaderResponse<AppliedEntry> {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let response = self.append_command(bytes.clone(), permit, deadline.end()).await;
            let is_unconfirmed = matches!(response, LeaderResponse::NotLeader(None)) && self.is_leader();
            if !is_unconfirmed || deadline.time_left().is_zero() || self.is_shutting_down() {
                return response;
            }

            back_off::<R>(&mut backoff).await;
        }
    }

    /// On the leader, queues a command for the log and waits until it is applied. The command is dropped if it is still
    /// queued at `until`.
    async fn append_command(
        self: &Arc<Self>,
        command: Bytes,
        permit: &ProposalPermit,
        until: R::Instant,
    ) -> LeaderResponse<AppliedEntry> {
        // A diverged node must commit nothing. Its Raft messages are already blocked, but a sole voter can commit
        // without sending any, so check here too.
        if let Some(fault @ DataFault::Diverged(_)) = self.core.integrity.own_fault() {
            return LeaderResponse::NotDone(format!("node {} {fault}", self.node));
        }
        if self.core.vitals.is_resigning() {
            return self.decline_while_resigning();
        }

        // Queue the command, unless it is a retry of a large one that is still in flight.
        let (response, receiver) = oneshot::channel();
        let mut outcome = receiver.shared();
        if let Some(earlier) = self.large_proposals.join_or_register(&command, &outcome) {
            outcome = earlier;
        } else if self.gather.push(QueuedProposal { command, permit: permit.clone(), until, response }) {
            drop(R::spawn(self.clone().run_append_worker()));
        }

        outcome.await.unwrap_or_else(|_| LeaderResponse::Unknown("this node is shutting down".to_owned()))
    }

    fn decline_while_resigning(&self) -> LeaderResponse<AppliedEntry> {
        LeaderResponse::NotDone(format!("node {} is giving up leadership", self.node))
    }

    /// The task that appends queued proposals to the log, one group at a time. It exits when the queue has no group
    /// ready.
    async fn run_append_worker(self: Arc<Self>) {
        let mut finished = 0;
        while let Some(group) = self.gather.take_group(finished) {
            finished = group.len();
            self.append_group(group).await;
        }
    }

    async fn append_group(&self, queued: Vec<QueuedProposal<R>>) {
        let fell_silent = self.core.vitals.fell_silent.notified();

        // Fail the proposals that can no longer be submitted.
        let now = R::Instant::now();
        let mut group = VecDeque::with_capacity(queued.len());
        for proposal in queued {
            if proposal.until <= now {
                drop(proposal.response.send(LeaderResponse::NotDone(OVERLOADED.to_owned())));
            } else if self.core.vitals.is_resigning() {
                drop(proposal.response.send(self.decline_while_resigning()));
            } else {
                group.push_back(proposal);
            }
        }
        if group.is_empty() {
            return;
        }

        R::select2(self.submit_group(&mut group), fell_silent).await;
        for proposal in group {
            let reason = format!("node {} gave up leadership before it was committed", self.node);
            drop(proposal.response.send(LeaderResponse::Unknown(reason)));
        }
    }

    /// Submits proposals to Raft together. Each leaves `group` when it gets its response.
    async fn submit_group(&self, group: &mut VecDeque<QueuedProposal<R>>) {
        let commands: Vec<_> = group.iter().map(|proposal| Proposal(proposal.command.clone())).collect();
        let mut written = match self.raft.client_write_many(commands, WriteOption::default()).await {
            // The stream ends at a failure, but the loop below polls it once per proposal. Without `fuse`, that would
            // panic.
            Ok(written) => written.fuse(),
            Err(fatal) => {
                self.record_fatal(&fatal);
                for proposal in group.drain(..) {
                    drop(proposal.response.send(LeaderResponse::Unknown(format!("the voter stopped: {fatal}"))));
                }
                return;
            }
        };

        // Respond to each caller as its entry is applied.
        while !group.is_empty() {
            let outcome = match written.next().await {
                Some(Ok(Ok(written))) => match written.response.0 {
                    Some(result) => LeaderResponse::Done((written.log_id.index, result)),
                    None => LeaderResponse::Unknown("the entry was applied without a reply".to_owned()),
                },
                Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                    LeaderResponse::NotLeader(self.leader_named_by(forward))
                }
                Some(Ok(Err(_))) => LeaderResponse::Unknown("the leader changed".to_owned()),
                Some(Err(fatal)) => {
                    self.record_fatal(&fatal);
                    LeaderResponse::Unknown(format!("the voter stopped: {fatal}"))
                }
                None => LeaderResponse::Unknown("this node is shutting down".to_owned()),
            };

            if let Some(QueuedProposal { permit, response, .. }) = group.pop_front() {
                drop(permit);
                // The caller may have been cancelled.
                drop(response.send(outcome));
            }
        }
    }
}

pub(crate) fn encode(command: &Command) -> Result<Bytes, ProposeError> {
    let bytes = command.encode();
    if bytes.is_empty() {
        return Err(ProposeError::Unavailable { reason: "the command cannot be encoded".to_owned() });
    }
    if bytes.len() > CHANGE_SET_BYTES_MAX {
        return Err(ProposeError::TooLarge { bytes: bytes.len(), max: CHANGE_SET_BYTES_MAX });
    }
    Ok(bytes)
}
