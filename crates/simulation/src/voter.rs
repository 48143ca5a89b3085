//! A voter of a run. It runs the real consensus, publisher and stream service on a simulated disk, in a process that
//! can die.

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
    peers::Port,
    runtime::{NodeRuntime, Process, lock},
    shape::{CHAIN_POINT_INTERVAL, CLUSTER},
    tree::Envelopes,
};

/// The longest time that a start may take.
const START_MAX: Duration = Duration::from_secs(20);
/// As in production, a voter stands for election after it has missed only a few heartbeats.
const HEARTBEAT: Duration = Duration::from_millis(200);
/// The longest time that a proposal, a read or a membership change waits, including the time for an election.
const DEADLINE: Duration = Duration::from_secs(2);
const SCRUB_INTERVAL: Duration = Duration::from_secs(2);

/// Sizes that are small enough for everything to happen in ten seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoterSizes {
    /// The number of change sets in the window. An edge that is further behind gets a snapshot.
    pub(super) window_sets: usize,
    /// The number of entries between two snapshot files.
    pub(super) snapshot_entries: u64,
    /// The number of entries that stay in the log below a snapshot file.
    pub(super) keep_entries: u64,
    /// The size of a segment of its logs.
    pub(super) segment_bytes: u64,
    /// The size of one batch of the feed.
    pub(super) batch_bytes: usize,
    /// The size of one chunk when the feed sends a snapshot.
    pub(super) chunk_bytes: usize,
    /// The time between two ticks.
    pub(super) tick: Duration,
    /// Send appends in streams.
    pub(super) pipelines: bool,
}

impl VoterSizes {
    /// Returns the limits for the streams that a voter or a relay serves. One snapshot at a time makes others wait in
    /// the queue.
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

/// A voter, which outlives its processes.
pub(super) struct Voter {
    pub(super) node: NodeId,
    pub(super) disk: NodeDisk,
    /// The error of its clock.
    pub(super) skew: Skew,
    sizes: VoterSizes,
    key_seed: u64,
    /// The first voters of the cluster, if this voter is one of them.
    first: Vec<NodeId>,
    shared: Shared,
    /// Set when its disk is gone for ever or when it was removed. It never starts again.
    gone: AtomicBool,
    /// Set when its disk was full or lost power. The voter may then stop by itself.
    pub(super) may_stop: AtomicBool,
    /// The last term in which it was seen to lead. It had stored its vote in that term before.
    pub(super) term_led: AtomicU64,
    /// Set once a fault has changed its files. No other voter may ever report a loss.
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
    /// Nobody listened, so nothing was proposed.
    NotSent,
    /// The connection broke before the response came.
    Lost,
    /// The voter's own answer.
    Replied(Result<Reply, ProposeError>),
}

/// A change of the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add(NodeId),
    Promote(NodeId),
    Remove(NodeId),
}

/// Informs the oracle first and the publisher second, because the feed sends out changes at once.
struct Listener {
    node: NodeId,
    publisher: Arc<Publisher>,
    oracle: Oracle,
}

impl Applied for Listener {
    fn replaced(&self, state: &State) {
        self.oracle.began(self.node, state);
        self.publisher.replaced(state);
    }

    fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        self.oracle.committed(self.node, sets, state);
        self.publisher.applied(sets, state);
    }

    fn ticked(&self, state: &State, time: UnixMillis) {
        self.oracle.ticked(state, time);
        self.publisher.ticked(state, time);
    }
}

impl Voter {
    /// Creates a voter that has never run. `first` are the voters that found the cluster. It is empty for a voter that
    /// is added later.
    pub(super) fn new(
        node: NodeId,
        first: Vec<NodeId>,
        seed: u64,
        sizes: VoterSizes,
        skew: Skew,
        shared: Shared,
    ) -> Self {
        shared.oracle.skewed(skew.ms());
        Self {
            node,
            disk: NodeDisk::default(),
            skew,
            sizes,
            key_seed: seed,
            first,
            shared,
            gone: AtomicBool::new(false),
            may_stop: AtomicBool::new(false),
            term_led: AtomicU64::new(0),
            may_lose_data: AtomicBool::new(false),
            running: Mutex::default(),
        }
    }

    /// Returns the key with which it signs batches.
    pub(super) fn signing_key(&self) -> SigningKey {
        SigningKey::generate(&SimEntropy::new(self.key_seed))
    }

    /// Returns true if it will never start again.
    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    pub(super) fn leave(&self) {
        self.gone.store(true, Ordering::Relaxed);
    }

    pub(super) fn expect_data_loss(&self) {
        self.may_lose_data.store(true, Ordering::Relaxed);
        self.term_led.store(0, Ordering::Relaxed);
    }

