//! Stores the audit log on disk as a row of parts. Each part is a segment log in a directory of its own, and only the
//! newest part is open.
//!
//! A part is called `from-SEQUENCE-TIME`. SEQUENCE has 20 digits, and is that of the part's first entry, which has
//! index 0 in the part's log. TIME has 16 hex digits, and is the log time at which the part was begun. No entry of an
//! earlier part is later than that. So the names alone tell which parts to cut. A part that is full or old is closed,
//! and another one is begun. The same happens after a gap, when the next entry does not continue the sequence.
//!
//! The file `cut` describes the last entry that was removed, and who says so. It is a text with lines of the form
//! `name value` (format, sequence, hash, index, time, node, signature, end). The lines `node` and `signature` are
//! missing if nobody signs. The file is replaced as a whole, and is durable before the part is removed. If the removal
//! of a part is interrupted, the next start completes it.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures::FutureExt;
use seams::{Disk, OpenMode};
use state::AuditEntry;
use storage::{Drive, LogError, LogOptions, LogReader, LogWriter, completion};
use types::{Hash, LogIndex, NodeId, UnixMillis, from_hex, to_hex};

use super::{AuditCut, AuditOptions, CutSignature, CutSigner};

/// How many parts the bounds are divided into. One part is cut at a time.
const PARTS: u32 = 16;
/// The smallest and the largest size of a part. The smallest holds a few hundred entries. A start reads the largest in
/// a tenth of a second.
const PART_BYTES: (u64, u64) = (32 << 10, 16 << 20);
/// How many bytes of entries go into one append.
const APPEND_BYTES_MAX: usize = 4 << 20;
/// The name of the file that describes the last cut.
const CUT: &str = "cut";

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let file = path.to_owned();
    move |source| LogError::Io { operation, file, source }
}

/// A part that is closed.
#[derive(Clone, Debug)]
struct ClosedPart {
    name: String,
    from: u64,
    /// The log time at which the next part was begun. No entry of this part is later.
    end: UnixMillis,
    bytes: u64,
}

/// The part that is being written.
struct OpenPart {
    name: String,
    from: u64,
    begun: UnixMillis,
    /// The log time of its last entry.
    last: UnixMillis,
    writer: LogWriter,
    reader: LogReader,
    /// The approximate size of its entries, as a segment log stores them.
    bytes: u64,
}

impl OpenPart {
    fn next(&self) -> u64 {
        self.from + self.reader.next_index()
    }

    /// Writes and syncs the records. Nobody else uses the queue, so there is room in it, and the call itself does the
    /// disk's work.
    fn append(&self, sequence: u64, records: Vec<Bytes>) -> Result<(), LogError> {
        let (done, durable) = completion();
        let at_once = |done: Option<Result<(), Arc<LogError>>>| {
            done.unwrap_or_else(|| Err(Arc::new(LogError::Closed))).map_err(unshared)
        };
        at_once(self.writer.append(sequence - self.from, records, done).now_or_never())?;
        at_once(durable.now_or_never())
    }
}

pub(super) struct Parts {
    disk: Arc<dyn Disk>,
    options: AuditOptions,
    signer: Option<Arc<dyn CutSigner>>,
    closed: VecDeque<ClosedPart>,
    open: Option<OpenPart>,
    cut: Option<AuditCut>,
    /// The sequence after the last stored entry, or 0 if nothing was ever stored.
    next: u64,
    /// Readers of closed parts, each with the part's first sequence, the last used at the end. They are kept because
    /// opening a part means reading all of it.
    lent: VecDeque<(u64, LogReader)>,
}

/// A part that is being read. It stays readable even if it is removed meanwhile.
pub(super) struct LentPart {
    /// The sequence of its first entry.
    pub(super) from: u64,
    /// No entry of the part has this sequence or a later one.
    pub(super) end: u64,
    pub(super) reader: LogReader,
}

/// How many readers of closed parts are kept. Each takes some 2 MiB.
const LENT_MAX: usize = 4;

/// How many bytes a segment log adds to each entry.
const RECORD_OVERHEAD: u64 = 17;

