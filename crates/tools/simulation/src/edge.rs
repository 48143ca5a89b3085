//! A simulated edge. It runs the real follower and lookup path on a simulated disk, in a process that can crash. It may
//! also act as a relay.

mod host;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use consensus::Drive;
use feed::{
    Anchor, CoreOptions, FeedError, FollowerHealth, FollowerOptions, FollowerStatus, Handoff, Inline, KeyReceiver,
    Publish, Relay, RelayOptions, RelayParts, Session, Supervisor, VerifiedCheckpoint, serve_subscriber,
};
use lookup::{Checkpoint, Lookup, Serving};
use seal::KeyRing;
use seams::{Entropy, sim::SimEntropy};
use state::ServedState;
use table::{TableDir, TableOptions};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::NodeId;
use wire::internal::KeyEpoch;

use self::host::SimHost;
use super::{
    clock::{SimClock, Skew},
    disk::NodeDisk,
    runtime::{Process, lock},
    shape::CLUSTER,
    tree::{Epochs, TreeNode, node_key},
    voter::{Shared, VoterSizes},
};

/// The capacity of the cache of prepared lookups. It is small, so that evictions occur.
const LOOKUP_CACHE_BYTES: u64 = 32 << 10;

/// An edge's size limits. They are small, so that a ten-second run rotates log segments and writes snapshots.
#[derive(Clone, Copy, Debug)]
pub(super) struct EdgeSizes {
    /// The size of a log segment.
    pub(super) segment_bytes: u64,
    /// The bytes of log between two snapshot files.
    pub(super) snapshot_every_bytes: u64,
    /// A relay serves its streams with the same limits as a voter.
    pub(super) serving: VoterSizes,
}

/// A simulated edge machine. Its disk survives restarts of its process.
pub(super) struct Edge {
    pub(super) node: NodeId,
    pub(super) tree_node: TreeNode,
    pub(super) skew: Skew,
    disk: Mutex<NodeDisk>,
    sizes: EdgeSizes,
    anchor: Anchor,
    keys: Arc<KeyRing>,
    shared: Shared,
    /// Gives each new process its own seed for jitter.
    seeds: SimEntropy,
    ignores_syncs: AtomicBool,
    /// Set once the edge's revocation was requested. It may not be committed yet.
    revoked: AtomicBool,
    running: Mutex<Option<Running>>,
}

/// One process of an edge.
#[derive(Clone)]
struct Running {
    process: Process,
    stop: CancellationToken,
    lookup: Arc<Lookup>,
    host: Arc<SimHost>,
    health: watch::Receiver<FollowerHealth>,
    exited: Arc<AtomicBool>,
    relay: Option<Arc<Relay>>,
    epochs: Arc<Epochs>,
}

/// Makes each new state of the replica visible to lookups. Unlike a real edge, it has no keys to install, because all
/// simulated nodes share one complete key ring.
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
        // Notify the oracle only if the state is now being served. A state older than the current one is ignored.
        if self.serving.position() == Some(served.state.position()) {
            self.shared.oracle.on_edge_published(self.node, &served);
        }
    }

    fn restrict(&self, newer: &state::Propagated) {
        self.serving.restrict(newer);
    }

    fn checkpoint(&self, seen: VerifiedCheckpoint) {
        let clock = &**self.serving.clock();
        self.serving.record_checkpoint(match seen.restored_wall {
            None => Checkpoint::received(seen.time, clock),
            Some(mark) => Checkpoint::restored(seen.time, mark, seen.passed, clock),
        });
        self.shared.oracle.on_edge_checkpoint(self.node, seen);
    }
}

impl Edge {
    /// Creates an edge that has never run.
    pub(super) fn new(
        tree_node: TreeNode,
        seed: u64,
        sizes: EdgeSizes,
        anchor: Anchor,
        skew: Skew,
        keys: Arc<KeyRing>,
        shared: Shared,
    ) -> Self {
        shared.oracle.record_skew(skew.ms());
        Self {
            node: tree_node.node,
            tree_node,
            skew,
            disk: Mutex::default(),
            sizes,
            anchor,
            keys,
            shared,
            seeds: SimEntropy::new(seed),
            ignores_syncs: AtomicBool::new(false),
            revoked: AtomicBool::new(false),
            running: Mutex::default(),
        }
    }

    /// Makes later log syncs do nothing, and makes every crash lose the table.
    pub(super) fn ignore_log_syncs(&self) {
        self.ignores_syncs.store(true, Ordering::Relaxed);
        self.disk().ignore_log_syncs();
    }

    pub(super) fn disk(&self) -> NodeDisk {
        lock(&self.disk).clone()
    }

