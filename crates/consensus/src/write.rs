//! Proposes commands, wherever the leader is.
//!
//! [`Voter::propose`] stamps a command and sends it to the leader until it is applied. The leader appends it to the
//! log, in a group with others that wait. Any other node calls the leader ([`PeerRpc::Propose`]), which checks the
//! command and stamps it again. After the answer, that node waits until its own state has the entry too, so that
//! callers can read their own writes there.
//!
//! **Invariants**
//! 1. A command is proposed again only if it certainly was not accepted, or if it has a request key, by which `apply`
//!    recognises it.
//! 2. Every command in the log has a stamp that this crate made ([`Voter::stamp`]). The stamp that a caller sent is
//!    always replaced.
//! 3. A node that is asked as the leader but does not lead says so. It never forwards the call, so no call travels in
//!    circles.

mod deadline;
mod in_flight;

use std::{sync::Arc, time::Duration};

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
    gather::Waiting,
    integrity::DataFault,
    network::{AppliedEntry, LeaderResponse, ProposeCall},
    peer::{PeerError, PeerRpc},
    raft::Proposal,
    upload::{INLINE_BYTES_MAX, Uploader},
    voter::{ATTEMPT, RETRIES, RETRY_MAX, Room, Voter, back_off, describe_unconfirmed},
};

/// A command of this size fits into a packet on any link, with all headers.
const ONE_PACKET_BYTES: usize = 800;

/// A leader does not propose a command for one of these reasons.
const OVERLOADED: &str = "the leader was overloaded: the command timed out in its queue";
const CLOCKS_UNKNOWN: &str = "the leader has just started and has not checked the other voters' clocks yet";

impl<R: Runtime> Voter<R> {
    pub(crate) async fn propose(self: &Arc<Self>, command: Command, within: Duration) -> Result<Reply, ProposeError> {
        self.check_running().map_err(ProposeError::Stopped)?;
        let deadline = Deadline::new(self, within);
        let may_repeat = command.request.is_some();
        let stamp = self
            .stamp(deadline.end())
            .await
            .ok_or_else(|| ProposeError::Unavailable { reason: CLOCKS_UNKNOWN.to_owned() })?;
        let bytes = encode(&Command { stamp, ..command })?;
        let room = self.take_room::<()>(bytes.len()).map_err(|response| match response {
            LeaderResponse::NotDone(reason) => ProposeError::Unavailable { reason },
            _ => ProposeError::Stopped(StopReason("shutting down".to_owned())),
        })?;

        let applied = deadline.run(self.send_until_applied(bytes, &room, may_repeat, &deadline)).await;
        applied.unwrap_or_else(|| Err(ProposeError::Unknown { reason: describe_unconfirmed(deadline.elapsed()) }))
    }

    /// Tries until the deadline. Without `may_repeat`, a command that may have arrived is not sent again.
    pub(crate) async fn send_until_applied(
        self: &Arc<Self>,
        bytes: Bytes,
        room: &Room,
        may_repeat: bool,
        deadline: &Deadline<'_, R>,
    ) -> Result<Reply, ProposeError> {
        // After a lost attempt the command may be in the log. From then on only a reply or a rejection of `apply` tells
        // the outcome.
        let mut backoff = RETRIES;
        let mut lost = false;
        let reason = loop {
            match self.check_running() {
                Ok(()) => {}
                Err(reason) if lost => break reason.0,
                Err(reason) => return Err(ProposeError::Stopped(reason)),
            }
            if let Err(reason) = self.core.vitals.check_serving() {
                break reason;
            }

            let reason = match self.send_to_leader(&bytes, room, may_repeat, deadline).await {
                LeaderResponse::Done((_, result)) => return result.map_err(ProposeError::Rejected),
                LeaderResponse::Rejected(reason) => break reason,
                response @ (LeaderResponse::NotLeader(_) | LeaderResponse::NotDone(_)) => response.into_reason(),
                response @ (LeaderResponse::Unknown(_) | LeaderResponse::Behind { .. }) => {
                    lost = true;
                    response.into_reason()
                }
            };
            if lost && !may_repeat && !mutation::is_on(Mutation::LostProposalRepeated) {
                break reason;
            }
            if let Some(reason) = self.explain_if_no_member(deadline.elapsed()) {
                break reason;
            }
            if deadline.time_left() <= RETRY_MAX || self.gives_up() {
                break format!("the cluster did not accept it within {:.1?} ({reason})", deadline.elapsed());
            }
            metrics::counter!("cinnabar_consensus_proposal_retries_total").increment(1);
            back_off::<R>(&mut backoff).await;
        };
        Err(if lost { ProposeError::Unknown { reason } } else { ProposeError::Unavailable { reason } })
    }

    /// Makes one attempt. The leader may be this node.
    async fn send_to_leader(
        self: &Arc<Self>,
        bytes: &Bytes,
        room: &Room,
        may_repeat: bool,
        deadline: &Deadline<'_, R>,
    ) -> LeaderResponse<AppliedEntry> {
        let leader = match self.leader_elsewhere() {
            Some(leader) => leader,
            None => match self.append_command(bytes.clone(), room, deadline.end()).await {
                LeaderResponse::NotLeader(Some((leader, address))) => (NodeId::new(leader), address),
                response => return response,
            },
        };
        // The box keeps this large future out of every proposal at the leader.
        Box::pin(self.forward_command(leader, bytes, may_repeat, deadline)).await
    }

