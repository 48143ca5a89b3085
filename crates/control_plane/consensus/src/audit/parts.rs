//! Stores the audit log as a series of parts. Each part is a segment log in its own directory, and only the newest part
//! is open.
//!
//! A part is named `from-SEQUENCE-TIME`. SEQUENCE (20 digits) is the sequence number of its first entry, which has
//! index 0 in the part's log. TIME (16 hex digits) is the log time at which the part was started. No entry of an
//! earlier part is newer than that, so the names alone show which parts have expired. A new part is started when the
//! open one is full or old, and after a gap in the sequence.
//!
//! The file `cut` describes the last removed entry and the node that signed for the removal. It is a text file of
//! `name value` lines (format, sequence, hash, index, time, node, signature, end), without `node` and `signature` if
//! there is no signer. It is replaced atomically, and is durable before the part is removed. An interrupted removal is
//! completed at the next startup.

mod corrupt;

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures::FutureExt;
use seams::{Disk, OpenMode};
use state::{AuditEntry, EncodedAuditEntry};
use storage::{Drive, LogError, LogOptions, LogReader, LogWriter, completion};
use types::{Hash, LogIndex, NodeId, UnixMillis, from_hex, to_hex};

use super::{AuditCut, AuditOptions, CutSignature, CutSigner};

/// The number of parts into which the audit log's size and age limits are divided. Retention removes whole parts.
const PARTS: u32 = 16;
/// The lower bound for a part's target size, enough for a few hundred entries.
const PART_BYTES_MIN: u64 = 32 << 10;
/// The upper bound for a part's target size. Startup reads a part of this size in a tenth of a second.
const PART_BYTES_MAX: u64 = 16 << 20;
/// How many bytes of entries go into one append.
const APPEND_BYTES_MAX: usize = 4 << 20;
/// The name of the file that describes the last entry removed by retention.
const CUT_FILE: &str = "cut";

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let file = path.to_owned();
    move |source| LogError::Io { operation, file, source }
}

#[derive(Clone, Debug)]
struct ClosedPart {
    name: String,
    from: u64,
    /// The log time at which the next part was started. No entry of this part is newer.
    end: UnixMillis,
    bytes: u64,
}

/// The part that is being written.
struct OpenPart {
    name: String,
    from: u64,
    started: UnixMillis,
    /// The log time of the part's last entry.
    last: UnixMillis,
    writer: LogWriter,
    reader: LogReader,
    /// The approximate size of the part's entries on disk.
    bytes: u64,
}

impl OpenPart {
    fn next(&self) -> u64 {
        self.from + self.reader.next_index()
    }

    /// Writes and syncs the records. The log writer's API is async, but here it does its I/O on the calling thread and
    /// has no other user, so its futures complete on the first poll.
    fn append(&self, sequence: u64, records: Vec<Bytes>) -> Result<(), LogError> {
        let (done, durable) = completion();
        let expect_ready = |done: Option<Result<(), Arc<LogError>>>| {
            done.unwrap_or_else(|| Err(Arc::new(LogError::Closed))).map_err(into_owned_error)
        };

        expect_ready(self.writer.append(sequence - self.from, records, done).now_or_never())?;
        expect_ready(durable.now_or_never())
    }
}

pub(super) struct Parts {
    disk: Arc<dyn Disk>,
    options: AuditOptions,
    signer: Option<Arc<dyn CutSigner>>,
    closed: VecDeque<ClosedPart>,
    open: Option<OpenPart>,
    cut: Option<AuditCut>,
    /// Where the gaps that corruption has left can begin.
    pub(super) corrupt: Vec<RangeInclusive<u64>>,
    /// The first sequence numbers of the closed parts that this process has rebuilt.
    rebuilt: BTreeSet<u64>,
    /// The sequence after the last stored entry, or 0 if nothing was ever stored.
    next: u64,
    /// Readers of closed parts by first sequence number, most recently used last. Cached because opening a part reads
    /// all of it.
    cached_readers: VecDeque<(u64, LogReader)>,
}