    /// Records that the edge's revocation was requested.
    pub(super) fn mark_revoked(&self) {
        self.revoked.store(true, Ordering::Relaxed);
    }

    pub(super) fn may_be_revoked(&self) -> bool {
        self.revoked.load(Ordering::Relaxed)
    }

    /// Starts a process from the current contents of the disk. The edge must serve its stored state immediately, even
    /// if no voter is reachable.
    ///
    /// # Errors
    /// A description of why the process did not start.
    pub(super) async fn start(&self) -> Result<(), String> {
        self.shared.history.event(format_args!("edge {} starts", self.node));
        self.shared.oracle.on_edge_start(self.node);

        let process = Process::new();
        let clock = Arc::new(SimClock::new(self.skew.clone()));
        let serving = Arc::new(
            Serving::new(clock.clone(), self.keys.clone()).for_edge(self.node).with_cache_bytes(LOOKUP_CACHE_BYTES),
        );
        let name = format!("edge-{}", self.node).parse().expect("a name");
        let lookup = Arc::new(Lookup::new(serving.clone(), &name));

        let mut core = CoreOptions::new(CLUSTER, self.anchor, "edge");
        core.drive = Drive::Inline;
        core.segment_bytes = self.sizes.segment_bytes;
        core.snapshot_every_bytes = self.sizes.snapshot_every_bytes;

        let relay = self.tree_node.relays.then(|| self.open_relay(clock.clone()));
        let epochs = Epochs::new(self.node);
        let handoff = Handoff::new(clock.clone());
        let host = Arc::new(SimHost {
            node: self.node,
            disk: self.disk(),
            handoff: handoff.clone(),
            shared: self.shared.clone(),
            statuses: Mutex::default(),
            knows_revocation: AtomicBool::new(false),
        });
        let key = node_key(self.node);
        let supervisor = Supervisor {
            core,
            options: FollowerOptions {
                backoff_max: Duration::from_secs(2),
                ..FollowerOptions::new(CLUSTER, self.node)
            },
            host: host.clone(),
            tables: self.open_tables(),
            clock,
            entropy: Arc::new(SimEntropy::new(self.seeds.number())),
            disk: Arc::new(self.disk()),
            offload: Arc::new(Inline),
            dial: self.shared.network.dialer(&self.tree_node),
            relay: relay.clone(),
            publish: Arc::new(Readers { node: self.node, serving, shared: self.shared.clone() }),
            keys: epochs.clone(),
            keepers: watch::Sender::default().subscribe(),
            condition: watch::Sender::default().subscribe(),
            sign: Arc::new(move |bytes: &[u8]| Some((0, key.sign_bytes(bytes).to_vec()))),
            health: watch::Sender::default(),
            handoff,
        };

        // Recover from the disk inside the new process.
        let opened = process.call(async move { supervisor.start().await.map(|follower| (supervisor, follower)) }).await;
        let (supervisor, follower) = match opened.unwrap_or(Err(FeedError::Lost)) {
            Ok(opened) => opened,
            Err(error) => {
                process.kill();
                return Err(types::with_causes(&error));
            }
        };
        self.shared.oracle.on_edge_recovered(self.node);

        let running = Running {
            process: process.clone(),
            stop: CancellationToken::new(),
            lookup,
            host,
            health: supervisor.health.subscribe(),
            exited: Arc::default(),
            relay: relay.clone(),
            epochs,
        };

        if let Some(relay) = relay {
            self.listen(relay, process.clone());
        }
        let Running { stop, exited, .. } = running.clone();
        process.spawn(async move {
            Box::pin(supervisor.run(follower, stop)).await;
            exited.store(true, Ordering::Relaxed);
        });
        *lock(&self.running) = Some(running);
        Ok(())
    }

