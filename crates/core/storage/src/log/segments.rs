//! The synchronous core of the log. It turns a group of operations into one durable block.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use seams::{Disk, DiskFile, OpenMode};

use super::{
    LogError, Slot,
    format::{ALIGN, BlockBuilder, ENTRY_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader, block_len},
    marks::{HighWaterMark, MarkFile, SlotValue},
};

/// The log preallocates a segment in this many parts, if their size is within the bounds below.
const PARTS: u64 = 64;
const PART_BYTES_MIN: u64 = 64 << 10;
const PART_BYTES_MAX: u64 = 1 << 20;
/// Once a segment is half full, the next one grows by this many bytes for each that is appended. All nodes get there at
/// the same change, so zeroing it in one go would stall those that share a disk.
const SPARE_GROWTH: u64 = 3;

pub(super) enum Operation {
    /// Adds entries. `first` must be the next index of the log.
    Append { first: u64, entries: Vec<Bytes> },
    /// Removes the entries from this index on.
    Truncate { from: u64 },
    /// Removes the entries before an index, which may exceed the last one. The log stores the caller's `note` until the
    /// next purge.
    Purge { before: u64, note: Bytes },
    /// Replaces the value of a slot.
    Slot { slot: Slot, bytes: Bytes },
}

impl Operation {
    pub(super) const fn is_hint(&self) -> bool {
        matches!(self, Self::Slot { slot: Slot::Committed, .. })
    }

    /// An upper bound of the operation's size in a block.
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Append { entries, .. } => entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.len()).sum(),
            Self::Truncate { .. } => 9,
            Self::Purge { note, .. } => 11 + note.len(),
            Self::Slot { bytes, .. } => 12 + bytes.len(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub(super) segment: u64,
    /// The file offset of the entry's first byte.
    pub(super) offset: u32,
    pub(super) len: u32,
}

/// The log's index range, purge note and slots after all blocks so far. Each new segment starts with a copy.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    pub(super) first: u64,
    pub(super) next: u64,
    pub(super) note: Bytes,
    pub(super) slots: [SlotValue; 2],
}

#[derive(Clone)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) len: u64,
    /// The offset at which the segment's durable blocks end.
    pub(super) end: u64,
    /// The highest index of the entries in this segment.
    pub(super) last: Option<u64>,
}

/// The files of a log, open for writing. After an error the on-disk state is unknown, so the caller must drop it.
pub(super) struct SegmentLog {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) groups: metrics::Counter,
    pub(super) segment_bytes: u64,
    /// Oldest first. Only the last segment is written.
    pub(super) segments: VecDeque<Segment>,
    pub(super) offset: u64,
    pub(super) chain: u32,
    pub(super) marks: MarkFile,
    pub(super) summary: Summary,
    /// True if the newest commit index hint has not been written to a block yet.
    pub(super) hint_pending: bool,
    /// True if the next block must go into a new segment.
    pub(super) must_rotate: bool,
    /// The next segment, partly or fully preallocated.
    pub(super) spare: Option<Preallocated>,
    /// The number of the segment that was being written when preallocating its successor failed. Preallocation is not
    /// retried until the log moves to a new segment.
    pub(super) spare_failed: u64,
    pub(super) block: BlockBuilder,
}

impl Segment {
    pub(super) fn truncate(&mut self, from: u64) {
        let last_left = from.checked_sub(1);
        self.last = self.last.and_then(|last| last_left.map(|left| last.min(left)));
    }
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.seg")
}

pub(super) fn parse_segment_name(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(".seg")?, 16).ok()?;
    (number > 0 && segment_name(number) == name).then_some(number)
}

impl SegmentLog {
    /// Records durably that every block so far is complete. If the last block is corrupted later, recovery then reports
    /// an error instead of discarding it as an interrupted write.
    pub(super) fn finish(&mut self) -> Result<(), LogError> {
        if self.hint_pending {
            self.append_block(&[])?;
        }
        self.marks.write(&self.mark())?;
        self.marks.sync()
    }

    /// Makes a group of operations durable with one block, one write and one sync. Returns the location of each entry,
    /// in order.
    pub(super) fn commit(&mut self, operations: &[Operation]) -> Result<Vec<EntryLocation>, LogError> {
        for operation in operations {
            if let Operation::Slot { slot: Slot::Committed, bytes } = operation {
                self.set_slot(Slot::Committed, bytes);
                self.hint_pending = true;
            }
        }

        // A group that only updates the commit index hint needs no block, because the `marks` file stores the hint.
        let locations =
            if operations.iter().all(Operation::is_hint) { Vec::new() } else { self.append_block(operations)? };

        self.marks.write(&self.mark())?;
        let needs_marks_sync = |operation: &Operation| {
            matches!(operation, Operation::Slot { slot: Slot::Vote, .. } | Operation::Purge { .. })
        };
        if operations.iter().any(needs_marks_sync) {
            self.marks.sync()?;
        }

        self.unlink_purged()?;
        Ok(locations)
    }

