//! A test edge: a follower core on a simulated disk, and an observer of everything that it publishes.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use feed::{
    Anchor, CoreOptions, CoreParts, FeedError, FollowerCore, HandleOutcome, LARGE_VALUE_KEY, NoKeys, OpenTable,
    Publish, Tables, VerifiedCheckpoint,
};
use seams::{
    Clock, Disk, Entropy, Table, TableBatch, TableError, TableRead,
    sim::{ManualClock, SimDisk},
};
use state::ServedState;
use storage::{Drive, SplitTable, ValueFiles, table::Visit};
use types::Position;
use wire::internal::SubscribeDown;

use super::{CLUSTER, anchor};

/// Records what readers would see, and fails the test if the position regresses.
#[derive(Default)]
pub struct Observer {
    states: Mutex<Vec<Arc<ServedState>>>,
    checkpoints: Mutex<Vec<VerifiedCheckpoint>>,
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
    fn restrict(&self, _newer: &state::Propagated) {
        unreachable!("these tests start no standby");
    }

    fn publish(&self, served: Arc<ServedState>) {
        for (key, content) in served.state.records() {
            assert!(content.bytes(key).is_ok(), "{key:?} of {} cannot be read as it is shown", served.state.position());
        }

        let mut states = self.states.lock().unwrap();
        if let Some(last) = states.last() {
            assert!(
                served.state.position() >= last.state.position(),
                "readers saw {} and then {}",
                last.state.position(),
                served.state.position()
            );
        }
        states.push(served);
    }

    fn checkpoint(&self, seen: VerifiedCheckpoint) {
        self.checkpoints.lock().unwrap().push(seen);
    }
}

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// A table that writes whole batches, and loses unflushed ones in a crash.
#[derive(Clone, Default)]
pub struct TestTable(Arc<Mutex<TestTableInner>>);

#[derive(Default)]
struct TestTableInner {
    current: Records,
    durable: Records,
    /// The records after each batch since the last flush.
    unflushed: Vec<Records>,
    pub resets: usize,
    largest_batch: usize,
    /// While this is true, the disk rejects each write.
    fails: bool,
    /// While this is true, opening fails, even for an empty table.
    gone: bool,
    /// If true, a crash may lose any number of the newest batches, flushed or not.
    lags: bool,
}

impl TestTable {
    pub fn crash(&self, entropy: &dyn Entropy) {
        let mut inner = self.0.lock().unwrap();
        let kept = entropy.number() as usize % (inner.unflushed.len() + 1);
        if kept > 0 {
            inner.durable = inner.unflushed[kept - 1].clone();
        }
        inner.current = inner.durable.clone();
        inner.unflushed.clear();
    }

    pub fn records(&self) -> Records {
        self.0.lock().unwrap().current.clone()
    }

    /// Changes the stored records as if somebody had edited the files.
    pub fn tamper(&self, change: impl FnOnce(&mut Records)) {
        let mut inner = self.0.lock().unwrap();
        change(&mut inner.current);
        inner.durable = inner.current.clone();
        inner.unflushed.clear();
    }

    /// From now on a crash may lose flushed batches too, back to the previous crash. This gives a table far behind the
    /// log.
    pub fn lag(&self) {
        self.0.lock().unwrap().lags = true;
    }

    /// Fails all writes until the table is set aside.
    pub fn fail(&self) {
        self.0.lock().unwrap().fails = true;
    }

    pub fn lose(&self) {
        self.0.lock().unwrap().gone = true;
    }

    fn check_available(&self) -> Result<(), TableError> {
        if self.0.lock().unwrap().gone {
            Err(TableError::Failed { operation: "open", source: "told to".into() })
        } else {
            Ok(())
        }
    }

    /// The number of large values in the table.
    pub fn large(&self) -> usize {
        self.0.lock().unwrap().current.keys().filter(|key| key.first() == Some(&2)).count()
    }

    pub fn resets(&self) -> usize {
        self.0.lock().unwrap().resets
    }

    /// The number of records in the largest batch so far.
    pub fn largest_batch(&self) -> usize {
        self.0.lock().unwrap().largest_batch
    }

    /// Blocks every read and write until the result is dropped.
    pub fn pause(&self) -> impl Drop {
        self.0.lock().unwrap()
    }

    pub fn clear(&self) {
        self.tamper(|records| records.clear());
    }
}

struct TestReader(TestTable);

impl TableRead for TestReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.0.get(key)
    }
}

impl Table for TestTable {
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError> {
        self.records().iter().try_for_each(|(key, value)| visit(key, value))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        Ok(self.0.lock().unwrap().current.get(key).cloned())
    }

