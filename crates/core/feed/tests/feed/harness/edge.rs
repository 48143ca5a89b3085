//! A test edge: a follower core on a simulated disk, and an observer of everything that it publishes.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use feed::{
    Anchor, CoreOptions, CoreParts, FeedError, FollowerCore, HandleOutcome, Inline, NoKeys, Publish, VerifiedCheckpoint,
};
use seams::{
    Clock, Disk, Entropy,
    sim::{ManualClock, SimDisk},
};
use state::ServedState;
use storage::Drive;
use table::{TableDir, TableOptions};
use types::Position;
use wire::internal::SubscribeDown;

use super::{CLUSTER, anchor};

/// Records what readers would see, and fails the test if the position regresses.
#[derive(Default)]
pub struct Observer {
    states: Mutex<Vec<Arc<ServedState>>>,
    checkpoints: Mutex<Vec<VerifiedCheckpoint>>,
    pub unstored: Mutex<Option<state::Propagated>>,
}

impl Observer {
    pub fn position(&self) -> Option<Position> {
        self.served().map(|served| served.state.position())
    }

    pub fn served(&self) -> Option<Arc<ServedState>> {
        self.states.lock().unwrap().last().cloned()
    }

    /// Drops all states but the newest.
    pub fn forget(&self) {
        let mut states = self.states.lock().unwrap();
        let old = states.len().saturating_sub(1);
        states.drain(..old);
    }

    /// Returns all published positions, oldest first.
    pub fn positions(&self) -> Vec<Position> {
        self.states.lock().unwrap().iter().map(|served| served.state.position()).collect()
    }

    pub fn checkpoints(&self) -> Vec<VerifiedCheckpoint> {
        self.checkpoints.lock().unwrap().clone()
    }

    pub fn checkpoint(&self) -> Option<VerifiedCheckpoint> {
        self.checkpoints.lock().unwrap().last().copied()
    }
}

impl Publish for Observer {
    fn restrict(&self, newer: &state::Propagated) {
        *self.unstored.lock().unwrap() = Some(newer.clone());
    }

    fn publish(&self, served: Arc<ServedState>) {
        assert!(served.state.read_all().all(|record| record.is_ok()), "{} cannot be read", served.state.position());

        let mut states = self.states.lock().unwrap();
        if let Some(last) = states.last() {
            assert!(
                served.state.position() >= last.state.position(),
                "readers saw {} and then {}",
                last.state.position(),
                served.state.position()
            );
        }
        // The same state in other layers replaces its predecessor. After a restart, it counts as new.
        let is_rearranged = |last: &mut Arc<ServedState>| {
            let (_, basis) = last.state.with_basis(|| ());
            last.state.position() == served.state.position() && served.state.is_unchanged_since(&basis.unwrap())
        };
        states.pop_if(is_rearranged);
        states.push(served);
    }

    fn checkpoint(&self, seen: VerifiedCheckpoint) {
        self.checkpoints.lock().unwrap().push(seen);
    }
}

/// The machine that an edge runs on. It survives crashes of the process.
pub struct Edge {
    pub disk: SimDisk,
    pub clock: Arc<ManualClock>,
    pub observer: Arc<Observer>,
    pub snapshot_every_bytes: u64,
    pub segment_bytes: u64,
    pub anchor: Anchor,
    /// Values above this size are not cached.
    pub inline_bytes_max: usize,
    pub cache_bytes: u64,
    pub keys: Arc<dyn feed::KeyReceiver>,
}

impl Edge {
    pub fn new(clock: &Arc<ManualClock>) -> Self {
        Self {
            disk: SimDisk::new(),
            clock: clock.clone(),
            observer: Arc::default(),
            snapshot_every_bytes: 1 << 30,
            segment_bytes: 64 << 10,
            anchor: anchor(),
            // The limit is so small that nearly every value of a test is large.
            inline_bytes_max: 8,
            cache_bytes: 1 << 20,
            keys: Arc::new(NoKeys),
        }
    }

    pub fn open(&self) -> FollowerCore {
        self.open_with(Drive::Inline)
    }

