//! An interface to a table: an ordered local copy of the state, which is rebuilt from its source whenever it may be
//! corrupt.

use std::sync::Arc;

/// Writes and deletions that are applied atomically, including across a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableBatch {
    /// Pairs of a key and its new value, in the order of application. `None` deletes the record.
    pub writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl TableBatch {
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.writes.push((key.into(), Some(value.into())));
    }

    /// Removes a record. It need not exist.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) {
        self.writes.push((key.into(), None));
    }
}

/// A table failed. The caller always recovers by moving the table aside and rebuilding it.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// A stored record has a wrong checksum or an unknown format.
    #[error("table {operation}: corrupt: {detail}")]
    Corrupt {
        /// The operation as a verb, such as `scan`.
        operation: &'static str,
        detail: String,
    },
    /// The disk failed, or the storage library failed or panicked.
    #[error("table {operation} failed")]
    Failed {
        operation: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Reads single records of a table while another thread writes it. Calls block.
pub trait TableRead: Send + Sync {
    /// Returns a record, including the changes of all batches written so far.
    ///
    /// # Errors
    /// [`TableError`], also after the table was dropped.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError>;
}

/// An ordered map on a disk, with a single writer. Calls block.
pub trait Table: Send {
    /// Visits every record in the order of keys, and stops at the first error of `visit`.
    ///
    /// # Errors
    /// [`TableError`] from the table or from `visit`.
    #[allow(clippy::type_complexity, reason = "a name for the visitor would hide more than it says")]
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError>;

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError>;

    /// A handle that can read while this table is being written.
    fn reader(&self) -> Arc<dyn TableRead>;

    /// Applies a batch. It is visible on return, but durable only after [`Table::flush`].
    ///
    /// # Errors
    /// [`TableError`]. None of the batch is visible then.
    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError>;

    /// Makes all batches so far durable, so that they survive a power loss.
    fn flush(&mut self) -> Result<(), TableError>;

    /// The table's size on disk. It is used to decide when to rebuild the table, and is 0 for a table in memory.
    fn disk_bytes(&self) -> u64;
}
