//! The segment log: numbered entries in append-only files, made durable in groups. A voter keeps its Raft log in one,
//! and an edge keeps its change sets in one.
//!
//! [`LogWriter`] makes each operation visible to readers immediately, and queues it. The driver of the log (see
//! [`Drive`]) takes a group of operations from the queue and hands it to `SegmentLog`, which writes the group as one
//! block with one fdatasync. Then the driver calls [`Done`] for each operation. [`LogReader`] reads every visible
//! entry, from memory or from disk.
//!
//! # The files of a log's directory
//! All numbers are little-endian; CRC means CRC32C.
//!
//! `%016x.seg` is a segment. Its number is its name. The file is preallocated with zeros, and no number is used twice.
//! Only the last segment grows: every block in an older one is complete.
//! ```text
//! segment header, 512 bytes
//! 0      8    "CNBRSEG" 0
//! 8      4    format, 1
//! 12     4    chain: CRC of the last block header of the segment before; 0 in the first
//! 16     8    segment number, from 1
//! 24     8    length of the file in bytes
//! 32     476  zeros
//! 508    4    CRC of bytes 0 to 508 (here in every later format too)
//!
//! block, at a multiple of 512; blocks follow each other without gaps, then zeros
//! 0      4    "CNBB"
//! 4      4    length of the payload in bytes, at least 1
//! 8      4    count of records
//! 12     4    chain: CRC of the header of the block before, in the first block that of the segment header
//! 16     4    CRC of payload and padding
//! 20     4    CRC of segment number (8), offset in the file (8) and bytes 0 to 20
//! 24     n    payload: records one after the other
//! 24+n        zeros to the next multiple of 512
//!
//! record
//! 1  entry:    index 8, length 4, CRC of index and bytes 4, bytes
//! 2  truncate: index 8; entries from it on are gone
//! 3  purge:    index 8, length 2, note; entries before it are gone
//! 4  slot:     slot 1 (0 vote, 1 committed), sequence 8, length 2, bytes
//! 5  carry:    next index 8, first index 8, length 2, note; the first record of each segment, then the slots
//! ```
//!
//! `marks` holds the high-water mark, up to which the log is known to be durable. It has two pages of 4,096 bytes, at 0
//! and 4,096. The valid page with the higher sequence is current.
//! ```text
//! 0      4    "CNBM"
//! 4      4    format, 1
//! 8      8    sequence
//! 16     8    mark: segment; 0 before the first block
//! 24     8    mark: offset up to which that segment is known to be durable
//! 32     4    mark: chain there
//! 36          vote, then committed: sequence 8 (0: none), length 2, bytes
//! ...         zeros
//! 4092   4    CRC of page number (8) and bytes 0 to 4092 (here in every later format too)
//! ```
//! `%016x.new` and `marks.new` are unfinished files. They are removed when the log is opened.
//!
//! # Torn or corrupt
//! The log writes a block only after the fdatasync of the previous one has returned, so a crash can tear only the last
//! block. The high-water mark is written after each fdatasync, and synced only at each vote, purge and close.
//!
//! When a block fails a check, recovery discards it as torn only if all of the following hold. Otherwise the block is
//! corrupt, and the log fails to open:
//! - The block is in the last segment, after the high-water mark.
//! - If its header is readable, the header repeats the previous header's CRC, and only zeros follow the block.
//! - If its header is unreadable, no valid block header follows anywhere.
//!
//! The discarded bytes are overwritten with zeros, so that they cannot reappear. [`read_tail`] reads the entries that
//! follow a corrupt block.
//!
//! One case is ambiguous: an acknowledged last block looks torn if a power failure lost the update of the high-water
//! mark, and the block was corrupted afterwards.
//!
//! **Invariants**
//! 1. An operation whose `done` was called with success survives a crash, unless a later operation undoes it.
//! 2. Operations become durable in the order in which they became visible.
//! 3. The indexes of entries have no gaps.
//! 4. A segment is removed only when a durable purge covers all its entries.
//!
//! **Concurrency**: handles are cheap clones that share one mutex. The mutex is never held during I/O. Senders wait
//! while the queue is full. `done` runs on the thread that writes, and must not block.
//!
//! **Failure**: the first failed write or sync stops the log, as does a full disk. The on-disk state is then unknown,
//! so every later operation and read fails with [`LogError::Stopped`]. The node must be restarted.
//!
//! The log does not lock its directory against a second process, because the data directory has a lock.

mod error;
mod format;
mod marks;
mod pieces;
mod reader;
mod recover;
mod scrub;
mod segments;
mod tail;
mod view;
mod writer;

#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc};

pub use error::LogError;
pub use format::entry_crc;
pub use reader::LogReader;
pub use recover::TornEnd;
pub use tail::{LogTail, read_intact_entries, read_prefix, read_tail};
pub use writer::{LogWriter, completion};

/// The maximum size of a slot value or purge note.
pub const SMALL_BYTES_MAX: usize = 1024;

/// The maximum entry size: twice the largest command.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;

/// Called once, on the thread that writes, when an operation is durable or has failed. It must not block.
pub type Done = Box<dyn FnOnce(Result<(), Arc<LogError>>) + Send>;

/// A small value stored alongside the entries. Each write replaces the previous value. The discriminants are part of
/// the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// The Raft vote. It is durable when its `done` is called.
    Vote = 0,
    /// The last known commit index. It is only a hint, and may exceed the index of the last entry.
    ///
    /// To save a sync, `done` is called as soon as the hint would survive a process crash. The hint survives a power
    /// loss only after the next group commit. With [`Drive::Thread`], its write is delayed by up to 2 ms, in case it
    /// can be part of a group commit.
    Committed = 1,
}

impl Slot {
    const ALL: [Self; 2] = [Self::Vote, Self::Committed];
}

/// Decides which thread writes the queued operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drive {
    /// A dedicated writer thread, with group commit.
    Thread,
    /// The calling thread writes, so an operation is durable when the call returns. For simulation.
    Inline,
    /// Operations are written only by `run_pending`. This lets a simulation crash while they are visible but not
    /// durable.
    Manual,
}

#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The directory. It is created if it is missing, and must belong to this log alone.
    pub dir: PathBuf,
    /// The value of the label `log` in metrics.
    pub name: &'static str,
    /// The size of a segment file, from 4 KiB to 2 GiB. A block that is larger gets a larger segment.
    pub segment_bytes: u64,
    /// The size of the in-memory cache of recent durable entries.
    pub cache_bytes_max: usize,
    /// The size of the write queue. Senders wait while it is full.
    pub queue_bytes_max: usize,
    /// The maximum size of the operations in one group commit. A larger operation is written on its own.
    pub group_bytes_max: usize,
}

impl LogOptions {
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            name: "other",
            segment_bytes: 32 << 20,
            cache_bytes_max: 4 << 20,
            queue_bytes_max: 32 << 20,
            group_bytes_max: 4 << 20,
        }
    }
}
