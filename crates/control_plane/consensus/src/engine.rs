//! The voter's public interface. It hides the runtime type, and with it all of openraft's generics.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use state::{Command, Reply, State};
use types::{LogIndex, NodeId, UnixMillis};

use crate::{
    Leadership, Runtime,
    clock::{ClockStatus, Clocks},
    error::{ProposeError, ReadError, StopReason},
    format::FormatError,
    health::Health,
    members::{ChangeError, Membership, Overview, Status},
    network::{Change, Timed, decode_forward, encode_forward},
    peer::{PeerError, PeerRpc},
    voter::{ATTEMPT_TIMEOUT, Voter},
};

/// How long `recovered` waits before returning an error during shutdown, so that a caller's retry loop does not spin.
const CLOSING_PAUSE: Duration = Duration::from_millis(50);

/// The methods of a voter, independent of its runtime. [`Consensus`](crate::Consensus) dereferences to this trait.
pub trait Engine: Send + Sync + 'static {
    /// Proposes a command like [`Consensus::propose`](crate::Consensus::propose), but waits no longer than `within`,
    /// and never longer than [`crate::Timing::deadline`] without progress. The leader gets the same limit.
    ///
    /// If the leader has applied the command by then but this node has not, the call still returns the reply, because
    /// the command is committed. A linearizable read on any node sees the write, since it queries the leader first.
    fn propose_within(&self, command: Command, within: Duration) -> BoxFuture<'_, Result<Reply, ProposeError>>;

    /// Returns a state that is at least as new as every write acknowledged anywhere before this call (ReadIndex). A
    /// follower gets the read index from the leader. If there is no leader, the call waits for one until the deadline.
    ///
    /// # Errors
    /// [`ReadError`] if no quorum confirms a leader, or if this node is too far behind the leader.
    fn linearizable(&self) -> BoxFuture<'_, Result<State, ReadError>>;

    /// Returns the locally applied state, which may be stale. It never moves backwards while the process runs.
    fn local_state(&self) -> State;

    /// Waits until this node has applied everything that was committed before the call. After that, the local state is
    /// at least as new as any state that this voter exposed before a restart, even if the last entries had not reached
    /// its disk.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] if no quorum was found within the deadline, or [`ReadError::Stopped`].
    fn recovered(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// Handles an RPC from another voter. This is the receiving half of [`PeerTransport`](crate::PeerTransport). The
    /// caller must have checked that the peer is a control node of this cluster.
    fn handle(&self, rpc: PeerRpc, request: Bytes) -> BoxFuture<'_, Result<Bytes, PeerError>>;

    /// Handles one peer's stream of [`PeerRpc::Append`] requests, in order. This is the receiving half of
    /// [`PeerTransport::appends`](crate::PeerTransport::appends). The stream closes after the first unsuccessful
    /// response.
    fn handle_appends(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<Bytes, PeerError>>;

    /// Returns the voters and learners, as this node knows them.
    fn membership(&self) -> Membership;

    /// Identifies the log entry of the current membership by its term and index. This is cheap, unlike the membership.
    fn identify_membership(&self) -> Option<(u64, u64)>;

    /// Returns the leader's view of each member's replication progress. A follower queries the leader.
    ///
    /// # Errors
    /// [`ReadError`] if no leader responds.
    fn overview(&self) -> BoxFuture<'_, Result<Overview, ReadError>>;

    /// Changes the membership or the leader. [`Consensus`](crate::Consensus) has a method for each change.
    fn change(&self, change: Change) -> BoxFuture<'_, Result<NodeId, ChangeError>>;

    /// Prepares for shutdown. A leader transfers leadership if another voter can take over, which takes at most a
    /// second. From then on, proposals and reads fail immediately if there is no leader.
    fn step_down(&self) -> BoxFuture<'_, ()>;

    /// Notifies this voter that the leader of `term` has exited. Once a quorum is notified, it elects a new leader
    /// without waiting for the election timeout. Returns when a leader is in contact, or when that timeout expires.
    fn replace_leader(&self, leader: NodeId, term: u64) -> BoxFuture<'_, ()>;

    /// Writes a snapshot file now and purges the log below it. Returns when the file is durable.
    ///
    /// # Errors
    /// [`ReadError::Stopped`], or [`ReadError::Unavailable`] if the file cannot be written or the deadline passes.
    fn snapshot(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// Reads the encoded commands above `after`, up to the applied index `last`. Returns `None` if the log has dropped
    /// some of them, or if they exceed `bytes_max`.
    fn read_commands(
        &self,
        after: types::LogIndex,
        last: types::LogIndex,
        bytes_max: usize,
    ) -> BoxFuture<'_, Option<Vec<(types::LogIndex, Bytes)>>>;

    /// Returns the wall clocks of the voters, which this node reads once a second, and how its own clock compares with
    /// them.
    fn clocks(&self) -> Clocks;

    /// Returns how this node's clock compares with the voters' clocks. Cheap enough to call for every request.
    fn clock_status(&self) -> ClockStatus;

    /// Returns the timestamp that this node would give a command as the leader. Normally that is its wall clock. If a
    /// quorum agrees on a different time, it is the quorum's time. If no quorum agrees, it is the last log time plus
    /// the time elapsed since.
    fn time(&self) -> UnixMillis;

    fn status(&self) -> Status;

    /// Returns [`Status::leader`] alone, which is much quicker.
    fn known_leader(&self) -> Option<NodeId>;

    /// Reports whether this voter is making progress. Never waits for the disk.
    fn health(&self) -> Health;

    /// Whether [`Status::data_fault`] is `None`. Cheap enough to call for every message.
    fn is_intact(&self) -> bool;

    /// Whether the voter has stopped only in order to repair itself at its next start.
    fn needs_restart(&self) -> bool;

    /// Compares this node's log history with that of `member` now. Updates [`Status::peer_faults`] if the member
    /// responds.
    fn compare_history(&self, member: NodeId) -> BoxFuture<'_, ()>;

    /// Returns the leader if it was confirmed within [`Timing::election_max`](crate::Timing::election_max): on a
    /// follower by an RPC from it, and on the leader by responses from a quorum. Returns `None` without a quorum, and
    /// briefly during an election.
    fn confirmed_leader(&self) -> BoxFuture<'_, Option<NodeId>>;

    /// Waits until the term or its leader differs from `known`. Returns `None` once the voter has stopped.
    fn next_leadership(&self, known: Option<Leadership>) -> BoxFuture<'_, Option<Leadership>>;

    /// Waits until the voter has stopped, and returns the reason. If it stopped by itself, the process should exit: a
    /// voter must not continue after failing to write or decode an entry.
    fn stopped(&self) -> BoxFuture<'_, StopReason>;

    /// Transfers leadership, rejects new proposals, and waits up to [`crate::Timing::drain`] for those in flight. Then
    /// writes a snapshot file if the log is long, stops Raft, and flushes and closes the logs.
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

impl<R: Runtime> Engine for Arc<Voter<R>> {
    fn propose_within(&self, command: Command, within: Duration) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        Box::pin(async move {
            let started = R::Instant::now();
            let result = self.propose(command, within).await;

            let outcome = match &result {
                Ok(_) => "applied",
                Err(ProposeError::Rejected(_)) => "refused",
                Err(ProposeError::Unknown { .. }) => "unknown",
                Err(_) => "not_proposed",
            };
            metrics::counter!("cinnabar_consensus_proposals_total", "outcome" => outcome).increment(1);
            if outcome == "applied" {
                metrics::histogram!("cinnabar_consensus_commit_seconds")
                    .record((R::Instant::now() - started).as_secs_f64());
            }
            result
        })
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<State, ReadError>> {
        Box::pin(self.read())
    }

    fn local_state(&self) -> State {
        self.core.visible_state()
    }

    fn recovered(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            // Replaying the local log is not enough. This node may have exposed entries that were durable only on other
            // voters, and a new leader's commit index may be lower than this node's once was. The leader's read index
            // covers all such entries.
            let read = self.read().await;
            if read.is_err() && (self.is_shutting_down() || self.core.vitals.is_sidelined()) {
                // Reads now fail immediately. Pause, so that a caller's retry loop does not spin.
                R::sleep(CLOSING_PAUSE).await;
            }
            read.map(|_| ())
        })
    }

    fn handle(&self, rpc: PeerRpc, request: Bytes) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let malformed = |error: FormatError| PeerError::Malformed { rpc, detail: error.to_string() };
            match rpc {
                PeerRpc::Propose => Ok(encode_forward(&self.handle_proposal(request).await?)),
                PeerRpc::ReadIndex => {
                    let call: Timed<()> = decode_forward("read request", request).map_err(malformed)?;
                    Ok(encode_forward(&self.local_read_index(call.within().min(ATTEMPT_TIMEOUT)).await))
                }
                PeerRpc::Change => {
                    let call: Timed<Change> = decode_forward("change request", request).map_err(malformed)?;
                    let within = call.within().min(self.timing.deadline);
                    Ok(encode_forward(&self.spawn_change(call.request, within).await))
                }
                PeerRpc::Progress => Ok(encode_forward(&self.local_overview())),
                PeerRpc::Reach => Ok(encode_forward(&(self.reaches_quorum() && self.core.integrity.is_intact()))),
                PeerRpc::Report => self.handle_report(request).await.map_err(malformed),
                PeerRpc::HasChange => self.handle_change_query(request).await.map_err(malformed),
                PeerRpc::Health => Ok(encode_forward(
                    &self.report_health(decode_forward("health request", request).map_err(malformed)?),
                )),
                PeerRpc::Upload => {
                    self.server.uploads.lock().receive_part(request, &self.core.vitals).map_err(malformed)
                }
                PeerRpc::Clock => {
                    let mut readings = self.clocks.lock();
                    readings.rounds_without_inbound = 0;
                    readings.has_warned_unreachable = false;
                    Ok(encode_forward(&self.clock.wall().get()))
                }
                PeerRpc::Snapshot => {
                    // Spawn a task, because the leader may disconnect at any moment. Cancelling halfway through a chunk
                    // would leave its file behind.
                    let voter = self.clone();
                    let task = R::spawn(async move { voter.server.handle(rpc, request).await });
                    task.await.map_err(|_| PeerError::Stopped)?
                }
                PeerRpc::PreVote if self.has_regained_lease().await => self.server.reject_pre_vote().await,
                _ => self.server.handle(rpc, request).await,
            }
        })
    }

    fn handle_appends(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<Bytes, PeerError>> {
        self.server.appends(requests)
    }

    fn membership(&self) -> Membership {
        self.members()
    }

    fn identify_membership(&self) -> Option<(u64, u64)> {
        let metrics = self.raft.metrics();
        let entry = *metrics.borrow_watched().membership_config.log_id();
        entry.map(|entry| (entry.leader_id.term, entry.index))
    }

    fn overview(&self) -> BoxFuture<'_, Result<Overview, ReadError>> {
        Box::pin(self.query_overview())
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<NodeId, ChangeError>> {
        Box::pin(self.submit_change(change))
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        self.closing.store(true, Ordering::Relaxed);
        Box::pin(self.transfer_if_leader())
    }

    fn replace_leader(&self, leader: NodeId, term: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(fatal) = self.replace_exited_leader(leader, term).await {
                self.record_fatal(&fatal);
            }
        })
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.write_snapshot_now())
    }

    fn read_commands(
        &self,
        after: types::LogIndex,
        last: types::LogIndex,
        bytes_max: usize,
    ) -> BoxFuture<'_, Option<Vec<(types::LogIndex, Bytes)>>> {
        Box::pin(self.log.read_commands(after.get() + 1..last.get() + 1, bytes_max))
    }

    fn clocks(&self) -> Clocks {
        self.clocks_now()
    }

    fn clock_status(&self) -> ClockStatus {
        self.convert_verdict(self.verdict())
    }

    fn time(&self) -> UnixMillis {
        self.time_now()
    }

    fn status(&self) -> Status {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |id: Option<crate::raft::LogId>| id.map(|id| LogIndex::new(id.index));
        let members = self.members();
        let log_ends = self.core.integrity.reports.lock().list_log_ends();

        Status {
            node: self.node,
            term: metrics.current_term,
            leader: self.known_leader(),
            voters: members.voters,
            learners: members.learners,
            progress: self.progress(),
            last_log: metrics.last_log_index.map(LogIndex::new),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
            snapshot_error: self.core.snapshot_error.lock().clone(),
            log_ends,
            scrub_failure: self.core.scrub.failure.lock().clone(),
            data_fault: self.core.integrity.own_fault(),
            peer_faults: self.list_peer_faults(),
            in_flight: self.limits.proposals_max.saturating_sub(self.slots.available_permits()),
        }
    }

    fn known_leader(&self) -> Option<NodeId> {
        // A deposed leader whose disk hangs cannot store the new term, so openraft may still report it as the leader.
        self.leader().filter(|leader| *leader != self.node || !self.core.vitals.is_sidelined())
    }

    fn health(&self) -> Health {
        self.core.vitals.summarize(&self.timing)
    }

    fn compare_history(&self, member: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(address) = self.members().address(member) {
                self.exchange_report(member, address).await;
            }
        })
    }

    fn needs_restart(&self) -> bool {
        self.core.integrity.needs_restart.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn is_intact(&self) -> bool {
        self.core.integrity.is_intact()
    }

    fn confirmed_leader(&self) -> BoxFuture<'_, Option<NodeId>> {
        Box::pin(self.confirm_leader())
    }

    fn next_leadership(&self, known: Option<Leadership>) -> BoxFuture<'_, Option<Leadership>> {
        Box::pin(self.wait_for_other_leadership(known))
    }

    fn stopped(&self) -> BoxFuture<'_, StopReason> {
        Box::pin(async { self.core.stopped.wait().await.clone() })
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.step_down().await;

            // Drain the proposals in flight.
            let all = u32::try_from(self.limits.proposals_max).unwrap_or(u32::MAX);
            // Each proposal holds a permit, so acquiring all permits waits for them to finish. New proposals get no
            // permit meanwhile.
            let drained = R::timeout(self.timing.drain, self.slots.acquire_many(all)).await;
            if drained.is_err() {
                tracing::warn!(
                    drain = ?self.timing.drain,
                    "shutting down with changes in flight; clients must check whether they were applied"
                );
            }

            // Close the semaphore before releasing the permits, so that no new proposal gets one.
            self.slots.close();
            drop(drained);

            self.write_snapshot_before_stop().await;
            if let Err(error) = self.record_log_end().await {
                tracing::warn!(%error, "cannot record the length of the Raft log");
            }

            self.core.stop(StopReason("shut down".to_owned()));
            if let Err(error) = self.raft.shutdown().await {
                tracing::error!(%error, "Raft did not shut down cleanly");
            }

            self.pumping.store(false, Ordering::Relaxed);
            let writer = self.store.writer.clone();
            let audit = self.core.audit.clone();
            let closed = self.offload.run(move || {
                audit.close()?;
                writer.close().map_err(std::io::Error::other)
            });
            if let Err(error) = closed.await {
                tracing::error!(
                    error = %types::with_causes(&error),
                    "the Raft log or the audit log was not closed cleanly"
                );
            }
        })
    }
}
