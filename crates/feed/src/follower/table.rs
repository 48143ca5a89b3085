//! The table: an on-disk copy of the replica. It is loaded at startup, and large values are read from it. It is updated
//! after the state is published.
//!
//! ```text
//! key                 value
//! 0                   chain head and signed statement, in the same batch as the last records that they cover
//! 1, a record's key   0 and the record's bytes; or 1, the record's hash (32 bytes) and its length (4, little-endian)
//! 2, a record's hash  the bytes of a large value (`values.rs`); on an edge, in a file ([`storage::SplitTable`])
//! ```
//!
//! A large value is written before the record that references it, and removed after it. An update that takes several
//! batches first removes the head, and writes it again at the end. So a table without a head is unfinished.
//!
//! sled is much slower than the rest of the follower, so writes to it are queued. A queued batch only points to records
//! that are in memory anyway, and the table's thread encodes them. So a new edge is ready before its table is filled.
//! Changes that do not fit into the queue wait in a [`Backlog`], so that a bulk write does not delay replication.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use seams::{Table, TableBatch, TableError, TableRead};
use state::{ChainHead, ChangeSet, Content, Key, Propagated, StateLoader, record_hash};
use storage::{Drive, WriteBehind, WriteBehindOptions, table::Deferred};
use types::Hash;

use super::{
    Tables,
    backlog::Backlog,
    values::{LARGE_VALUE_KEY, Values},
    verify::{VerifiedState, verify_state},
};
use crate::{FeedError, blocking::block_on, head, sign::Trust};

const HEAD_KEY: &[u8] = &[0];
const RECORD: u8 = 1;

/// The tag before a record's bytes.
const INLINE: u8 = 0;
/// The tag before the hash and length of a record whose bytes are stored under that hash.
const LARGE: u8 = 1;

/// The maximum number of records in a batch. sled keeps every page that a batch replaces in memory until the batch
/// ends, which takes about 10 KiB per record.
const BATCH_RECORDS_MAX: usize = 128;

/// How many bytes each changed record counts towards `QUEUE_BYTES_MAX`, besides its content.
const WAITING_RECORD_BYTES: usize = 64;

/// Above this many keys in the backlog, which take about 16 MiB, the follower waits for the table.
const BACKLOG_KEYS_MAX: usize = 250_000;

/// A longer backlog would delay a shutdown by more than a few seconds. The next startup rebuilds the table instead.
const CLOSING_KEYS_MAX: usize = 20_000;

/// New large values are queued for writing once they reach this total size, without waiting for the records that
/// reference them.
const SPILL_BYTES: usize = 1 << 20;

/// The capacity of the table writer's queue. Queued large values are in memory twice, because readers need them until
/// they are written.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// The content of the table at startup.
pub(super) enum TableContent {
    Empty,
    /// The table has records but no head, because an update was interrupted.
    Unfinished,
    Corrupt,
    /// The table has a state that matches its signed statement.
    Proven(Box<VerifiedState>),
}

struct SignedHead {
    head: ChainHead,
    signed: Bytes,
}

/// Reads a whole table, entry by entry.
pub(super) struct TableLoader<'a> {
    values: &'a Arc<Values>,
    head: Option<SignedHead>,
    loading: StateLoader,
    records: u64,
    /// Large values that a record references and that have not been read yet.
    referenced: BTreeMap<Hash, (Key, u32)>,
    unreferenced: Vec<Hash>,
}

impl<'a> TableLoader<'a> {
    /// Creates a loader that registers the table's large values in `values`.
    pub(super) fn new(values: &'a Arc<Values>) -> Self {
        let loading = Propagated::empty_with(values.clone()).load();
        Self { values, head: None, loading, records: 0, referenced: BTreeMap::new(), unreferenced: Vec::new() }
    }

