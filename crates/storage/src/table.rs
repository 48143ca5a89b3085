//! Tables: a node's ordered local copy of a state, kept in sled or in memory, and updated in the background.
//!
//! [`SledTable`] and `MemTable` pass the same contract test. [`WriteBehind`] queues batches, applies them on its own
//! thread, and reports which of them are durable. A node starts with [`open_or_set_aside`], which scans the whole
//! table. If anything is wrong with the directory, it moves the directory aside and returns an empty table, which the
//! caller fills again.
//!
//! # The value of a record in sled
//! ```text
//! 0   1   format, 1
//! 1   4   CRC32C of key length (4), key and value; little-endian
//! 5   n   value
//! ```
//! All records are in sled's default tree, under the caller's keys.
//!
//! **Invariants**
//! 1. Batches are atomic, even across a crash. A crash loses only the newest batches, never one in between.
//! 2. Batches that [`seams::Table::flush`] covered survive a power loss: after sled's flush we call fdatasync on its
//!    file ourselves.
//! 3. A read returns the value that was written under that key, or an error.
//!
//! **Failure**: sled's errors and panics are caught and returned. After one, the table must not be used again: it is
//! rebuilt in a new directory. In a binary built with `panic = "abort"`, a panic in sled aborts the process, so a
//! directory is also moved aside when the process died twice in a row while opening it.
//!
//! There are no cross-table transactions, and no old versions of records.

mod behind;
mod memory;
mod open;
mod sled;

#[cfg(test)]
mod tests;

pub use behind::{Deferred, Durable, WriteBehind, WriteBehindError, WriteBehindOptions};
pub use memory::MemTable;
pub use open::{OpenedTable, SetAside, Visit, discard_and_open, open_empty, open_or_set_aside};
use seams::{TableBatch, TableError};

pub(crate) use self::sled::crc;
pub use self::sled::{SledOptions, SledTable, decode_record, encode_record};

pub const KEY_BYTES_MAX: usize = 1024;

/// The maximum value size. sled stores anything larger than 128 KiB in separate files, which it never syncs.
pub const VALUE_BYTES_MAX: usize = 100 << 10;

pub(crate) fn failed(
    operation: &'static str,
    cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> TableError {
    TableError::Failed { operation, source: cause.into() }
}

pub(crate) fn io_failed(operation: &'static str) -> impl Fn(std::io::Error) -> TableError + Copy {
    move |error| failed(operation, error)
}

/// Rejects a batch that contains a record too large for a table, before any of the batch is applied.
pub(crate) fn check_sizes(batch: &TableBatch) -> Result<(), TableError> {
    for (key, value) in &batch.writes {
        if key.len() > KEY_BYTES_MAX {
            return Err(failed("write", format!("a key of {} bytes exceeds the limit of {KEY_BYTES_MAX}", key.len())));
        }
        if let Some(value) = value.as_ref().filter(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(failed(
                "write",
                format!("a value of {} bytes exceeds the limit of {VALUE_BYTES_MAX}", value.len()),
            ));
        }
    }
    Ok(())
}
