//! An edge of a run. It runs the real follower and the real lookup path on a simulated disk, in a process that can die.
//! It may also relay.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use consensus::Drive;
use feed::{
    Anchor, CoreOptions, CoreParts, FeedError, Follower, FollowerCore, FollowerOptions, FollowerParts, FollowerStatus,
    Inline, KeyReceiver, OpenTable, Publish, Relay, RelayOptions, RelayParts, Session, Tables, VerifiedCheckpoint,
    serve_subscriber,
};
use lookup::{Checkpoint, Lookup, Serving};
use openraft::AsyncRuntime;
use seal::KeyRing;
use seams::{Entropy, Table, TableError, sim::SimEntropy};
use state::ServedState;
use storage::{MemTable, table::Visit};
use tokio_util::sync::CancellationToken;
use types::NodeId;
use wire::internal::KeyEpoch;

use super::{
    clock::{SimClock, Skew},
    disk::NodeDisk,
    runtime::{NodeRuntime, Process, lock},
    shape::CLUSTER,
    tree::{Epochs, Place, node_key},
    voter::{Shared, VoterSizes},
};

/// The pause before an edge opens a failed disk again, as in production.
const REOPEN: Duration = Duration::from_secs(1);

/// An edge keeps so few prepared lookups that they compete for their slots.
const PREPARED_MAX: usize = 128;

/// Sizes that are small enough for everything to happen in ten seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct EdgeSizes {
    /// The size of a segment of the log.
    pub(super) segment_bytes: u64,
    /// The bytes of log between two snapshot files.
    pub(super) snapshot_every_bytes: u64,
    /// A relay serves its streams like a voter.
    pub(super) serving: VoterSizes,
}

/// The edge's table, which outlives its processes but may be lost.
#[derive(Clone, Default)]
struct EdgeTable(Arc<Mutex<MemTable>>);

impl EdgeTable {
    fn image(&self) -> Self {
        let mut copy = MemTable::default();
        let mut batch = seams::TableBatch::default();
        let copied = lock(&self.0).scan(&mut |key, value| {
            batch.put(key, value);
            Ok(())
        });
        copied.and_then(|()| copy.write(&batch)).and_then(|()| copy.flush()).expect("a table in memory");
        Self(Arc::new(Mutex::new(copy)))
    }
}

impl Tables for EdgeTable {
    fn open(&mut self, visit: &mut Visit<'_>) -> Result<OpenTable, TableError> {
        let table = lock(&self.0).clone();
        match table.scan(visit) {
            Ok(()) => Ok(OpenTable { table: Box::new(table), corruption: None }),
            Err(corruption) => Ok(OpenTable { table: self.reset()?, corruption: Some(corruption) }),
        }
    }

    fn reset(&mut self) -> Result<Box<dyn Table>, TableError> {
        let table = MemTable::default();
        *lock(&self.0) = table.clone();
        Ok(Box::new(table))
    }
}

/// A copy of an edge's disk and table.
pub(super) struct Backup {
    disk: NodeDisk,
    table: EdgeTable,
}

/// An edge, which outlives its processes.
pub(super) struct Edge {
    pub(super) node: NodeId,
    pub(super) place: Place,
    /// The error of its clock.
    pub(super) skew: Skew,
    disk: Mutex<NodeDisk>,
    table: Mutex<EdgeTable>,
    sizes: EdgeSizes,
    anchor: Anchor,
    keys: Arc<KeyRing>,
    shared: Shared,
    /// Gives each new process its own seed for jitter.
    seeds: SimEntropy,
    lying: AtomicBool,
    /// Set when its registry entry is revoked, or may be.
    revoked: AtomicBool,
    running: Mutex<Option<Running>>,
}

/// One process of an edge.
#[derive(Clone)]
struct Running {
    process: Process,
    stop: CancellationToken,
    lookup: Arc<Lookup>,
    faults: Arc<AtomicU64>,
    status: Arc<Mutex<FollowerStatus>>,
    ended: Arc<AtomicBool>,
    /// Set while the process has lost its disk and has not opened it again.
    closed: Arc<AtomicBool>,
    /// Set when an upstream has proved that this node was revoked.
    knows_revocation: Arc<AtomicBool>,
    relay: Option<Arc<Relay>>,
    epochs: Arc<Epochs>,
}

/// Publishes states to the edge's readers, like the crate `edge`. The keys are there already, so only the state
/// follows.
struct Readers {
    node: NodeId,
    serving: Arc<Serving>,
    shared: Shared,
}

