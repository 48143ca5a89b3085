//! On-disk storage and its formats: the segment log, scripts and snapshot files.
//!
//! - [`log`]: an append-only log with group commit, used for the Raft log and an edge's change sets.
//! - [`scripts`]: content-addressed Worker scripts.
//! - [`snapshot`]: flat record files from which a state can be rebuilt.
//!
//! **Invariants**
//! 1. Data acknowledged as durable survives a crash. A read returns what was written, or an error.
//! 2. Records are opaque bytes. This crate does no encryption or networking.
//!
//! **Failure**: a corrupt log does not open. A corrupt snapshot file is reported, and the node continues
//! without it.

pub mod log;
pub mod scripts;
mod sha256;
pub mod snapshot;
mod timer;

pub use log::{
    Done, Drive, LogError, LogOptions, LogReader, LogTail, LogWriter, Slot, TornEnd, completion, read_intact_entries,
    read_prefix, read_tail,
};
pub use snapshot::{SnapshotDir, SnapshotError, SnapshotInfo, SnapshotReader, SnapshotWriter};
pub use timer::{IoTimer, Timed, TimedIo};
