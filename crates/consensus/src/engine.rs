//! The one layer between a voter and other crates. It hides the voter's runtime, and with it all generics of openraft.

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
    Runtime,
    clock::{ClockStatus, Clocks},
    error::{ProposeError, ReadError, StopReason},
    format::FormatError,
    health::Health,
    members::{ChangeError, Membership, Overview, Status},
    network::{Change, Timed, decode_forward, encode_forward},
    peer::{PeerError, PeerRpc},
    voter::{ATTEMPT, Voter},
};

/// While the node closes, `recovered` waits this long before it fails.
const CLOSING_PAUSE: Duration = Duration::from_millis(50);

/// The methods of a voter, with its runtime hidden. [`Consensus`](crate::Consensus) is a handle of it.
pub trait Engine: Send + Sync + 'static {
    /// Proposes a command like [`Consensus::propose`](crate::Consensus::propose), but waits no longer than `within`,
    /// and never longer than [`crate::Timing::deadline`] without progress. The leader gets the same limit.
    ///
    /// The leader may have applied a command that this node does not have by then. The command is committed, so the
    /// call returns its reply. A linearizable read at any node shows the write, because the node asks the leader first.
    fn propose_within(&self, command: Command, within: Duration) -> BoxFuture<'_, Result<Reply, ProposeError>>;

    /// Returns a state that is at least as new as every write acknowledged anywhere before this call (ReadIndex). A
    /// node that does not lead asks the leader how far it must have applied the log. The call waits for an election
    /// within the deadline.
    ///
    /// # Errors
    /// [`ReadError`] if no quorum confirms a leader, or if this node is too far behind the leader.
    fn linearizable(&self) -> BoxFuture<'_, Result<State, ReadError>>;

    /// Returns the state as applied here, which may be behind. It never goes back while the process lives.
    fn local_state(&self) -> State;

    /// Waits until this node has applied everything that was committed before the call. After that, the local state is
    /// at least as new as any state that this voter showed before a restart, even if its own disk did not have the last
    /// entries yet.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] if no quorum was found within the deadline, or [`ReadError::Stopped`].
    fn recovered(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// Answers a call of another voter. This is the receiving half of [`PeerTransport`](crate::PeerTransport). The
    /// caller must have checked that the peer is a control node of this cluster.
    fn handle(&self, rpc: PeerRpc, request: Bytes) -> BoxFuture<'_, Result<Bytes, PeerError>>;

    /// Answers a stream of [`PeerRpc::Append`] calls of one peer, in order. This is the receiving half of
    /// [`PeerTransport::appends`](crate::PeerTransport::appends). The stream ends after the first answer that is not a
    /// success.
    fn handle_appends(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<Bytes, PeerError>>;

    /// Returns the voters and learners, as this node knows them.
    fn membership(&self) -> Membership;

    /// Returns how far each member has come, as the leader sees it. A node that does not lead asks the leader.
    ///
    /// # Errors
    /// [`ReadError`] if no leader answers.
    fn overview(&self) -> BoxFuture<'_, Result<Overview, ReadError>>;

    /// Changes the membership or the leader. [`Consensus`](crate::Consensus) has a method for each change.
    fn change(&self, change: Change) -> BoxFuture<'_, Result<NodeId, ChangeError>>;

    /// Prepares the end of the node. If this node leads and another voter can take over, it hands leadership over,
    /// which takes a second at most. From then on nothing waits for a leader: proposals and reads that find none fail
    /// at once.
    fn step_down(&self) -> BoxFuture<'_, ()>;

    /// Tells this voter that the process of the leader of `term` has exited. Once a quorum has been told, it elects
    /// another leader without waiting for a timeout. Returns when a leader is heard, or when that timeout takes over.
    fn replace_leader(&self, leader: NodeId, term: u64) -> BoxFuture<'_, ()>;

    /// Writes a snapshot file now and cuts the log below it. Returns when the file is durable.
    ///
    /// # Errors
    /// [`ReadError::Stopped`], or [`ReadError::Unavailable`] if the file cannot be written or the deadline passes.
    fn snapshot(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// Returns the wall clocks of the voters, which this node reads once a second, and how its own clock compares with
    /// them.
    fn clocks(&self) -> Clocks;

    /// Returns only the verdict on this node's clock, which is cheap enough for every call.
    fn clock_status(&self) -> ClockStatus;

    /// Returns the time that a command would be stamped with if this node led. That is the time of its wall clock if a
    /// quorum agrees with it, else the quorum's time, else the last log time plus the time that has passed since.
    fn time(&self) -> UnixMillis;

    fn status(&self) -> Status;

    /// Never waits for the disk.
    fn health(&self) -> Health;

    /// Tells whether [`Status::data_fault`] is `None`. This is cheap enough for every message.
    fn is_intact(&self) -> bool;

    /// Compares this node's history with a member's now, so that [`Status::peer_faults`] is current if it responds.
    fn compare_history(&self, member: NodeId) -> BoxFuture<'_, ()>;

    /// Returns the leader if it has shown itself within [`Timing::election_max`](crate::Timing::election_max): by a
    /// call to this node, or, if this node leads, by answers from a quorum. Returns none without a quorum, and for a
    /// moment during an election.
    fn confirmed_leader(&self) -> BoxFuture<'_, Option<NodeId>>;

    /// Waits until the voter has stopped, and returns the reason. If it stopped by itself, the process should end: a
    /// voter that failed to write or to decode must not go on.
    fn stopped(&self) -> BoxFuture<'_, StopReason>;

    /// Hands leadership over, rejects new proposals, and waits up to [`crate::Timing::drain`] for those in flight. Then
    /// it writes a snapshot file if the log is long, stops Raft, and flushes and ends the writers.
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
        self.core.shown_state()
    }

    fn recovered(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            // It is not enough to replay the log on this disk. This node may have shown entries that only a quorum of
            // the others had on disk, and a new leader knows less of what is committed than this node once did. The
            // leader's read index lies past all of these entries.
            let read = self.read().await;
            if read.is_err() && (self.gives_up() || self.core.vitals.is_sidelined()) {
                // Reads now give up at once. Pause, so that a caller who retries in a loop does not spin.
                R::sleep(CLOSING_PAUSE).await;
            }
            read.map(|_| ())
        })
    }

    fn handle(&self, rpc: PeerRpc, request: Bytes) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let malformed = |error: FormatError| PeerError::Malformed { rpc, detail: error.to_string() };
            match rpc {
                PeerRpc::Propose => Ok(encode_forward(&self.answer_proposal(request).await?)),
                PeerRpc::ReadIndex => {
                    let call: Timed<()> = decode_forward("read request", request).map_err(malformed)?;
                    Ok(encode_forward(&self.read_index_here(call.within().min(ATTEMPT)).await))
                }
                PeerRpc::Change => {
                    let call: Timed<Change> = decode_forward("change request", request).map_err(malformed)?;
                    let within = call.within().min(self.timing.deadline);
                    Ok(encode_forward(&self.change_tracked(call.ask, within).await))
                }
                PeerRpc::Progress => Ok(encode_forward(&self.overview_here())),
                PeerRpc::Reach => Ok(encode_forward(&(self.reaches_quorum() && self.core.integrity.is_intact()))),
                PeerRpc::Report => self.handle_report(request).await.map_err(malformed),
                PeerRpc::Health => Ok(encode_forward(
                    &self.report_health(decode_forward("health request", request).map_err(malformed)?),
                )),
                PeerRpc::Upload => {
                    self.server.uploads.lock().receive_part(request, &self.core.vitals).map_err(malformed)
                }
                PeerRpc::Clock => {
                    let mut known = self.clocks.lock();
                    (known.rounds_unasked, known.has_warned_unreachable) = (0, false);
                    Ok(encode_forward(&self.clock.wall().get()))
                }
                PeerRpc::Snapshot => {
                    // This needs a task of its own, because the leader may hang up at any moment. A chunk that is half
                    // received would leave its file behind.
                    let voter = self.clone();
                    let taken = R::spawn(async move { voter.server.handle(rpc, request).await });
                    taken.await.map_err(|_| PeerError::Stopped)?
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

    fn overview(&self) -> BoxFuture<'_, Result<Overview, ReadError>> {
        Box::pin(self.overview_anywhere())
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<NodeId, ChangeError>> {
        Box::pin(self.change_anywhere(change))
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        self.closing.store(true, Ordering::Relaxed);
        Box::pin(self.hand_over_if_leading())
    }

    fn replace_leader(&self, leader: NodeId, term: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(fatal) = self.replace_exited_leader(leader, term).await {
                self.record_fatal(&fatal);
            }
        })
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.write_file())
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
            // A deposed leader whose disk hangs cannot store the new term.
            leader: metrics
                .current_leader
                .map(NodeId::new)
                .filter(|leader| *leader != self.node || !self.core.vitals.is_sidelined()),
            voters: members.voters,
            learners: members.learners,
            progress: self.progress(),
            last_log: metrics.last_log_index.map(LogIndex::new),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
            snapshot_trouble: self.core.file_trouble.lock().clone(),
            log_ends,
            scrub_failure: self.core.scrub.failure.lock().clone(),
            data_fault: self.core.integrity.own_fault(),
            peer_faults: self.list_peer_faults(),
            in_flight: self.limits.proposals_max.saturating_sub(self.slots.available_permits()),
        }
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

    fn is_intact(&self) -> bool {
        self.core.integrity.is_intact()
    }

    fn confirmed_leader(&self) -> BoxFuture<'_, Option<NodeId>> {
        Box::pin(self.confirm_leader())
    }

    fn stopped(&self) -> BoxFuture<'_, StopReason> {
        Box::pin(async { self.core.stopped.wait().await.clone() })
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.step_down().await;
            let all = u32::try_from(self.limits.proposals_max).unwrap_or(u32::MAX);
            // A request for all permits queues before any later proposal, whose `try_acquire` then finds none.
            let drained = R::timeout(self.timing.drain, self.slots.acquire_many(all)).await;
            if drained.is_err() {
                tracing::warn!(
                    drain = ?self.timing.drain,
                    "shutting down with changes in flight; clients must check whether they were applied"
                );
            }
            // Close the semaphore before the permits come back, so that no proposal slips in.
            self.slots.close();
            drop(drained);
            self.write_file_before_stop().await;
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
