//! Stores an edge's large values in its on-disk table. A large value stays in memory only until it has been written.
//!
//! A value is stored under the hash of its record and never changes. So it can be written before the state that uses it
//! is published, no matter if it came in a batch, a snapshot, a snapshot file or the log. Each state that uses a value
//! has a handle for it ([`state::LargeValue`]). When the last handle is dropped, the next batch to the table removes
//! the bytes.
//!
//! **Invariants**
//! 1. A value with a handle can be read. It is in memory, or it was written to the table from which values are read.
//! 2. Only values without a handle are removed from the table. Values are written and removed in the order of the
//!    batches.
//!
//! **Concurrency**: the lock is held only for changes in memory, and never while the table is read. Any thread may drop
//! a handle, but only the follower's core writes to the table.
//!
//! **Failure**: if a value is unreadable or differs from what was written, [`Values::read_error`] reports it and the
//! core stops. The next startup reads the whole table, finds the corruption, and rebuilds the table from the snapshot
//! file and the log. It also removes values that a crash left without a record. If the core stops for another reason,
//! such as a full disk, readers keep its last state. They can read large values for as long as the table's files allow
//! it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use seams::{TableBatch, TableError, TableRead};
use state::{LargeValue, LargeValues, Unreadable};
use types::Hash;

/// The first byte of a large value's key in the table. The hash of its record follows. No other key begins with a byte
/// this high, so a table can store large values separately.
pub const LARGE_VALUE_KEY: u8 = 2;

/// The approximate total size of the values in one write batch.
const BATCH_BYTES: usize = 1 << 20;

/// The large values of one table.
pub(super) struct Values {
    bound: usize,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    entries: BTreeMap<Hash, Entry>,
    /// Values that are not queued for writing yet, in arrival order.
    fresh: BTreeMap<u64, Hash>,
    arrivals: u64,
    /// Values in the table writer's queue, each with the number of its write batch.
    waiting: VecDeque<(u64, Hash)>,
    /// Values to remove from the table, unless they get a new handle before that.
    unreferenced: Vec<Hash>,
    table: Option<Arc<dyn TableRead>>,
    /// Whether the table was closed. A failed read then does not mean that it is corrupt.
    is_closed: bool,
    /// The size of all values in memory. `fresh_bytes` counts those that are not queued yet.
    memory_bytes: usize,
    fresh_bytes: usize,
    read_error: Option<String>,
}

struct Entry {
    handle: Weak<LargeValue>,
    /// The value, until it is written to the table.
    bytes: Option<Bytes>,
    progress: WriteProgress,
}

/// The progress of a value on its way to the table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteProgress {
    /// Not queued yet. The number is the value's key in `fresh`.
    Fresh(u64),
    /// Queued in the write batch with this number. The number is 0 if the value was already in the table at startup.
    Queued(u64),
    /// The value is unreadable, because the table that held it has been replaced.
    Lost,
}

impl Values {
    /// Creates a store for values of more than `bound` bytes. [`Values::attach`] adds the table.
    pub(super) fn new(bound: usize) -> Arc<Self> {
        Arc::new(Self { bound, inner: Mutex::default() })
    }

    /// Sets the table from which to read values that are not in memory.
    pub(super) fn attach(&self, table: Option<Arc<dyn TableRead>>) {
        self.lock().table = table;
    }

    /// Records that the table is about to be closed. Readers may still try to read large values, and a failure is then
    /// not reported as corruption.
    pub(super) fn mark_closed(&self) {
        self.lock().is_closed = true;
    }

    /// Returns a handle for a value that is already in the table.
    pub(super) fn adopt(self: &Arc<Self>, leaf: Hash, len: u32) -> Arc<LargeValue> {
        self.get_handle(leaf, len, |entry, _| entry.progress = WriteProgress::Queued(0))
    }

    /// Records that the table has a value that no record references.
    pub(super) fn add_unreferenced(&self, leaf: Hash) {
        self.lock().unreferenced.push(leaf);
    }