    fn reader(&self) -> Arc<dyn TableRead> {
        Arc::new(TestReader(self.clone()))
    }

    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError> {
        let mut inner = self.0.lock().unwrap();
        if inner.fails {
            return Err(TableError::Failed { operation: "write", source: "told to".into() });
        }

        inner.largest_batch = inner.largest_batch.max(batch.writes.len());
        for (key, value) in &batch.writes {
            match value {
                Some(value) => drop(inner.current.insert(key.clone(), value.clone())),
                None => drop(inner.current.remove(key)),
            }
        }

        let current = inner.current.clone();
        inner.unflushed.push(current);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TableError> {
        let mut inner = self.0.lock().unwrap();
        if !inner.lags {
            inner.durable = inner.current.clone();
            inner.unflushed.clear();
        }
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

impl Tables for TestTable {
    fn open(&mut self, visit: &mut Visit<'_>) -> Result<OpenTable, TableError> {
        self.check_available()?;
        let corruption = self.scan(visit).err();
        let table = if corruption.is_some() { self.reset()? } else { Box::new(self.clone()) };
        Ok(OpenTable { table, corruption })
    }

    fn reset(&mut self) -> Result<Box<dyn Table>, TableError> {
        self.check_available()?;
        self.clear();
        let mut inner = self.0.lock().unwrap();
        inner.resets += 1;
        inner.fails = false;
        drop(inner);
        Ok(Box::new(self.clone()))
    }
}

/// Like the test table, but stores large values in files on the edge's disk.
struct SplitTables {
    table: TestTable,
    disk: SimDisk,
}

impl SplitTables {
    fn table_with_files(&self) -> SplitTable {
        SplitTable::new(
            Box::new(self.table.clone()),
            ValueFiles::new(Arc::new(self.disk.clone()), "edge/values", LARGE_VALUE_KEY),
        )
    }
}

impl Tables for SplitTables {
    fn open(&mut self, visit: &mut Visit<'_>) -> Result<OpenTable, TableError> {
        let table = self.table_with_files();
        let corruption = table.scan(visit).err();
        let table = if corruption.is_some() { self.reset()? } else { Box::new(table) };
        Ok(OpenTable { table, corruption })
    }

    fn reset(&mut self) -> Result<Box<dyn Table>, TableError> {
        self.table.reset()?;
        for path in self.disk.files().iter().filter(|path| path.starts_with("edge/values")) {
            self.disk.remove_file(path).unwrap();
        }
        Ok(Box::new(self.table_with_files()))
    }
}

/// The machine that an edge runs on. It survives crashes of the process.
pub struct Edge {
    pub disk: SimDisk,
    pub table: TestTable,
    pub clock: Arc<ManualClock>,
    pub observer: Arc<Observer>,
    pub snapshot_every_bytes: u64,
    pub segment_bytes: u64,
    pub anchor: Anchor,
    /// Values above this size are stored in the table instead of memory.
    pub inline_bytes_max: usize,
    /// Whether large values are stored in files, as on a real edge.
    pub files: bool,
    pub keys: Arc<dyn feed::KeyReceiver>,
}

impl Edge {
    pub fn new(clock: &Arc<ManualClock>) -> Self {
        Self {
            disk: SimDisk::new(),
            table: TestTable::default(),
            clock: clock.clone(),
            observer: Arc::default(),
            snapshot_every_bytes: 1 << 30,
            segment_bytes: 64 << 10,
            anchor: anchor(),
            // The limit is so small that nearly every value of a test is large.
            inline_bytes_max: 8,
            files: false,
            keys: Arc::new(NoKeys),
        }
    }

    pub fn open(&self) -> FollowerCore {
        self.open_with(Drive::Inline)
    }

    pub fn open_with(&self, drive: Drive) -> FollowerCore {
        self.open_bounded(drive, u64::MAX)
    }

    /// Opens the core with a limit on the bytes of records in memory.
    pub fn open_bounded(&self, drive: Drive, index_bytes_max: u64) -> FollowerCore {
        self.try_open(drive, index_bytes_max).unwrap()
    }

    pub fn try_open(&self, drive: Drive, index_bytes_max: u64) -> Result<FollowerCore, FeedError> {
        let mut options = CoreOptions::new(CLUSTER, self.anchor, PathBuf::from("edge"));
        options.index_bytes_max = index_bytes_max;
        options.inline_bytes_max = self.inline_bytes_max;
        options.chain_point_every = 4;
        options.drive = drive;
        options.segment_bytes = self.segment_bytes;
        options.snapshot_every_bytes = self.snapshot_every_bytes;

        let split = || SplitTables { table: self.table.clone(), disk: self.disk.clone() };
        let parts = CoreParts {
            clock: self.clock.clone() as Arc<dyn Clock>,
            disk: Arc::new(self.disk.clone()),
            tables: if self.files { Box::new(split()) } else { Box::new(self.table.clone()) },
            publish: self.observer.clone(),
            keys: self.keys.clone(),
        };
        FollowerCore::open(options, parts)
    }

    /// Simulates a power cycle, which loses some unsynced data. The observer survives, because readers remember what
    /// they saw.
    pub fn crash(&self, core: FollowerCore, entropy: &dyn Entropy) {
        drop(core);
        self.disk.crash(entropy);
        self.table.crash(entropy);
    }

    /// The number of large values on the disk.
    pub fn large(&self) -> usize {
        if self.files { self.files("edge/values").len() } else { self.table.large() }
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
    core.handle(vec![message]).unwrap()
}