    /// Loads the next entry. Entries arrive in key order, so a large value follows the record that references it.
    pub(super) fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), TableError> {
        match key.split_first() {
            Some((0, [])) => {
                let decoded = head::decode("table head", Bytes::copy_from_slice(value));
                let (head, signed) = decoded.map_err(|fault| corrupt(fault.to_string()))?;
                self.head = Some(SignedHead { head, signed });
            }
            Some((&RECORD, key)) => {
                self.records += 1;
                self.load_record(Key::from_bytes(key), value)?;
            }
            Some((&LARGE_VALUE_KEY, leaf)) => {
                let leaf = leaf
                    .try_into()
                    .map(Hash::from_bytes)
                    .map_err(|_| corrupt("a value whose key is not a hash".into()))?;
                match self.referenced.remove(&leaf) {
                    Some((key, len)) if value.len() == len as usize && record_hash(&key, value) == leaf => {}
                    Some(_) => return Err(corrupt("a large value does not match its hash".into())),
                    None => self.unreferenced.push(leaf),
                }
            }
            _ => return Err(corrupt("a key of an unknown kind".into())),
        }
        Ok(())
    }

    fn load_record(&mut self, key: Key, value: &[u8]) -> Result<(), TableError> {
        let unknown = || corrupt("a record of an unknown kind".into());
        match value.split_first() {
            Some((&INLINE, bytes)) => self.loading.put_bytes(key, bytes),
            Some((&LARGE, rest)) => {
                let (leaf, len) = rest.split_first_chunk::<32>().ok_or_else(unknown)?;
                let leaf = Hash::from_bytes(*leaf);
                let len = u32::from_le_bytes(len.try_into().map_err(|_| unknown())?);
                self.referenced.insert(leaf, (key.clone(), len));
                self.loading.put(Content::from_large(key, self.values.adopt(leaf, len)));
            }
            _ => return Err(unknown()),
        }
        Ok(())
    }

    /// Checks the table against its signed statement, after its last entry was visited.
    pub(super) fn verify_content(self, trust: &Trust) -> Result<TableContent, FeedError> {
        if self.head.is_some() && !self.referenced.is_empty() {
            let source = corrupt(format!("{} large values are missing", self.referenced.len()));
            return Err(FeedError::Table { operation: "was read at startup", source });
        }

        for leaf in self.unreferenced {
            self.values.add_unreferenced(leaf);
        }
        Ok(match self.head {
            Some(SignedHead { head, signed }) => {
                TableContent::Proven(Box::new(verify_state(self.loading.finish(head), trust, &signed)?))
            }
            None if self.records == 0 => TableContent::Empty,
            None => TableContent::Unfinished,
        })
    }
}

fn corrupt(detail: String) -> TableError {
    TableError::Corrupt { operation: "load", detail }
}

/// The table and its background writer.
pub(super) struct TableBehind {
    /// `None` if the table has failed and could not be replaced.
    writer: Option<WriteBehind>,
    values: Arc<Values>,
    drive: Drive,
    backlog: Backlog,
    /// The number of the last batch.
    last_batch: u64,
    /// The number of the batch that ends the last rewrite of this table.
    last_rewrite_batch: u64,
    /// Whether a table has failed while it held large values that are still in use. These values are unreadable until
    /// the follower is reopened and reloads them from the snapshot file and the log.
    lost: bool,
}

impl TableBehind {
    pub(super) fn new(table: Option<Box<dyn Table>>, values: Arc<Values>, drive: Drive) -> Self {
        let mut this = Self {
            writer: None,
            values,
            drive,
            backlog: Backlog::default(),
            last_batch: 0,
            last_rewrite_batch: 0,
            lost: false,
        };
        let reader = table.and_then(|table| this.start_writer(table));
        this.values.attach(reader);
        this
    }

    /// Queues the changes that have led to `held`. If the table has failed, it is rebuilt.
    pub(super) fn push(&mut self, sets: &[Arc<ChangeSet>], held: &VerifiedState, tables: &mut dyn Tables) {
        for change in sets.iter().flat_map(|set| &set.changes) {
            self.backlog.insert(change.key.clone());
        }

        if !(self.put_values() && self.put_backlog(held, BACKLOG_KEYS_MAX) && self.remove_values()) {
            self.rebuild(held, tables);
        }
    }

    /// Continues with the work that is left while nothing changes. After a failure, the next change rebuilds the table.
    pub(super) fn catch_up(&mut self, held: &VerifiedState) {
        if !self.backlog.is_empty() {
            self.put_backlog(held, BACKLOG_KEYS_MAX);
        }
        self.remove_values();
    }

    /// Brings the table up to date if that is quick, and closes it.
    pub(super) fn finish(&mut self, held: &VerifiedState) {
        if (1..=CLOSING_KEYS_MAX).contains(&self.backlog.len()) {
            self.put_backlog(held, 0);
        }
        self.close();
    }

    /// Queues the backlog and then the head. It waits for room only while more than `keys_max` keys remain.
    fn put_backlog(&mut self, held: &VerifiedState, keys_max: usize) -> bool {
        while self.backlog.len() > keys_max || self.has_room() {
            let (writes, bytes) = collect_writes(&self.backlog.take(BATCH_RECORDS_MAX), &held.state);
            if !self.enqueue_with_head(writes, bytes, held) {
                return false;
            }
            if self.backlog.is_empty() {
                break;
            }
        }
        true
    }

    /// Half of the queue is left to large values, which cannot wait in the backlog.
    fn has_room(&self) -> bool {
        self.writer.as_ref().is_none_or(|writer| writer.free_bytes() >= QUEUE_BYTES_MAX / 2)
    }

