//! Log errors. Their messages include the remedy for the operator.

use std::{io, path::PathBuf, sync::Arc};

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("log: cannot {operation} {file}")]
    Io {
        operation: &'static str,
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("log: {operation} {file}: the disk is full; free space, then restart the node")]
    Full { operation: &'static str, file: PathBuf },
    /// The stored bytes differ from those written. Nothing was discarded.
    #[error(
        "log {file} is corrupt at offset {offset}: {detail}. Nothing was deleted. On a control node, replace this \
         voter with a new node; on an edge, move the log directory aside and restart to resync"
    )]
    Corrupt { file: PathBuf, offset: u64, detail: String },
    #[error(
        "log {file} has format {found}, but this version reads only up to {known}: run the newer Cinnabar version \
         that wrote it"
    )]
    Newer { file: PathBuf, found: u32, known: u32 },
    /// A write or sync failed, now or earlier. Operations since then may or may not be durable.
    #[error("log: stopped after a failure; fix the cause, then restart the node")]
    Stopped(#[source] Arc<LogError>),
    #[error("log: closed")]
    Closed,
    #[error("log: the writer thread exited unexpectedly; restart the node")]
    WriterDied,
    /// The operation's index does not match the end of the log. Nothing was changed.
    #[error("log: the next index is {expected}, got {got}")]
    Gap { expected: u64, got: u64 },
    /// The index was purged already. Nothing was changed.
    #[error("log: index {index} was purged, the first is {first}")]
    Purged { index: u64, first: u64 },
    /// The operation is too large. Nothing was changed.
    #[error("log: the {what} has {got} bytes, but at most {max} are allowed")]
    TooLarge { what: &'static str, got: usize, max: usize },
    #[error("log: option {option} must be {expected}, but is {got}")]
    Option {
        option: &'static str,
        /// The allowed values, in words.
        expected: &'static str,
        got: u64,
    },
}

impl LogError {
    pub(super) fn corrupt(file: impl Into<PathBuf>, offset: u64, detail: impl Into<String>) -> Self {
        Self::Corrupt { file: file.into(), offset, detail: detail.into() }
    }

    pub(super) fn stopped(cause: Self) -> Self {
        Self::Stopped(Arc::new(cause))
    }

    pub(super) fn io(operation: &'static str, file: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { operation, file: file.into() },
            _ => Self::Io { operation, file: file.into(), source },
        }
    }
}
