//! Implements openraft's log storage on the segment log.
//!
//! Every write goes through the single writer of the segment log, in order: votes, entries, truncations, purge marks
//! and committed hints. An append returns when its entries can be read, and calls back when they are durable. The store
//! groups the writes that share a sync.
//!
//! **Invariants**
//! 1. A vote is durable before [`RaftLogStorage::save_vote`] returns.
//! 2. Nothing is purged above the newest durable snapshot file. The log is also kept from the end of the file before
//!    it, so that a start can do without either of the two files ([`SnapshotReach`]).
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

use crate::{
    Runtime, format,
    integrity::marker::MarkerFile,
    machine::Shared,
    offload::Offload,
    raft::{Entry, IoFlushed, LogId, Types, Vote, log_id},
};

/// How many bytes of entries are read at a time, for applying.
const READ_BYTES_MAX: usize = 2 << 20;
/// How many bytes of entries go into one append request, unless a single entry is larger. A retry sends no more than
/// this again.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// How many bytes go to the segment log in one append. openraft hands over everything that waits, which may be more
/// than the segment log takes.
const APPEND_BYTES_MAX: usize = 16 << 20;

/// Notes how far the durable snapshot files reach. It holds nothing in openraft's own test suite, which has no files.
#[derive(Clone, Default)]
pub(crate) struct SnapshotReach(Option<Arc<Mutex<Reach>>>);

#[derive(Default)]
struct Reach {
    newest: Option<LogId>,
    /// The last entry of the file before the newest one.
    before: Option<LogId>,
}

impl SnapshotReach {
    /// Creates it for a directory in which no file was found yet.
    pub(crate) fn new() -> Self {
        Self(Some(Arc::default()))
    }

    /// Notes that a file up to `id` is durable.
    pub(crate) fn raise(&self, id: LogId) {
        if let Some(reach) = &self.0 {
            let mut reach = reach.lock();
            if reach.newest < Some(id) {
                reach.before = reach.newest.replace(id);
            }
        }
    }

    /// Lets the log be purged up to the newest file, and returns that file's last entry.
    pub(crate) fn rely_on_newest(&self) -> Option<LogId> {
        let mut reach = self.0.as_ref()?.lock();
        reach.before = reach.newest;
        reach.newest
    }

    /// Returns how far the log may be purged, if openraft wants to purge it up to `upto` and the next entry will be
    /// `next`. Returns none if nothing may be purged yet.
    fn purgeable(&self, upto: LogId, next: u64) -> io::Result<Option<LogId>> {
        let Some(reach) = &self.0 else { return Ok(Some(upto)) };
        let reach = reach.lock();
        if reach.newest < Some(upto) {
            let detail = format!("cannot purge the log up to entry {}: no durable snapshot file covers it", upto.index);
            return Err(io::Error::other(detail));
        }
        // A log that ends at `upto` is no longer needed. This voter goes on from a state that came from elsewhere, and
        // the entries may never have been committed.
        if upto.index + 1 >= next { Ok(Some(upto)) } else { Ok(reach.before.map(|before| before.min(upto))) }
    }
}

/// The Raft log. Clones share it.
pub(crate) struct RaftLog<R> {
    writer: LogWriter,
    reader: LogReader,
    snapshots: SnapshotReach,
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

fn failed(error: Arc<LogError>) -> io::Error {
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
        snapshots: SnapshotReach,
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
        let in_file = self.snapshots.0.as_ref().and_then(|reach| reach.lock().newest);
        self.reader.durable_index().max(in_file.map_or(0, |last| last.index + 1))
    }