    /// Queues new large values for writing if many have accumulated, so that they do not fill the memory. The records
    /// that reference them are written later, or never if verification fails.
    pub(super) fn spill_values(&mut self) {
        if self.values.fresh_bytes() >= SPILL_BYTES {
            // Ignore a failure here: the next batch of records then fails too, and rebuilds the table.
            self.put_values();
        }
    }

    /// Removes unused large values.
    fn remove_values(&mut self) -> bool {
        let Some(mut batch) = self.values.take_unreferenced() else { return true };
        if !self.backlog.is_empty() {
            // Outdated records in the table may still reference these values.
            batch.delete(HEAD_KEY);
        }
        self.enqueue(batch)
    }

    /// Whether no table could be opened.
    pub(super) const fn is_gone(&self) -> bool {
        self.writer.is_none()
    }

    /// Whether large values that are still in use were lost with a table.
    pub(super) const fn has_lost(&self) -> bool {
        self.lost
    }

    /// Changes the table from the state `before` to the state `held`.
    pub(super) fn replace(&mut self, before: &Propagated, held: &VerifiedState, tables: &mut dyn Tables) {
        if !self.rewrite(before, held) {
            self.rebuild(held, tables);
        }
    }

    /// Sets the table aside and fills a new one.
    fn rebuild(&mut self, held: &VerifiedState, tables: &mut dyn Tables) {
        if self.writer.is_none() {
            // There is no table, because an earlier attempt to replace it failed. The next startup tries again.
            return;
        }

        tracing::error!(
            position = %held.state.position(),
            "the table is damaged or unwritable; moving it aside and rebuilding it"
        );
        metrics::counter!("cinnabar_feed_table_rebuilds_total").increment(1);

        self.lost = !self.reset(|| tables.reset());
        if !self.lost && !self.rewrite(&held.state.emptied(), held) {
            self.close();
        }
    }

    /// Closes the table and opens an empty one, if possible. Returns false if the old one had the only copy of
    /// large values that are still in use.
    pub(super) fn reset(&mut self, open_empty: impl FnOnce() -> Result<Box<dyn Table>, TableError>) -> bool {
        self.close();
        self.backlog = Backlog::default();
        let table = open_empty().inspect_err(|error| {
            tracing::error!(
                error = error as &dyn std::error::Error,
                "cannot open a table; using only the log and snapshot files"
            );
        });

        let reader = table.ok().and_then(|table| self.start_writer(table));
        self.values.reset(reader)
    }

    /// Flushes the queue and drops the table.
    fn close(&mut self) {
        self.values.mark_closed();
        if let Some(writer) = self.writer.take()
            && let Err(error) = writer.close()
        {
            tracing::warn!(error = &error as &dyn std::error::Error, "the table was closed with an error");
        }
    }

    /// Returns a reader of the table, or none if its writer cannot start.
    fn start_writer(&mut self, table: Box<dyn Table>) -> Option<Arc<dyn TableRead>> {
        let reader = table.reader();
        let options = WriteBehindOptions {
            queue_bytes_max: QUEUE_BYTES_MAX,
            merge_bytes_max: QUEUE_BYTES_MAX / 2,
            ..Default::default()
        };
        let writer = WriteBehind::start(table, options, self.drive)
            .inspect_err(|error| {
                tracing::error!(error = error as &dyn std::error::Error, "cannot start the table writer")
            })
            .ok()?;

        let values = Arc::downgrade(&self.values);
        writer.on_written(move |number| {
            if let Some(values) = values.upgrade() {
                values.release_written(number);
            }
        });

        self.writer = Some(writer);
        self.last_rewrite_batch = 0;
        Some(reader)
    }

    /// Queues new large values. Without a table, they stay in memory.
    fn put_values(&mut self) -> bool {
        while self.writer.is_some()
            && let Some(batch) = self.values.take_fresh(self.last_batch + 1)
        {
            if !self.enqueue(batch) {
                return false;
            }
        }
        true
    }

    fn enqueue(&mut self, batch: TableBatch) -> bool {
        self.enqueue_writes(Writes { batch, shared: Vec::new() }, 0)
    }

    /// Adds the head if this batch completes the table, and otherwise removes it.
    fn enqueue_with_head(&mut self, mut writes: Writes, bytes: usize, held: &VerifiedState) -> bool {
        if self.backlog.is_empty() {
            put_head(&mut writes.batch, held);
        } else {
            writes.batch.delete(HEAD_KEY);
        }
        self.enqueue_writes(writes, bytes)
    }

