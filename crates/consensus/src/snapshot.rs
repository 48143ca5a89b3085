//! Keeps snapshot files. Each file holds the state at one entry of the log. A voter starts from its newest file, and a
//! leader sends its own to a voter that is far behind.
//!
//! A file is a snapshot of `storage`. Its header carries a [`LogPosition`], and its records are those of the state.
//! `storage` writes the file under a temporary name, makes it durable and renames it. Only then may the log be purged
//! ([`SnapshotReach`]). A file from the leader arrives in the directory `incoming`. There it is made durable and
//! verified, and a new name then makes it this voter's own.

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
    log::SnapshotReach,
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

/// A standing, and how many records its state has. The state itself checks that the propagated records are right,
/// against the state root in its head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) standing: LogPosition,
    pub(crate) records: u64,
}

impl Label {
    pub(crate) fn new(standing: &LogPosition, state: &State) -> Self {
        Self { standing: standing.clone(), records: state.record_count() as u64 }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = format::begin(128);
        format::put_log_id_option(&mut out, self.standing.applied.as_ref());
        format::put_stored_membership(&mut out, &self.standing.membership);
        out.put_u64_le(self.records);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new("state label", bytes)?;
        let standing = LogPosition { applied: reader.log_id_option()?, membership: reader.stored_membership()? };
        let label = Self { standing, records: reader.u64()? };
        reader.end().map(|()| label)
    }

    /// Builds the state from these records, if none is missing.
    pub(crate) fn build_state(&self, records: impl Iterator<Item = (Key, Bytes)>) -> Result<State, String> {
        let mut count = 0;
        // The limit tells the loader how much room it needs. One more record shows that there are too many.
        let records = records.take(usize::try_from(self.records).unwrap_or(usize::MAX).saturating_add(1));
        let state = State::from_records(records.inspect(|_| count += 1)).map_err(|error| types::with_causes(&error))?;
        if count != self.records {
            return Err(format!("it has {count} records instead of {}", self.records));
        }
        let index = self.standing.applied.map_or(0, |id| id.index);
        let applied = state.applied_index().get();
        if applied <= index {
            Ok(state)
        } else {
            Err(format!("its records belong to log entry {applied}, but its header names entry {index}"))
        }
    }
}

/// A complete snapshot file, as openraft handles it. The open file can still be read after a newer one has taken its
/// place.
#[derive(Clone, Default)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// None if no file could be written yet. openraft demands a file even then, but reads nothing from it.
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
    snapshot_reach: SnapshotReach,
    newest: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    /// The files that [`Snapshots::load_newest`] skipped.
    corrupt: Mutex<Vec<PathBuf>>,
    /// True from the moment that the newest file is discarded until another one is durable.
    is_newest_corrupt: AtomicBool,
    /// Held while a file is written. openraft may install the leader's file while this voter is still writing one of
    /// its own.
    writing: Mutex<()>,
}

fn meta_of(standing: &LogPosition) -> SnapshotMeta {
    SnapshotMeta { last_log_id: standing.applied, last_membership: standing.membership.clone() }
}

fn failed(error: SnapshotError) -> io::Error {
    io::Error::other(error)
}

/// Orders files by the entries that they cover. The empty state has order 0.
fn order_of(standing: &LogPosition) -> u128 {
    standing.next_index().into()
}

