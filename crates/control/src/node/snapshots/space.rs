//! Keeps backups out of the disk space that the node needs.

use std::{io, os::unix::fs::MetadataExt, path::PathBuf};

use backup::BackupError;
use runtime::{config::ControlConfig, measure_disk_space};

use super::{
    directory::{BackupFile, Directory, remove_file},
    retention::{SizedFile, select_for_space},
};

/// A tenth of any file system stays free, up to this size.
const MARGIN_BYTES_MAX: u64 = 1 << 30;

pub(super) struct Reserve {
    data_dir: PathBuf,
    segment_bytes: u64,
}

impl Reserve {
    pub(super) fn new(config: &ControlConfig) -> Self {
        Self { data_dir: config.node.data_dir.clone(), segment_bytes: config.limits.log_segment_bytes.bytes() }
    }

    /// Deletes old files until the reserve is free besides `bytes`. If the newest files leave less, a new one may still
    /// be written, because it will replace them. But it must leave room for a Raft snapshot.
    pub(super) fn make_room(
        &self,
        directory: &Directory,
        backups: &[BackupFile],
        bytes: u64,
    ) -> Result<(), BackupError> {
        // Some network file systems report no size.
        let Some(space) = measure_disk_space(&directory.path).ok().filter(|space| space.bytes > 0) else {
            return Ok(());
        };

        let device = |path: &PathBuf| path.metadata().ok().map(|found| found.dev());
        let state_bytes = backups.last().map_or(0, |file| file.bytes).max(bytes);
        let (snapshot, segment) =
            if device(&directory.path) == device(&self.data_dir) { (state_bytes, self.segment_bytes) } else { (0, 0) };
        let wanted = bytes + MARGIN_BYTES_MAX.min(space.bytes / 10) + 2 * snapshot + segment;
        if space.free_bytes >= wanted {
            return Ok(());
        }

        let mut backups = backups.to_vec();
        backups.retain(|file| directory.locate(file.name).exists());
        backups.sort_by_key(BackupFile::progress);
        let backups: Vec<_> =
            backups.iter().map(|file| SizedFile { path: directory.locate(file.name), bytes: file.bytes }).collect();
        let mut free = space.free_bytes;
        for file in select_for_space([&backups, &directory.measure_audit_files()], wanted - free) {
            tracing::warn!(path = %file.path.display(), "the disk is nearly full; deleting an old backup file early");
            remove_file(&file.path);
            free += file.bytes;
        }

        let needed = bytes + snapshot;
        if bytes > 0 && free < needed {
            let problem = format!("{} has {free} bytes free, and needs {needed}", directory.path.display());
            return Err(BackupError::io("make room for")(io::Error::new(io::ErrorKind::StorageFull, problem)));
        }
        Ok(())
    }
}