    /// Queues a batch, and charges `bytes` of queue space for the records that are not encoded yet.
    fn enqueue_writes(&mut self, Writes { batch, shared }: Writes, bytes: usize) -> bool {
        self.last_batch += 1;
        let Some(writer) = &self.writer else { return true };

        let records = shared.len();
        let encode = move |batch: &mut TableBatch| {
            for content in shared {
                batch.put(record_key(content.key()), encode_content(&content));
            }
        };
        let deferred = Deferred { records, bytes, encode: Box::new(encode) };

        let queued = block_on(writer.push_with(self.last_batch, batch, Some(deferred)));
        queued
            .inspect_err(|error| tracing::error!(error = error as &dyn std::error::Error, "the table rejected a batch"))
            .is_ok()
    }

    /// Writes the differences between two states to the table. Writing in key order lets sled fill its pages one after
    /// another, without rereading any.
    fn rewrite(&mut self, before: &Propagated, held: &VerifiedState) -> bool {
        // Wait for the previous rewrite. Each queued rewrite keeps a whole state in memory, which the queue's size
        // limit does not account for.
        if let Some(writer) = &self.writer {
            block_on(writer.wait_for(self.last_rewrite_batch));
        }
        if !self.put_values() {
            return false;
        }

        let old = before.bucket_hashes();
        let new = held.state.bucket_hashes();
        let may_differ = |content: &Content| old[usize::from(content.bucket())] != new[usize::from(content.bucket())];
        let removed = before.records().filter(|&(key, content)| may_differ(content) && held.state.get(key).is_none());
        let changed =
            held.state.records().filter(|&(key, content)| may_differ(content) && before.get(key) != Some(content));

        let mut writes = Writes::default();
        writes.batch.delete(HEAD_KEY);
        for (key, content) in
            removed.map(|(key, _)| (key, None)).chain(changed.map(|(key, content)| (key, Some(content))))
        {
            writes.add(key, content);
            if writes.len() >= BATCH_RECORDS_MAX && !self.enqueue_writes(std::mem::take(&mut writes), 0) {
                return false;
            }
        }

        let is_queued = self.enqueue_with_head(writes, 0, held);
        self.last_rewrite_batch = self.last_batch;
        is_queued && self.remove_values()
    }
}

/// The writes of one batch. They all come from one state, so their order does not matter.
#[derive(Default)]
struct Writes {
    batch: TableBatch,
    /// Records that the writer's thread will encode. Records with large values are encoded immediately instead, because
    /// a queued handle would delay the value's removal.
    shared: Vec<Content>,
}

impl Writes {
    fn add(&mut self, key: &Key, content: Option<&Content>) {
        match content {
            Some(content) if content.large().is_none() => self.shared.push(content.clone()),
            Some(content) => self.batch.put(record_key(key), encode_content(content)),
            None => self.batch.delete(record_key(key)),
        }
    }

    fn len(&self) -> usize {
        self.batch.writes.len() + self.shared.len()
    }
}

/// Returns the writes for the changed `keys`, and the queue space that they take. Their content counts, because the
/// queue keeps it in memory even after it was replaced.
fn collect_writes(keys: &[Key], state: &Propagated) -> (Writes, usize) {
    let mut writes = Writes::default();
    let mut bytes = 0;
    for key in keys {
        let content = state.get(key);
        writes.add(key, content);
        bytes += WAITING_RECORD_BYTES + content.and_then(Content::inline).map_or(0, <[u8]>::len);
    }
    (writes, bytes)
}

impl Drop for TableBehind {
    fn drop(&mut self) {
        // The writer's thread still flushes the queue and then drops the table, as after `close`.
        self.values.mark_closed();
    }
}

fn record_key(key: &Key) -> Vec<u8> {
    [&[RECORD], key.as_bytes()].concat()
}

fn encode_content(content: &Content) -> Vec<u8> {
    match content.large() {
        None => [&[INLINE], content.inline().unwrap_or_default()].concat(),
        Some(large) => [&[LARGE][..], large.leaf().as_bytes(), &large.len().to_le_bytes()].concat(),
    }
}

fn put_head(batch: &mut TableBatch, held: &VerifiedState) {
    if let Some(signed) = &held.signed {
        batch.put(HEAD_KEY, head::encode(&held.state.head(), [&signed.encode()[..]]).to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_values_count_towards_write_queue_limit() {
        let [written, deleted] = [1, 2].map(|number| Key::from_bytes([9, number]));
        let state = Propagated::from_records(ChainHead::default(), [(written.clone(), vec![0; 2000].into())]);

        let (writes, bytes) = collect_writes(&[written, deleted], &state);
        assert_eq!((writes.len(), bytes), (2, 2 * WAITING_RECORD_BYTES + 2000));
    }
}
