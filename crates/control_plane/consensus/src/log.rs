//! Implements openraft's log storage on the segment log.
//!
//! Every write goes through the single writer of the segment log, in order: votes, entries, truncations, purge marks
//! and committed hints. An append returns when its entries can be read, and calls back when they are durable. The store
//! groups the writes that share a sync.
//!
//! **Invariants**
//! 1. A vote is durable before [`RaftLogStorage::save_vote`] returns.
//! 2. Nothing above the newest durable snapshot file is purged. The entries after the previous file are kept too, so
//!    that startup can tolerate the loss of either file ([`SnapshotCoverage`]).
//! 3. The committed hint costs no write of its own. It becomes durable with the next group of entries.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, stream};
use openraft::{LogState, OptionalSend, RaftLogReader, storage::RaftLogStorage};
use parking_lot::Mutex;
use seams::mutation::{self, Mutation};
use storage::{LogError, LogReader, LogWriter, Slot, completion};
use types::debug_invariant;

use crate::{
    Runtime, format,
    integrity::marker::MarkerFile,
    machine::Shared,
    offload::Offload,
    raft::{Entry, IoFlushed, LogId, Types, Vote, log_id},
};

/// How many bytes of entries are read at a time, for applying.
const READ_BYTES_MAX: usize = 2 << 20;
/// The maximum bytes of entries in one append request, unless a single entry is larger. This also bounds what a retry
/// resends.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The maximum bytes in one append to the segment log. openraft passes all pending entries in a single call, so they
/// may need to be split.
const APPEND_BYTES_MAX: usize = 16 << 20;

/// Tracks which entries the durable snapshot files cover. `None` in openraft's test suite, which has no files.
#[derive(Clone, Default)]
pub(crate) struct SnapshotCoverage(Option<Arc<Mutex<Coverage>>>);

#[derive(Default)]
struct Coverage {
    newest: Option<LogId>,
    /// The last log entry that the second-newest snapshot file covers.
    previous: Option<LogId>,
}

impl SnapshotCoverage {
    /// Starts with no known files.
    pub(crate) fn new() -> Self {
        Self(Some(Arc::default()))
    }

    /// Records that a file covering the entries up to `id` is durable.
    pub(crate) fn raise(&self, id: LogId) {
        if let Some(coverage) = &self.0 {
            let mut coverage = coverage.lock();
            if coverage.newest < Some(id) {
                coverage.previous = coverage.newest.replace(id);
            }
        }
    }

    /// Lets the log be purged up to the newest snapshot file, and returns that file's last entry.
    pub(crate) fn rely_on_newest(&self) -> Option<LogId> {
        let mut coverage = self.0.as_ref()?.lock();
        coverage.previous = coverage.newest;
        coverage.newest
    }

    /// Returns how far the log can safely be purged when openraft requests a purge up to `upto`. `next` is the index of
    /// the next entry to be appended. Returns `None` if nothing can be purged yet.
    fn purgeable(&self, upto: LogId, next: u64) -> io::Result<Option<LogId>> {
        let Some(coverage) = &self.0 else { return Ok(Some(upto)) };
        let coverage = coverage.lock();
        debug_invariant!(coverage.previous <= coverage.newest, "the snapshot files are out of order");
        if coverage.newest < Some(upto) {
            let detail = format!("cannot purge the log up to entry {}: no durable snapshot file covers it", upto.index);
            return Err(io::Error::other(detail));
        }

        // If the log ends at or before `upto`, purge all of it: a received snapshot has replaced it, and its entries
        // may never have been committed. Otherwise keep the entries after the previous snapshot file.
        if upto.index + 1 >= next { Ok(Some(upto)) } else { Ok(coverage.previous.map(|previous| previous.min(upto))) }
    }
}

/// The Raft log. Clones share it.
pub(crate) struct RaftLog<R> {
    writer: LogWriter,
    reader: LogReader,
    snapshots: SnapshotCoverage,
    marker: Arc<MarkerFile>,
    core: Arc<Shared>,
    offload: Offload<R>,
}

impl<R> Clone for RaftLog<R> {
    fn clone(&self) -> Self {
        Self {
            writer: self.writer.clone(),
            reader: self.reader.clone(),
            snapshots: self.snapshots.clone(),
            marker: self.marker.clone(),
            core: self.core.clone(),
            offload: self.offload,
        }
    }
}

fn to_io_error(error: Arc<LogError>) -> io::Error {
    io::Error::other(error)
}

fn is_unreadable(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Arc<LogError>>());
    cause.is_some_and(|cause| matches!(**cause, LogError::Corrupt { .. } | LogError::Io { operation: "read", .. }))
}