    /// Starts a process with the present content of the disk.
    ///
    /// # Errors
    /// The reason why the process did not start, in words.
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
        let started = self.consensus(&process, publisher.clone(), clock.clone()).await;
        let consensus = match started {
            Ok(consensus) => consensus,
            Err(error) => {
                process.kill();
                return Err(error);
            }
        };
        let term = consensus.status().term;
        let led = self.term_led.load(Ordering::Relaxed);
        if term < led {
            self.shared
                .history
                .violated("P1", format_args!("voter {} has led in term {led}, and begins in term {term}", self.node));
        }
        let owner = process.clone();
        let clocked = publisher;
        let accept = Arc::new(move |edge, link| {
            let publisher = clocked.clone();
            owner.spawn(async move {
                let _end = serve_subscriber(link, publisher, Session::new(edge)).await;
            });
        });
        self.shared.network.up(self.node, Endpoint { process: process.clone(), consensus: consensus.clone() }, accept);
        *lock(&self.running) = Some(Running { process, consensus, acks, clock });
        Ok(())
    }

    async fn consensus(
        &self,
        process: &Process,
        publisher: Arc<Publisher>,
        clock: Arc<SimClock>,
    ) -> Result<Consensus, String> {
        let disk: Arc<dyn seams::Disk> = Arc::new(self.disk.clone());
        // Use small parts and small files, which a simulated disk copies quickly.
        let audited = AuditOptions { bytes_max: 128 * self.sizes.segment_bytes, ..AuditOptions::new("voter/audit") };
        let audit = AuditLog::open(disk.clone(), audited).map_err(|error| types::with_causes(&error))?;
        let voters: BTreeMap<NodeId, String> = self.first.iter().map(|node| (*node, address(*node))).collect();
        let others = self.shared.network.configured_voters().into_iter().filter(|node| *node != self.node);
        let peers = others.map(|node| (node, address(node))).collect();
        let port = Port { network: self.shared.network.clone(), from: self.node, pipelines: self.sizes.pipelines };
        let options = Options {
            node: self.node,
            disk,
            dir: "voter".into(),
            drive: Drive::Manual,
            clock,
            transport: Arc::new(port),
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
            started = process.inside(Box::pin(Consensus::start_on::<NodeRuntime>(options))) => started.map_err(|error| types::with_causes(&error)),
            () = NodeRuntime::sleep(START_MAX) => Err(format!("it has not started after {START_MAX:?}")),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    fn now(&self) -> Option<Running> {
        lock(&self.running).clone()
    }

    /// Returns the status of the running process.
    pub(super) fn status(&self) -> Option<Status> {
        self.now().map(|running| running.consensus.status())
    }

    /// Returns the state that the running process has applied.
    pub(super) fn local_state(&self) -> Option<State> {
        self.now().map(|running| running.consensus.local_state())
    }

    /// Returns the time on the running process's wall clock.
    pub(super) fn wall(&self) -> Option<UnixMillis> {
        self.now().map(|running| running.clock.wall())
    }

    /// Sends a command and waits for its response, which is lost if the process dies first.
    pub(super) async fn propose(&self, command: Command) -> CommandOutcome {
        let Some(Running { process, consensus, .. }) = self.now() else { return CommandOutcome::NotSent };
        match process.call(async move { consensus.propose(command).await }).await {
            Some(response) => CommandOutcome::Replied(response),
            None => CommandOutcome::Lost,
        }
    }

    /// Returns the newest state, or none if it cannot be read now.
    pub(super) async fn read(&self) -> Option<State> {
        let Running { process, consensus, .. } = self.now()?;
        process.call(async move { consensus.linearizable().await }).await?.ok()
    }

    /// Changes the membership. Returns none if the process has died meanwhile.
    pub(super) async fn change(&self, change: Change) -> Option<Result<(), ChangeError>> {
        let Running { process, consensus, .. } = self.now()?;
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
        if let Some(Running { process, consensus, .. }) = self.now() {
            let _ = process.call(async move { consensus.transfer(None).await }).await;
        }
    }

    /// Makes its disk `times` times slower.
    pub(super) fn slow_disk(&self, times: u32) {
        if let Some(running) = self.now() {
            running.process.slow_disk(times);
        }
    }

    /// Returns the reason if the voter has stopped by itself.
    pub(super) fn stopped(&self) -> Option<String> {
        self.now()?.consensus.stopped().now_or_never().map(|reason| reason.to_string())
    }

    /// Reports to the oracle the positions that the running process holds to be durable at each edge.
    pub(super) fn note_acknowledgements(&self) {
        let rows = self.now().map(|running| running.acks.rows()).unwrap_or_default();
        for row in rows {
            if let Some(durable) = row.durable {
                self.shared.oracle.durable(row.node, durable);
            }
        }
    }

    /// Returns the acknowledgements that the running process knows of.
    pub(super) fn acks(&self) -> Option<Arc<Acks>> {
        self.now().map(|running| running.acks)
    }

    /// Forgets the acknowledgements of an edge whose disk is gone.
    pub(super) fn forget(&self, edge: NodeId) {
        if let Some(running) = self.now() {
            running.acks.forget(edge);
        }
    }

    /// Writes a snapshot file now, if it can.
    pub(super) async fn snapshot(&self) {
        if let Some(Running { process, consensus, .. }) = self.now() {
            let _ = process.call(async move { consensus.snapshot().await }).await;
        }
    }

    /// Ends the process in good order.
    pub(super) async fn stop(&self) {
        self.note_acknowledgements();
        let Some(Running { process, consensus, .. }) = lock(&self.running).take() else { return };
        self.shared.network.closes(self.node);
        let _ = process.call(async move { consensus.shutdown().await }).await;
        self.shared.network.down(self.node);
        self.end(&process);
        self.shared.history.event(format_args!("voter {} stopped", self.node));
    }

    /// Cuts the power. The process ends where it is. The disk keeps everything that was synced, and maybe more.
    pub(super) fn crash(&self, entropy: &dyn Entropy) {
        self.die();
        self.shared.history.survived(self.node, self.disk.crash(entropy));
        self.shared.history.event(format_args!("voter {} crashed", self.node));
    }

    /// Kills the process where it is, while the system goes on. The next process finds everything that was written,
    /// synced or not.
    pub(super) fn kill(&self) {
        self.die();
        self.disk.outlive();
        self.shared.history.count("processes killed while writing");
        self.shared.history.event(format_args!("voter {} was killed", self.node));
    }

    fn die(&self) {
        self.note_acknowledgements();
        self.shared.network.down(self.node);
        if let Some(Running { process, .. }) = lock(&self.running).take() {
            self.end(&process);
        }
    }

    fn end(&self, process: &Process) {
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