/// A part that is being read. It stays readable even if it is removed meanwhile.
pub(super) struct PartReader {
    /// The sequence number of the part's first entry.
    pub(super) from: u64,
    /// An exclusive upper bound on the sequence numbers in the part.
    pub(super) end: u64,
    pub(super) reader: LogReader,
}

/// The maximum number of cached readers of closed parts. Each reader takes about 2 MiB.
const CACHED_READERS_MAX: usize = 4;

/// How many bytes a segment log adds to each entry.
const RECORD_OVERHEAD: u64 = 17;

fn part_bytes(options: &AuditOptions) -> u64 {
    (options.bytes_max / u64::from(PARTS)).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
}

/// Returns the options for the log of a part. Its segments have an eighth of the part's size, so that little is
/// preallocated ahead. It has no cache, because nobody reads a part while it is written.
fn log_options(options: &AuditOptions, dir: PathBuf) -> LogOptions {
    let segment_bytes = (part_bytes(options) / 8).max(4 << 10);
    LogOptions {
        name: "audit",
        segment_bytes,
        cache_bytes_max: 0,
        queue_bytes_max: 4 * APPEND_BYTES_MAX,
        ..LogOptions::new(dir)
    }
}

fn part_name(from: u64, started: UnixMillis) -> String {
    format!("from-{from:020}-{:016x}", started.get())
}

fn parse_name(name: &str) -> Option<(u64, UnixMillis)> {
    let (from, started) = name.strip_prefix("from-")?.split_once('-')?;
    Some((from.parse().ok()?, UnixMillis::new(u64::from_str_radix(started, 16).ok()?)))
}