impl Publish for Readers {
    fn publish(&self, served: Arc<ServedState>) {
        if served.state.node(self.node).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
            self.serving.revoke();
        }
        self.serving.publish(served.clone());
        // Readers ignore a state that is older than the one they see.
        if self.serving.position() == Some(served.state.position()) {
            self.shared.oracle.published(self.node, &served);
        }
    }

    fn checkpoint(&self, seen: VerifiedCheckpoint) {
        let clock = &**self.serving.clock();
        self.serving.record_checkpoint(match seen.restored_wall {
            None => Checkpoint::received(seen.time, clock),
            Some(mark) => Checkpoint::restored(seen.time, mark, seen.passed, clock),
        });
        self.shared.oracle.checkpoint(self.node, seen);
    }
}

/// Everything that is needed to open a follower, again and again.
struct Following {
    core: CoreOptions,
    node: NodeId,
    place: Place,
    relay: Option<Arc<Relay>>,
    epochs: Arc<Epochs>,
    clock: Arc<SimClock>,
    disk: NodeDisk,
    table: EdgeTable,
    readers: Arc<Readers>,
    seeds: SimEntropy,
    shared: Shared,
}

impl Following {
    fn open(&self) -> Result<Follower, FeedError> {
        let parts = CoreParts {
            clock: self.clock.clone(),
            disk: Arc::new(self.disk.clone()),
            tables: Box::new(self.table.clone()),
            publish: self.readers.clone(),
            keys: self.epochs.clone(),
        };
        let mut core = FollowerCore::open(self.core.clone(), parts)?;
        if let Some(relay) = &self.relay {
            core.feed_relay(relay.clone());
        }
        let parts = FollowerParts {
            dial: self.shared.network.dialer(&self.place),
            clock: self.clock.clone(),
            entropy: Arc::new(SimEntropy::new(self.seeds.number())),
            offload: Arc::new(Inline),
            keys: self.epochs.clone(),
        };
        let options =
            FollowerOptions { backoff_max: Duration::from_secs(2), ..FollowerOptions::new(CLUSTER, self.node) };
        let key = node_key(self.node);
        let follower = Follower::new(core, options, parts)
            .signing(Arc::new(move |bytes: &[u8]| Some((0, key.sign_bytes(bytes).to_vec()))));
        Ok(match &self.relay {
            Some(relay) => follower.with_hook(relay.hook()).passing(relay.acks()),
            None => follower,
        })
    }

    /// Runs the follower as production does. A follower that has lost its disk is opened again after a pause. Meanwhile
    /// readers keep the state that was published.
    async fn run(self, mut follower: Follower, running: Running) {
        loop {
            let status = follower.status();
            let revocation = follower.revocation();
            *lock(&running.status) = status.borrow().clone();
            let watched = tokio::select! {
                biased;
                ended = follower.run(running.stop.clone()) => ended,
                () = watch(status, revocation, &running) => Ok(()),
            };
            let error = match watched {
                Ok(()) => break,
                Err(error) => error,
            };
            self.shared.history.event(format_args!(
                "edge {} has lost its disk: {}",
                self.node,
                types::with_causes(&error)
            ));
            self.shared.history.count("followers opened again");
            running.closed.store(true, Ordering::Relaxed);
            follower = loop {
                NodeRuntime::sleep(REOPEN).await;
                if running.stop.is_cancelled() {
                    running.ended.store(true, Ordering::Relaxed);
                    return;
                }
                self.shared.oracle.edge_opens_again(self.node);
                match self.open() {
                    Ok(follower) => {
                        running.closed.store(false, Ordering::Relaxed);
                        break follower;
                    }
                    Err(error) => self.shared.history.event(format_args!(
                        "edge {} cannot open: {}",
                        self.node,
                        types::with_causes(&error)
                    )),
                }
            };
        }
        running.ended.store(true, Ordering::Relaxed);
    }
}

/// Keeps a copy of the follower's status. This never ends before the follower does.
async fn watch(
    mut status: tokio::sync::watch::Receiver<FollowerStatus>,
    revocation: CancellationToken,
    running: &Running,
) {
    let before = running.faults.load(Ordering::Relaxed);
    while status.changed().await.is_ok() {
        let now = status.borrow_and_update().clone();
        running.faults.store(before + now.faults, Ordering::Relaxed);
        running.knows_revocation.fetch_or(revocation.is_cancelled(), Ordering::Relaxed);
        *lock(&running.status) = now;
    }
    std::future::pending().await
}