    async fn forward_command(
        &self,
        leader: (NodeId, String),
        bytes: &Bytes,
        may_repeat: bool,
        deadline: &Deadline<'_, R>,
    ) -> LeaderResponse<AppliedEntry> {
        let is_cheap_to_repeat = may_repeat && bytes.len() <= INLINE_BYTES_MAX;
        let within = if is_cheap_to_repeat { deadline.time_left().min(ATTEMPT) } else { deadline.time_until_limit() };

        let is_watched = bytes.len() > ONE_PACKET_BYTES;
        if is_watched {
            self.core.vitals.begin_forwarding();
        }

        let call = self.send_proposal(&leader, ProposeCall { within, command: bytes.clone() });
        let response = if may_repeat { self.while_it_leads(leader.0, call).await } else { call.await };
        match response {
            LeaderResponse::Done((index, _)) => {
                if is_watched {
                    self.core.vitals.end_forwarding();
                }
                // The command is committed, even if this node does not have it yet, so its reply stands. The caller may
                // read here next, so wait for the entry in the time that is left. A linearizable read asks the leader
                // anyway.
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
            Ok(request) => self.ask_leader(leader, PeerRpc::Propose, request, call.within).await,
            Err(error) => LeaderResponse::NotDone(error.to_string()),
        }
    }

    /// Answers [`PeerRpc::Propose`].
    pub(crate) async fn answer_proposal(
        self: &Arc<Self>,
        request: Bytes,
    ) -> Result<LeaderResponse<AppliedEntry>, PeerError> {
        let malformed = |detail: String| PeerError::Malformed { rpc: PeerRpc::Propose, detail };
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
        let Some(stamp) = self.stamp(deadline.end()).await else {
            return Ok(LeaderResponse::NotDone(CLOCKS_UNKNOWN.to_owned()));
        };
        let bytes = encode(&Command { stamp, ..command }).map_err(|error| malformed(error.to_string()))?;
        let room = match self.take_room(bytes.len()) {
            Ok(room) => room,
            Err(response) => return Ok(response),
        };
        let append = async {
            let mut backoff = RETRIES;
            loop {
                match self.append_command(bytes.clone(), &room, deadline.end()).await {
                    // No quorum has confirmed this leader yet. That takes a few milliseconds after an election.
                    LeaderResponse::NotLeader(None)
                        if self.leads() && !deadline.time_left().is_zero() && !self.gives_up() => {}
                    response => return response,
                }
                back_off::<R>(&mut backoff).await;
            }
        };
        Ok(deadline
            .run(append)
            .await
            .unwrap_or_else(|| LeaderResponse::Unknown(describe_unconfirmed(deadline.elapsed()))))
    }

    /// Appends a command with the next group if this node leads, but not after `until`. Returns when it is applied.
    async fn append_command(
        self: &Arc<Self>,
        command: Bytes,
        room: &Room,
        until: R::Instant,
    ) -> LeaderResponse<AppliedEntry> {
        // A sole voter commits without any message that could be fenced.
        if let Some(fault @ DataFault::Diverged(_)) = self.core.integrity.own_fault() {
            return LeaderResponse::NotDone(format!("node {} {fault}", self.node));
        }
        if self.core.vitals.is_resigning() {
            return LeaderResponse::NotDone(format!("node {} is giving up leadership", self.node));
        }

        let (response, answered) = oneshot::channel();
        let mut answered = answered.shared();
        if let Some(earlier) = self.large_proposals.join_or_register(&command, &answered) {
            answered = earlier;
        } else if self.gather.push(Waiting { command, room: room.clone(), until, response }) {
            let voter = self.clone();
            // Nobody joins this carrier. It ends when no group is due.
            drop(R::spawn(async move {
                let mut finished = 0;
                while let Some(group) = voter.gather.take_group(finished) {
                    finished = group.len();
                    voter.append_group(group).await;
                }
            }));
        }
        answered.await.unwrap_or_else(|_| LeaderResponse::Unknown("this node is shutting down".to_owned()))
    }

    async fn append_group(&self, group: Vec<Waiting<R>>) {
        let now = R::Instant::now();
        let (group, late): (Vec<_>, Vec<_>) = group.into_iter().partition(|waiting| now < waiting.until);
        late.into_iter()
            .for_each(|waiting| drop(waiting.response.send(LeaderResponse::NotDone(OVERLOADED.to_owned()))));
        if group.is_empty() {
            return;
        }
        let commands: Vec<_> = group.iter().map(|waiting| Proposal(waiting.command.clone())).collect();
        let mut written = match self.raft.client_write_many(commands, WriteOption::default()).await {
            // The stream ends at a failure, but the loop below polls it once for every proposal. A stream that is not
            // fused would panic then.
            Ok(written) => written.fuse(),
            Err(fatal) => {
                self.record_fatal(&fatal);
                group.into_iter().for_each(|waiting| {
                    drop(waiting.response.send(LeaderResponse::Unknown(format!("the voter stopped: {fatal}"))))
                });
                return;
            }
        };
        for Waiting { room, response, .. } in group {
            let outcome = match written.next().await {
                Some(Ok(Ok(written))) => match written.response.0 {
                    Some(judged) => LeaderResponse::Done((written.log_id.index, judged)),
                    None => LeaderResponse::Unknown("the entry was applied without a reply".to_owned()),
                },
                Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                    LeaderResponse::NotLeader(self.leader_named_by(forward))
                }
                Some(Ok(Err(error))) => LeaderResponse::Unknown(format!("the leader changed: {error}")),
                Some(Err(fatal)) => {
                    self.record_fatal(&fatal);
                    LeaderResponse::Unknown(format!("the voter stopped: {fatal}"))
                }
                None => LeaderResponse::Unknown("this node is shutting down".to_owned()),
            };
            drop(room);
            // The caller may have gone.
            drop(response.send(outcome));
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
