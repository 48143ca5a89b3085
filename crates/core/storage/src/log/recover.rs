//! Log recovery: replays the blocks, discards a torn last block, and fails on corruption.

use std::{
    collections::VecDeque,
    io::Cursor,
    path::{Path, PathBuf},
    sync::Arc,
};

use seams::{
    Disk, DiskFile, OpenMode,
    mutation::{self, Mutation},
};

use super::{
    LogError, LogOptions, Slot,
    format::{
        ALIGN, BLOCK_HEADER_BYTES, BlockHeader, FORMAT, HeaderError, Record, SEGMENT_HEADER_BYTES, SegmentHeader,
        block_len,
    },
    marks::{HighWaterMark, MarkFile},
    pieces::Pieces,
    segments::{EntryLocation, Segment, SegmentLog, Summary, parse_segment_name, segment_name},
};

/// The bytes that recovery discarded from the end of a log: an unacknowledged write that a crash interrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornEnd {
    pub file: PathBuf,
    /// The position at which the torn block began.
    pub offset: u64,
    /// The number of bytes that were overwritten with zeros.
    pub bytes: u64,
}

/// A log that was just opened.
pub(super) struct Recovered {
    pub(super) log: SegmentLog,
    /// The locations of all entries, in order.
    pub(super) entries: VecDeque<EntryLocation>,
    pub(super) cut: Option<TornEnd>,
}

pub(super) fn open(disk: Arc<dyn Disk>, options: &LogOptions) -> Result<Recovered, LogError> {
    if !(4096..=1 << 31).contains(&options.segment_bytes) {
        return Err(LogError::Option {
            option: "segment_bytes",
            expected: "4 KiB to 2 GiB",
            got: options.segment_bytes,
        });
    }

    let dir = options.dir.as_path();
    let (segments, has_marks) = list_files(&*disk, dir)?;
    if !has_marks && !segments.is_empty() {
        return Err(LogError::corrupt(dir.join("marks"), 0, "the file is missing, but there are segments"));
    }
    if !has_marks && let Some(parent) = dir.parent() {
        disk.sync_dir(parent).map_err(LogError::io("sync", parent))?;
    }

    let (marks, mark) = MarkFile::open(&*disk, dir, has_marks)?;
    // The last process may have died before it synced the name of a segment. Sync the directory now, before anything is
    // written to that segment.
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;

    // Do not replay segments before a gap in the numbering, such as segment 1 in 1, 4, 5. They were purged, but a crash
    // undid their removal.
    let gap = segments.windows(2).rposition(|pair| pair[0] + 1 != pair[1]).map_or(0, |at| at + 1);
    let (leftover, numbers) = segments.split_at(gap);
    if mark.segment > numbers.last().copied().unwrap_or(0) {
        return Err(LogError::corrupt(
            dir.join(segment_name(mark.segment)),
            0,
            "the file is missing, but the marks refer to it",
        ));
    }

    // Replay the segments, oldest first.
    let confirmed_segment = mark.segment;
    let confirmed_offset = mark.offset;
    let mut replay = Replay { dir: dir.to_owned(), mark, ..Replay::default() };
    for (at, number) in numbers.iter().enumerate() {
        replay.read_segment(&*disk, *number, at + 1 == numbers.len())?;
    }
    replay.check_leading_segments()?;

    let mut log = SegmentLog {
        disk: disk.clone(),
        dir: dir.to_owned(),
        groups: metrics::counter!("cinnabar_log_groups_total", "log" => options.name),
        segment_bytes: options.segment_bytes,
        segments: replay.segments,
        offset: replay.offset,
        chain: replay.chain,
        marks,
        summary: replay.summary,
        hint_pending: false,
        must_rotate: false,
        spare: None,
        spare_failed: 0,
        block: Default::default(),
    };
    log.adopt_newer_hint(replay.mark)?;

    for &number in leftover {
        let path = dir.join(segment_name(number));
        disk.remove_file(&path).map_err(LogError::io("remove", &path))?;
    }

    // The replayed blocks might exist only in the page cache. Rewrite and sync them before reporting their entries as
    // durable.
    if let Some(active) = log.segments.back() {
        let from = if confirmed_segment == active.number { confirmed_offset.min(log.offset) } else { 0 };
        rewrite_unconfirmed(active, from, log.offset)?;
        active.file.sync_data().map_err(LogError::io("sync", &active.path))?;
    }

    if !log.segments.is_empty() && log.offset == SEGMENT_HEADER_BYTES {
        // The previous process crashed before writing this segment's first block, which holds a copy of the log's index
        // range and vote. Write that block now, before any segment is removed or added.
        log.append_block(&[]).map_err(LogError::stopped)?;
    }

    log.finish().map_err(LogError::stopped)?;
    log.unlink_purged()?;
    Ok(Recovered { log, entries: replay.entries, cut: replay.cut })
}