impl Edge {
    /// Creates an edge that has never run.
    pub(super) fn new(
        place: Place,
        seed: u64,
        sizes: EdgeSizes,
        anchor: Anchor,
        skew: Skew,
        (keys, shared): (Arc<KeyRing>, Shared),
    ) -> Self {
        shared.oracle.skewed(skew.ms());
        Self {
            node: place.node,
            place,
            skew,
            disk: Mutex::default(),
            table: Mutex::default(),
            sizes,
            anchor,
            keys,
            shared,
            seeds: SimEntropy::new(seed),
            lying: AtomicBool::new(false),
            revoked: AtomicBool::new(false),
            running: Mutex::default(),
        }
    }

    /// Makes later syncs of its log do nothing, and makes each crash lose its table.
    pub(super) fn lie(&self) {
        self.lying.store(true, Ordering::Relaxed);
        self.disk().lie();
    }

    /// Returns the disk that it has now.
    pub(super) fn disk(&self) -> NodeDisk {
        lock(&self.disk).clone()
    }

    /// Notes that its revocation was requested.
    pub(super) fn revoke(&self) {
        self.revoked.store(true, Ordering::Relaxed);
    }

    pub(super) fn may_be_revoked(&self) -> bool {
        self.revoked.load(Ordering::Relaxed)
    }

    /// Starts a process with the present content of the disk. The edge must show at once what it holds, even if no
    /// voter can be reached.
    ///
    /// # Errors
    /// The reason why the process did not start, in words.
    pub(super) async fn start(&self) -> Result<(), String> {
        self.shared.history.event(format_args!("edge {} starts", self.node));
        self.shared.oracle.edge_starts(self.node);
        let process = Process::new();
        let clock = Arc::new(SimClock::new(self.skew.clone()));
        let serving =
            Arc::new(Serving::new(clock.clone(), self.keys.clone()).for_edge(self.node).keeping_prepared(PREPARED_MAX));
        let name = format!("edge-{}", self.node).parse().expect("a name");
        let lookup = Arc::new(Lookup::new(serving.clone(), &name));
        let mut core = CoreOptions::new(CLUSTER, self.anchor, "edge");
        core.drive = Drive::Inline;
        // This is so small that most values of a run count as large.
        core.inline_bytes_max = 32;
        (core.segment_bytes, core.snapshot_every_bytes) = (self.sizes.segment_bytes, self.sizes.snapshot_every_bytes);
        let relay = self.place.relays.then(|| self.open_relay(clock.clone()));
        let epochs = Epochs::new(self.node);
        let following = Following {
            core,
            node: self.node,
            place: self.place.clone(),
            relay: relay.clone(),
            epochs: epochs.clone(),
            clock,
            disk: self.disk(),
            table: lock(&self.table).clone(),
            readers: Arc::new(Readers { node: self.node, serving, shared: self.shared.clone() }),
            seeds: SimEntropy::new(self.seeds.number()),
            shared: self.shared.clone(),
        };
        let opened = process.call(async move { following.open().map(|follower| (following, follower)) }).await;
        let (following, follower) = match opened.unwrap_or(Err(FeedError::Lost)) {
            Ok(opened) => opened,
            Err(error) => {
                process.kill();
                return Err(types::with_causes(&error));
            }
        };
        self.shared.oracle.edge_recovered(self.node);
        let running = Running {
            process: process.clone(),
            stop: CancellationToken::new(),
            lookup,
            faults: Arc::default(),
            status: Arc::new(Mutex::new(follower.status().borrow().clone())),
            ended: Arc::default(),
            closed: Arc::default(),
            knows_revocation: Arc::default(),
            relay: relay.clone(),
            epochs,
        };
        if let Some(relay) = relay {
            self.listen(relay, process.clone());
        }
        process.spawn(following.run(follower, running.clone()));
        *lock(&self.running) = Some(running);
        Ok(())
    }

    fn open_relay(&self, clock: Arc<SimClock>) -> Arc<Relay> {
        let options = RelayOptions { stream: self.sizes.serving.stream_options(self.node), dir: "edge".into() };
        let relay = Relay::open(options, RelayParts { clock, offload: Arc::new(Inline), disk: Arc::new(self.disk()) });
        relay.acks().pass_reports(feed::is_signed_by_ed25519);
        relay
    }

    fn listen(&self, relay: Arc<Relay>, process: Process) {
        let accept = Arc::new(move |node, link| {
            let relay = relay.clone();
            let session = Session { public_key: Some(node_key(node).public().to_vec()), ..Session::new(node) };
            process.spawn(async move {
                let _end = serve_subscriber(link, relay, session).await;
            });
        });
        self.shared.network.listens(self.node, accept);
    }