fn part_bytes(options: &AuditOptions) -> u64 {
    (options.bytes_max / u64::from(PARTS)).clamp(PART_BYTES.0, PART_BYTES.1)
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

fn name_of(from: u64, begun: UnixMillis) -> String {
    format!("from-{from:020}-{:016x}", begun.get())
}

fn parse_name(name: &str) -> Option<(u64, UnixMillis)> {
    let (from, begun) = name.strip_prefix("from-")?.split_once('-')?;
    Some((from.parse().ok()?, UnixMillis::new(u64::from_str_radix(begun, 16).ok()?)))
}

impl Parts {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        options: AuditOptions,
        signer: Option<Arc<dyn CutSigner>>,
    ) -> Result<Self, LogError> {
        let dir = options.dir.clone();
        disk.create_dir_all(&dir).map_err(failed("create", &dir))?;
        let names = disk.list(&dir).map_err(failed("list", &dir))?;
        let cut = match names.iter().any(|name| name == CUT) {
            true => {
                // A process may have died before it synced the name of this file, and parts are removed below because
                // of it.
                disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
                Some(read_cut(&*disk, &dir.join(CUT))?)
            }
            false => None,
        };
        let mut parts = Self {
            disk,
            options,
            signer,
            closed: VecDeque::new(),
            open: None,
            cut,
            next: cut.map_or(0, |cut| cut.sequence + 1),
            lent: VecDeque::new(),
        };
        let mut found: VecDeque<(String, u64, UnixMillis)> =
            names.into_iter().filter_map(|name| parse_name(&name).map(|(from, begun)| (name, from, begun))).collect();
        while let Some((name, ..)) = found.pop_front_if(|(_, from, _)| cut.is_some_and(|cut| *from <= cut.sequence)) {
            parts.remove(&name)?;
        }
        while let Some((name, from, begun)) = found.pop_front() {
            match found.front() {
                Some((_, _, end)) => {
                    let bytes = parts.bytes_of(&name)?;
                    parts.closed.push_back(ClosedPart { name, from, end: *end, bytes });
                }
                None => parts.open = Some(parts.open_part(name, from, begun)?),
            }
        }
        parts.next = parts.open.as_ref().map_or(parts.next, OpenPart::next);
        parts.report();
        Ok(parts)
    }

    fn open_part(&self, name: String, from: u64, begun: UnixMillis) -> Result<OpenPart, LogError> {
        let options = log_options(&self.options, self.options.dir.join(&name));
        let (writer, reader) = LogWriter::open(self.disk.clone(), options, Drive::Inline)?;
        if let Some(cut) = writer.torn_end() {
            tracing::warn!(
                file = %cut.file.display(),
                bytes = cut.bytes,
                "truncated an incomplete write at the end of the audit log; rewriting its entries"
            );
        }
        let bytes = self.bytes_of(&name)?;
        let newest =
            reader.next_index().checked_sub(1).map(|at| reader.read(at..at + 1, 1)).transpose().map_err(unshared)?;
        let newest = newest.unwrap_or_default().pop().map(|(_, stored)| self.decode(&name, &stored)).transpose()?;
        let last = newest.map_or(begun, |entry| entry.time);
        Ok(OpenPart { name, from, begun, last, writer, reader, bytes })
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

    /// Returns the log time at which something becomes too old: the oldest closed part, or else the open part, which is
    /// closed then.
    pub(super) fn too_old_at(&self) -> Option<UnixMillis> {
        let oldest = self.closed.front().map(|part| part.end).or(self.open.as_ref().map(|open| open.last));
        Some(oldest?.plus(self.options.age_max?))
    }

    /// Stores entries durably. Each run without gaps goes in one write to the part that it belongs to.
    pub(super) fn store(&mut self, mut entries: VecDeque<AuditEntry>) -> Result<(), LogError> {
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
                let record = entry.encode();
                bytes += record.len() + RECORD_OVERHEAD as usize;
                records.push(record);
                (expected, last) = (expected + 1, entry.time);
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
        let fits = |open: &OpenPart| open.next() == sequence && open.bytes < full && !options.is_old(open.begun, time);
        if !self.open.as_ref().is_some_and(fits) {
            self.close_part(time)?;
            self.open = Some(self.open_part(name_of(sequence, time), sequence, time)?);
        }
        if let Some(open) = &mut self.open {
            self.next = sequence + records.len() as u64;
            open.append(sequence, records)?;
            open.bytes += bytes.next_multiple_of(512);
        }
        Ok(())
    }

    /// Closes the part that is being written, if there is one. `end` is the time of what comes after it.
    fn close_part(&mut self, end: UnixMillis) -> Result<(), LogError> {
        let Some(open) = self.open.take() else { return Ok(()) };
        open.writer.close().map_err(unshared)?;
        let dir = self.options.dir.join(&open.name);
        for name in self.disk.list(&dir).map_err(failed("list", &dir))? {
            if name.ends_with(".new") {
                let spare = dir.join(name);
                self.disk.remove_file(&spare).map_err(failed("remove", &spare))?;
            }
        }
        let bytes = self.bytes_of(&open.name)?;
        self.closed.push_back(ClosedPart { name: open.name, from: open.from, end, bytes });
        Ok(())
    }

    /// Removes the oldest parts until size and age are within the bounds. The part that is being written stays.
    pub(super) fn keep_bounds(&mut self, now: UnixMillis) -> Result<(), LogError> {
        let age_max = self.options.age_max;
        let idle =
            self.open.as_ref().map(|open| open.last).filter(|last| age_max.is_some_and(|age| last.plus(age) <= now));
        if let Some(last) = idle {
            // Nothing has come for long, so nothing else has closed this part.
            self.close_part(last)?;
        }
        while let Some(oldest) = self.closed.front().cloned() {
            let bound = match age_max.is_some_and(|age| oldest.end.plus(age) <= now) {
                true => "age",
                false if self.bytes() > self.options.bytes_max => "size",
                false => break,
            };
            let cut = self.last_of(&oldest);
            let cut = self.signer.as_deref().map_or(cut, |signer| cut.signed(signer));
            write_cut(&*self.disk, &self.options.dir, &cut)?;
            self.cut = Some(cut);
            self.closed.pop_front();
            self.lent.retain(|(from, _)| *from != oldest.from);
            self.remove(&oldest.name)?;
            metrics::counter!("cinnabar_audit_parts_cut_total", "bound" => bound).increment(1);
            tracing::info!(
                sequence = cut.sequence,
                hash = %cut.hash,
                bytes = oldest.bytes,
                bound,
                "audit log retention limit reached; removed the oldest segment"
            );
        }
        self.report();
        Ok(())
    }

    fn report(&self) {
        metrics::gauge!("cinnabar_audit_bytes").set(self.bytes() as f64);
    }

    /// Describes the last entry of a part that is about to be removed.
    fn last_of(&self, part: &ClosedPart) -> AuditCut {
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
                // The hash is not lost: the entry that follows, or the head in the state, still names it.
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
        let reader = self.reader_of(part)?;
        let next = reader.next_index();
        let last = reader.read(next.saturating_sub(1)..next, 1).map_err(unshared)?.pop();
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

    fn reader_of(&self, part: &ClosedPart) -> Result<LogReader, LogError> {
        let options = log_options(&self.options, self.options.dir.join(&part.name));
        LogWriter::open(self.disk.clone(), options, Drive::Inline).map(|(_, reader)| reader)
    }

    /// Returns the sequence of the first stored entry, or of the next one if none is stored.
    pub(super) fn first(&self) -> u64 {
        self.closed.front().map(|part| part.from).or(self.open.as_ref().map(|open| open.from)).unwrap_or(self.next)
    }

    /// Returns the first part with an entry of this sequence or a later one.
    pub(super) fn lend_part_from(&mut self, sequence: u64) -> Result<Option<LentPart>, LogError> {
        let open = self.open.as_ref().map(|open| open.from).unwrap_or(self.next);
        let ends: Vec<u64> =
            self.closed.iter().skip(1).map(|part| part.from).chain([open]).take(self.closed.len()).collect();
        match ends.iter().position(|end| *end > sequence) {
            Some(place) => self.lend(place, ends[place]),
            None => Ok(self.lend_open().filter(|lent| lent.end > sequence)),
        }
    }

    /// Returns the last part that begins before this sequence.
    pub(super) fn lend_part_before(&mut self, sequence: u64) -> Result<Option<LentPart>, LogError> {
        if self.open.as_ref().is_some_and(|open| open.from < sequence) {
            return Ok(self.lend_open());
        }
        match self.closed.iter().rposition(|part| part.from < sequence) {
            Some(place) => self.lend(place, u64::MAX),
            None => Ok(None),
        }
    }

    /// Returns the last part that was begun before `time`.
    pub(super) fn begun_before(&mut self, time: UnixMillis) -> Result<Option<LentPart>, LogError> {
        if self.open.as_ref().is_some_and(|open| open.begun < time) {
            return Ok(self.lend_open());
        }
        let begun = |part: &ClosedPart| parse_name(&part.name).is_some_and(|(_, begun)| begun < time);
        match self.closed.iter().rposition(begun) {
            Some(place) => self.lend(place, u64::MAX),
            None => Ok(None),
        }
    }

    fn lend_open(&self) -> Option<LentPart> {
        self.open.as_ref().map(|open| LentPart { from: open.from, end: open.next(), reader: open.reader.clone() })
    }

    fn lend(&mut self, place: usize, end: u64) -> Result<Option<LentPart>, LogError> {
        let Some(part) = self.closed.get(place) else { return Ok(None) };
        let from = part.from;
        let reader = match self.lent.iter().position(|(lent, _)| *lent == from).and_then(|at| self.lent.remove(at)) {
            Some((_, reader)) => reader,
            None => self.reader_of(part)?,
        };
        self.lent.push_back((from, reader.clone()));
        if self.lent.len() > LENT_MAX {
            self.lent.pop_front();
        }
        Ok(Some(LentPart { from, end, reader }))
    }

    fn bytes_of(&self, name: &str) -> Result<u64, LogError> {
        let dir = self.options.dir.join(name);
        let names = self.disk.list(&dir).map_err(failed("list", &dir))?;
        let len = |name: String| {
            let file = dir.join(name);
            self.disk.open(&file, OpenMode::Read).and_then(|opened| opened.len()).map_err(failed("measure", &file))
        };
        names.into_iter().map(len).sum()
    }

    fn remove(&self, name: &str) -> Result<(), LogError> {
        let dir = self.options.dir.join(name);
        for file in self.disk.list(&dir).map_err(failed("list", &dir))? {
            let file = dir.join(file);
            self.disk.remove_file(&file).map_err(failed("remove", &file))?;
        }
        self.disk.remove_dir(&dir).map_err(failed("remove", &dir))?;
        self.disk.sync_dir(&self.options.dir).map_err(failed("sync", &self.options.dir))
    }

    pub(super) fn close(&mut self) -> Result<(), Arc<LogError>> {
        self.open.as_ref().map_or(Ok(()), |open| open.writer.close())
    }
}

impl AuditOptions {
    /// Tells whether a part that was begun at `begun` covers as much time as one part should.
    fn is_old(&self, begun: UnixMillis, now: UnixMillis) -> bool {
        self.age_max.is_some_and(|age| now.since(begun) >= age / PARTS)
    }
}

/// Returns the error itself, or one that refers to it if the log has kept it.
fn unshared(error: Arc<LogError>) -> LogError {
    Arc::try_unwrap(error).unwrap_or_else(LogError::Stopped)
}

fn read_cut(disk: &dyn Disk, path: &Path) -> Result<AuditCut, LogError> {
    const BYTES_MAX: u64 = 4096;
    let file = disk.open(path, OpenMode::Read).map_err(failed("open", path))?;
    let length = file.len().map_err(failed("measure", path))?.min(BYTES_MAX);
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0).map_err(failed("read", path))?;
    let text = String::from_utf8_lossy(&bytes);
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let number = |name: &str| field(name).and_then(|text| text.parse().ok());
    let whole = || {
        (number("format")? == 1_u64 && text.ends_with("end\n")).then_some(())?;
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
    };
    whole().ok_or_else(|| LogError::Corrupt {
        file: path.to_owned(),
        offset: 0,
        detail: "the file is corrupt or was written by a newer version of Cinnabar".into(),
    })
}

fn write_cut(disk: &dyn Disk, dir: &Path, cut: &AuditCut) -> Result<(), LogError> {
    let path = dir.join(CUT);
    let AuditCut { sequence, hash, index, time, signature } = cut;
    let signed = signature.map_or_else(String::new, |CutSignature { node, signature }| {
        format!("node {node}\nsignature {}\n", to_hex(&signature))
    });
    let text = format!("format 1\nsequence {sequence}\nhash {hash}\nindex {index}\ntime {}\n{signed}end\n", time.get());
    disk.replace(&path, text.as_bytes()).map_err(failed("write", &path))
}