impl Parts {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        options: AuditOptions,
        signer: Option<Arc<dyn CutSigner>>,
    ) -> Result<Self, LogError> {
        let dir = options.dir.clone();
        disk.create_dir_all(&dir).map_err(io_error("create", &dir))?;
        let names = disk.list(&dir).map_err(io_error("list", &dir))?;

        let mut parts = Self {
            disk,
            options,
            signer,
            closed: VecDeque::new(),
            open: None,
            cut: None,
            corrupt: names.iter().filter_map(|name| corrupt::parse_corrupt_name(name)).collect(),
            rebuilt: BTreeSet::new(),
            next: 0,
            cached_readers: VecDeque::new(),
        };
        let mut found: VecDeque<(String, u64, UnixMillis)> = names
            .iter()
            .filter_map(|name| parse_name(name).map(|(from, started)| (name.clone(), from, started)))
            .collect();

        if names.iter().any(|name| name == CUT_FILE) {
            // The previous process may have crashed before syncing this file's directory entry. It must be durable
            // before parts are removed below.
            parts.disk.sync_dir(&dir).map_err(io_error("sync", &dir))?;
            match read_cut(&*parts.disk, &dir.join(CUT_FILE)) {
                Err(cause @ LogError::Corrupt { .. }) => {
                    parts.set_cut_aside(found.front().map_or(0, |(_, from, _)| *from), &cause)?;
                }
                read => parts.cut = Some(read?),
            }
        }
        let cut = parts.cut;
        parts.next = cut.map_or(0, |cut| cut.sequence + 1);

        // Delete any part that is already recorded as removed. A crash during removal can leave one behind.
        while let Some((name, ..)) = found.pop_front_if(|(_, from, _)| cut.is_some_and(|cut| *from <= cut.sequence)) {
            parts.remove(&name)?;
        }

        // Reopen the newest part. All others stay closed.
        while let Some((name, from, started)) = found.pop_front() {
            match found.front() {
                Some((_, _, end)) => {
                    let bytes = parts.measure_part(&name)?;
                    parts.closed.push_back(ClosedPart { name, from, end: *end, bytes });
                }
                None => match parts.open_part(name.clone(), from, started) {
                    Err(cause @ LogError::Corrupt { .. }) => {
                        parts.next = from;
                        parts.rebuild_part(&name, &cause)?;
                        // Only an open part tells the next start where the log ends.
                        if parts.open.is_none() {
                            parts.open = Some(parts.open_part(name, from, started)?);
                        }
                    }
                    opened => parts.open = Some(opened?),
                },
            }
        }

        parts.next = parts.open.as_ref().map_or(parts.next, OpenPart::next);
        parts.update_metrics();
        Ok(parts)
    }

    fn open_part(&self, name: String, from: u64, started: UnixMillis) -> Result<OpenPart, LogError> {
        let options = log_options(&self.options, self.options.dir.join(&name));
        let (writer, reader) = LogWriter::open(self.disk.clone(), options, Drive::Inline)?;
        if let Some(cut) = writer.torn_end() {
            tracing::warn!(
                file = %cut.file.display(),
                bytes = cut.bytes,
                "truncated an incomplete write at the end of the audit log; rewriting its entries"
            );
        }

        let bytes = self.measure_part(&name)?;
        let newest = match reader.next_index().checked_sub(1) {
            Some(index) => reader.read(index..index + 1, 1).map_err(into_owned_error)?.pop(),
            None => None,
        };
        let last = match newest {
            Some((_, stored)) => self.decode(&name, &stored)?.time,
            None => started,
        };

        Ok(OpenPart { name, from, started, last, writer, reader, bytes })
    }

    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    pub(super) const fn cut(&self) -> Option<AuditCut> {
        self.cut
    }

    pub(super) fn bytes(&self) -> u64 {
        self.closed.iter().map(|part| part.bytes).sum::<u64>() + self.open.as_ref().map_or(0, |open| open.bytes)
    }

    /// Returns the log time at which the oldest part expires. The part that is still being written can expire too.
    pub(super) fn next_expiry(&self) -> Option<UnixMillis> {
        let oldest = self.closed.front().map(|part| part.end).or(self.open.as_ref().map(|open| open.last));
        Some(oldest?.plus(self.options.age_max?))
    }

    /// Stores entries durably, with one write for each run of consecutive sequence numbers.
    pub(super) fn store(&mut self, mut entries: VecDeque<EncodedAuditEntry>) -> Result<(), LogError> {
        while let Some(first) = entries.front() {
            let sequence = first.sequence;
            let time = first.time;

            let mut records = Vec::new();
            let mut bytes = 0;
            let mut expected = sequence;
            let mut last = time;
            while bytes < APPEND_BYTES_MAX
                && let Some(entry) = entries.pop_front_if(|entry| entry.sequence == expected)
            {
                bytes += entry.bytes.len() + RECORD_OVERHEAD as usize;
                records.push(entry.bytes);
                expected += 1;
                last = entry.time;
            }

            self.append(sequence, time, records, bytes as u64)?;
            if let Some(open) = &mut self.open {
                open.last = last;
            }
        }
        Ok(())
    }

    fn append(&mut self, sequence: u64, time: UnixMillis, records: Vec<Bytes>, bytes: u64) -> Result<(), LogError> {
        let full = part_bytes(&self.options);
        let options = &self.options;
        let fits =
            |open: &OpenPart| open.next() == sequence && open.bytes < full && !options.is_old(open.started, time);
        if !self.open.as_ref().is_some_and(fits) {
            self.close_part(time)?;
            self.open = Some(self.open_part(part_name(sequence, time), sequence, time)?);
        }

        if let Some(open) = &mut self.open {
            self.next = sequence + records.len() as u64;
            open.append(sequence, records)?;
            open.bytes += bytes.next_multiple_of(512);
        }
        Ok(())
    }

    /// Closes the open part, if any. `end` is the log time at which its successor starts.
    fn close_part(&mut self, end: UnixMillis) -> Result<(), LogError> {
        let Some(open) = self.open.take() else { return Ok(()) };
        open.writer.close().map_err(into_owned_error)?;

        // Remove preallocated segments.
        let dir = self.options.dir.join(&open.name);
        for name in self.disk.list(&dir).map_err(io_error("list", &dir))? {
            if name.ends_with(".new") {
                let spare = dir.join(name);
                self.disk.remove_file(&spare).map_err(io_error("remove", &spare))?;
            }
        }

        let bytes = self.measure_part(&open.name)?;
        self.closed.push_back(ClosedPart { name: open.name, from: open.from, end, bytes });
        Ok(())
    }

    /// Removes the oldest closed parts until size and age are within their limits.
    pub(super) fn enforce_retention(&mut self, now: UnixMillis) -> Result<(), LogError> {
        let age_max = self.options.age_max;
        if let Some(last) = self.open.as_ref().map(|open| open.last)
            && age_max.is_some_and(|age| last.plus(age) <= now)
        {
            // The open part has expired without receiving new entries. Close it, because only closed parts are removed.
            self.close_part(last)?;
        }

        while let Some(oldest) = self.closed.front().cloned() {
            let bound = if age_max.is_some_and(|age| oldest.end.plus(age) <= now) {
                "age"
            } else if self.bytes() > self.options.bytes_max {
                "size"
            } else {
                break;
            };

            // Record the removal durably before deleting the part, so that the remaining hash chain stays verifiable.
            let cut = self.build_cut(&oldest);
            let cut = self.signer.as_deref().map_or(cut, |signer| cut.signed(signer));
            write_cut(&*self.disk, &self.options.dir, &cut)?;
            self.cut = Some(cut);

            self.closed.pop_front();
            self.cached_readers.retain(|(from, _)| *from != oldest.from);
            self.remove(&oldest.name)?;
            self.remove_corrupt_before(cut.sequence + 1)?;

            metrics::counter!("cinnabar_audit_parts_cut_total", "bound" => bound).increment(1);
            tracing::info!(
                sequence = cut.sequence,
                hash = %cut.hash,
                bytes = oldest.bytes,
                bound,
                "audit log retention limit reached; removed the oldest segment"
            );
        }

        self.update_metrics();
        Ok(())
    }

    fn update_metrics(&self) {
        metrics::gauge!("cinnabar_audit_bytes").set(self.bytes() as f64);
    }

    /// Describes the last entry of a part that is about to be removed.
    fn build_cut(&self, part: &ClosedPart) -> AuditCut {
        match self.read_last(part) {
            Ok(Some(entry)) => entry,
            found => {
                let cause =
                    found.err().map_or_else(|| "it contains no entries".to_owned(), |error| types::with_causes(&error));
                tracing::error!(
                    part = part.name,
                    cause,
                    "removing a corrupt old audit log segment; cannot record the hash of its last entry"
                );

                // The unreadable entry's hash is still stored in the next entry, or as the newest audit hash in the
                // state.
                let next = self
                    .closed
                    .get(1)
                    .map(|next| next.from)
                    .or(self.open.as_ref().map(|open| open.from))
                    .unwrap_or(self.next);
                AuditCut {
                    sequence: next - 1,
                    hash: Hash::ZERO,
                    index: LogIndex::default(),
                    time: part.end,
                    signature: None,
                }
            }
        }
    }

    fn read_last(&self, part: &ClosedPart) -> Result<Option<AuditCut>, LogError> {
        let reader = self.open_reader(part)?;
        let next = reader.next_index();
        let last = reader.read(next.saturating_sub(1)..next, 1).map_err(into_owned_error)?.pop();
        let Some((at, stored)) = last else { return Ok(None) };

        let entry = self.decode(&part.name, &stored)?;
        let hash = AuditEntry::hash_of(&stored);
        let index = entry.index;
        let time = entry.time;
        Ok(Some(AuditCut { sequence: part.from + at, hash, index, time, signature: None }))
    }

    pub(super) fn decode(&self, part: &str, stored: &[u8]) -> Result<AuditEntry, LogError> {
        AuditEntry::decode(stored).map_err(|error| LogError::Corrupt {
            file: self.options.dir.join(part),
            offset: 0,
            detail: error.to_string(),
        })
    }

    fn open_reader(&self, part: &ClosedPart) -> Result<LogReader, LogError> {
        let options = log_options(&self.options, self.options.dir.join(&part.name));
        LogWriter::open(self.disk.clone(), options, Drive::Inline).map(|(_, reader)| reader)
    }

    /// Returns the sequence of the first entry that is stored or was lost to corruption, or else of the next one.
    pub(super) fn first(&self) -> u64 {
        let stored = self.closed.front().map(|part| part.from).or(self.open.as_ref().map(|open| open.from));
        let retained_from = self.cut.map_or(0, |cut| cut.sequence + 1);
        self.corrupt.iter().map(|range| retained_from.max(*range.start())).fold(stored.unwrap_or(self.next), u64::min)
    }

    /// Returns the first part with an entry of this sequence or a later one.
    pub(super) fn part_from(&mut self, sequence: u64) -> Result<Option<PartReader>, LogError> {
        let open = self.open.as_ref().map(|open| open.from).unwrap_or(self.next);
        let ends: Vec<u64> =
            self.closed.iter().skip(1).map(|part| part.from).chain([open]).take(self.closed.len()).collect();
        match ends.iter().position(|end| *end > sequence) {
            Some(index) => self.closed_part(index, ends[index], |parts| parts.part_from(sequence)),
            None => Ok(self.current_part().filter(|part| part.end > sequence)),
        }
    }

    /// Returns the last part that begins before this sequence.
    pub(super) fn part_before(&mut self, sequence: u64) -> Result<Option<PartReader>, LogError> {
        if self.open.as_ref().is_some_and(|open| open.from < sequence) {
            return Ok(self.current_part());
        }
        match self.closed.iter().rposition(|part| part.from < sequence) {
            Some(index) => self.closed_part(index, u64::MAX, |parts| parts.part_before(sequence)),
            None => Ok(None),
        }
    }

    /// Returns the last part that was started before `time`.
    pub(super) fn part_started_before(&mut self, time: UnixMillis) -> Result<Option<PartReader>, LogError> {
        if self.open.as_ref().is_some_and(|open| open.started < time) {
            return Ok(self.current_part());
        }

        let started = |part: &ClosedPart| parse_name(&part.name).is_some_and(|(_, started)| started < time);
        match self.closed.iter().rposition(started) {
            Some(index) => self.closed_part(index, u64::MAX, |parts| parts.part_started_before(time)),
            None => Ok(None),
        }
    }

    fn current_part(&self) -> Option<PartReader> {
        self.open.as_ref().map(|open| PartReader { from: open.from, end: open.next(), reader: open.reader.clone() })
    }

    /// If the part is corrupt, this rebuilds it and calls `search_again`.
    fn closed_part(
        &mut self,
        index: usize,
        end: u64,
        search_again: impl FnOnce(&mut Self) -> Result<Option<PartReader>, LogError>,
    ) -> Result<Option<PartReader>, LogError> {
        let Some(part) = self.closed.get(index) else { return Ok(None) };
        let from = part.from;

        let cached = self.cached_readers.iter().position(|(first, _)| *first == from);
        let reader = match cached.and_then(|at| self.cached_readers.remove(at)) {
            Some((_, reader)) => reader,
            None => match self.open_reader(part) {
                // Rebuild a part only once, in case the disk corrupts whatever is written.
                Err(cause @ LogError::Corrupt { .. }) if self.rebuilt.insert(from) => {
                    self.rebuild_closed_part(index, &cause)?;
                    return search_again(self);
                }
                opened => opened?,
            },
        };

        self.cached_readers.push_back((from, reader.clone()));
        if self.cached_readers.len() > CACHED_READERS_MAX {
            self.cached_readers.pop_front();
        }
        Ok(Some(PartReader { from, end, reader }))
    }

    fn measure_part(&self, name: &str) -> Result<u64, LogError> {
        let dir = self.options.dir.join(name);
        let names = self.disk.list(&dir).map_err(io_error("list", &dir))?;
        let len = |name: String| {
            let file = dir.join(name);
            self.disk.open(&file, OpenMode::Read).and_then(|opened| opened.len()).map_err(io_error("measure", &file))
        };
        names.into_iter().map(len).sum()
    }

    fn remove(&self, name: &str) -> Result<(), LogError> {
        let dir = self.options.dir.join(name);
        for file in self.disk.list(&dir).map_err(io_error("list", &dir))? {
            let file = dir.join(file);
            self.disk.remove_file(&file).map_err(io_error("remove", &file))?;
        }

        self.disk.remove_dir(&dir).map_err(io_error("remove", &dir))?;
        self.disk.sync_dir(&self.options.dir).map_err(io_error("sync", &self.options.dir))
    }

    pub(super) fn close(&mut self) -> Result<(), Arc<LogError>> {
        self.open.as_ref().map_or(Ok(()), |open| open.writer.close())
    }
}