    fn holds_nothing(&self) -> bool {
        self.reader.next_index() == self.reader.first_index() && self.reader.purge_note().is_empty()
    }

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        self.reader.slot(Slot::Vote).map(format::decode_vote).transpose().map_err(malformed)
    }

    /// Reads entries from the start of the range, up to `bytes_max`. Returns at least one if the log holds the first.
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let records = self.read_records(start, end, bytes_max).await?;
        records.into_iter().map(|(index, record)| format::decode_entry(index, record).map_err(malformed)).collect()
    }

    async fn read_records(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<(u64, Bytes)>> {
        if start >= end {
            return Ok(Vec::new());
        }
        if let Some(records) = self.reader.read_cached(start..end, bytes_max).map_err(failed)? {
            return Ok(records);
        }

        let reader = self.reader.clone();
        self.offload.run(move || reader.read(start..end, bytes_max).map_err(failed)).await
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

    /// Reads once, up to the limit. The result goes into one append call.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (start, end) = self.bounds(&(start..end));
        match self.read(start, end, REQUEST_BYTES_MAX).await {
            // An error would stop the leader, although a snapshot can take the place of entries that it has applied.
            Err(error) if is_unreadable(&error) && start <= self.core.shown.lock().applied_index().get() => {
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
        let ahead = (self.clone(), start, end, Vec::new().into_iter());
        stream::try_unfold(
            ahead,
            |(log, mut next, end, mut entries): (Self, u64, u64, std::vec::IntoIter<Entry>)| async move {
                loop {
                    if let Some(entry) = entries.next() {
                        next = entry.log_id.index + 1;
                        return Ok(Some((entry, (log, next, end, entries))));
                    }
                    if next >= end {
                        return Ok(None);
                    }
                    entries = log.read(next, end, READ_BYTES_MAX).await?.into_iter();
                    if entries.len() == 0 {
                        return Ok(None);
                    }
                }
            },
        )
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
        self.writer.write_slot(Slot::Vote, format::encode_vote(vote), done).await.map_err(failed)?;
        durable.await.map_err(failed)?;

        // Every promise to another node begins with a vote. From here on, an empty log is a loss.
        let marker = self.marker.clone();
        self.offload.run(move || marker.create_if_missing()).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let bytes = committed.as_ref().map(format::encode_log_id).unwrap_or_default();
        // This is a hint, so nobody waits for it. If the log has failed, the next append says so.
        self.writer.write_slot(Slot::Committed, bytes, Box::new(|_| ())).await.map_err(failed)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let hint = match self.reader.slot(Slot::Committed) {
            Some(bytes) if !bytes.is_empty() => format::decode_log_id(bytes).map_err(malformed)?,
            _ => return Ok(None),
        };
        // The hint may have survived a crash that entries below it did not, because other voters had committed them.
        // The rest of the log was a prefix of the committed log when the hint was written, so all of it is committed.
        let last = self.last().await?;
        Ok(if last.is_none_or(|last| last.index < hint.index) { last } else { Some(hint) })
    }

    async fn append<I>(&mut self, entries: I, callback: IoFlushed<R>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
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
        if first > self.reader.next_index() && self.holds_nothing() {
            // Only openraft's own test suite begins a log above index 0. Treat the entries before it as purged.
            let before = format::encode_log_id(&log_id(0, first - 1));
            self.writer.purge_before(first, before, Box::new(|_| ())).await.map_err(failed)?;
        }
        let timed = self.core.vitals.disk.start();
        let mut parts = split_into_appends(records);
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            let count = part.len() as u64;
            // The callback of the last part speaks for all parts: the log becomes durable in order, and a failure stops
            // it.
            self.writer.append(first, part, Box::new(|_| ())).await.map_err(failed)?;
            first += count;
        }
        if mutation::is_on(Mutation::AppendAcknowledgedEarly) {
            self.writer.append(first, last, Box::new(|_| ())).await.map_err(failed)?;
            callback.io_completed(Ok(()));
            return Ok(());
        }
        let done = move |durable: Result<(), Arc<LogError>>| {
            drop(timed);
            callback.io_completed(durable.map_err(failed));
        };
        self.writer.append(first, last, Box::new(done)).await.map_err(failed)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(self.reader.first_index(), |id| id.index + 1).min(self.reader.next_index());
        let _timed = self.core.vitals.disk.start();
        let (done, durable) = completion();
        self.writer.truncate_from(from, done).await.map_err(failed)?;
        durable.await.map_err(failed)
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
        self.writer.purge_before(upto.index + 1, format::encode_log_id(&upto), done).await.map_err(failed)
    }
}