/// Rewrites the bytes after the high-water mark, so that the next sync includes them. After a failed sync, the kernel
/// may treat pages as clean although they never reached the disk, and reads still return them.
fn rewrite_unconfirmed(segment: &Segment, from: u64, end: u64) -> Result<(), LogError> {
    if mutation::is_on(Mutation::FailedSyncBelieved) {
        return Ok(());
    }

    let mut bytes = vec![0; (end - from) as usize];
    segment.file.read_exact_at(&mut bytes, from).map_err(LogError::io("read", &segment.path))?;
    segment.file.write_all_at(&bytes, from).map_err(LogError::io("write", &segment.path))
}

fn is_intact(block: &[u8], header: &BlockHeader) -> bool {
    let ends = || block.get(BLOCK_HEADER_BYTES + header.payload_len as usize - 1).is_some_and(|byte| *byte != 0);
    header.verify_payload(block).is_some() || mutation::is_on(Mutation::EndBelieved) && ends()
}

impl SegmentLog {
    /// Takes the commit index hint from the `marks` file if it is newer than the one in the blocks. A newer vote in
    /// that file is an error, because a vote is always written to a block first.
    fn adopt_newer_hint(&mut self, mark: HighWaterMark) -> Result<(), LogError> {
        let [vote, hint] = mark.slots;
        if vote.sequence > self.summary.slots[Slot::Vote as usize].sequence {
            return Err(LogError::corrupt(
                self.dir.join(segment_name(mark.segment)),
                self.offset,
                "the last vote is missing",
            ));
        }
        let slot = &mut self.summary.slots[Slot::Committed as usize];
        if hint.sequence > slot.sequence {
            *slot = hint;
            self.hint_pending = true;
        }
        Ok(())
    }
}

/// Returns the sorted segment numbers, and whether the marks file exists. Creates the directory if it is missing, and
/// removes unfinished files.
fn list_files(disk: &dyn Disk, dir: &Path) -> Result<(Vec<u64>, bool), LogError> {
    disk.create_dir_all(dir).map_err(LogError::io("create", dir))?;

    let mut segments = Vec::new();
    let mut has_marks = false;
    for name in disk.list(dir).map_err(LogError::io("list", dir))? {
        let path = dir.join(&name);
        if name == "marks" {
            has_marks = true;
        } else if name.ends_with(".new") {
            disk.remove_file(&path).map_err(LogError::io("remove", &path))?;
        } else if name.ends_with(".seg") {
            segments.push(
                parse_segment_name(&name).ok_or_else(|| LogError::corrupt(path, 0, "invalid segment file name"))?,
            );
        }
    }

    segments.sort_unstable();
    Ok((segments, has_marks))
}

#[derive(Default)]
struct Replay {
    dir: PathBuf,
    mark: HighWaterMark,
    mark_seen: bool,
    /// True once a carry record has been replayed. That record starts each segment, and summarises all earlier ones.
    has_carry: bool,
    segments: VecDeque<Segment>,
    offset: u64,
    chain: u32,
    summary: Summary,
    /// The index of the first entry in `entries`.
    start: u64,
    entries: VecDeque<EntryLocation>,
    cut: Option<TornEnd>,
}

impl Replay {
    fn corrupt(&self, offset: u64, detail: impl Into<String>) -> LogError {
        LogError::corrupt(self.segments.back().map_or(&self.dir, |segment| &segment.path), offset, detail)
    }

