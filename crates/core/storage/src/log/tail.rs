//! Reads the intact parts of a corrupt log, without changing a file.
//!
//! A caller with a snapshot needs only the entries after the snapshot. A corrupt block may have held anything,
//! including a truncation, so nothing before that block can be trusted. But entries are always appended at the end of
//! the log, so an entry cannot be affected by earlier blocks. If consecutive intact blocks reach the end of the log,
//! their entries can therefore be trusted:
//!
//! ```text
//! blocks   [1 2] [3 4] [corrupt] [7 8] [9]
//! result   entries from 7 on can be read; a caller who needs 6 gets an error
//! ```
//!
//! A vote in a corrupt block is not lost, because it is synced to the `marks` file before it is acknowledged.

use std::{collections::BTreeMap, io::Cursor, path::Path};

use bytes::Bytes;
use seams::{Disk, OpenMode};

use super::{
    LogError, Slot,
    format::{
        ALIGN, BLOCK_HEADER_BYTES, BlockHeader, FORMAT, HeaderError, Record, SEGMENT_HEADER_BYTES, SegmentHeader,
    },
    marks::{SlotValue, StoredMarks},
    pieces::Pieces,
    segments::{parse_segment_name, segment_name},
};

/// Everything that a log holds from some index on.
#[derive(Debug, PartialEq, Eq)]
pub struct LogTail {
    pub entries: Vec<Bytes>,
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
}

/// Returns the entries from `first` on, or `None` if any of them, or the newest vote, may be lost. Blocks.
pub fn read_tail(disk: &dyn Disk, dir: &Path, first: u64) -> Result<Option<LogTail>, LogError> {
    let Some(marks) = StoredMarks::read_if_intact(disk, dir)? else { return Ok(None) };
    let Scan { mut run, end, is_at_end, .. } = Scan::read(disk, dir, first)?;
    let has_reached_mark = end >= Some((marks.newest.segment, marks.newest.offset));
    let knows_vote = marks.are_both_intact || run.slots[Slot::Vote as usize].sequence > 0;
    if !(run.covers_first && has_reached_mark && is_at_end && knows_vote) {
        return Ok(None);
    }

    for slot in Slot::ALL {
        run.keep_newer(slot, marks.newest.slots[slot as usize].clone());
    }
    let [vote, committed] = run.slots.map(|slot| (slot.sequence > 0).then_some(slot.bytes));
    Ok(Some(LogTail { entries: run.entries, vote, committed }))
}

/// Returns the entries from `first` up to the first corrupt block after it. The log may have had more entries, or may
/// have replaced the last of these. Blocks.
pub fn read_prefix(disk: &dyn Disk, dir: &Path, first: u64) -> Result<LogTail, LogError> {
    let mut scan = Scan::read(disk, dir, first)?;
    scan.end_run();
    let [vote, committed] = scan.prefix.slots.map(|slot| (slot.sequence > 0).then_some(slot.bytes));
    Ok(LogTail { entries: scan.prefix.entries, vote, committed })
}

/// Returns the entries of all intact blocks, by index. Only for a log that is never truncated. Blocks.
pub fn read_intact_entries(disk: &dyn Disk, dir: &Path) -> Result<BTreeMap<u64, Bytes>, LogError> {
    let mut scan = Scan { first: u64::MAX, all: Some(BTreeMap::new()), ..Scan::default() };
    scan.read_segments(disk, dir)?;
    Ok(scan.all.unwrap_or_default())
}

/// The state replayed from a run of consecutive intact blocks.
#[derive(Default)]
struct Run {
    /// The checksum of the last header read. The next header must have this value in its `chain` field.
    chain: Option<u32>,
    /// True if this run includes every entry from the first requested index on.
    covers_first: bool,
    entries: Vec<Bytes>,
    slots: [SlotValue; 2],
}

impl Run {
    fn replay(&mut self, payload: &[u8], records: u32, first: u64) {
        let mut fields = Cursor::new(payload);
        for _ in 0..records {
            match Record::decode(&mut fields) {
                Some(Record::Entry { index, at, len }) => {
                    self.end_at(index, first);
                    if self.covers_first && index >= first {
                        self.entries.push(Bytes::copy_from_slice(&payload[at..][..len as usize]));
                    }
                }
                Some(Record::Truncate { from: next } | Record::Carry { next, .. }) => self.end_at(next, first),
                Some(Record::Purge { before, .. }) => self.covers_first &= before <= first,
                Some(Record::Slot { slot, sequence, bytes }) => self.keep_newer(slot, SlotValue { sequence, bytes }),
                None => {
                    *self = Self::default();
                    return;
                }
            }
        }
    }