    /// The sizes are small, so that most values are large, snapshots take several runs, and the cache may hold nothing.
    fn open_tables(&self) -> Arc<TableDir> {
        let cache_bytes = [0, 2 << 10, 1 << 20][self.seeds.number() as usize % 3];
        let options =
            TableOptions { cache_bytes, inline_bytes_max: 32, run_bytes: 4 << 10, ..TableOptions::new("table") };
        TableDir::new(Arc::new(self.disk()), options)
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
                let _outcome = serve_subscriber(link, relay, session).await;
            });
        });
        self.shared.network.start_accepting(self.node, accept);
    }

    /// Returns the relay of the running process.
    pub(super) fn relay(&self) -> Option<Arc<Relay>> {
        lock(&self.running).as_ref()?.relay.clone()
    }

    pub(super) fn read_replica(&self) -> Option<feed::SignedReplica> {
        lock(&self.running).as_ref()?.host.handoff.read_replica()
    }

    /// Whether the edge would follow the generation in `proof`. `None` unless it runs and has a replica.
    pub(super) fn accepts_proof(&self, proof: &wire::internal::SignerProof) -> Option<bool> {
        let handoff = lock(&self.running).as_ref()?.host.handoff.clone();
        handoff.read_replica()?;
        Some(handoff.verify_proof::<state::RevocationStatement>(proof).is_some())
    }

    pub(super) fn knows_revocation(&self) -> bool {
        lock(&self.running).as_ref().is_some_and(|running| running.host.knows_revocation.load(Ordering::Relaxed))
    }

    pub(super) fn held_epochs(&self) -> Vec<KeyEpoch> {
        lock(&self.running).as_ref().map(|running| running.epochs.held_epochs()).unwrap_or_default()
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    /// Returns the status that the follower reports, unless its disk has failed.
    pub(super) fn status(&self) -> Option<FollowerStatus> {
        let health = lock(&self.running).as_ref()?.health.borrow().clone();
        let FollowerHealth::Running(status) = health else { return None };
        Some(status.borrow().clone())
    }

    /// Returns the lookup path of the running process.
    pub(super) fn lookup(&self) -> Option<Arc<Lookup>> {
        lock(&self.running).as_ref().map(|running| running.lookup.clone())
    }

    /// Whether values on disk are unreadable, because a disk fault is active or the disk is not reopened yet.
    pub(super) fn disk_fails(&self) -> bool {
        self.disk().is_failing() || self.status().is_none()
    }

    /// Shuts the process down gracefully.
    pub(super) async fn stop(&self) {
        let Some(running) = lock(&self.running).take() else { return };
        running.stop.cancel();
        let exited = running.exited.clone();
        super::clock::wait_until(move || exited.load(Ordering::Relaxed), Duration::from_secs(5)).await;

        self.terminate(&running);
        self.shared.history.event(format_args!("edge {} stopped", self.node));
    }

    /// Cuts the power. The process dies immediately. The disk keeps all synced data, and possibly more.
    pub(super) fn crash(&self, entropy: &dyn Entropy) {
        self.kill_if_running();

        let kept = lock(&self.disk).crash(entropy);
        self.shared.history.record_surviving_data(self.node, kept);
        if self.ignores_syncs.load(Ordering::Relaxed) {
            self.lose_table();
        }

        self.shared.history.event(format_args!("edge {} crashed", self.node));
    }

    /// Kills the process while the machine stays up. The next process sees all writes, synced or not.
    pub(super) fn kill(&self) {
        self.kill_if_running();

        lock(&self.disk).recover_without_loss();
        if self.ignores_syncs.load(Ordering::Relaxed) {
            self.lose_table();
        }

        self.shared.history.count("processes killed while writing");
        self.shared.history.event(format_args!("edge {} was killed", self.node));
    }

    fn kill_if_running(&self) {
        if let Some(running) = lock(&self.running).take() {
            self.terminate(&running);
        }
    }

    /// Loses the table, as if its directory had been deleted. The edge must not be running.
    pub(super) fn lose_table(&self) {
        self.disk().remove_dirs_named("table");
    }

    /// Loses the log and the table. The edge must not be running.
    pub(super) fn lose_log(&self) {
        self.disk().remove_dirs_named("log");
        self.lose_table();
        self.shared.network.sever(self.node);
        self.shared.oracle.on_edge_log_lost(self.node);
    }

    /// Loses the whole disk. The edge must not be running.
    pub(super) fn lose_disk(&self) {
        *lock(&self.disk) = NodeDisk::default();
        self.shared.network.sever(self.node);
        self.shared.oracle.on_edge_disk_lost(self.node);
    }

    /// Copies the current contents of the disk.
    pub(super) fn backup(&self) -> NodeDisk {
        self.disk().image()
    }

    /// Replaces the disk with a backup. The edge must not be running.
    pub(super) fn restore(&self, backup: NodeDisk) {
        *lock(&self.disk) = backup;
        self.shared.network.sever(self.node);
        self.shared.oracle.on_edge_disk_lost(self.node);
    }

    fn terminate(&self, Running { process, host, .. }: &Running) {
        for _ in 0..host.count_rejected_messages() {
            self.shared.history.count("faults refused");
        }

        self.shared.network.stop_accepting(self.node);
        process.kill();

        if process.panics() > 0 {
            self.shared
                .history
                .violated("no panic", format_args!("{} tasks of edge {} panicked", process.panics(), self.node));
        }
    }
}