    fn read_segment(&mut self, disk: &dyn Disk, number: u64, is_last: bool) -> Result<(), LogError> {
        let path = self.dir.join(segment_name(number));
        let file: Arc<dyn DiskFile> = disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?.into();
        let len = file.len().map_err(LogError::io("measure", &path))?;
        let previous = self.segments.back().map(|_| self.chain);
        self.segments.push_back(Segment { number, path: path.clone(), file: file.clone(), len, end: 0, last: None });

        let mut pieces = Pieces::new(&*file, &path, len);
        let (header, chain) = match SegmentHeader::decode(pieces.read(0, SEGMENT_HEADER_BYTES)?) {
            Ok(decoded) => decoded,
            Err(HeaderError::Newer(found)) => return Err(LogError::Newer { file: path.clone(), found, known: FORMAT }),
            Err(HeaderError::Corrupt(detail)) => return Err(self.corrupt(0, detail)),
        };
        if header.number != number || header.len != len {
            let detail = format!(
                "the header describes segment {} with {} bytes, but the file has {len}",
                header.number, header.len
            );
            return Err(self.corrupt(0, detail));
        }
        if previous.is_some_and(|chain| chain != header.chain) {
            return Err(self.corrupt(0, "the end of the previous segment is missing"));
        }

        self.offset = SEGMENT_HEADER_BYTES;
        self.chain = chain;
        self.replay_blocks(&mut pieces, number, is_last)?;
        if let Some(segment) = self.segments.back_mut() {
            segment.end = self.offset;
        }

        if self.mark.segment == number && !self.mark_seen {
            return Err(self.corrupt(
                self.offset,
                format!("the log was durable up to offset {}, but ends here", self.mark.offset),
            ));
        }
        if !is_last && !self.has_carry {
            return Err(self.corrupt(self.offset, "the segment contains no blocks"));
        }
        Ok(())
    }

    /// Replays the blocks of one segment, and handles any bytes after the last valid block.
    fn replay_blocks(&mut self, pieces: &mut Pieces<'_>, number: u64, is_last: bool) -> Result<(), LogError> {
        loop {
            if number == self.mark.segment && self.offset == self.mark.offset {
                if self.chain != self.mark.chain {
                    return Err(
                        self.corrupt(self.offset, "the checksum chain does not match the one marked as durable")
                    );
                }
                self.mark_seen = true;
            }

            let header = BlockHeader::decode(pieces.read(self.offset, BLOCK_HEADER_BYTES as u64)?, number, self.offset);
            if let Some(header) = header.filter(|header| header.chain == self.chain) {
                let len = block_len(u64::from(header.payload_len));
                let block = pieces.read(self.offset, len)?;
                if block.len() as u64 == len && is_intact(block, &header) {
                    self.replay_records(&block[BLOCK_HEADER_BYTES..][..header.payload_len as usize], &header)?;
                    self.offset += len;
                    self.chain = header.crc;
                    continue;
                }
            }

            // There is no valid block here. Unless only zeros remain, the block is torn or corrupt.
            return match pieces.count_used(self.offset)? {
                0 => Ok(()),
                used => self.cut_torn_block(
                    pieces.read(self.offset, used.next_multiple_of(ALIGN))?,
                    number,
                    header,
                    is_last,
                ),
            };
        }
    }

    /// Discards a torn block, or reports why it must be corrupt instead. See [`crate::log`] for the rules.
    fn cut_torn_block(
        &mut self,
        rest: &[u8],
        number: u64,
        header: Option<BlockHeader>,
        is_last: bool,
    ) -> Result<(), LogError> {
        if !is_last {
            return Err(
                self.corrupt(self.offset, "a block fails its checksum, and a later segment shows that it was durable")
            );
        }
        if number == self.mark.segment && self.offset < self.mark.offset {
            return Err(self.corrupt(self.offset, "a block fails its checksum, and the marks show that it was durable"));
        }

        let used = rest.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
        match header {
            Some(header) if header.chain != self.chain => {
                return Err(self.corrupt(self.offset, "a block does not continue the one before it"));
            }
            Some(header) if used > block_len(u64::from(header.payload_len)) => {
                return Err(self.corrupt(
                    self.offset,
                    "a block fails its checksum, and what follows it shows that it was durable",
                ));
            }
            Some(_) => {}
            None => {
                let later = (ALIGN..used).step_by(ALIGN as usize).find(|at| {
                    let bytes = rest.get(*at as usize..).unwrap_or(&[]);
                    BlockHeader::decode(bytes, number, self.offset + at).is_some()
                });
                if let Some(at) = later {
                    let detail = format!(
                        "a block's header is unreadable, and a block at offset {} shows that it was durable",
                        self.offset + at
                    );
                    return Err(self.corrupt(self.offset, detail));
                }
            }
        }

        // The block is torn. Zero it, so that its bytes cannot reappear.
        let Some(segment) = self.segments.back() else { return Ok(()) };
        segment
            .file
            .write_all_at(&vec![0; used as usize], self.offset)
            .map_err(LogError::io("clear the torn end of", &segment.path))?;
        segment.file.sync_data().map_err(LogError::io("sync", &segment.path))?;

        let cut = TornEnd { file: segment.path.clone(), offset: self.offset, bytes: used };
        tracing::warn!(
            file = %cut.file.display(),
            offset = cut.offset,
            bytes = cut.bytes,
            "removed an incomplete write left at the end of the log by a crash; no acknowledged data was lost"
        );
        self.cut = Some(cut);
        Ok(())
    }

