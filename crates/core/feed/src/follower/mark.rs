//! The high-water mark: the facts that an edge must remember even if it loses its log.
//!
//! The log is durable before anything is published, so an intact log has everything that readers ever saw. If the log
//! is corrupt or gone, the table or a snapshot file may be older than that, and readers would go back in time. The mark
//! prevents this (P3). It counts in *log time*, which is the control plane's time in each change set. After a restore
//! or a time reset, the mark's times start over.
//!
//! - **While running**: if a change set is more than [`STRIDE`] later than the mark, the edge makes a new mark durable
//!   before it publishes that change set. So nothing that readers saw is later than `mark.time + STRIDE`.
//! - **After corruption**: the edge publishes nothing until its state, or a verified checkpoint for its state, is later
//!   than `mark.time + STRIDE`. Then the state has everything that readers ever saw.
//!
//! A snapshot's log time is not signed, so a snapshot does not advance the mark's time. After corruption, the edge must
//! therefore also reach the mark's position again.
//!
//! The mark also stores the last checkpoint, from which the replica's age is measured after a restart, and the latest
//! known wall time. Without the latter, a clock that was set back would make an old state look fresh. An edge without a
//! control plane writes the mark once a minute.
//!
//! The wall clock may have been ahead, so the mark has a third time that does not depend on it: the last checkpoint's
//! time plus the monotonic time since, accumulated across restarts. Only this time proves that the replica has reached
//! a given age. It is stored at the end of the block, where older versions ignore it.
//!
//! ```text
//! file `mark`: two blocks of 4096 bytes, written in turn, so that a torn write leaves the other
//! offset  bytes  content
//! 0       4      "CMK1"
//! 4       8      sequence, little-endian; the higher valid one counts
//! 12      4      generation
//! 16      8      revision
//! 24      32     chain hash
//! 56      8      log time, ms
//! 64      8      wall clock high-water mark, ms
//! 72      8      nothing may be shown before this log time is passed, ms; 0 = no such hold
//! 80      2      length c of the checkpoint (0 = none), at most 1024
//! 82      c      an encoded signed checkpoint
//! 82+c    4      CRC-32C of all before
//! 86+c    8      time that has passed even if the wall clock was ahead, ms
//! 94+c    4      CRC-32C of all before
//! ```

use std::{io, path::Path, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use seams::{Disk, DiskFile, OpenMode};
use types::{Hash, Position, UnixMillis};

use crate::head::{next_hash, next_position};

/// How much newer than the high-water mark on disk a published state can be, in control plane time. A smaller value
/// means more fdatasyncs. A larger value means a longer wait before the edge serves again after disk corruption.
pub(crate) const STRIDE: Duration = Duration::from_secs(5);

const BLOCK: usize = 4096;
const MAGIC: &[u8; 4] = b"CMK1";
const CHECKPOINT_MAX: usize = 1024;
/// The number of bytes before the checkpoint.
const HEAD: usize = 82;
const NAME: &str = "mark";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HighWaterMark {
    /// A position that was durable when the high-water mark was written.
    pub position: Position,
    /// The chain hash at `position`.
    pub chain_hash: Option<Hash>,
    /// The latest known control plane time. No published state is more than `STRIDE` (five seconds) later.
    pub time: UnixMillis,
    /// The latest known wall time: the wall clock's reading, or the last checkpoint's time plus the monotonic time
    /// since.
    pub wall: UnixMillis,
    /// A lower bound for the real time, even if the wall clock was ahead. `None` if an older version wrote the file.
    pub passed: Option<UnixMillis>,
    /// Set after disk corruption, to keep readers from seeing older data than before. The edge publishes nothing until
    /// its state or checkpoint is newer than this control plane timestamp.
    pub hold: Option<UnixMillis>,
    /// The last verified checkpoint, encoded.
    pub checkpoint: Option<Bytes>,
}

/// The high-water mark found at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredMark {
    /// There is no high-water mark, so nothing was ever published from this directory.
    Nothing,
    /// The newest valid high-water mark.
    Mark(HighWaterMark),
    /// The file has no valid block.
    Corrupt,
}

pub(crate) struct MarkFile {
    file: Box<dyn DiskFile>,
    sequence: u64,
}

