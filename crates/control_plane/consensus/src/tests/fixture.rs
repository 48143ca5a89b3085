//! Runs a voter that can be killed. Its disk outlives the process, and its clock is that of the simulated runtime.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use seams::{
    Clock, Disk, OpenMode,
    sim::{SimDisk, SimEntropy},
};
use sim_runtime::{SimInstant, SimRuntime};
use state::{ChangeSet, State};
use storage::LogOptions;
use types::{Hash, NodeId, Position, UnixMillis};

use crate::{
    Applied, AuditLog, AuditOptions, Bootstrap, Consensus, Drive, Limits, Options, PeerTransport, Runtime, StartError,
    Timing, Unconnected,
};

/// The clock of the simulated runtime.
pub(super) struct SimClock;

impl Clock for SimClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(1_700_000_000_000).plus(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        SimInstant::try_now().map(SimInstant::elapsed_since_start).unwrap_or_default()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(SimRuntime::sleep(duration))
    }
}

/// How many milliseconds a voter's wall clock is ahead of the true time. The skew outlives the process.
#[derive(Clone, Default)]
pub(super) struct Skew(Arc<AtomicI64>);

impl Skew {
    pub(super) fn set(&self, ms: i64) {
        self.0.store(ms, Ordering::Relaxed);
    }
}

impl Clock for Skew {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(SimClock.wall().get().saturating_add_signed(self.0.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> Duration {
        SimClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        SimClock.sleep(duration)
    }
}

/// Records a voter's listener calls, and checks that none is missing, repeated or out of order.
#[derive(Default)]
pub(super) struct Recorder {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    at: Option<Position>,
    sets: BTreeMap<Position, Hash>,
    ticks: Vec<UnixMillis>,
}

impl Applied for Recorder {
    fn replaced(&self, state: &State) {
        self.inner.lock().at = Some(state.position());
    }

    fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        let mut inner = self.inner.lock();
        for set in sets {
            let position = set.header.position;
            let before = inner.at.replace(position);
            assert!(before.is_some_and(|before| before < position), "{before:?} was followed by {position}");
            let other = inner.sets.insert(position, set.hash);
            assert!(other.is_none_or(|other| other == set.hash), "two change sets at {position}");
        }
        assert_eq!(inner.at, Some(state.position()));
    }

    fn ticked(&self, state: &State, time: UnixMillis) {
        assert!(state.last_time() >= time);
        self.inner.lock().ticks.push(time);
    }
}

impl Recorder {
    /// Returns the hash of each change set, by position.
    pub(super) fn sets(&self) -> BTreeMap<Position, Hash> {
        self.inner.lock().sets.clone()
    }

    /// Returns the times of the ticks.
    pub(super) fn ticks(&self) -> Vec<UnixMillis> {
        self.inner.lock().ticks.clone()
    }
}

/// The size of a log segment. Small segments exercise rotation and keep the simulated disk fast.
pub(super) const SEGMENT_BYTES: u64 = 32 << 10;

/// The parts of a voter that survive its process.
pub(super) struct Fixture {
    pub(super) node: NodeId,
    pub(super) disk: SimDisk,
    pub(super) drive: Drive,
    pub(super) limits: Limits,
    pub(super) voters: BTreeMap<NodeId, String>,
    pub(super) audit_bytes_max: u64,
    pub(super) skew: Skew,
}

impl Fixture {
    pub(super) fn new(node: u64, voters: &[u64]) -> Self {
        Self {
            node: NodeId::new(node),
            disk: SimDisk::new(),
            drive: Drive::Manual,
            limits: Limits {
                snapshot_entries: 40,
                keep_entries: 10,
                segment_bytes: SEGMENT_BYTES,
                ..Limits::default()
            },
            voters: voters.iter().map(|id| (NodeId::new(*id), format!("voter-{id}"))).collect(),
            audit_bytes_max: 128 * SEGMENT_BYTES,
            skew: Skew::default(),
        }
    }

    pub(super) fn dir(&self) -> PathBuf {
        PathBuf::from(format!("voter-{}", self.node))
    }

    /// Returns the options for the voter's log with this name.
    pub(super) fn log_options(&self, name: &str) -> LogOptions {
        LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::new(self.dir().join(name)) }
    }

    /// Opens the voter's audit log, with small files that a simulated disk copies quickly.
    pub(super) fn audit(&self) -> AuditLog {
        AuditLog::open(Arc::new(self.disk.clone()), self.audit_options()).unwrap()
    }

    fn audit_options(&self) -> AuditOptions {
        AuditOptions { bytes_max: self.audit_bytes_max, ..AuditOptions::new(self.dir().join("audit")) }
    }

    /// Reads the audit log's truncation record and entries from a copy of the disk, so that the voter can keep running.
    pub(super) fn audit_entries(&self) -> (Option<crate::AuditCut>, Vec<state::AuditEntry>) {
        let copy = SimDisk::new();
        for path in self.disk.files() {
            let file = copy.open(&path, OpenMode::CreateNew).unwrap();
            file.write_all_at(&self.disk.read(&path).unwrap(), 0).unwrap();
        }

        let log = AuditLog::open(Arc::new(copy), self.audit_options()).unwrap();
        let stored = log.read(0..u64::MAX, usize::MAX).unwrap();
        (log.cut(), stored.iter().map(|(_, stored)| state::AuditEntry::decode(stored).unwrap()).collect())
    }

    /// Returns the voter's snapshot files, the newest last.
    pub(super) fn snapshot_files(&self) -> Vec<PathBuf> {
        let mut files = self.disk.files();
        files.retain(|file| file.components().any(|part| part.as_os_str() == "snapshots"));
        files.sort();
        files
    }

    /// Returns the options for a voter on this disk.
    pub(super) fn options(
        &self,
        recorder: Arc<dyn Applied>,
        transport: Arc<dyn PeerTransport>,
        clock: Arc<dyn Clock>,
    ) -> Options {
        Options {
            node: self.node,
            disk: Arc::new(self.disk.clone()),
            dir: self.dir(),
            drive: self.drive,
            clock,
            transport,
            applied: recorder,
            audit: Arc::new(self.audit()),
            bootstrap: (!self.voters.is_empty()).then(|| Bootstrap { voters: self.voters.clone() }),
            integrity: crate::IntegrityOptions {
                peers: self.voters.clone().into_iter().filter(|(node, _)| *node != self.node).collect(),
                ..crate::IntegrityOptions::new("identity/voter")
            },
            timing: Timing { deadline: Duration::from_secs(2), ..Timing::default() },
            limits: self.limits,
        }
    }

    /// Returns a fixture that shares this one's disk and clock skew.
    pub(super) fn share_disk(&self) -> Self {
        Self { disk: self.disk.clone(), voters: self.voters.clone(), skew: self.skew.clone(), ..*self }
    }

    /// Starts the voter alone, in the simulated runtime.
    pub(super) async fn start(&self, recorder: Arc<dyn Applied>) -> Result<Consensus, StartError> {
        Consensus::start_on::<SimRuntime>(self.options(recorder, Arc::new(Unconnected), Arc::new(self.skew.clone())))
            .await
    }

    /// Cuts the power. The runtime of the voter must be gone.
    pub(super) fn crash(&self, seed: u64) {
        self.disk.crash(&SimEntropy::new(seed));
    }
}

/// Runs a future in a new simulated runtime. Remaining tasks are dropped with the runtime, as in a crash.
pub(super) fn simulate<T>(seed: u64, future: impl Future<Output = T>) -> T {
    SimRuntime::with_seed(seed).block_on(future)
}
