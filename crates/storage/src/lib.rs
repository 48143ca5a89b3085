//! On-disk storage and its formats: the segment log, tables (in sled or in memory) and snapshot files.
//!
//! - [`log`]: an append-only log with group commit, used for the Raft log and an edge's change sets.
//! - [`table`]: an ordered local copy of the state ([`SledTable`]). [`WriteBehind`] updates it in the background.
//! - [`values`]: stores a table's large values in separate files ([`SplitTable`]).
//! - [`scripts`]: content-addressed Worker scripts.
//! - [`snapshot`]: flat record files from which a table can be rebuilt.
//!
//! **Invariants**
//! 1. Data acknowledged as durable survives a crash. A read returns what was written, or an error.
//! 2. Records are opaque bytes. This crate does no encryption or networking.
//! 3. A table is never the only copy of its data. After any [`seams::TableError`], the caller moves the table aside and
//!    rebuilds it.
//!
//! **Failure**: a corrupt log does not open. A corrupt table or snapshot file is reported, and the node continues
//! without it.

pub mod log;
pub mod scripts;
mod sha256;
pub mod snapshot;
pub mod table;
mod timer;
pub mod values;

pub use log::{Done, Drive, LogError, LogOptions, LogReader, LogTail, LogWriter, Slot, TornEnd, completion, read_tail};
pub use snapshot::{SnapshotDir, SnapshotError, SnapshotInfo, SnapshotReader, SnapshotWriter};
pub use table::MemTable;
pub use table::{
    Durable, OpenedTable, SledOptions, SledTable, WriteBehind, WriteBehindError, WriteBehindOptions, open_empty,
    open_or_set_aside,
};
pub use timer::{IoTimer, Timed, TimedIo};
pub use values::{SplitTable, ValueFiles};
