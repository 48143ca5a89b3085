//! A simulated voter. It runs the real consensus, publisher and stream service on a simulated disk, in a process that
//! can crash.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use consensus::{
    Applied, AuditLog, AuditOptions, Bootstrap, ChangeError, Consensus, Drive, IntegrityOptions, Limits, Options,
    ProposeError, Status, Timing,
};
use feed::{
    Acks, AcksOptions, Inline, Publisher, PublisherOptions, PublisherParts, Session, SigningKey, WindowLimits,
    serve_subscriber,
};
use futures::FutureExt;
use openraft::AsyncRuntime;
use seams::{Clock, Entropy, sim::SimEntropy};
use state::{ChangeSet, Command, Reply, State};
use types::{NodeId, UnixMillis};

use super::{
    clock::{SimClock, Skew},
    disk::NodeDisk,
    history::History,
    net::{Endpoint, Network},
    oracle::Oracle,
    peers::SimTransport,
    runtime::{NodeRuntime, Process, lock},
    shape::{CHAIN_POINT_INTERVAL, CLUSTER},
    tree::Envelopes,
};

const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The Raft heartbeat interval. As in production, a voter starts an election after only a few missed heartbeats.
const HEARTBEAT: Duration = Duration::from_millis(200);
/// The longest time that a proposal, a read or a membership change waits, including the time for an election.
const DEADLINE: Duration = Duration::from_secs(2);
const SCRUB_INTERVAL: Duration = Duration::from_secs(2);

/// A voter's size limits. They are small, so that a ten-second run rotates log segments and sends snapshots.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoterSizes {
    /// The number of recent change sets kept for edges that catch up. An edge that is further behind gets a snapshot.
    pub(super) window_sets: usize,
    /// The number of entries between two snapshot files.
    pub(super) snapshot_entries: u64,
    /// The number of log entries that are kept although a snapshot file covers them.
    pub(super) keep_entries: u64,
    /// The size of a log segment.
    pub(super) segment_bytes: u64,
    /// The size of one batch of the feed.
    pub(super) batch_bytes: usize,
    /// The size of one chunk when the feed sends a snapshot.
    pub(super) chunk_bytes: usize,
    /// The time between two ticks.
    pub(super) tick: Duration,
    /// Whether appends are sent in streams.
    pub(super) pipelines: bool,
}

impl VoterSizes {
    /// Returns the stream limits of a voter or relay. Only one snapshot is sent at a time, so that subscribers queue.
    pub(super) fn stream_options(&self, node: NodeId) -> PublisherOptions {
        let window = WindowLimits {
            sets_max: self.window_sets,
            bytes_kept: self.batch_bytes,
            age_max: Duration::from_secs(2),
            chain_point_every: CHAIN_POINT_INTERVAL,
            ..WindowLimits::default()
        };

        let batch_bytes_max = self.batch_bytes;
        let chunk_bytes = self.chunk_bytes;
        PublisherOptions { window, batch_bytes_max, chunk_bytes, turns_max: 1, ..PublisherOptions::new(CLUSTER, node) }
    }
}

/// The parts that all nodes of a run share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) network: Network,
    pub(super) oracle: Oracle,
    pub(super) history: History,
}

/// A simulated voter machine. Its disk survives restarts of its process.
pub(super) struct Voter {
    pub(super) node: NodeId,
    pub(super) disk: NodeDisk,
    pub(super) skew: Skew,
    sizes: VoterSizes,
    key_seed: u64,
    /// The voters that bootstrap the cluster. Empty if this voter is not one of them.
    initial_voters: Vec<NodeId>,
    shared: Shared,
    /// Set when the voter was removed or its disk is permanently lost. It never starts again.
    removed: AtomicBool,
    /// Set when the disk was full or lost power. The voter is then allowed to exit.
    pub(super) may_stop: AtomicBool,
    /// The last term in which the voter was seen as leader. Its vote in that term must already be durable.
    pub(super) term_led: AtomicU64,
    /// Set once a fault has changed this voter's files. A voter without this flag must never report data loss.
    pub(super) may_lose_data: AtomicBool,
    running: Mutex<Option<Running>>,
}