impl MarkFile {
    pub(crate) fn open(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<(Self, StoredMark)> {
        let path = dir.join(NAME);
        let file = match disk.open(&path, OpenMode::Write) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = disk.open(&path, OpenMode::CreateNew)?;
                file.set_len(2 * BLOCK as u64)?;
                // Allocate both blocks, so that the high-water mark can be written on a full disk.
                file.write_all_at(&[0; 2 * BLOCK], 0)?;
                file.sync_data()?;
                disk.sync_dir(dir)?;
                return Ok((Self { file, sequence: 0 }, StoredMark::Nothing));
            }
            Err(error) => return Err(error),
        };

        // The previous process may have died before it synced this file. Sync it now, because recovery relies on what
        // it reads here.
        file.sync_data()?;
        disk.sync_dir(dir)?;

        let (sequence, found) = read_newest(&*file)?;
        Ok((Self { file, sequence }, found))
    }

    /// Reads the file without writing to the disk.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<StoredMark> {
        Ok(read_newest(&*disk.open(&dir.join(NAME), OpenMode::Read)?)?.1)
    }

    /// Makes `mark` durable.
    pub(crate) fn write(&mut self, mark: &HighWaterMark) -> io::Result<()> {
        self.sequence += 1;
        let block = encode(self.sequence, mark);
        self.file.write_all_at(&block, (self.sequence % 2) * BLOCK as u64)?;
        self.file.sync_data()
    }
}

/// Returns the newest mark with its sequence number.
fn read_newest(file: &dyn DiskFile) -> io::Result<(u64, StoredMark)> {
    let blocks = [read_block(file, 0)?, read_block(file, 1)?];
    // The file is all zeros after a crash between its creation and the first high-water mark.
    let untouched = blocks.iter().all(|block| block.iter().all(|byte| *byte == 0));
    Ok(match blocks.iter().filter_map(|block| decode(block)).max_by_key(|(sequence, _)| *sequence) {
        Some((sequence, mark)) => (sequence, StoredMark::Mark(mark)),
        None if untouched => (0, StoredMark::Nothing),
        None => (0, StoredMark::Corrupt),
    })
}

fn read_block(file: &dyn DiskFile, number: u64) -> io::Result<Vec<u8>> {
    let len = file.len()?;
    let start = number * BLOCK as u64;
    let mut block = vec![0; BLOCK];
    let available = len.saturating_sub(start).min(BLOCK as u64) as usize;
    file.read_exact_at(&mut block[..available], start)?;
    Ok(block)
}

pub(super) fn encode(sequence: u64, mark: &HighWaterMark) -> Vec<u8> {
    let checkpoint = mark.checkpoint.as_deref().filter(|bytes| bytes.len() <= CHECKPOINT_MAX).unwrap_or_default();

    let mut block = Vec::with_capacity(BLOCK);
    block.extend_from_slice(MAGIC);
    block.extend_from_slice(&sequence.to_le_bytes());
    block.extend_from_slice(&mark.position.generation.get().to_le_bytes());
    block.extend_from_slice(&mark.position.revision.get().to_le_bytes());
    block.extend_from_slice(mark.chain_hash.unwrap_or(Hash::ZERO).as_bytes());
    block.extend_from_slice(&mark.time.get().to_le_bytes());
    block.extend_from_slice(&mark.wall.get().to_le_bytes());
    block.extend_from_slice(&mark.hold.unwrap_or_default().get().to_le_bytes());
    block.extend_from_slice(&(checkpoint.len() as u16).to_le_bytes());
    block.extend_from_slice(checkpoint);
    let crc = crc32c::crc32c(&block);
    block.extend_from_slice(&crc.to_le_bytes());

    if let Some(passed) = mark.passed {
        block.extend_from_slice(&passed.get().to_le_bytes());
        let crc = crc32c::crc32c(&block);
        block.extend_from_slice(&crc.to_le_bytes());
    }

    block.resize(BLOCK, 0);
    block
}

