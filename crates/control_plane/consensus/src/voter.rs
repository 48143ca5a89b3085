//! A running voter, and the steps shared by writes, reads and membership changes: find the leader, call it, and retry.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::select;
use openraft::{BasicNode, Config, Instant as _, async_runtime::watch::WatchReceiver as _, errors::ForwardToLeader};
use parking_lot::Mutex;
use seams::Clock;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use types::{Backoff, LogIndex, NodeId};

use crate::{
    Runtime,
    clock::readings::ClockReadings,
    error::StopReason,
    gather::ProposalQueue,
    integrity::{DataFault, marker::MarkerFile},
    machine::Shared,
    members::{Membership, Progress},
    network::{LeaderResponse, Server, decode_forward},
    offload::Offload,
    options::{Limits, Timing},
    peer::{PeerError, PeerRpc, PeerTransport, call_within},
    raft::{Raft, Types},
    store::Store,
    write::LargeProposals,
};

/// The first and the longest pause before a retry, for example during an election.
const RETRY_MIN: Duration = Duration::from_millis(2);
pub(crate) const RETRY_MAX: Duration = Duration::from_millis(50);
/// The timeout for one attempt at a request that is safe to retry. A leader that hangs has been replaced by then.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts a proposal towards the in-flight limits until the last clone is dropped. Ticks are exempt from the limits, so
/// they use `default()`, which counts nothing.
#[derive(Clone, Default)]
pub(crate) struct ProposalPermit {
    _permits: Option<Arc<[OwnedSemaphorePermit; 2]>>,
}

/// A voter on the runtime `R`.
pub(crate) struct Voter<R: Runtime> {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft<R>,
    pub(crate) core: Arc<Shared>,
    pub(crate) server: Server<R>,
    pub(crate) transport: Arc<dyn PeerTransport>,
    /// Set when shutdown begins. Requests then stop waiting for a leader.
    pub(crate) closing: AtomicBool,
    /// Held by the membership change that is running here.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The clocks of the other voters, as far as they are known.
    pub(crate) clocks: Mutex<ClockReadings>,
    /// When this node last dropped its lease because the leader seemed to have exited.
    pub(crate) lease_dropped: Mutex<Option<R::Instant>>,
    pub(crate) timing: Timing,
    pub(crate) limits: Limits,
    /// Proposals that wait to enter the log here.
    pub(crate) gather: ProposalQueue<R>,
    pub(crate) large_proposals: LargeProposals,
    /// One permit for each proposal in flight. It is closed when the voter shuts down.
    pub(crate) slots: Arc<Semaphore>,
    /// One permit for each byte of the proposals in flight.
    pub(crate) bytes: Arc<Semaphore>,
    pub(crate) store: Arc<Store>,
    pub(crate) log: crate::log::RaftLog<R>,
    pub(crate) marker: Arc<MarkerFile>,
    /// The other members' addresses, saved outside the Raft directory so that they survive the loss of the log.
    pub(crate) saved_peers: BTreeMap<NodeId, String>,
    pub(crate) offload: Offload<R>,
    /// Keeps the simulation's disk task alive. That task must run for as long as Raft may wait for the disk.
    pub(crate) pumping: Arc<AtomicBool>,
}

impl<R: Runtime> Voter<R> {
    pub(crate) fn check_running(&self) -> Result<(), StopReason> {
        self.core.stopped.get().cloned().map_or(Ok(()), Err)
    }

