//! Keeps snapshot files. Each file holds the state at one entry of the log. A voter starts from its newest file, and a
//! leader sends its own to a voter that is far behind.
//!
//! Files use the snapshot format of `storage`, with a [`LogPosition`] in the header and the state's records as the
//! body. `storage` writes a file under a temporary name, syncs it and renames it. Only then may the log be purged
//! ([`SnapshotCoverage`]). A file from the leader is received into the directory `incoming`, synced, verified, and then
//! moved to this voter's snapshot directory.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use seams::{Disk, DiskFile, OpenMode};
use state::{Key, State};
use storage::{SnapshotDir, SnapshotError, SnapshotReader};

use crate::{
    format::{self, FormatError, Reader},
    log::SnapshotCoverage,
    raft::{LogId, SnapshotMeta, StoredMembership},
};

/// The position of a state in the log. The header of a snapshot file holds it.
///
/// The bytes after the format byte are an optional log id, a stored membership (see [`mod@format`]), and the count of
/// records as a u64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogPosition {
    /// The last applied entry of any kind.
    pub(crate) applied: Option<LogId>,
    /// The last applied membership.
    pub(crate) membership: StoredMembership,
}

impl LogPosition {
    /// The index of the first entry that the state does not cover.
    pub(crate) fn next_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index + 1)
    }
}

/// The header of a snapshot file: a log position and the number of records. The records that edges replicate are
/// verified separately, against the root hash stored in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) position: LogPosition,
    pub(crate) records: u64,
}

impl Label {
    pub(crate) fn new(position: &LogPosition, state: &State) -> Self {
        Self { position: position.clone(), records: state.record_count() as u64 }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = format::begin(128);
        format::put_log_id_option(&mut out, self.position.applied.as_ref());
        format::put_stored_membership(&mut out, &self.position.membership);
        out.put_u64_le(self.records);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new("state label", bytes)?;
        let position = LogPosition { applied: reader.log_id_option()?, membership: reader.stored_membership()? };
        let label = Self { position, records: reader.u64()? };
        reader.end().map(|()| label)
    }

    /// Builds the state from these records, if none is missing.
    pub(crate) fn build_state(&self, records: impl Iterator<Item = (Key, Bytes)>) -> Result<State, String> {
        let mut count = 0;
        // The limit gives the loader a size hint. It allows one extra record, to detect a file with too many.
        let records = records.take(usize::try_from(self.records).unwrap_or(usize::MAX).saturating_add(1));
        let state = State::from_records(records.inspect(|_| count += 1)).map_err(|error| types::with_causes(&error))?;
        if count != self.records {
            return Err(format!("it has {count} records instead of {}", self.records));
        }

        let index = self.position.applied.map_or(0, |id| id.index);
        let applied = state.applied_index().get();
        if applied <= index {
            Ok(state)
        } else {
            Err(format!("its records belong to log entry {applied}, but its header names entry {index}"))
        }
    }
}

/// A complete snapshot file, as passed to openraft. The open file stays readable after a newer one replaces it.
#[derive(Clone, Default)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// `None` if no snapshot could be written yet. openraft requires a `SnapshotFile` even then, but never reads it.
    file: Option<Arc<dyn DiskFile>>,
}

/// A file that the leader is sending.
pub(crate) struct Incoming {
    path: PathBuf,
    file: Option<Box<dyn DiskFile>>,
    pub(crate) received: u64,
}

/// The voter's snapshot files.
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: SnapshotDir,
    incoming: PathBuf,
    transfers: AtomicU64,
    snapshot_coverage: SnapshotCoverage,
    newest: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    /// The files that [`Snapshots::load_newest`] skipped.
    corrupt: Mutex<Vec<PathBuf>>,
    /// Set when the newest snapshot file is discarded as corrupt, and cleared once a replacement is durable.
    is_newest_corrupt: AtomicBool,
    /// Held while a file is written. openraft may install the leader's file while this voter is still writing one of
    /// its own.
    writing: Mutex<()>,
}

fn meta_of(position: &LogPosition) -> SnapshotMeta {
    SnapshotMeta { last_log_id: position.applied, last_membership: position.membership.clone() }
}

fn to_io_error(error: SnapshotError) -> io::Error {
    io::Error::other(error)
}

/// Returns the sort key of a snapshot file, which is the number of log entries that it covers.
fn order_of(position: &LogPosition) -> u128 {
    position.next_index().into()
}

