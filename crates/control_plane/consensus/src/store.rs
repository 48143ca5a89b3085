//! A voter's files, and the startup check that they still hold every vote and acknowledged entry.
//!
//! ```text
//! log/          the vote and the entries
//! snapshots/    the state at one or two entries
//! incoming/     a snapshot that the leader is sending
//! log.rebuilt/  the intact end of a corrupt log, just before it replaces log/
//! corrupt/      files that were moved aside
//! ```
//!
//! Corruption is harmless if a snapshot and the log above it are intact. Otherwise the files are *lost*: the voter
//! runs with an empty, detached store, and leaves them alone until a leader can replace them.
//!
//! All functions block.

mod quarantine;
mod rebuild;
mod scrub;
pub(crate) mod scrub_handle;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use seams::Disk;
use state::State;
use storage::{Drive, LogError, LogOptions, LogReader, LogWriter, Slot};

use self::quarantine::Quarantine;
pub use self::quarantine::list_corrupt_files;
use crate::{
    error::StartError,
    log::SnapshotCoverage,
    snapshot::{LogPosition, Snapshots},
};

const LOG_DIR: &str = "log";
const SNAPSHOT_DIR: &str = "snapshots";
const INCOMING_DIR: &str = "incoming";

pub(crate) struct Store {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log_options: LogOptions,
    quarantine: Quarantine,
    is_attached: AtomicBool,
    pub(crate) writer: LogWriter,
    pub(crate) reader: LogReader,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) snapshot_coverage: SnapshotCoverage,
}

pub(crate) enum OpenError {
    /// Data is missing or corrupt. The text names the file.
    Lost(String),
    /// Opening failed without evidence of data loss, for example because the files are too new or their permissions are
    /// wrong.
    Failed(StartError),
}

impl Store {
    /// Creates a store that looks empty and has touched no file.
    pub(crate) fn detached(disk: Arc<dyn Disk>, dir: &Path, segment_bytes: u64, drive: Drive) -> Self {
        let log_options = LogOptions { name: "raft", segment_bytes, ..LogOptions::new(dir.join(LOG_DIR)) };
        let (writer, reader) = LogWriter::detached(log_options.clone(), drive);
        let snapshot_coverage = SnapshotCoverage::new();

        Self {
            snapshots: Arc::new(Snapshots::new(
                disk.clone(),
                &dir.join(SNAPSHOT_DIR),
                dir.join(INCOMING_DIR),
                snapshot_coverage.clone(),
            )),
            quarantine: Quarantine::new(disk.clone(), dir),
            disk,
            dir: dir.to_owned(),
            log_options,
            is_attached: AtomicBool::new(false),
            writer,
            reader,
            snapshot_coverage,
        }
    }

    /// Opens the files, and returns the state on which the log must be replayed. After an error, the store must not be
    /// used.
    pub(crate) fn open(&self, expects_log: bool) -> Result<(LogPosition, State), OpenError> {
        let log_dir = &self.log_options.dir;
        let log_missing = || OpenError::Lost(format!("the Raft log in {} is missing", log_dir.display()));

        self.finish_rebuild().map_err(|error| self.log_error(error))?;
        if expects_log && list_or_empty(&*self.disk, log_dir).map_err(|error| self.log_error(error))?.is_empty() {
            return Err(log_missing());
        }

        self.snapshots.prepare().map_err(|error| self.snapshot_error(error))?;
        let loaded = self.snapshots.load_newest().map_err(|error| self.snapshot_error(error))?;
        let (position, state) = loaded.unwrap_or_default();

        self.attach_log(&position)?;
        if expects_log && self.is_pristine() {
            return Err(log_missing());
        }
        self.check_snapshot_meets_log(&position)?;

        for file in self.snapshots.take_corrupt_files() {
            self.quarantine.move_in(&file).map_err(|error| self.snapshot_error(error))?;
        }
        self.is_attached.store(true, Ordering::Relaxed);
        tracing::info!(
            applied = position.applied.map(|id| id.index),
            records = state.record_count(),
            "loaded the state"
        );
        Ok((position, state))
    }