impl AuditOptions {
    /// Whether a part that began at `started` is old enough to be closed, which takes a sixteenth of `age_max`.
    fn is_old(&self, started: UnixMillis, now: UnixMillis) -> bool {
        self.age_max.is_some_and(|age| now.since(started) >= age / PARTS)
    }
}

/// Unwraps the `Arc`, or wraps it in `LogError::Stopped` if the log still holds a reference.
fn into_owned_error(error: Arc<LogError>) -> LogError {
    Arc::try_unwrap(error).unwrap_or_else(LogError::Stopped)
}

fn read_cut(disk: &dyn Disk, path: &Path) -> Result<AuditCut, LogError> {
    const BYTES_MAX: u64 = 4096;

    let file = disk.open(path, OpenMode::Read).map_err(io_error("open", path))?;
    let length = file.len().map_err(io_error("measure", path))?.min(BYTES_MAX);
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0).map_err(io_error("read", path))?;

    parse_cut(&String::from_utf8_lossy(&bytes)).ok_or_else(|| LogError::Corrupt {
        file: path.to_owned(),
        offset: 0,
        detail: "the file is corrupt or was written by a newer version of Cinnabar".into(),
    })
}

fn parse_cut(text: &str) -> Option<AuditCut> {
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let number = |name: &str| field(name).and_then(|text| text.parse::<u64>().ok());
    if number("format")? != 1 || !text.ends_with("end\n") {
        return None;
    }

    Some(AuditCut {
        sequence: number("sequence")?,
        hash: field("hash")?.parse().ok()?,
        index: LogIndex::new(number("index")?),
        time: UnixMillis::new(number("time")?),
        signature: match field("signature") {
            None => None,
            Some(text) => Some(CutSignature { node: NodeId::new(number("node")?), signature: from_hex(text)? }),
        },
    })
}

fn write_cut(disk: &dyn Disk, dir: &Path, cut: &AuditCut) -> Result<(), LogError> {
    let path = dir.join(CUT_FILE);
    let AuditCut { sequence, hash, index, time, signature } = cut;
    let signed = signature.map_or_else(String::new, |CutSignature { node, signature }| {
        format!("node {node}\nsignature {}\n", to_hex(&signature))
    });
    let text = format!("format 1\nsequence {sequence}\nhash {hash}\nindex {index}\ntime {}\n{signed}end\n", time.get());
    disk.replace(&path, text.as_bytes()).map_err(io_error("write", &path))
}
