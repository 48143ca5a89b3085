//! Keeps backups out of the disk space that the node needs.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use backup::BackupError;
use runtime::{DiskSpace, config::ControlConfig, measure_disk_space};

use super::{
    directory::{BackupFile, Directory, remove_file},
    retention::{SizedFile, select_for_space},
};
use crate::core::Core;

/// A tenth of the node's disk stays free, up to this size.
const MARGIN_BYTES_MAX: u64 = 1 << 30;

pub(super) struct Reserve {
    core: Arc<Core>,
    data_dir: PathBuf,
    segment_bytes: u64,
}

impl Reserve {
    pub(super) fn new(core: Arc<Core>, config: &ControlConfig) -> Self {
        Self { core, data_dir: config.node.data_dir.clone(), segment_bytes: config.limits.log_segment_bytes.bytes() }
    }

    /// Deletes old files until the reserve is free besides `bytes`. If the remaining files leave less, a new one may
    /// still be written, because it will replace one. But it must leave room for a Raft snapshot.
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
        let margin = MARGIN_BYTES_MAX.min(space.bytes / 10);

        let mut needed = bytes;
        let mut wanted = bytes;
        if self.is_on_data_disk(&directory.path, space) {
            let snapshot = backups.last().map_or(0, |file| file.bytes).max(bytes);
            needed += snapshot;
            wanted += margin + 2 * snapshot + self.segment_bytes;
        }

        let mut free = space.free_bytes;
        if free < wanted {
            // When another program fills the disk, deleting a small history would gain nothing.
            free += self.remove_oldest(directory, backups, wanted - free, margin / 10);
        }
        if bytes > 0 && free < needed {
            let problem = format!("{} has {free} bytes free, and needs {needed}", directory.path.display());
            return Err(BackupError::io("make room for")(io::Error::new(io::ErrorKind::StorageFull, problem)));
        }
        Ok(())
    }

    /// Volumes of one Btrfs or ZFS pool are different devices, but have the same free space.
    fn is_on_data_disk(&self, dir: &Path, space: DiskSpace) -> bool {
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        device(dir) == device(&self.data_dir)
            || measure_disk_space(&self.data_dir).is_ok_and(|data| data.free_bytes == space.free_bytes)
    }

    /// Deletes about `bytes`, but not the last `spared` bytes. Returns how many it has deleted.
    fn remove_oldest(&self, directory: &Directory, backups: &[BackupFile], bytes: u64, spared: u64) -> u64 {
        let mut backups = backups.to_vec();
        backups.sort_by_key(BackupFile::progress);
        let sized = backups.iter().map(|file| SizedFile { path: directory.locate(file.name), bytes: file.bytes });
        let mut backups: Vec<_> = sized.filter(|file| file.path.exists()).collect();
        let audit = directory.measure_audit_files();

        let log: Vec<_> = directory.list_log_files().iter().map(|file| directory.measure_log_file(file)).collect();
        let total: u64 = backups.iter().chain(&audit).chain(&log).map(|file| file.bytes).sum();
        let bytes = bytes.min(total.saturating_sub(spared));
        // The backup that stays must be intact.
        while bytes > 0
            && let [_, .., newest] = &backups[..]
            && !File::open(&newest.path).is_ok_and(|file| backup::check(file).is_ok())
        {
            backups.pop();
        }

        let mut removed = 0;
        for file in select_for_space([&backups, &audit, &log], bytes) {
            self.core.backups.is_log_unchecked.store(true, std::sync::atomic::Ordering::Relaxed);
            tracing::warn!(path = %file.path.display(), "the disk is nearly full; deleting an old backup file early");
            *self.core.backups.shortened_at.lock() = Some(self.core.clock.monotonic());
            remove_file(&file.path);
            removed += file.bytes;
        }
        removed
    }
}
