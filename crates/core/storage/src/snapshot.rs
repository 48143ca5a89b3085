//! Snapshot files: all records of a state at one moment, in a plain file that can be checked without a cluster.
//!
//! [`SnapshotWriter`] writes records to a temporary file, then syncs and renames it. A file with a final name is
//! therefore complete, barring disk corruption. [`SnapshotReader`] reads the records back. [`SnapshotDir`] holds
//! several snapshots, and finds the newest intact one.
//!
//! # The file
//! `%032x.snap`, where the number is the snapshot's sort key, `order`. While the file is being written, it is
//! `%032x.new`. Numbers are little-endian; CRC means CRC32C.
//! ```text
//! header
//! 0      8    "CNBSNAP" 0
//! 8      4    format, 1
//! 12     4    length of meta, at most 1 MiB
//! 16     16   order
//! 32     4    CRC of bytes 0 to 32 and of meta (here in every later format too)
//! 36     n    meta, the caller's
//!
//! chunk, any number of them
//! 0      4    "CNBC"
//! 4      4    chunk number, from 0
//! 8      4    length of the payload: the chunk ends with the record that takes it to 256 KiB
//! 12     4    count of records
//! 16     4    CRC of bytes 0 to 16 and of the payload
//! 20          payload, per record: key length 4, value length 4, key, value
//!
//! footer, the last 60 bytes
//! 0      4    "CNBF"
//! 4      4    count of chunks
//! 8      8    count of records
//! 16     8    length of the file before the footer
//! 24     32   SHA-256 of all bytes before the footer
//! 56     4    CRC of bytes 0 to 56
//! ```
//!
//! **Invariants**
//! 1. A file gets its final name only after its bytes are durable.
//! 2. A snapshot is known to be complete only when [`SnapshotReader::next_chunk`] has returned `None`. Do not use its
//!    records before that.
//!
//! **Failure**: a corrupt file is reported and skipped. A file with a newer format stops the search with
//! [`SnapshotError::Newer`].
//!
//! Records are opaque here. Callers store what they mean, and who signed them, in `meta`.

mod dir;
mod format;
mod read;
mod write;

#[cfg(test)]
mod tests;

use std::{io, path::PathBuf};

use bytes::Bytes;
pub use dir::SnapshotDir;
pub use format::{KEY_BYTES_MAX, META_BYTES_MAX, VALUE_BYTES_MAX};
pub use read::SnapshotReader;
pub use write::SnapshotWriter;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub path: PathBuf,
    /// The sort key, which is highest for the newest snapshot. A control node uses a Raft log index, and an edge uses
    /// `generation << 64 | revision`.
    pub order: u128,
    /// The metadata that the snapshot's creator stored in the header.
    pub meta: Bytes,
    pub records: u64,
    pub bytes: u64,
    /// The SHA-256 of everything before the footer.
    pub hash: [u8; 32],
}

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("snapshot: cannot {operation} {file}")]
    Io {
        operation: &'static str,
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The disk is full. The unfinished file was removed. Older files are unchanged.
    #[error("snapshot: cannot {operation} {file}: the disk is full; free space, and the next snapshot will succeed")]
    Full { operation: &'static str, file: PathBuf },
    /// The stored bytes are not the bytes that were written.
    #[error("snapshot {file} is corrupt at offset {offset}: {detail}")]
    Corrupt { file: PathBuf, offset: u64, detail: &'static str },
    #[error(
        "snapshot {file} has format {found}, but this version reads only up to {known}: run the newer Cinnabar \
         version that wrote it"
    )]
    Newer { file: PathBuf, found: u32, known: u32 },
    #[error("snapshot: {what} of {got} bytes exceeds the limit of {max}")]
    TooLarge { what: &'static str, got: usize, max: usize },
}

impl SnapshotError {
    fn io(operation: &'static str, file: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let file = file.into();
        move |source| match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { operation, file },
            _ => Self::Io { operation, file, source },
        }
    }
}