impl Snapshots {
    /// Creates the handle, and calls [`Snapshots::prepare`].
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        incoming: PathBuf,
        snapshot_coverage: SnapshotCoverage,
    ) -> io::Result<Self> {
        let snapshots = Self::new(disk, dir, incoming, snapshot_coverage);
        snapshots.prepare()?;
        Ok(snapshots)
    }

    /// Creates the handle without touching the disk.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, incoming: PathBuf, snapshot_coverage: SnapshotCoverage) -> Self {
        Self {
            dir: SnapshotDir::new(disk.clone(), dir.to_owned()),
            disk,
            incoming,
            transfers: AtomicU64::new(0),
            snapshot_coverage,
            newest: Mutex::default(),
            corrupt: Mutex::default(),
            is_newest_corrupt: AtomicBool::new(false),
            writing: Mutex::default(),
        }
    }

    /// Creates the directories, and removes what an interrupted write or transfer left.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        self.dir.prepare().map_err(to_io_error)?;
        self.disk.create_dir_all(&self.incoming)?;
        for name in self.disk.list(&self.incoming)? {
            self.disk.remove_file(&self.incoming.join(name))?;
        }
        Ok(())
    }

    /// Checks that the loaded file covers all entries below `end`. The error names the corrupt file, if there is one.
    pub(crate) fn check_covers(&self, loaded: &LogPosition, end: u64) -> Result<(), String> {
        if loaded.next_index() >= end {
            return Ok(());
        }

        let gap = format!("no snapshot reaches entry {}, which is not in the Raft log", end - 1);
        Err(match self.corrupt.lock().first() {
            Some(file) => format!("{gap}: {} is corrupt", file.display()),
            None => format!("{gap}: a snapshot file is missing"),
        })
    }

    /// Returns the first log index that the newest snapshot file does not cover. Reads only the file's name, so it
    /// works for a corrupt file too.
    pub(crate) fn find_newest_end(&self) -> io::Result<u64> {
        let orders = self.dir.orders().map_err(to_io_error)?;
        Ok(orders.first().map_or(0, |order| u64::try_from(*order).unwrap_or(u64::MAX)))
    }

    /// Lists the snapshot files. The file in use is listed even if it was deleted from disk, so that the caller can
    /// detect the deletion.
    pub(crate) fn list_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let listed = self.dir.orders().map_err(to_io_error)?.into_iter().map(|order| self.dir.path(order));
        Ok(listed.chain(self.newest().map(|(_, file)| file.path)).collect())
    }

    pub(crate) fn take_corrupt_files(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.corrupt.lock())
    }

    /// Takes a corrupt file out of use, and calls `remove` while no file is being written.
    pub(crate) fn discard_own(&self, path: &Path, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _write_guard = self.writing.lock();
        if self.newest().is_some_and(|(_, file)| file.path == path) {
            self.is_newest_corrupt.store(true, Ordering::Relaxed);
        }
        remove()
    }

    pub(crate) fn is_newest_corrupt(&self) -> bool {
        self.is_newest_corrupt.load(Ordering::Relaxed)
    }

    /// Loads the newest file that is not corrupt.
    pub(crate) fn load_newest(&self) -> io::Result<Option<(LogPosition, State)>> {
        let (newest, skipped) = self.dir.read_newest(Contents::read).map_err(to_io_error)?;
        for error in skipped {
            // Skip only corrupt or unreadable files. A file that cannot be opened may be intact, so fail instead of
            // assuming data loss.
            let (SnapshotError::Corrupt { file, .. } | SnapshotError::Io { operation: "read", file, .. }) = &error
            else {
                return Err(to_io_error(error));
            };
            tracing::error!(error = %types::with_causes(&error), "snapshot file is corrupt; trying the previous one");
            self.corrupt.lock().push(file.clone());
        }

        let Some(contents) = newest else { return Ok(None) };
        let path = contents.path.clone();
        let (position, state) = contents.into_state()?;
        self.set_newest(&position, &path)?;
        Ok(Some((position, state)))
    }

    /// Writes the state as a file, which is durable on return. One older file is kept.
    pub(crate) fn write(&self, position: &LogPosition, state: &State) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let _write_guard = self.writing.lock();
        self.write_locked(position, state)
    }

    fn write_locked(&self, position: &LogPosition, state: &State) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        // Skip the write if the newest snapshot file already covers this position.
        if let Some((meta, file)) = self.newest()
            && (meta.last_log_id > position.applied
                || meta.last_log_id == position.applied && !self.is_newest_corrupt())
        {
            return Ok((meta, file));
        }

        let order = order_of(position);
        let mut writer = self.dir.create(order, &Label::new(position, state).encode()).map_err(to_io_error)?;
        for (key, value) in state.records() {
            writer.put(key.as_bytes(), &value).map_err(to_io_error)?;
        }
        let info = writer.finish().map_err(to_io_error)?;

        let newest = self.set_newest(position, &info.path)?;
        self.dir.keep_newest(2).map_err(to_io_error)?;

        metrics::gauge!("cinnabar_consensus_snapshot_bytes").set(info.bytes as f64);
        tracing::info!(
            index = position.applied.map(|id| id.index),
            records = info.records,
            bytes = info.bytes,
            "wrote a snapshot file"
        );
        Ok(newest)
    }

    fn set_newest(&self, position: &LogPosition, path: &Path) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let newest = (meta_of(position), self.open_file(path)?);
        *self.newest.lock() = Some(newest.clone());
        self.is_newest_corrupt.store(false, Ordering::Relaxed);
        if let Some(id) = position.applied {
            self.snapshot_coverage.raise(id);
        }
        Ok(newest)
    }

    fn open_file(&self, path: &Path) -> io::Result<SnapshotFile> {
        let file = self.disk.open(path, OpenMode::Read)?;
        Ok(SnapshotFile { path: path.to_owned(), bytes: file.len()?, file: Some(file.into()) })
    }

    /// Returns the newest durable file.
    pub(crate) fn newest(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.newest.lock().clone()
    }

    /// Loads a file that openraft passes for installation, and stores it durably in this voter's snapshot directory.
    pub(crate) fn install(&self, file: &SnapshotFile) -> io::Result<(LogPosition, State)> {
        let (position, state) = SnapshotReader::open(self.disk.as_ref(), &file.path)
            .and_then(Contents::read)
            .map_err(to_io_error)?
            .into_state()?;

        let _write_guard = self.writing.lock();
        let is_newer = self.newest().is_none_or(|(meta, _)| meta.last_log_id < position.applied);
        if !file.path.starts_with(&self.incoming) {
            self.write_locked(&position, &state)?;
        } else if is_newer {
            // Rename the file instead of rewriting it, because a write could fail on a full disk, and an error here
            // stops openraft. The file was synced when it was received.
            let path = self.dir.adopt(order_of(&position), &file.path).map_err(to_io_error)?;
            self.set_newest(&position, &path)?;
            metrics::gauge!("cinnabar_consensus_snapshot_bytes").set(file.bytes as f64);
        } else {
            self.disk.remove_file(&file.path)?;
        }

        // Remove the older snapshot files. They are not a safe fallback, because the local log entries after them might
        // differ from the leader's.
        self.dir.keep_newest(1).map_err(to_io_error)?;
        Ok((position, state))
    }

    /// Reads a part of a file, to send it.
    pub(crate) fn read(&self, file: &SnapshotFile, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut buffer = vec![0; bytes];
        file.file.as_ref().ok_or(io::ErrorKind::NotFound)?.read_exact_at(&mut buffer, offset)?;
        Ok(buffer.into())
    }

    /// Prepares a file to receive into.
    pub(crate) fn incoming(&self) -> Incoming {
        let number = self.transfers.fetch_add(1, Ordering::Relaxed);
        Incoming { path: self.incoming.join(format!("transfer-{number}")), file: None, received: 0 }
    }

    /// Appends the next bytes.
    pub(crate) fn receive(&self, incoming: &mut Incoming, bytes: &[u8]) -> io::Result<()> {
        let file = match incoming.file.take() {
            Some(file) => file,
            None => self.disk.open(&incoming.path, OpenMode::CreateNew)?,
        };
        file.write_all_at(bytes, incoming.received)?;
        incoming.received += bytes.len() as u64;
        incoming.file = Some(file);
        Ok(())
    }

    /// Syncs a received file, and checks that it is complete and matches `meta`. Removes the file if it does not.
    pub(crate) fn finish(&self, incoming: Incoming, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let synced = incoming.file.as_ref().map_or(Ok(()), |file| file.sync_data());
        let verified = synced.and_then(|()| self.verify_received(&incoming.path, meta));
        if verified.is_err() {
            self.discard(&incoming);
        }
        verified
    }

    fn verify_received(&self, path: &Path, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let info =
            SnapshotReader::open(self.disk.as_ref(), path).and_then(SnapshotReader::verify).map_err(to_io_error)?;
        let label = Label::decode(info.meta).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        if meta_of(&label.position) != *meta {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the file covers a different log entry or membership than the leader announced",
            ));
        }
        self.open_file(path)
    }

    pub(crate) fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes the file of an abandoned transfer.
    pub(crate) fn discard(&self, incoming: &Incoming) {
        if incoming.file.is_some()
            && let Err(error) = self.disk.remove_file(&incoming.path)
        {
            tracing::warn!(
                path = %incoming.path.display(),
                %error,
                "could not delete an incomplete snapshot transfer; it will be deleted at the next startup"
            );
        }
    }
}