    /// Returns the next batch of new values to write to the table, if any. The caller must queue it as batch `number`.
    pub(super) fn take_fresh(&self, number: u64) -> Option<TableBatch> {
        let inner = &mut *self.lock();
        let mut batch = TableBatch::default();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some((_, leaf)) = inner.fresh.pop_first()
        {
            let Some(entry) = inner.entries.get_mut(&leaf) else { continue };
            let Some(value) = &entry.bytes else { continue };
            bytes += value.len();
            batch.put(table_key(&leaf), value.to_vec());
            entry.progress = WriteProgress::Queued(number);
            inner.waiting.push_back((number, leaf));
        }

        inner.fresh_bytes -= bytes;
        (!batch.writes.is_empty()).then_some(batch)
    }

    /// Returns a batch that deletes the values that are no longer used, if there are any. Write the batch only after
    /// the records that referenced these values have been deleted.
    pub(super) fn take_unreferenced(&self) -> Option<TableBatch> {
        let mut inner = self.lock();
        let unreferenced = std::mem::take(&mut inner.unreferenced);
        let mut batch = TableBatch::default();
        for leaf in unreferenced.iter().filter(|leaf| !inner.entries.contains_key(leaf)) {
            batch.delete(table_key(leaf));
        }
        (!batch.writes.is_empty()).then_some(batch)
    }

    /// Frees the in-memory copies of values that the table writer has stored, which are those in write batches up to
    /// `number`.
    pub(super) fn release_written(&self, number: u64) {
        let inner = &mut *self.lock();
        while let Some((batch, leaf)) = inner.waiting.pop_front_if(|(batch, _)| *batch <= number) {
            if let Some(entry) =
                inner.entries.get_mut(&leaf).filter(|entry| entry.progress == WriteProgress::Queued(batch))
            {
                inner.memory_bytes -= entry.bytes.take().map_or(0, |bytes| bytes.len());
            }
        }
    }

    /// Switches to a new, empty table. Returns false if the old one had the only copy of a value that still has a
    /// handle.
    pub(super) fn reset(&self, table: Option<Arc<dyn TableRead>>) -> bool {
        let inner = &mut *self.lock();
        inner.waiting = VecDeque::new();
        inner.fresh = BTreeMap::new();
        inner.unreferenced = Vec::new();
        inner.table = table;
        inner.is_closed = false;

        let mut none_lost = true;
        for (leaf, entry) in &mut inner.entries {
            if entry.bytes.is_some() {
                inner.arrivals += 1;
                inner.fresh.insert(inner.arrivals, *leaf);
                entry.progress = WriteProgress::Fresh(inner.arrivals);
            } else {
                entry.progress = WriteProgress::Lost;
                none_lost = false;
            }
        }

        inner.fresh_bytes = inner.memory_bytes;
        none_lost
    }