fn malformed(error: format::FormatError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Splits records into appends of bounded size.
pub(crate) fn split_into_appends(records: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for record in records {
        if bytes + record.len() > APPEND_BYTES_MAX && bytes > 0 {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += record.len();
        if let Some(part) = parts.last_mut() {
            part.push(record);
        }
    }
    parts
}

impl<R: Runtime> RaftLog<R> {
    pub(crate) fn new(
        writer: LogWriter,
        reader: LogReader,
        snapshots: SnapshotCoverage,
        marker: Arc<MarkerFile>,
        core: Arc<Shared>,
        offload: Offload<R>,
    ) -> Self {
        Self { writer, reader, snapshots, marker, core, offload }
    }

    /// Returns `None` if the log does not hold the entry.
    pub(crate) async fn checksum_entry(&self, index: u64) -> io::Result<Option<u32>> {
        let records = self.read_records(index, index + 1, READ_BYTES_MAX).await?;
        Ok(records.first().map(|(index, record)| storage::log::entry_crc(*index, record)))
    }

    /// See [`Engine::read_commands`](crate::Engine::read_commands).
    pub(crate) async fn read_commands(
        &self,
        mut range: std::ops::Range<u64>,
        mut bytes_left: usize,
    ) -> Option<Vec<(types::LogIndex, Bytes)>> {
        let mut commands = Vec::new();
        while !range.is_empty() {
            let entries = self.read(range.start, range.end, READ_BYTES_MAX).await.ok()?;
            if entries.first()?.log_id.index != range.start {
                return None;
            }
            range.start += entries.len() as u64;

            for entry in entries {
                if let openraft::EntryPayload::Normal(proposal) = entry.payload {
                    bytes_left = bytes_left.checked_sub(proposal.0.len())?;
                    commands.push((types::LogIndex::new(entry.log_id.index), proposal.0));
                }
            }
        }
        Some(commands)
    }

    /// Returns the last purged entry.
    pub(crate) fn purged(&self) -> io::Result<Option<LogId>> {
        let note = self.reader.purge_note();
        if note.is_empty() { Ok(None) } else { format::decode_log_id(note).map(Some).map_err(malformed) }
    }

    /// Returns the last entry, or the last purged one if the log is empty.
    pub(crate) async fn last(&self) -> io::Result<Option<LogId>> {
        let next = self.reader.next_index();
        match next.checked_sub(1) {
            Some(last) if next > self.reader.first_index() => {
                Ok(self.read(last, next, READ_BYTES_MAX).await?.pop().map(|entry| entry.log_id))
            }
            _ => self.purged(),
        }
    }

    /// Returns the index below which all entries are durable, in the log or in a snapshot file.
    pub(crate) fn durable_end(&self) -> u64 {
        let in_file = self.snapshots.0.as_ref().and_then(|coverage| coverage.lock().newest);
        self.reader.durable_index().max(in_file.map_or(0, |last| last.index + 1))
    }

    fn is_pristine(&self) -> bool {
        self.reader.next_index() == self.reader.first_index() && self.reader.purge_note().is_empty()
    }

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        self.reader.slot(Slot::Vote).map(format::decode_vote).transpose().map_err(malformed)
    }

    /// Reads the entries in `start..end`, stopping at `bytes_max`. If the entry at `start` exists, it is returned
    /// whatever its size.
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let records = self.read_records(start, end, bytes_max).await?;
        records.into_iter().map(|(index, record)| format::decode_entry(index, record).map_err(malformed)).collect()
    }

    async fn read_records(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<(u64, Bytes)>> {
        if start >= end {
            return Ok(Vec::new());
        }
        if let Some(records) = self.reader.read_cached(start..end, bytes_max).map_err(to_io_error)? {
            return Ok(records);
        }

        let reader = self.reader.clone();
        self.offload.run(move || reader.read(start..end, bytes_max).map_err(to_io_error)).await
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        (start.max(self.reader.first_index()), end.min(self.reader.next_index()))
    }
}

/// The state of a stream over the entries `next..end`.
struct EntryCursor<R> {
    log: RaftLog<R>,
    next: u64,
    end: u64,
    buffered: std::vec::IntoIter<Entry>,
}

impl<R: Runtime> EntryCursor<R> {
    /// Returns the next entry, refilling the buffer from the log if necessary.
    async fn advance(mut self) -> io::Result<Option<(Entry, Self)>> {
        if self.buffered.len() == 0 && self.next < self.end {
            self.buffered = self.log.read(self.next, self.end, READ_BYTES_MAX).await?.into_iter();
        }

        let Some(entry) = self.buffered.next() else { return Ok(None) };
        self.next = entry.log_id.index + 1;
        Ok(Some((entry, self)))
    }
}

impl<R: Runtime> RaftLogReader<Types<R>> for RaftLog<R> {
    async fn try_get_log_entries<B: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: B,
    ) -> io::Result<Vec<Entry>> {
        let (mut next, end) = self.bounds(&range);
        let mut entries = Vec::new();
        while next < end {
            let read = self.read(next, end, READ_BYTES_MAX).await?;
            let Some(last) = read.last() else { break };
            next = last.log_id.index + 1;
            entries.extend(read);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.vote()
    }

    /// Reads as many entries as fit into one append request.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (start, end) = self.bounds(&(start..end));
        match self.read(start, end, REQUEST_BYTES_MAX).await {
            // Do not return this error, which would stop the leader. The unreadable entries are already applied, so the
            // leader can send a snapshot instead.
            Err(error) if is_unreadable(&error) && start <= self.core.visible.lock().applied_index().get() => {
                self.core.scrub.failed_reads.lock().insert(start);
                self.core.scrub.request_pass();
                Ok(Vec::new())
            }
            read => read,
        }
    }

    /// Reads the entries to apply in bounded pieces. openraft still collects each newly committed range in memory
    /// before applying it.
    async fn entries_stream<B: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: B,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        let (start, end) = self.bounds(&range);
        let cursor = EntryCursor { log: self.clone(), next: start, end, buffered: Vec::new().into_iter() };
        stream::try_unfold(cursor, EntryCursor::<R>::advance)
    }
}