    /// Whether nothing was ever written to the log: no vote, no entry, no purge.
    pub(crate) fn is_pristine(&self) -> bool {
        self.reader.slot(Slot::Vote).is_none() && self.reader.next_index() == 0
    }

    /// If the store could not be opened, moves all its log and snapshot files aside, and begins an empty log. Does
    /// nothing if the files opened successfully, as they do after a disk rollback.
    pub(crate) fn replace_lost_files(&self) -> io::Result<()> {
        if self.is_attached.load(Ordering::Relaxed) {
            return Ok(());
        }

        // Move the log aside before the snapshots. If the node crashes in between, the next startup finds no log and
        // still detects the data loss.
        for name in [LOG_DIR, SNAPSHOT_DIR] {
            let path = self.dir.join(name);
            if !list_or_empty(&*self.disk, &path)?.is_empty() {
                self.quarantine.move_in(&path)?;
            }
        }

        self.snapshots.prepare()?;
        self.writer.attach(self.disk.clone()).map_err(io::Error::other)?;
        if let Some(parent) = self.dir.parent() {
            self.disk.sync_dir(parent)?;
        }
        self.is_attached.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Recreates directories that were deleted under the running voter, unless its whole data directory is gone.
    fn restore_dirs(&self) -> io::Result<()> {
        let Some(parent) = self.dir.parent() else { return Ok(()) };
        let needed = [LOG_DIR, SNAPSHOT_DIR, INCOMING_DIR];
        if needed.iter().all(|name| self.disk.list(&self.dir.join(name)).is_ok()) {
            return Ok(());
        }

        self.disk.list(parent)?;
        for name in needed {
            self.disk.create_dir_all(&self.dir.join(name))?;
        }
        self.disk.sync_dir(&self.dir)?;
        self.disk.sync_dir(parent)
    }

    fn attach_log(&self, snapshot: &LogPosition) -> Result<(), OpenError> {
        let Err(error) = self.writer.attach(self.disk.clone()) else { return Ok(()) };
        let Some(corruption) = describe_corruption(&error) else { return Err(self.log_error(error)) };

        let tail = storage::read_tail(&*self.disk, &self.log_options.dir, snapshot.next_index())
            .map_err(|error| self.log_error(error))?;
        let Some(tail) = tail else { return Err(OpenError::Lost(corruption)) };

        tracing::warn!(corruption, "dropping a corrupt part of the Raft log, which a snapshot covers. No data is lost");
        self.rebuild_log(snapshot, tail).map_err(|error| self.log_error(error))?;
        self.writer.attach(self.disk.clone()).map_err(|error| self.log_error(error))
    }

    fn check_snapshot_meets_log(&self, snapshot: &LogPosition) -> Result<(), OpenError> {
        self.snapshots.check_covers(snapshot, self.reader.first_index()).map_err(OpenError::Lost)?;

        // A follower acknowledges a received snapshot before it updates its log. So a snapshot that is ahead of the log
        // is the only copy of acknowledged entries, and failing to load it is data loss.
        let newest_end = self.snapshots.find_newest_end().map_err(|error| self.snapshot_error(error))?;
        if newest_end > self.reader.next_index() {
            self.snapshots.check_covers(snapshot, newest_end).map_err(OpenError::Lost)?;
        }
        Ok(())
    }

    fn log_error(&self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> OpenError {
        OpenError::Failed(StartError::Log { dir: self.log_options.dir.display().to_string(), source: error.into() })
    }

    fn snapshot_error(&self, error: io::Error) -> OpenError {
        OpenError::Failed(StartError::Snapshot {
            dir: self.dir.join(SNAPSHOT_DIR).display().to_string(),
            source: error.into(),
        })
    }
}

/// Describes a corruption error, or returns `None` for other errors. Omits the repair advice in `LogError`'s message,
/// which does not apply to a Raft log.
pub(crate) fn describe_corruption(error: &LogError) -> Option<String> {
    match error {
        LogError::Corrupt { file, offset, detail } => {
            Some(format!("log {} is corrupt at offset {offset}: {detail}", file.display()))
        }
        _ => None,
    }
}

fn list_or_empty(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed,
    }
}