    /// Returns the size of the values in memory. They are not written yet, or there is no table.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.lock().memory_bytes as u64
    }

    /// Returns the size of the values that are not queued yet.
    pub(super) fn fresh_bytes(&self) -> usize {
        self.lock().fresh_bytes
    }

    /// Returns the reason why a read failed, if one did. The table can then no longer be trusted.
    pub(super) fn read_error(&self) -> Option<String> {
        self.lock().read_error.clone()
    }

    /// Returns or creates a value's handle. `fill` initialises the entry if the value is neither in memory nor in the
    /// table.
    fn get_handle(
        self: &Arc<Self>,
        leaf: Hash,
        len: u32,
        fill: impl FnOnce(&mut Entry, &mut Inner),
    ) -> Arc<LargeValue> {
        let inner = &mut *self.lock();
        let entry = inner.entries.remove(&leaf);
        // `upgrade` also fails while another thread is dropping the last handle. The entry is still valid then, and
        // only needs a new handle.
        let live_handle = entry.as_ref().and_then(|entry| entry.handle.upgrade());
        let handle = live_handle.unwrap_or_else(|| LargeValue::new(self.clone(), leaf, len));

        let mut entry =
            entry.unwrap_or_else(|| Entry { handle: Weak::new(), bytes: None, progress: WriteProgress::Lost });
        entry.handle = Arc::downgrade(&handle);
        if entry.progress == WriteProgress::Lost {
            fill(&mut entry, inner);
        }
        inner.entries.insert(leaf, entry);
        handle
    }

    fn report_corruption(&self, detail: String) -> Unreadable {
        if self.lock().is_closed {
            return Unreadable { detail: format!("the table is closed, and {detail}") };
        }

        metrics::counter!("cinnabar_feed_damaged_total", "what" => "value").increment(1);
        tracing::error!(detail, "a large value is damaged or unreadable; rebuilding the table");
        self.lock().read_error.get_or_insert_with(|| detail.clone());
        Unreadable { detail }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl LargeValues for Values {
    fn bound(&self) -> usize {
        self.bound
    }

    fn keep(self: Arc<Self>, leaf: Hash, bytes: Bytes) -> Arc<LargeValue> {
        self.get_handle(leaf, u32::try_from(bytes.len()).unwrap_or(u32::MAX), |entry, inner| {
            inner.memory_bytes += bytes.len();
            inner.fresh_bytes += bytes.len();
            inner.arrivals += 1;
            inner.fresh.insert(inner.arrivals, leaf);
            entry.bytes = Some(bytes);
            entry.progress = WriteProgress::Fresh(inner.arrivals);
        })
    }

    fn read(&self, leaf: &Hash) -> Result<Bytes, Unreadable> {
        let table = {
            let inner = self.lock();
            match inner.entries.get(leaf).and_then(|entry| entry.bytes.as_ref()) {
                Some(bytes) => return Ok(bytes.clone()),
                None => inner.table.clone(),
            }
        };

        let Some(table) = table else { return Err(Unreadable { detail: "there is no table".to_owned() }) };
        match table.get(&table_key(leaf)) {
            Ok(Some(bytes)) => Ok(Bytes::from(bytes)),
            Ok(None) => Err(self.report_corruption("it is not in the table".to_owned())),
            Err(error) if is_too_many_open_files(&error) => Err(Unreadable { detail: error.to_string() }),
            Err(error) => Err(self.report_corruption(error.to_string())),
        }
    }

    fn corrupt(&self, _leaf: &Hash) {
        self.report_corruption("its data in the table is corrupt".to_owned());
    }

    fn released(&self, leaf: &Hash) {
        let inner = &mut *self.lock();
        // Keep the value if another thread has created a new handle for it in the meantime.
        if inner.entries.get(leaf).is_none_or(|entry| entry.handle.strong_count() > 0) {
            return;
        }

        let Some(entry) = inner.entries.remove(leaf) else { return };
        let bytes = entry.bytes.map_or(0, |bytes| bytes.len());
        inner.memory_bytes -= bytes;
        match entry.progress {
            WriteProgress::Fresh(arrival) => {
                inner.fresh.remove(&arrival);
                inner.fresh_bytes -= bytes;
            }
            WriteProgress::Queued(_) => inner.unreferenced.push(*leaf),
            WriteProgress::Lost => {}
        }
    }
}

/// Whether the read failed because too many files were open (EMFILE, ENFILE). The value itself is then intact.
fn is_too_many_open_files(error: &TableError) -> bool {
    let TableError::Failed { source, .. } = error else { return false };
    source.downcast_ref::<std::io::Error>().is_some_and(|error| matches!(error.raw_os_error(), Some(24 | 23)))
}

fn table_key(leaf: &Hash) -> Vec<u8> {
    [&[LARGE_VALUE_KEY][..], leaf.as_bytes()].concat()
}

#[cfg(test)]
mod tests;