/// One process of a voter.
#[derive(Clone)]
struct Running {
    process: Process,
    consensus: Consensus,
    acks: Arc<Acks>,
    clock: Arc<SimClock>,
}

/// The outcome of a command, as the client who sent it sees it.
pub(super) enum CommandOutcome {
    /// The voter was down, so nothing was proposed.
    NotSent,
    /// The connection broke before the response came.
    Lost,
    Replied(Result<Reply, ProposeError>),
}

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add(NodeId),
    Promote(NodeId),
    Remove(NodeId),
}

/// Passes applied changes to the oracle and then to the publisher. The oracle must learn of a change before any edge
/// does, and the publisher sends it to the edges immediately.
struct Listener {
    node: NodeId,
    publisher: Arc<Publisher>,
    oracle: Oracle,
}

impl Applied for Listener {
    fn replaced(&self, state: &State) {
        self.oracle.on_state_replaced(self.node, state);
        self.publisher.replaced(state);
    }

    fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        self.oracle.on_applied(self.node, sets, state);
        self.publisher.applied(sets, state);
    }

    fn ticked(&self, state: &State, time: UnixMillis) {
        self.oracle.on_tick(state, time);
        self.publisher.ticked(state, time);
    }
}

impl Voter {
    /// Creates a voter that has never run. `initial_voters` bootstrap the cluster. The list is empty for a voter that
    /// is added later.
    pub(super) fn new(
        node: NodeId,
        initial_voters: Vec<NodeId>,
        seed: u64,
        sizes: VoterSizes,
        skew: Skew,
        shared: Shared,
    ) -> Self {
        shared.oracle.record_skew(skew.ms());
        Self {
            node,
            disk: NodeDisk::default(),
            skew,
            sizes,
            key_seed: seed,
            initial_voters,
            shared,
            removed: AtomicBool::new(false),
            may_stop: AtomicBool::new(false),
            term_led: AtomicU64::new(0),
            may_lose_data: AtomicBool::new(false),
            running: Mutex::default(),
        }
    }

    /// Returns the key that signs this voter's batches.
    pub(super) fn signing_key(&self) -> SigningKey {
        SigningKey::generate(&SimEntropy::new(self.key_seed))
    }

    /// Whether the voter will never start again.
    pub(super) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    pub(super) fn mark_removed(&self) {
        self.removed.store(true, Ordering::Relaxed);
    }

    pub(super) fn expect_data_loss(&self) {
        self.may_lose_data.store(true, Ordering::Relaxed);
        self.term_led.store(0, Ordering::Relaxed);
    }

    /// Starts a process from the current contents of the disk.
    ///
    /// # Errors
    /// A description of why the process did not start.
    pub(super) async fn start(&self) -> Result<(), String> {
        self.shared.history.event(format_args!("voter {} starts", self.node));
        self.may_stop.store(false, Ordering::Relaxed);

        let process = Process::new();
        let clock = Arc::new(SimClock::new(self.skew.clone()));
        let acks = Acks::new(AcksOptions::default(), clock.clone());
        let parts = PublisherParts {
            clock: clock.clone(),
            offload: Arc::new(Inline),
            handover: Arc::new(Envelopes),
            acks: acks.clone(),
        };
        acks.accept_reports(Arc::new(SimEntropy::new(self.shared.network.draw(u64::MAX))), feed::is_signed_by_ed25519);
        let publisher =
            Publisher::new(self.sizes.stream_options(self.node), self.signing_key(), parts, &State::empty());

        let started = self.start_consensus(&process, publisher.clone(), clock.clone()).await;
        let consensus = match started {
            Ok(consensus) => consensus,
            Err(error) => {
                process.kill();
                return Err(error);
            }
        };

        // A voter must never restart with a lower term than the last one in which it was leader.
        let term = consensus.status().term;
        let led = self.term_led.load(Ordering::Relaxed);
        if term < led {
            self.shared
                .history
                .violated("P1", format_args!("voter {} has led in term {led}, and begins in term {term}", self.node));
        }

        // Accept streams from edges and calls from peers.
        let owner = process.clone();
        let accept = Arc::new(move |edge, link| {
            let publisher = publisher.clone();
            owner.spawn(async move {
                let _outcome = serve_subscriber(link, publisher, Session::new(edge)).await;
            });
        });
        self.shared.network.add_voter(
            self.node,
            Endpoint { process: process.clone(), consensus: consensus.clone() },
            accept,
        );

        *lock(&self.running) = Some(Running { process, consensus, acks, clock });
        Ok(())
    }

