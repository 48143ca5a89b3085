//! The files in `backups.folder`. Other voters and other clusters may write to the same directory.
//!
//! ```text
//! cinnabar-20261122T154500Z-1.42.cbsnap          a scheduled backup: its UTC time and position
//! cinnabar-20261122T155012Z-1.45-extra.cbsnap    one that the log needs to start from
//! .cinnabar-CLUSTER-NODE.part                    a file that this node is writing
//! ```
//!
//! Only files with exactly such a name and this cluster's header are listed, so no other file is ever deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use backup::{BackupError, BackupReader, Draft};
use runtime::RealDisk;
use seams::{Disk, PendingFile};
use types::{ClusterId, LogIndex, NodeId, Position, UnixMillis};

const PREFIX: &str = "cinnabar-";
const EXTRA: &str = "-extra";
const SUFFIX: &str = ".cbsnap";
/// How far a file's date may be ahead of this node's clock.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// Another node's partial file counts as in progress for this long after its last change.
const WRITER_PAUSE_MAX: Duration = Duration::from_secs(10);
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Names sort by date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    pub(crate) saved: UnixMillis,
    pub(crate) position: Position,
    pub(crate) is_extra: bool,
}

impl BackupName {
    pub(crate) fn format(self) -> String {
        let time = runtime::date(self.saved.get()).replace(['-', ':'], "");
        format!("{PREFIX}{time}-{}{}{SUFFIX}", self.position, if self.is_extra { EXTRA } else { "" })
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (time, position) = text.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
        let (position, is_extra) = position.strip_suffix(EXTRA).map_or((position, false), |position| (position, true));
        let name = Self { saved: runtime::parse_time(time).ok()?, position: position.parse().ok()?, is_extra };
        (name.format() == text).then_some(name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BackupFile {
    pub(crate) name: BackupName,
    /// The index and the log time of the last entry that it holds.
    pub(crate) applied: LogIndex,
    pub(crate) time: UnixMillis,
    pub(crate) bytes: u64,
}

impl BackupFile {
    /// Orders backups by their content, whatever the clocks said.
    pub(crate) const fn progress(&self) -> (Position, LogIndex) {
        (self.name.position, self.applied)
    }
}

pub(crate) struct Directory {
    pub(super) path: PathBuf,
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    /// The headers that were read. `None` stands for another cluster's file.
    known: BTreeMap<BackupName, Option<BackupFile>>,
    warned: BTreeSet<BackupName>,
}

impl Directory {
    pub(crate) const fn new(path: PathBuf, cluster: ClusterId, node: NodeId) -> Self {
        Self { path, cluster, node, known: BTreeMap::new(), warned: BTreeSet::new() }
    }

    /// Lists this cluster's backups by date. A file dated in the future is left out, or it would stop the schedule.
    pub(crate) fn list_backups(&mut self, now: UnixMillis) -> Vec<BackupFile> {
        let names: BTreeSet<_> = list_names(&self.path).iter().filter_map(|name| BackupName::parse(name)).collect();
        self.known.retain(|name, _| names.contains(name));
        self.warned.retain(|name| names.contains(name));

        let mut files = Vec::new();
        for name in names {
            let read = if name.saved > now.plus(CLOCK_TOLERANCE) {
                Err("it is dated in the future: check the clocks".to_owned())
            } else {
                self.read_header(name).map_err(|error| types::with_causes(&error))
            };
            match read {
                Ok(file) => files.extend(file),
                Err(reason) if self.warned.insert(name) => {
                    tracing::warn!(path = %self.locate(name).display(), reason, "ignoring a backup; move it elsewhere");
                }
                Err(_) => {}
            }
        }
        files
    }

    fn read_header(&mut self, name: BackupName) -> Result<Option<BackupFile>, BackupError> {
        if let Some(known) = self.known.get(&name) {
            return Ok(*known);
        }

        let file = File::open(self.locate(name)).map_err(BackupError::io("open"))?;
        let bytes = file.metadata().map_err(BackupError::io("measure"))?.len();
        let reader = BackupReader::open(file)?;
        let header = reader.header();
        let found = BackupFile { name, applied: header.applied, time: header.time, bytes };
        Ok(*self.known.entry(name).or_insert((header.cluster == self.cluster).then_some(found)))
    }

    pub(crate) fn locate(&self, name: BackupName) -> PathBuf {
        self.path.join(name.format())
    }

    fn name_partial(&self) -> String {
        format!(".{PREFIX}{}-{}.part", self.cluster, self.node)
    }

    /// Removes the partial files that crashes have left. Returns whether another node of this cluster is writing one.
    pub(super) fn sweep_partial_files(&self, now: UnixMillis) -> bool {
        let mut is_peer_writing = false;
        for name in list_names(&self.path) {
            let Some(inner) = name.strip_prefix('.').and_then(|name| name.strip_suffix(".part")) else { continue };
            // Releases up to 0.3.0 name a partial file after its backup.
            if !inner.starts_with(&format!("{PREFIX}{}-", self.cluster)) && BackupName::parse(inner).is_none() {
                continue;
            }

            let path = self.path.join(&name);
            let Ok(changed) = path.metadata().map(|found| found.mtime().unsigned_abs()) else { continue };
            let idle = Duration::from_secs(changed.abs_diff(now.get() / 1000));
            if name == self.name_partial() || idle > ABANDONED_AFTER {
                remove_file(&path);
            } else {
                is_peer_writing |= idle < WRITER_PAUSE_MAX;
            }
        }
        is_peer_writing
    }

    /// The file gets its name only after `verify` has read it back, so that a bad one never evicts a good one.
    pub(super) fn write_file(
        &self,
        path: &Path,
        draft: Draft,
        verify: impl FnOnce(File) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let partial = path.with_file_name(self.name_partial());
        RealDisk.create_dir_all(path.parent().unwrap_or(&self.path)).map_err(BackupError::io("create"))?;
        let mut file = PendingFile::create_as(&RealDisk, path, partial.clone()).map_err(BackupError::io("create"))?;
        draft.write(&mut |bytes| file.write(&bytes).map_err(BackupError::io("write")))?;
        file.sync().map_err(BackupError::io("sync"))?;

        verify(File::open(partial).map_err(BackupError::io("read back"))?)?;
        file.finish().map_err(BackupError::io("finish"))
    }
}

/// An unreadable directory counts as empty. Writing to it then reports the problem.
pub(super) fn list_names(dir: &Path) -> Vec<String> {
    RealDisk.list(dir).unwrap_or_default()
}

/// A failure is only logged, because the other files are still valid.
pub(super) fn remove_file(path: &Path) {
    match RealDisk.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "cannot remove an old backup; retrying after the next backup");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_backups() {
        for text in ["cinnabar-20251122T154500Z-2.42.cbsnap", "cinnabar-20251122T154500Z-2.42-extra.cbsnap"] {
            let name = BackupName::parse(text).unwrap();
            assert_eq!((name.saved.get(), name.position.to_string().as_str()), (1_763_826_300_000, "2.42"));
        }
        for other in [
            "cinnabar-20251122T154500Z-2.42.cbsnap.part",
            "notes.cbsnap",
            "cinnabar--2.42.cbsnap",
            "cinnabar-20251322T154500Z-2.42.cbsnap",
        ] {
            assert_eq!(BackupName::parse(other), None, "{other}");
        }
    }
}