    /// Returns the relay of the running process.
    pub(super) fn relay(&self) -> Option<Arc<Relay>> {
        lock(&self.running).as_ref()?.relay.clone()
    }

    pub(super) fn knows_revocation(&self) -> bool {
        lock(&self.running).as_ref().is_some_and(|running| running.knows_revocation.load(Ordering::Relaxed))
    }

    pub(super) fn held_epochs(&self) -> Vec<KeyEpoch> {
        lock(&self.running).as_ref().map(|running| running.epochs.held_epochs()).unwrap_or_default()
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    /// Returns the status that the follower reports.
    pub(super) fn status(&self) -> Option<FollowerStatus> {
        lock(&self.running).as_ref().map(|running| lock(&running.status).clone())
    }

    /// Returns the lookup path that its clients use, while it runs.
    pub(super) fn lookup(&self) -> Option<Arc<Lookup>> {
        lock(&self.running).as_ref().map(|running| running.lookup.clone())
    }

    /// Returns true if values on its disk cannot be read, because the disk was made to fail or is not open again yet.
    pub(super) fn disk_fails(&self) -> bool {
        self.disk().is_failing()
            || lock(&self.running).as_ref().is_some_and(|running| running.closed.load(Ordering::Relaxed))
    }

    /// Ends the process in good order.
    pub(super) async fn stop(&self) {
        let Some(running) = lock(&self.running).take() else { return };
        running.stop.cancel();
        let ended = running.ended.clone();
        super::clock::until(move || ended.load(Ordering::Relaxed), Duration::from_secs(5)).await;
        self.end(&running);
        self.shared.history.event(format_args!("edge {} stopped", self.node));
    }

    /// Cuts the power. The process ends where it is, and the disk keeps what was synced, and maybe more.
    pub(super) fn crash(&self, entropy: &dyn Entropy) {
        self.die();
        let survived = lock(&self.disk).crash(entropy);
        self.shared.history.survived(self.node, survived);
        lock(&lock(&self.table).0).crash(entropy);
        if self.lying.load(Ordering::Relaxed) {
            self.lose_table();
        }
        self.shared.history.event(format_args!("edge {} crashed", self.node));
    }

    /// Kills the process where it is, while the system goes on. The next process finds everything that was written,
    /// synced or not. Only what the table had not written is gone.
    pub(super) fn kill(&self, entropy: &dyn Entropy) {
        self.die();
        lock(&self.disk).outlive();
        lock(&lock(&self.table).0).crash(entropy);
        if self.lying.load(Ordering::Relaxed) {
            self.lose_table();
        }
        self.shared.history.count("processes killed while writing");
        self.shared.history.event(format_args!("edge {} was killed", self.node));
    }

    fn die(&self) {
        if let Some(running) = lock(&self.running).take() {
            self.end(&running);
        }
    }

    /// Loses the table, as if somebody had deleted its directory. The edge must not be running.
    pub(super) fn lose_table(&self) {
        *lock(&self.table) = EdgeTable::default();
    }

    /// Loses the log and the table. The edge must not be running.
    pub(super) fn lose_log(&self) {
        self.disk().lose("log");
        self.lose_table();
        self.shared.network.sever(self.node);
        self.shared.oracle.edge_lost_its_log(self.node);
    }

    /// Loses the whole disk. The edge must not be running.
    pub(super) fn lose_disk(&self) {
        *lock(&self.disk) = NodeDisk::default();
        self.lose_table();
        self.shared.network.sever(self.node);
        self.shared.oracle.edge_lost_everything(self.node);
    }

    /// Copies the present content of its disk and table.
    pub(super) fn backup(&self) -> Backup {
        Backup { disk: self.disk().image(), table: lock(&self.table).image() }
    }

    /// Puts the disk of a backup in place. The edge must not be running.
    pub(super) fn restore(&self, backup: Backup) {
        *lock(&self.disk) = backup.disk;
        *lock(&self.table) = backup.table;
        self.shared.network.sever(self.node);
        self.shared.oracle.edge_lost_everything(self.node);
    }

    fn end(&self, Running { process, faults, .. }: &Running) {
        (0..faults.load(Ordering::Relaxed)).for_each(|_| self.shared.history.count("faults refused"));
        self.shared.network.closes(self.node);
        process.kill();
        if process.panics() > 0 {
            self.shared
                .history
                .violated("no panic", format_args!("{} tasks of edge {} panicked", process.panics(), self.node));
        }
    }
}