    async fn start_consensus(
        &self,
        process: &Process,
        publisher: Arc<Publisher>,
        clock: Arc<SimClock>,
    ) -> Result<Consensus, String> {
        let disk: Arc<dyn seams::Disk> = Arc::new(self.disk.clone());
        // Use small parts and small files, which a simulated disk copies quickly.
        let audit_options =
            AuditOptions { bytes_max: 128 * self.sizes.segment_bytes, ..AuditOptions::new("voter/audit") };
        let audit = AuditLog::open(disk.clone(), audit_options).map_err(|error| types::with_causes(&error))?;

        let voters: BTreeMap<NodeId, String> = self.initial_voters.iter().map(|node| (*node, address(*node))).collect();
        let others = self.shared.network.configured_voters().into_iter().filter(|node| *node != self.node);
        let peers = others.map(|node| (node, address(node))).collect();
        let transport =
            SimTransport { network: self.shared.network.clone(), from: self.node, pipelines: self.sizes.pipelines };

        let options = Options {
            node: self.node,
            disk,
            dir: "voter".into(),
            drive: Drive::Manual,
            clock,
            transport: Arc::new(transport),
            applied: Arc::new(Listener { node: self.node, publisher, oracle: self.shared.oracle.clone() }),
            audit: Arc::new(audit),
            integrity: IntegrityOptions {
                peers,
                scrub_interval: SCRUB_INTERVAL,
                ..IntegrityOptions::new("identity/voter")
            },
            bootstrap: (!voters.is_empty()).then_some(Bootstrap { voters }),
            timing: Timing {
                heartbeat: HEARTBEAT,
                deadline: DEADLINE,
                tick: self.sizes.tick,
                drain: DEADLINE,
                ..Timing::default()
            },
            limits: Limits {
                snapshot_entries: self.sizes.snapshot_entries,
                keep_entries: self.sizes.keep_entries,
                segment_bytes: self.sizes.segment_bytes,
                ..Limits::default()
            },
        };

        tokio::select! {
            biased;
            started = process.inside(Box::pin(Consensus::start_on::<NodeRuntime>(options))) => {
                started.map_err(|error| types::with_causes(&error))
            }
            () = NodeRuntime::sleep(START_TIMEOUT) => Err(format!("it has not started after {START_TIMEOUT:?}")),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    fn current_process(&self) -> Option<Running> {
        lock(&self.running).clone()
    }

    /// Returns the status of the running process.
    pub(super) fn status(&self) -> Option<Status> {
        self.current_process().map(|running| running.consensus.status())
    }

    /// Returns the state that the running process has applied.
    pub(super) fn local_state(&self) -> Option<State> {
        self.current_process().map(|running| running.consensus.local_state())
    }

    /// Returns the time on the running process's wall clock.
    pub(super) fn wall(&self) -> Option<UnixMillis> {
        self.current_process().map(|running| running.clock.wall())
    }

    /// Sends a command and waits for its response, which is lost if the process dies first.
    pub(super) async fn propose(&self, command: Command) -> CommandOutcome {
        let Some(Running { process, consensus, .. }) = self.current_process() else { return CommandOutcome::NotSent };
        match process.call(async move { consensus.propose(command).await }).await {
            Some(response) => CommandOutcome::Replied(response),
            None => CommandOutcome::Lost,
        }
    }

    /// Performs a linearizable read. Returns `None` if it fails.
    pub(super) async fn read(&self) -> Option<State> {
        let Running { process, consensus, .. } = self.current_process()?;
        process.call(async move { consensus.linearizable().await }).await?.ok()
    }

    /// Changes the membership. Returns `None` if the process dies first.
    pub(super) async fn change(&self, change: Change) -> Option<Result<(), ChangeError>> {
        let Running { process, consensus, .. } = self.current_process()?;
        let work = async move {
            match change {
                Change::Add(node) => consensus.add_learner(node, address(node)).await,
                Change::Promote(node) => consensus.promote(node).await,
                Change::Remove(node) => consensus.remove(node, false).await,
            }
        };
        process.call(work).await
    }

    /// Hands leadership over to any other voter.
    pub(super) async fn transfer(&self) {
        if let Some(Running { process, consensus, .. }) = self.current_process() {
            let _ = process.call(async move { consensus.transfer(None).await }).await;
        }
    }

    /// Makes the voter's disk `times` times slower.
    pub(super) fn slow_disk(&self, times: u32) {
        if let Some(running) = self.current_process() {
            running.process.slow_disk(times);
        }
    }

    /// Returns the reason if the voter has exited on its own.
    pub(super) fn exit_reason(&self) -> Option<String> {
        self.current_process()?.consensus.stopped().now_or_never().map(|reason| reason.to_string())
    }

    /// Reports to the oracle which position the running process considers durable on each edge.
    pub(super) fn note_acknowledgements(&self) {
        let rows = self.current_process().map(|running| running.acks.rows()).unwrap_or_default();
        for row in rows {
            if let Some(durable) = row.durable {
                self.shared.oracle.on_edge_durable(row.node, durable);
            }
        }
    }

    /// Returns the acknowledgements that the running process knows of.
    pub(super) fn acks(&self) -> Option<Arc<Acks>> {
        self.current_process().map(|running| running.acks)
    }

    /// Discards the acknowledgements of an edge that has lost its disk.
    pub(super) fn forget(&self, edge: NodeId) {
        if let Some(running) = self.current_process() {
            running.acks.forget(edge);
        }
    }

    /// Writes a snapshot file now, if it can.
    pub(super) async fn snapshot(&self) {
        if let Some(Running { process, consensus, .. }) = self.current_process() {
            let _ = process.call(async move { consensus.snapshot().await }).await;
        }
    }

    /// Shuts the process down gracefully.
    pub(super) async fn stop(&self) {
        self.note_acknowledgements();
        let Some(Running { process, consensus, .. }) = lock(&self.running).take() else { return };

        self.shared.network.stop_accepting(self.node);
        let _ = process.call(async move { consensus.shutdown().await }).await;
        self.shared.network.remove_voter(self.node);

        self.terminate(&process);
        self.shared.history.event(format_args!("voter {} stopped", self.node));
    }

    /// Cuts the power. The process dies immediately. The disk keeps all synced data, and possibly more.
    pub(super) fn crash(&self, entropy: &dyn Entropy) {
        self.kill_if_running();
        self.shared.history.record_surviving_data(self.node, self.disk.crash(entropy));
        self.shared.history.event(format_args!("voter {} crashed", self.node));
    }

    /// Kills the process while the machine stays up. The next process sees all writes, synced or not.
    pub(super) fn kill(&self) {
        self.kill_if_running();
        self.disk.recover_without_loss();
        self.shared.history.count("processes killed while writing");
        self.shared.history.event(format_args!("voter {} was killed", self.node));
    }

    fn kill_if_running(&self) {
        self.note_acknowledgements();
        self.shared.network.remove_voter(self.node);
        if let Some(Running { process, .. }) = lock(&self.running).take() {
            self.terminate(&process);
        }
    }

    fn terminate(&self, process: &Process) {
        process.kill();
        if process.panics() > 0 {
            self.shared
                .history
                .violated("no panic", format_args!("{} tasks of voter {} panicked", process.panics(), self.node));
        }
    }
}

fn address(node: NodeId) -> String {
    format!("voter:{node}")
}