pub(super) fn decode(block: &[u8]) -> Option<(u64, HighWaterMark)> {
    // Returns the bytes before `end`, or `None` if they do not match the checksum stored at `end`.
    let checked_until = |end: usize| {
        let (body, mut rest) = block.split_at_checked(end)?;
        (rest.try_get_u32_le() == Ok(crc32c::crc32c(body))).then_some(body)
    };

    let end = HEAD + usize::from(block.get(HEAD - 2..)?.try_get_u16_le().ok()?);
    let (head, checkpoint) = checked_until(end)?.split_at(HEAD);

    let mut fields = head.strip_prefix(MAGIC)?;
    let sequence = fields.get_u64_le();
    let mark = HighWaterMark {
        position: next_position(&mut fields),
        chain_hash: Some(next_hash(&mut fields)).filter(|hash| *hash != Hash::ZERO),
        time: UnixMillis::new(fields.get_u64_le()),
        wall: UnixMillis::new(fields.get_u64_le()),
        hold: Some(UnixMillis::new(fields.get_u64_le())).filter(|hold| *hold != UnixMillis::default()),
        checkpoint: (!checkpoint.is_empty()).then(|| Bytes::copy_from_slice(checkpoint)),
        passed: checked_until(end + 12).map(|body| UnixMillis::new((&body[end + 4..]).get_u64_le())),
    };
    Some((sequence, mark))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use seams::sim::{Loss, SimDisk, SimEntropy};
    use types::{Generation, Revision};

    use super::*;

    fn mark(revision: u64) -> HighWaterMark {
        HighWaterMark {
            position: Position::new(Generation::new(1), Revision::new(revision)),
            chain_hash: Some(Hash::from_bytes([7; 32])),
            time: UnixMillis::new(revision * 10),
            wall: UnixMillis::new(revision * 11),
            passed: (!revision.is_multiple_of(3)).then(|| UnixMillis::new(revision * 13)),
            hold: (revision % 2 == 1).then(|| UnixMillis::new(revision * 12)),
            checkpoint: revision.is_multiple_of(2).then(|| Bytes::from(vec![revision as u8; 180])),
        }
    }

    fn open(disk: &SimDisk) -> (MarkFile, StoredMark) {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        MarkFile::open(&disk, Path::new("edge")).unwrap()
    }

    #[test]
    fn open_returns_last_written_high_water_mark() {
        let disk = SimDisk::new();
        assert_eq!(open(&disk).1, StoredMark::Nothing);
        assert_eq!(open(&disk).1, StoredMark::Nothing);

        for revision in 1..5 {
            open(&disk).0.write(&mark(revision)).unwrap();
            assert_eq!(open(&disk).1, StoredMark::Mark(mark(revision)));
        }
    }

    #[test]
    fn new_high_water_mark_file_is_fully_allocated() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(runtime::RealDisk);
        MarkFile::open(&disk, dir.path()).unwrap();

        let allocated = dir.path().join(NAME).metadata().unwrap().blocks() * 512;
        assert!(allocated >= 2 * BLOCK as u64, "{allocated}");
    }

    #[test]
    fn torn_write_preserves_previous_high_water_mark() {
        for seed in 0..200 {
            let disk = SimDisk::new();
            let (mut file, _) = open(&disk);
            file.write(&mark(1)).unwrap();
            file.write(&mark(2)).unwrap();

            // This write is not synced, so a crash may keep any part of it.
            file.file.write_all_at(&encode(3, &mark(3)), BLOCK as u64).unwrap();
            disk.crash(&SimEntropy::new(seed));

            let found = open(&disk).1;
            assert!(found == StoredMark::Mark(mark(2)) || found == StoredMark::Mark(mark(3)), "{found:?}");
        }
    }

    /// A process may die between writing a high-water mark and syncing it. The next process relies on that mark, so it
    /// must make it durable.
    #[test]
    fn open_makes_unsynced_high_water_mark_durable() {
        let disk = SimDisk::new();
        let (mut file, _) = open(&disk);
        file.write(&mark(1)).unwrap();
        file.write(&mark(2)).unwrap();

        file.file.write_all_at(&encode(3, &mark(3)), BLOCK as u64).unwrap();
        assert_eq!(open(&disk).1, StoredMark::Mark(mark(3)));

        for seed in 0..20 {
            disk.crash_losing(&SimEntropy::new(seed), Loss::Suffix);
            assert_eq!(open(&disk).1, StoredMark::Mark(mark(3)));
        }
    }

    #[test]
    fn high_water_mark_survives_one_corrupt_block() {
        let disk = SimDisk::new();
        let (mut file, _) = open(&disk);
        file.write(&mark(1)).unwrap();
        file.write(&mark(2)).unwrap();

        disk.corrupt(Path::new("edge/mark"), 20, 1).unwrap();
        assert_eq!(open(&disk).1, StoredMark::Mark(mark(1)));

        disk.corrupt(Path::new("edge/mark"), BLOCK as u64 + 20, 1).unwrap();
        assert_eq!(open(&disk).1, StoredMark::Corrupt);
    }
}