    pub(super) fn append_block(&mut self, operations: &[Operation]) -> Result<Vec<EntryLocation>, LogError> {
        let hint_len = 12 + self.summary.slots[Slot::Committed as usize].bytes.len();
        let payload_len =
            hint_len as u64 + operations.iter().map(|operation| operation.encoded_len() as u64).sum::<u64>();
        self.block.clear();

        // The first block of a segment holds a copy of the log's index range, purge note and slots, so that older
        // segments can be removed.
        let carry_len =
            19 + self.summary.note.len() + self.summary.slots.iter().map(|slot| 12 + slot.bytes.len()).sum::<usize>();
        let room = |log: &Self| log.active().map_or(0, |segment| segment.len - log.offset);
        let is_full = block_len(payload_len + carry_len as u64) > room(self)
            && (block_len(payload_len) > room(self) || self.offset == SEGMENT_HEADER_BYTES);

        if self.must_rotate {
            self.replace_open_files()?;
        }
        if std::mem::take(&mut self.must_rotate) || is_full {
            self.start_segment(block_len(payload_len + carry_len as u64))?;
        }

        if self.offset == SEGMENT_HEADER_BYTES {
            self.push_carry();
        }
        let mut locations = Vec::new();
        for operation in operations {
            self.push(operation, &mut locations);
        }
        if self.hint_pending {
            let hint = &self.summary.slots[Slot::Committed as usize];
            self.block.put_slot(Slot::Committed, hint.sequence, &hint.bytes);
            self.hint_pending = false;
        }

        if !self.block.is_empty() {
            self.write_block()?;
        }
        Ok(locations)
    }

    /// Recreates the `marks` file and discards the preallocated segment, because both may have been deleted or
    /// corrupted along with the active segment.
    fn replace_open_files(&mut self) -> Result<(), LogError> {
        MarkFile::create(&*self.disk, &self.dir, &self.mark())?;
        (self.marks, _) = MarkFile::open(&*self.disk, &self.dir, true)?;

        self.spare = None;
        let next = self.active().map_or(0, |segment| segment.number) + 1;
        remove_if_present(&*self.disk, &self.dir.join(format!("{next:016x}.new")))
    }

    fn push_carry(&mut self) {
        self.block.put_carry(self.summary.next, self.summary.first, &self.summary.note);
        for slot in Slot::ALL {
            let value = &self.summary.slots[slot as usize];
            if value.sequence > 0 {
                self.block.put_slot(slot, value.sequence, &value.bytes);
            }
        }
    }

    fn push(&mut self, operation: &Operation, locations: &mut Vec<EntryLocation>) {
        match operation {
            Operation::Append { first, entries } => {
                for (index, entry) in (*first..).zip(entries) {
                    let at = self.block.put_entry(index, entry);
                    let segment = self.active().map_or(0, |segment| segment.number);
                    locations.push(EntryLocation {
                        segment,
                        offset: (self.offset + at) as u32,
                        len: entry.len() as u32,
                    });
                }
                self.summary.next = first + entries.len() as u64;
                if let Some(segment) = self.segments.back_mut()
                    && !entries.is_empty()
                {
                    segment.last = self.summary.next.checked_sub(1);
                }
            }
            Operation::Truncate { from } => {
                self.block.put_truncate(*from);
                self.summary.next = self.summary.next.min(*from);
                for segment in &mut self.segments {
                    segment.truncate(*from);
                }
            }
            Operation::Purge { before, note } => {
                self.block.put_purge(*before, note);
                self.summary.first = *before;
                self.summary.next = self.summary.next.max(*before);
                self.summary.note = note.clone();
            }
            Operation::Slot { slot: Slot::Vote, bytes } => {
                let sequence = self.set_slot(Slot::Vote, bytes);
                self.block.put_slot(Slot::Vote, sequence, bytes);
            }
            // `append_block` adds the commit index hint once, at the end of the block.
            Operation::Slot { slot: Slot::Committed, .. } => {}
        }
    }

    fn set_slot(&mut self, slot: Slot, bytes: &Bytes) -> u64 {
        let value = &mut self.summary.slots[slot as usize];
        value.sequence += 1;
        value.bytes = bytes.clone();
        value.sequence
    }

    fn write_block(&mut self) -> Result<(), LogError> {
        let Some(segment) = self.segments.back_mut() else { return Err(LogError::Closed) };
        let (bytes, chain) = self.block.finish(segment.number, self.offset, self.chain);
        segment.file.write_all_at(bytes, self.offset).map_err(LogError::io("write", &segment.path))?;
        segment.file.sync_data().map_err(LogError::io("sync", &segment.path))?;

        self.groups.increment(1);
        self.offset += bytes.len() as u64;
        segment.end = self.offset;
        self.chain = chain;
        Ok(())
    }