    fn replay_records(&mut self, payload: &[u8], header: &BlockHeader) -> Result<(), LogError> {
        let mut fields = Cursor::new(payload);
        for nth in 0..header.records {
            let record = Record::decode(&mut fields)
                .ok_or_else(|| self.corrupt(self.offset, format!("record {nth} of the block is malformed")))?;
            let first_of_segment = self.offset == SEGMENT_HEADER_BYTES && nth == 0;
            if matches!(record, Record::Carry { .. }) != first_of_segment {
                return Err(self.corrupt(self.offset, "a segment must begin with a carry record, and have no other"));
            }
            self.replay_record(record).map_err(|detail| self.corrupt(self.offset, detail))?;
        }

        if fields.position() != payload.len() as u64 {
            return Err(self.corrupt(self.offset, "the block is longer than its records"));
        }
        Ok(())
    }

    fn replay_record(&mut self, record: Record) -> Result<(), String> {
        let next = self.summary.next;
        match record {
            Record::Carry { next, first, note } if !self.has_carry => {
                self.has_carry = true;
                self.start = next;
                self.summary = Summary { first, next, note, slots: Default::default() };
            }
            Record::Carry { next: carried_next, first, .. } if (carried_next, first) != (next, self.summary.first) => {
                return Err(format!(
                    "the segment continues at index {carried_next}, but the previous one ended at {next}"
                ));
            }
            Record::Carry { .. } => {}
            Record::Entry { index, at, len } => {
                if index != next {
                    return Err(format!("found entry {index}, expected {next}"));
                }

                let offset = (self.offset + BLOCK_HEADER_BYTES as u64 + at as u64) as u32;
                if let Some(segment) = self.segments.back_mut() {
                    self.entries.push_back(EntryLocation { segment: segment.number, offset, len });
                    segment.last = Some(index);
                }
                self.summary.next = index + 1;
            }
            Record::Truncate { from } => {
                if from > next {
                    return Err(format!("truncated from {from}, past the end {next}"));
                }

                self.entries.truncate(from.saturating_sub(self.start) as usize);
                self.start = self.start.min(from);
                self.summary.next = from;
                for segment in &mut self.segments {
                    segment.truncate(from);
                }
            }
            Record::Purge { before, note } => {
                let purged = (before.saturating_sub(self.start) as usize).min(self.entries.len());
                self.entries.drain(..purged);
                self.start = self.start.max(before);
                self.summary.first = before;
                self.summary.next = next.max(before);
                self.summary.note = note;
            }
            Record::Slot { slot, sequence, bytes } => {
                let value = &mut self.summary.slots[slot as usize];
                if sequence < value.sequence {
                    return Err(format!("slot {slot:?} goes back from write {} to {sequence}", value.sequence));
                }
                value.sequence = sequence;
                value.bytes = bytes;
            }
        }
        Ok(())
    }

    /// Checks that no segment is missing at the front.
    fn check_leading_segments(&self) -> Result<(), LogError> {
        if !self.has_carry && self.segments.back().is_some_and(|segment| segment.number > 1) {
            return Err(self.corrupt(self.offset, "the segments before it are missing"));
        }
        if self.start > self.summary.first {
            let detail = format!(
                "entries {} to {} are missing: older segment files are gone",
                self.summary.first,
                self.start - 1
            );
            return Err(self.corrupt(0, detail));
        }
        Ok(())
    }
}