impl<R: Runtime> RaftLogStorage<Types<R>> for RaftLog<R> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types<R>>> {
        Ok(LogState { last_purged_log_id: self.purged()?, last_log_id: self.last().await? })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if mutation::is_on(Mutation::VoteForgotten) {
            return Ok(());
        }

        let _timed = self.core.vitals.disk.start();
        let (done, durable) = completion();
        self.writer.write_slot(Slot::Vote, format::encode_vote(vote), done).await.map_err(to_io_error)?;
        durable.await.map_err(to_io_error)?;

        // Create the marker file, which records that this node has a log. From now on, an empty log counts as data
        // loss. Doing so here is early enough, because a node always stores a vote before it acknowledges an entry.
        let marker = self.marker.clone();
        self.offload.run(move || marker.create_if_missing()).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let bytes = committed.as_ref().map(format::encode_log_id).unwrap_or_default();
        // The stored commit index is only a hint for startup, so do not wait for the sync. The next append reports any
        // failure of the log.
        self.writer.write_slot(Slot::Committed, bytes, Box::new(|_| ())).await.map_err(to_io_error)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let hint = match self.reader.slot(Slot::Committed) {
            Some(bytes) if !bytes.is_empty() => format::decode_log_id(bytes).map_err(malformed)?,
            _ => return Ok(None),
        };

        // After a crash, the stored commit index can lie beyond the end of the local log: a quorum committed entries
        // that this node had not yet synced. Every local entry is then committed, so return the last one.
        let last = self.last().await?;
        Ok(if last.is_none_or(|last| last.index < hint.index) { last } else { Some(hint) })
    }

    /// Returns once the entries are readable, and invokes `callback` once they are durable.
    async fn append<I>(&mut self, entries: I, callback: IoFlushed<R>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Encode the entries.
        let mut first = None;
        let records: Vec<Bytes> = entries
            .into_iter()
            .map(|entry| {
                first.get_or_insert(entry.log_id.index);
                format::encode_entry(&entry)
            })
            .collect();
        let Some(mut first) = first else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        metrics::counter!("cinnabar_consensus_entries_appended_total").increment(records.len() as u64);

        if first > self.reader.next_index() && self.is_pristine() {
            // Only openraft's own test suite begins a log above index 0. Treat the entries before it as purged.
            let before = format::encode_log_id(&log_id(0, first - 1));
            self.writer.purge_before(first, before, Box::new(|_| ())).await.map_err(to_io_error)?;
        }

        // Queue all parts but the last without a callback. The log becomes durable in order and stops at the first
        // failure, so the last part's callback covers them.
        let timed = self.core.vitals.disk.start();
        let mut parts = split_into_appends(records);
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            let count = part.len() as u64;
            self.writer.append(first, part, Box::new(|_| ())).await.map_err(to_io_error)?;
            first += count;
        }

        if mutation::is_on(Mutation::AppendAcknowledgedEarly) {
            self.writer.append(first, last, Box::new(|_| ())).await.map_err(to_io_error)?;
            callback.io_completed(Ok(()));
            return Ok(());
        }

        // Acknowledge the entries only after the last part is synced.
        let done = move |durable: Result<(), Arc<LogError>>| {
            drop(timed);
            callback.io_completed(durable.map_err(to_io_error));
        };
        self.writer.append(first, last, Box::new(done)).await.map_err(to_io_error)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(self.reader.first_index(), |id| id.index + 1).min(self.reader.next_index());
        let _timed = self.core.vitals.disk.start();
        let (done, durable) = completion();
        self.writer.truncate_from(from, done).await.map_err(to_io_error)?;
        durable.await.map_err(to_io_error)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let upto = if mutation::is_on(Mutation::PurgedEarly) { self.last().await?.unwrap_or(upto) } else { upto };
        let purgeable = self.snapshots.purgeable(upto, self.reader.next_index());
        let purgeable = if mutation::is_on(Mutation::PurgedEarly) { Some(upto) } else { purgeable? };
        let Some(upto) = purgeable else { return Ok(()) };

        let done = Box::new(move |durable: Result<(), Arc<LogError>>| {
            if let Err(error) = durable {
                tracing::warn!(index = upto.index, %error, "the log was not purged");
            }
        });
        self.writer.purge_before(upto.index + 1, format::encode_log_id(&upto), done).await.map_err(to_io_error)
    }
}