    fn mark(&self) -> HighWaterMark {
        let segment = self.active().map_or(0, |segment| segment.number);
        HighWaterMark { segment, offset: self.offset, chain: self.chain, slots: self.summary.slots.clone() }
    }

    fn active(&self) -> Option<&Segment> {
        self.segments.back()
    }

    /// Starts the next segment, with room for a block of `block` bytes.
    fn start_segment(&mut self, block: u64) -> Result<(), LogError> {
        let number = self.active().map_or(0, |segment| segment.number) + 1;
        let len = self.segment_bytes.max(SEGMENT_HEADER_BYTES + block).next_multiple_of(ALIGN);
        let temp_path = self.dir.join(format!("{number:016x}.new"));

        let mut preallocated = match self.spare.take() {
            Some(spare) if spare.len == len => spare,
            other => {
                if other.is_some() {
                    self.disk.remove_file(&temp_path).map_err(LogError::io("remove", &temp_path))?;
                }
                Preallocated::create(&*self.disk, &temp_path, len)?
            }
        };
        preallocated.fill(&temp_path, len)?;
        let file = preallocated.file;

        let (header, chain) = SegmentHeader { chain: self.chain, number, len }.encode();
        file.write_all_at(&header, 0).map_err(LogError::io("write", &temp_path))?;
        file.sync_data().map_err(LogError::io("sync", &temp_path))?;

        let path = self.dir.join(segment_name(number));
        self.disk.rename(&temp_path, &path).map_err(LogError::io("rename", &temp_path))?;
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;

        self.segments.push_back(Segment { number, path, file, len, end: SEGMENT_HEADER_BYTES, last: None });
        self.offset = SEGMENT_HEADER_BYTES;
        self.chain = chain;
        Ok(())
    }

    /// True if [`SegmentLog::prepare_spare`] has work to do.
    pub(super) fn wants_spare(&self) -> bool {
        let Some(active) = self.active().filter(|segment| segment.number != self.spare_failed) else { return false };
        let due = self.offset.saturating_sub(active.len / 2) * SPARE_GROWTH;
        self.spare.as_ref().map_or(due > 0, |spare| spare.filled < due.min(spare.len))
    }

    /// Preallocates a part of the next segment early, so that no write has to wait for a whole segment to be zeroed. If
    /// this fails, for example on a full disk, the log continues until it needs the segment.
    pub(super) fn prepare_spare(&mut self) {
        let Some(active) = self.active().map(|segment| segment.number) else { return };
        let path = self.dir.join(format!("{:016x}.new", active + 1));
        let len = self.segment_bytes.next_multiple_of(ALIGN);

        let begun = self.spare.take().map_or_else(|| Preallocated::create(&*self.disk, &path, len), Ok);
        let part = (len / PARTS).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
        let filled = begun.and_then(|mut spare| spare.fill(&path, spare.filled + part).map(|()| spare));
        match filled {
            Ok(spare) => self.spare = Some(spare),
            Err(error) => {
                self.spare_failed = active;
                let _ = self.disk.remove_file(&path);
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot preallocate the next log segment");
            }
        }
    }

    /// Removes the oldest segments whose entries have all been durably purged.
    pub(super) fn unlink_purged(&mut self) -> Result<(), LogError> {
        let mut removed = false;
        while self.segments.len() > 1
            && let Some(oldest) = self.segments.front()
            && oldest.last.is_none_or(|last| last < self.summary.first)
        {
            remove_if_present(&*self.disk, &oldest.path)?;
            self.segments.pop_front();
            removed = true;
        }

        if removed {
            self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
        }
        Ok(())
    }
}

fn remove_if_present(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    match disk.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(LogError::io("remove", path)),
    }
}

/// A file that will become a segment. It is filled with real zeros, so that a later fdatasync does not have to write a
/// new length or new extents, and bytes that were never written read as zeros.
pub(super) struct Preallocated {
    file: Arc<dyn DiskFile>,
    len: u64,
    filled: u64,
}

impl Preallocated {
    fn create(disk: &dyn Disk, path: &PathBuf, len: u64) -> Result<Self, LogError> {
        let file = disk.open(path, OpenMode::CreateNew).map_err(LogError::io("create", path))?;
        Ok(Self { file: file.into(), len, filled: 0 })
    }

    /// Fills the file with zeros up to `end`, but not past its length. Each part has its own sync, because one large
    /// sync would delay every other sync on the disk.
    fn fill(&mut self, path: &PathBuf, end: u64) -> Result<(), LogError> {
        let end = end.min(self.len);
        let zeros = vec![0; (end - self.filled).min(PART_BYTES_MAX) as usize];
        while self.filled < end {
            let count = (end - self.filled).min(PART_BYTES_MAX);
            self.file.write_all_at(&zeros[..count as usize], self.filled).map_err(LogError::io("preallocate", path))?;
            self.file.sync_data().map_err(LogError::io("sync", path))?;
            self.filled += count;
        }
        Ok(())
    }
}