    fn end_at(&mut self, next: u64, first: u64) {
        let kept = next.saturating_sub(first);
        self.covers_first = next <= first || self.covers_first && kept <= self.entries.len() as u64;
        self.entries.truncate(kept as usize);
    }

    fn keep_newer(&mut self, slot: Slot, value: SlotValue) {
        let known = &mut self.slots[slot as usize];
        if value.sequence > known.sequence {
            *known = value;
        }
    }
}

#[derive(Default)]
struct Scan {
    first: u64,
    run: Run,
    /// The last run before `run` that includes the entries from `first` on.
    prefix: Run,
    /// Collects every intact entry, if set.
    all: Option<BTreeMap<u64, Bytes>>,
    /// The segment and offset at which the last intact block ends.
    end: Option<(u64, u64)>,
    /// True if the run of intact blocks reaches the end of the log, ignoring one torn last block.
    is_at_end: bool,
}

impl Scan {
    fn read(disk: &dyn Disk, dir: &Path, first: u64) -> Result<Self, LogError> {
        let mut scan = Self { first, ..Self::default() };
        scan.read_segments(disk, dir).map(|()| scan)
    }

    fn read_segments(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let names = disk.list(dir).map_err(LogError::io("list", dir))?;
        let mut numbers = names.iter().filter_map(|name| parse_segment_name(name));
        numbers.try_for_each(|number| self.read_segment(disk, &dir.join(segment_name(number)), number))
    }

    /// Extends the run with a header. Starts a new run if the header does not repeat the previous header's checksum.
    fn link(&mut self, previous: u32, own: u32) {
        if self.run.chain != Some(previous) {
            self.end_run();
        }
        self.run.chain = Some(own);
    }

    fn end_run(&mut self) {
        let ended = std::mem::take(&mut self.run);
        if ended.covers_first {
            self.prefix = ended;
        }
    }

    fn collect_entries(&mut self, payload: &[u8], records: u32) {
        let Some(all) = &mut self.all else { return };
        let mut fields = Cursor::new(payload);
        for record in (0..records).map_while(|_| Record::decode(&mut fields)) {
            if let Record::Entry { index, at, len } = record {
                all.insert(index, Bytes::copy_from_slice(&payload[at..][..len as usize]));
            }
        }
    }

    fn read_segment(&mut self, disk: &dyn Disk, path: &Path, number: u64) -> Result<(), LogError> {
        let file = disk.open(path, OpenMode::Read).map_err(LogError::io("open", path))?;
        let len = file.len().map_err(LogError::io("measure", path))?;
        let mut pieces = Pieces::new(&*file, path, len);

        let header = match SegmentHeader::decode(pieces.read(0, SEGMENT_HEADER_BYTES)?) {
            Ok((header, crc)) => {
                self.link(header.chain, crc);
                Some(header)
            }
            Err(HeaderError::Newer(found)) => {
                return Err(LogError::Newer { file: path.to_owned(), found, known: FORMAT });
            }
            Err(HeaderError::Corrupt(_)) => None,
        };
        self.is_at_end = header.is_some();

        self.read_blocks(&mut pieces, number)?;

        // A segment file whose length differs from the one in its header may have lost blocks, so do not assume that
        // the end of the log was reached.
        self.is_at_end &= header.is_none_or(|header| header.len == len);
        Ok(())
    }

    fn read_blocks(&mut self, pieces: &mut Pieces<'_>, number: u64) -> Result<(), LogError> {
        let used = pieces.count_used(0)?;
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut run_end = offset;

        while offset < used {
            let Some(header) = BlockHeader::decode(pieces.read(offset, BLOCK_HEADER_BYTES as u64)?, number, offset)
            else {
                offset += ALIGN;
                continue;
            };
            let end = offset + header.block_len();

            if let Some(payload) = header.verify_payload(pieces.read(offset, header.block_len())?) {
                self.link(header.chain, header.crc);
                self.run.replay(payload, header.records, self.first);
                self.collect_entries(payload, header.records);
                self.end = Some((number, end));
                self.is_at_end = true;
                run_end = end;
            } else {
                self.is_at_end &= offset == run_end && used <= end;
            }
            offset = end;
        }
        Ok(())
    }
}