    /// Runs a background task until the voter stops.
    pub(crate) fn spawn_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        let core = self.core.clone();
        let task = Box::pin(task);
        drop(R::spawn(async move {
            R::select2(core.stopped.wait(), task).await;
        }));
    }

    pub(crate) fn list_peer_faults(&self) -> BTreeMap<NodeId, DataFault> {
        self.core.integrity.reports.lock().list_faults(self.clock.monotonic())
    }

    /// Whether shutdown has begun, so that requests must stop waiting for a leader.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Returns the leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow_watched().current_leader.map(NodeId::new)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader() == Some(self.node)
    }

    /// Returns the leader and its address, unless this node leads or no leader is known.
    pub(crate) fn remote_leader(&self) -> Option<(NodeId, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.node.get())?;
        let address = metrics.membership_config.membership().get_node(&leader)?.addr.clone();
        Some((NodeId::new(leader), address))
    }

    /// Returns an error message if this node has waited an election timeout and still knows no cluster members. It then
    /// has no peer to forward a request to.
    pub(crate) fn explain_if_no_member(&self, waited: Duration) -> Option<String> {
        if !self.core.integrity.is_intact() {
            return None;
        }

        let metrics = self.raft.metrics();
        let has_no_members = metrics.borrow_watched().membership_config.membership().nodes().next().is_none();
        if has_no_members && waited > self.timing.election_max {
            return Some("this node is not a member of the cluster yet, and must be added".to_owned());
        }
        None
    }

    /// Waits until the entry is applied here. Returns false if that takes too long.
    pub(crate) async fn await_applied(&self, index: u64, within: Duration) -> bool {
        self.raft.wait(Some(within)).applied_index_at_least(Some(index), "an entry applied elsewhere").await.is_ok()
    }

    /// Returns the newest membership in this node's log.
    pub(crate) fn members(&self) -> Membership {
        let metrics = self.raft.metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let membership = stored.membership();

        let row =
            |id: u64| (NodeId::new(id), membership.get_node(&id).map(|node| node.addr.clone()).unwrap_or_default());
        let mut voters: Vec<_> = membership.voter_ids().map(row).collect();
        voters.sort_unstable();
        voters.dedup();

        Membership {
            voters,
            learners: membership.non_write_voter_ids().collect::<BTreeSet<_>>().into_iter().map(row).collect(),
            joint: membership.get_joint_config().len() > 1,
        }
    }

    pub(crate) fn is_quorum(&self, nodes: &BTreeSet<u64>) -> bool {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let voter_sets = stored.membership().get_joint_config();
        !voter_sets.is_empty() && voter_sets.iter().all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
    }

    /// Returns each member's replication progress, or an empty list on a follower.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let (Some(replication), Some(heartbeats)) = (metrics.replication, metrics.heartbeat) else { return Vec::new() };

        let now = R::Instant::now();
        let row = |(id, _): (&u64, &BasicNode)| {
            if *id == self.node.get() {
                return Progress {
                    node: self.node,
                    matched: metrics.last_log_index.map(LogIndex::new),
                    contact: Some(Duration::ZERO),
                };
            }

            let matched = replication.get(id).copied().flatten().map(|matched| LogIndex::new(matched.index));
            let contact = heartbeats.get(id).copied().flatten().map(|at| now - *at);
            Progress { node: NodeId::new(*id), matched, contact }
        };
        metrics.membership_config.membership().nodes().map(row).collect()
    }

    /// Records why openraft has stopped, unless an earlier cause is already recorded.
    pub(crate) fn record_fatal(&self, fatal: &crate::raft::Fatal<R>) {
        let running_state = self.raft.metrics().borrow_watched().running_state.clone();
        match (fatal, running_state) {
            (crate::raft::Fatal::<R>::Stopped, Err(cause)) => self.core.stop(StopReason(types::with_causes(&cause))),
            // Record nothing yet, because a dropped response channel carries no cause. The Raft core publishes the
            // cause when it exits a moment later, and the tick task records it.
            (crate::raft::Fatal::<R>::Stopped, Ok(())) => {}
            (fatal, _) => self.core.stop(StopReason(types::with_causes(fatal))),
        }
    }

    /// Builds a `NotLeader` response that names the leader, if it is known.
    pub(crate) fn redirect_to_leader<T>(&self) -> LeaderResponse<T> {
        LeaderResponse::NotLeader(self.remote_leader().map(|(leader, address)| (leader.get(), address)))
    }

    /// Returns the leader that openraft names in a rejection, unless it is this node.
    pub(crate) fn leader_named_by(&self, forward: ForwardToLeader<Types<R>>) -> Option<(u64, String)> {
        Some((forward.leader_id.filter(|leader| *leader != self.node.get())?, forward.leader_node?.addr))
    }

    /// Sends a request to the node believed to be the leader. If the call fails and the request might have arrived, the
    /// outcome is reported as unknown.
    pub(crate) async fn call_leader<T: DeserializeOwned>(
        &self,
        (leader, address): &(NodeId, String),
        rpc: PeerRpc,
        request: Bytes,
        within: Duration,
    ) -> LeaderResponse<T> {
        metrics::counter!("cinnabar_consensus_forwards_total", "call" => rpc.name()).increment(1);
        match call_within::<R>(&*self.transport, *leader, address, rpc, request, within).await {
            Ok(response) => decode_forward("leader response", response)
                .unwrap_or_else(|error| LeaderResponse::Unknown(error.to_string())),
            Err(error @ PeerError::Unreachable { .. }) => LeaderResponse::NotDone(error.to_string()),
            Err(error) => LeaderResponse::Unknown(error.to_string()),
        }
    }

    /// Awaits the response to a request while this node considers `leader` the leader, and for `grace` after that.
    pub(crate) async fn await_while_leader<T>(
        &self,
        leader: NodeId,
        grace: Duration,
        response: impl Future<Output = LeaderResponse<T>>,
    ) -> LeaderResponse<T> {
        let deposed = async {
            let mut server = self.raft.server_metrics();
            while server.borrow_watched().current_leader == Some(leader.get()) && server.changed().await.is_ok() {}
            if !grace.is_zero() {
                R::sleep(grace).await;
            }
            LeaderResponse::Unknown(
                PeerError::Failed { to: leader, reason: "it is no longer the leader".to_owned() }.to_string(),
            )
        };
        select(pin!(response), pin!(deposed)).await.factor_first().0
    }

    /// Acquires a permit for a proposal of this size, without waiting. Returns `NotLeader` during shutdown.
    pub(crate) fn acquire_permit<T>(&self, bytes: usize) -> Result<ProposalPermit, LeaderResponse<T>> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|error| match error {
            TryAcquireError::Closed => LeaderResponse::NotLeader(None),
            TryAcquireError::NoPermits => {
                LeaderResponse::NotDone(format!("{} proposals are in flight", self.limits.proposals_max))
            }
        })?;

        let weight = self.bytes.clone().try_acquire_many_owned(bytes.min(self.limits.proposal_bytes_max) as u32);
        let weight = weight.map_err(|_| {
            LeaderResponse::NotDone(format!("{} bytes of proposals are in flight", self.limits.proposal_bytes_max))
        })?;

        Ok(ProposalPermit { _permits: Some(Arc::new([slot, weight])) })
    }

    /// Extends a timeout by a grace period. This leaves time for the leader to report that an expired command was never
    /// proposed. Without that report, the outcome would be unknown.
    pub(crate) fn add_grace(&self, within: Duration) -> Duration {
        within + if within + RETRY_MAX < self.timing.deadline { RETRY_MAX } else { Duration::from_secs(1) }
    }
}

pub(crate) fn describe_unconfirmed(within: Duration) -> String {
    format!("no quorum confirmed it within {within:.1?}")
}

/// The pauses between the attempts to reach a leader.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(RETRY_MIN, RETRY_MAX);

/// Sleeps before the next attempt, with jitter so that callers waiting for the same election do not retry together.
pub(crate) async fn back_off<R: Runtime>(backoff: &mut Backoff) {
    let pause_max = backoff.next_pause().as_micros() as u64;
    // Use openraft's election timeout generator as the source of jitter, because the simulation seeds it.
    let draw = Config { election_timeout_min: pause_max / 2, election_timeout_max: pause_max, ..Config::default() };
    R::sleep(Duration::from_micros(draw.new_rand_election_timeout::<R>())).await;
}