impl Snapshots {
    /// Creates the handle, and calls [`Snapshots::prepare`].
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        incoming: PathBuf,
        snapshot_reach: SnapshotReach,
    ) -> io::Result<Self> {
        let snapshots = Self::new(disk, dir, incoming, snapshot_reach);
        snapshots.prepare()?;
        Ok(snapshots)
    }

    /// Creates the handle without touching the disk.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, incoming: PathBuf, snapshot_reach: SnapshotReach) -> Self {
        Self {
            dir: SnapshotDir::new(disk.clone(), dir.to_owned()),
            disk,
            incoming,
            transfers: AtomicU64::new(0),
            snapshot_reach,
            newest: Mutex::default(),
            corrupt: Mutex::default(),
            is_newest_corrupt: AtomicBool::new(false),
            writing: Mutex::default(),
        }
    }

    /// Creates the directories, and removes what an interrupted write or transfer left.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        self.dir.prepare().map_err(failed)?;
        self.disk.create_dir_all(&self.incoming)?;
        for name in self.disk.list(&self.incoming)? {
            self.disk.remove_file(&self.incoming.join(name))?;
        }
        Ok(())
    }

    /// Checks that the loaded file covers all entries below `end`. The error names the file that should have.
    pub(crate) fn check_reaches(&self, loaded: &LogPosition, end: u64) -> Result<(), String> {
        if loaded.next_index() >= end {
            return Ok(());
        }

        let gap = format!("no snapshot reaches entry {}, which is not in the Raft log", end - 1);
        Err(match self.corrupt.lock().first() {
            Some(file) => format!("{gap}: {} is corrupt", file.display()),
            None => format!("{gap}: a snapshot file is missing"),
        })
    }

    /// Returns the index at which the newest file ends, going by its name alone.
    pub(crate) fn find_newest_end(&self) -> io::Result<u64> {
        let orders = self.dir.orders().map_err(failed)?;
        Ok(orders.first().map_or(0, |order| u64::try_from(*order).unwrap_or(u64::MAX)))
    }

    /// Lists the files, including the newest one even if somebody has deleted it.
    pub(crate) fn list_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let listed = self.dir.orders().map_err(failed)?.into_iter().map(|order| self.dir.path(order));
        Ok(listed.chain(self.newest().map(|(_, file)| file.path)).collect())
    }

    pub(crate) fn take_corrupt_files(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.corrupt.lock())
    }

    /// Takes a corrupt file out of use, and calls `remove` while no file is being written.
    pub(crate) fn discard_own(&self, path: &Path, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _alone = self.writing.lock();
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
        let (newest, skipped) = self.dir.read_newest(Contents::read).map_err(failed)?;
        for error in skipped {
            // A file that cannot even be opened may be fine, and must not be taken for a loss.
            let (SnapshotError::Corrupt { file, .. } | SnapshotError::Io { operation: "read", file, .. }) = &error
            else {
                return Err(failed(error));
            };
            tracing::error!(error = %types::with_causes(&error), "snapshot file is corrupt; trying the previous one");
            self.corrupt.lock().push(file.clone());
        }

        let Some(contents) = newest else { return Ok(None) };
        let path = contents.path.clone();
        let (standing, state) = contents.check()?;
        self.remember(&standing, &path)?;
        Ok(Some((standing, state)))
    }

    /// Writes the state as a file, which is durable on return. One older file is kept.
    pub(crate) fn write(&self, standing: &LogPosition, state: &State) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let _alone = self.writing.lock();
        self.write_alone(standing, state)
    }

    fn write_alone(&self, standing: &LogPosition, state: &State) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        // A file that covers as much is as good. openraft never goes back below the newest one.
        if let Some((meta, file)) = self.newest()
            && (meta.last_log_id > standing.applied
                || meta.last_log_id == standing.applied && !self.is_newest_corrupt())
        {
            return Ok((meta, file));
        }
        let order = order_of(standing);
        let mut writer = self.dir.create(order, &Label::new(standing, state).encode()).map_err(failed)?;
        for (key, value) in state.records() {
            writer.put(key.as_bytes(), &value).map_err(failed)?;
        }
        let info = writer.finish().map_err(failed)?;
        let newest = self.remember(standing, &info.path)?;
        self.dir.keep_newest(2).map_err(failed)?;
        metrics::gauge!("cinnabar_consensus_snapshot_bytes").set(info.bytes as f64);
        tracing::info!(
            index = standing.applied.map(|id| id.index),
            records = info.records,
            bytes = info.bytes,
            "wrote a snapshot file"
        );
        Ok(newest)
    }

    fn remember(&self, standing: &LogPosition, path: &Path) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let newest = (meta_of(standing), self.open_file(path)?);
        *self.newest.lock() = Some(newest.clone());
        self.is_newest_corrupt.store(false, Ordering::Relaxed);
        if let Some(id) = standing.applied {
            self.snapshot_reach.raise(id);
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

    /// Loads a file that openraft hands back for installation, and makes it this voter's own. The file is durable on
    /// return.
    pub(crate) fn install(&self, file: &SnapshotFile) -> io::Result<(LogPosition, State)> {
        let (standing, state) =
            SnapshotReader::open(self.disk.as_ref(), &file.path).and_then(Contents::read).map_err(failed)?.check()?;
        let _alone = self.writing.lock();
        let is_newer = self.newest().is_none_or(|(meta, _)| meta.last_log_id < standing.applied);
        match file.path.starts_with(&self.incoming) {
            // openraft ends if this fails, so write nothing here that may not fit on the disk. The file has been
            // durable since it was received.
            true if is_newer => {
                let path = self.dir.adopt(order_of(&standing), &file.path).map_err(failed)?;
                self.remember(&standing, &path)?;
                metrics::gauge!("cinnabar_consensus_snapshot_bytes").set(file.bytes as f64);
            }
            true => self.disk.remove_file(&file.path)?,
            false => drop(self.write_alone(&standing, &state)?),
        }
        // Remove the older files, because they belong to a log that may have taken another course.
        self.dir.keep_newest(1).map_err(failed)?;
        Ok((standing, state))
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

    /// Makes a received file durable, and checks that it is whole and that it is what the leader announced. A file that
    /// fails the check is removed.
    pub(crate) fn finish(&self, incoming: Incoming, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let synced = incoming.file.as_ref().map_or(Ok(()), |file| file.sync_data());
        let verified = synced.and_then(|()| self.verify_received(&incoming.path, meta));
        if verified.is_err() {
            self.discard(&incoming);
        }
        verified
    }

    fn verify_received(&self, path: &Path, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let info = SnapshotReader::open(self.disk.as_ref(), path).and_then(SnapshotReader::verify).map_err(failed)?;
        let label = Label::decode(info.meta).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        if meta_of(&label.standing) != *meta {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the file covers a different log entry or membership than the leader announced",
            ));
        }
        self.open_file(path)
    }

    /// Removes a file if it is still there.
    pub(crate) fn remove_if_there(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes the file of a transfer that was given up.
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
    /// The state, or what is wrong with records that the file holds intact.
    built: Result<(LogPosition, State), String>,
}

impl Contents {
    /// Builds the state chunk by chunk, so that the file is never in memory as a whole. The state root takes the place
    /// of the file's hash.
    fn read(reader: SnapshotReader) -> Result<Self, SnapshotError> {
        let mut reader = reader.without_hash();
        let path = reader.path().to_owned();
        let label = Label::decode(reader.meta().clone());
        let mut failure = None;
        let chunks =
            std::iter::from_fn(|| reader.next_chunk().unwrap_or_else(|error| failure.replace(error).and(None)));
        let mut records = chunks.fuse().flatten().map(|(key, value)| (Key::from_bytes(&key), value));
        let built = label
            .map_err(|error| error.to_string())
            .and_then(|label| Ok((label.standing.clone(), label.build_state(&mut records)?)));
        // Read on after a wrong record. If the file turns out to be corrupt, the one before it is tried.
        records.for_each(drop);
        failure.map_or(Ok(Self { path, built }), Err)
    }

    fn check(self) -> io::Result<(LogPosition, State)> {
        self.built
            .map_err(|detail| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {detail}", self.path.display())))
    }
}