    pub fn open_with(&self, drive: Drive) -> FollowerCore {
        self.open_bounded(drive, u64::MAX)
    }

    /// Opens the core with a limit on a snapshot's resident records.
    pub fn open_bounded(&self, drive: Drive, resident_bytes_max: u64) -> FollowerCore {
        self.try_open(drive, resident_bytes_max).unwrap()
    }

    pub fn try_open(&self, drive: Drive, resident_bytes_max: u64) -> Result<FollowerCore, FeedError> {
        let mut options = CoreOptions::new(CLUSTER, self.anchor, PathBuf::from("edge"));
        options.resident_bytes_max = resident_bytes_max;
        options.chain_point_every = 4;
        options.drive = drive;
        options.segment_bytes = self.segment_bytes;
        options.snapshot_every_bytes = self.snapshot_every_bytes;

        FollowerCore::open(options, self.make_parts())
    }

    pub fn open_standby(&self, handoff: Arc<feed::Handoff>) -> FollowerCore {
        let options = CoreOptions::new(CLUSTER, self.anchor, PathBuf::from("edge"));
        FollowerCore::open_standby(options, self.make_parts(), handoff).unwrap()
    }

    fn make_parts(&self) -> CoreParts {
        CoreParts {
            clock: self.clock.clone() as Arc<dyn Clock>,
            disk: Arc::new(self.disk.clone()),
            tables: self.open_tables(Arc::new(self.disk.clone())),
            publish: self.observer.clone(),
            keys: self.keys.clone(),
        }
    }

    /// Simulates a power cycle, which loses some unsynced data. The observer survives, because readers remember what
    /// they saw.
    pub fn crash(&self, core: FollowerCore, entropy: &dyn Entropy) {
        drop(core);
        self.disk.crash(entropy);
    }

    pub fn open_tables(&self, disk: Arc<dyn Disk>) -> Arc<TableDir> {
        let Self { inline_bytes_max, cache_bytes, .. } = *self;
        TableDir::new(
            disk,
            TableOptions { inline_bytes_max, cache_bytes, run_bytes: 2000, ..TableOptions::new("edge/table") },
        )
    }

    pub fn lose_table(&self) {
        self.remove_files("edge/table");
    }

    /// Flips a bit in the middle of the table's pages.
    pub fn damage_table(&self) {
        for path in self.files("edge/table").iter().filter(|path| !path.ends_with("index")) {
            let _ = self.disk.corrupt(path, self.disk.read(path).unwrap().len() as u64 / 2, 1);
        }
    }

    pub fn files(&self, part: &str) -> Vec<PathBuf> {
        self.disk.files().into_iter().filter(|path| path.to_string_lossy().contains(part)).collect()
    }

    /// Flips a bit in the first occurrence of `content`, among the files whose path contains `part`.
    pub fn corrupt_content(&self, part: &str, content: &[u8]) {
        let find = |path: &PathBuf| self.disk.read(path)?.windows(content.len()).position(|window| window == content);
        let (path, offset) =
            self.files(part).into_iter().find_map(|path| find(&path).map(|offset| (path, offset))).unwrap();
        self.disk.corrupt(&path, offset as u64, 0x10).unwrap();
    }

    pub fn remove_files(&self, part: &str) {
        for path in self.files(part) {
            self.disk.remove_file(&path).unwrap();
        }
    }
}

/// Returns the name of the verification error in `result`, and panics if there is none.
pub fn error_name(result: Result<HandleOutcome, FeedError>) -> &'static str {
    match result {
        Err(FeedError::VerifyError(fault)) => fault.name(),
        Err(other) => panic!("not a fault: {other}"),
        Ok(handled) => panic!("accepted: {handled:?}"),
    }
}

/// Passes `core` a message that it must accept.
pub fn deliver(core: &mut FollowerCore, message: SubscribeDown) -> HandleOutcome {
    let outcome = core.handle(vec![message]).unwrap();
    maintain(core);
    outcome
}

/// Starts the work on the table that is due, and publishes its result.
pub fn maintain(core: &mut FollowerCore) {
    core.maintain_table(&Inline);
    core.maintain_table(&Inline);
}
