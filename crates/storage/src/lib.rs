//! Everything that Cinnabar keeps on disk: the segment log, tables (in sled or in memory), and snapshot files, each with its stored format.
//!
//! - [`log`]: the append-only log with group commit, used as the Raft log and as an edge's log of change sets.
//! - [`table`]: the ordered local copy of a state ([`SledTable`]). [`WriteBehind`] updates it in the background.
//! - [`values`]: keeps the large values of a table in separate files ([`SplitTable`]).
//! - [`scripts`]: files of workers' scripts, each under the hash of its bytes.
//! - [`snapshot`]: plain files of records from which a table is rebuilt.
//!
//! **Invariants**
//! 1. Data that was acknowledged as durable survives a crash. A read returns what was written, or an error.
//! 2. This crate knows nothing of keys, plaintexts or networks: a record is bytes.
//! 3. A table is never the only copy of its data. After any [`seams::TableError`] the caller moves the table aside and rebuilds it.
//!
//! **Failure**: a damaged log stops its owner. A damaged table or snapshot file is reported, and the node continues without it.

pub mod log;
pub mod scripts;
mod sha256;
pub mod snapshot;
pub mod table;
pub mod values;

pub use log::{Done, Drive, LogError, LogOptions, LogReader, LogWriter, Slot, TornEnd, completion};
pub use snapshot::{SnapshotError, SnapshotFolder, SnapshotInfo, SnapshotReader, SnapshotWriter};
#[cfg(any(test, feature = "sim"))]
pub use table::MemTable;
pub use table::{
    Durable, OpenedTable, SledOptions, SledTable, WriteBehind, WriteBehindError, WriteBehindOptions, open_anew, open_or_set_aside,
};
pub use values::{SplitTable, ValueFiles};
