//! Reads the intact end of a corrupt log, without changing a file.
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

use std::{io::Cursor, path::Path};

use bytes::Bytes;
use seams::{Disk, OpenMode};

use super::{
    LogError, Slot,
    format::{
        ALIGN, BLOCK_HEADER_BYTES, BlockHeader, FORMAT, HeaderError, Record, SEGMENT_HEADER_BYTES, SegmentHeader,
    },
    marks::{HighWaterMark, SlotValue, StoredMarks},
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
    let names = disk.list(dir).map_err(LogError::io("list", dir))?;

    let mut scan = Scan { first, mark: &marks.newest, run: Run::default(), has_reached_mark: false, is_at_end: false };
    for number in names.iter().filter_map(|name| parse_segment_name(name)) {
        scan.read_segment(disk, &dir.join(segment_name(number)), number)?;
    }

    let Scan { mut run, has_reached_mark, is_at_end, .. } = scan;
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
    /// Extends the run with a header. Starts a new run if the header does not repeat the previous header's checksum.
    fn link(&mut self, previous: u32, own: u32) {
        if self.chain != Some(previous) {
            *self = Self::default();
        }
        self.chain = Some(own);
    }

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

struct Scan<'a> {
    first: u64,
    mark: &'a HighWaterMark,
    run: Run,
    /// True once an intact block has ended at or after the high-water mark.
    has_reached_mark: bool,
    /// True if the run of intact blocks reaches the end of the log, ignoring one torn last block.
    is_at_end: bool,
}

impl Scan<'_> {
    fn read_segment(&mut self, disk: &dyn Disk, path: &Path, number: u64) -> Result<(), LogError> {
        let file = disk.open(path, OpenMode::Read).map_err(LogError::io("open", path))?;
        let len = file.len().map_err(LogError::io("measure", path))?;
        let mut pieces = Pieces::new(&*file, path, len);

        let header = match SegmentHeader::decode(pieces.read(0, SEGMENT_HEADER_BYTES)?) {
            Ok((header, crc)) => {
                self.run.link(header.chain, crc);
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
                self.run.link(header.chain, header.crc);
                self.run.replay(payload, header.records, self.first);
                self.has_reached_mark |= (number, end) >= (self.mark.segment, self.mark.offset);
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