/// The contents of a file that was read to its end.
struct Contents {
    path: PathBuf,
    /// The state, or why the records are invalid although the file is intact.
    built: Result<(LogPosition, State), String>,
}

impl Contents {
    /// Builds the state chunk by chunk, so that the whole file is never in memory. Skips hashing the file, because the
    /// loaded state is checked against its own root hash.
    fn read(reader: SnapshotReader) -> Result<Self, SnapshotError> {
        let mut reader = reader.without_hash();
        let path = reader.path().to_owned();
        let label = Label::decode(reader.meta().clone());

        let mut failure = None;
        let chunks = std::iter::from_fn(|| match reader.next_chunk() {
            Ok(chunk) => chunk,
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        let mut records = chunks.fuse().flatten().map(|(key, value)| (Key::from_bytes(&key), value));
        let built = label
            .map_err(|error| error.to_string())
            .and_then(|label| Ok((label.position.clone(), label.build_state(&mut records)?)));

        // Read to the end even after an invalid record, to find out whether the file is corrupt. If it is, the caller
        // falls back to the previous snapshot.
        records.for_each(drop);
        failure.map_or(Ok(Self { path, built }), Err)
    }

    fn into_state(self) -> io::Result<(LogPosition, State)> {
        self.built
            .map_err(|detail| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {detail}", self.path.display())))
    }
}
