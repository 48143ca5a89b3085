//! Reserves a little disk space, so that a node can start on a full disk.
//!
//! Startup has to write progress markers and the on-disk table's index. Without free space, a node that could serve its
//! replica would fail to start. A placeholder file therefore holds some space, and is deleted when the node starts on a
//! full disk.

use std::{fs, io, path::Path};

use rustix::fs::{FallocateFlags, StatVfsMountFlags, fallocate, statvfs};

/// The size of the placeholder file: enough for the index of a million records.
const RESERVE_BYTES: u64 = 16 << 20;
/// The name of the placeholder file in the data directory.
const RESERVE_FILE: &str = "reserve";

#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    /// Space available to unprivileged users.
    pub free_bytes: u64,
    pub bytes: u64,
    pub is_read_only: bool,
}

/// Measures the file system that holds `dir`.
pub fn measure_disk_space(dir: &Path) -> io::Result<DiskSpace> {
    let stat = statvfs(dir)?;
    Ok(DiskSpace {
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        is_read_only: stat.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}

/// Whether the file has contents that may be on a persistent disk. Returns false for an empty file. Also returns false
/// on a read-only tmpfs, which is where Kubernetes and systemd mount secrets.
pub fn is_stored_on_disk(path: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let is_in_memory = || rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == TMPFS_MAGIC);
    path.metadata().is_ok_and(|stat| stat.len() > 0)
        && !(is_in_memory() && measure_disk_space(path).unwrap_or_default().is_read_only)
}

/// Releases the reserve if the disk is full, and recreates it when there is plenty of space. Failures are only logged,
/// because the node may still be able to start.
pub fn prepare_disk_reserve(dir: &Path) {
    let file = dir.join(RESERVE_FILE);
    let free = match measure_disk_space(dir) {
        Ok(space) => space.free_bytes,
        Err(error) => return tracing::debug!(%error, "cannot determine free disk space"),
    };

    if free < RESERVE_BYTES {
        if fs::remove_file(&file).is_ok() {
            tracing::error!(
                folder = %dir.display(),
                free,
                "the disk is full: released the reserved space in order to start; free up space before the next restart"
            );
        }
    } else if free / 4 > RESERVE_BYTES
        && let Err(error) = reserve(&file)
    {
        let _ = fs::remove_file(&file);
        tracing::debug!(%error, "cannot reserve space on the disk");
    }
}

fn reserve(file: &Path) -> io::Result<()> {
    if fs::metadata(file).is_ok_and(|stat| stat.len() == RESERVE_BYTES) {
        return Ok(());
    }
    Ok(fallocate(fs::File::create(file)?, FallocateFlags::empty(), 0, RESERVE_BYTES)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn reserve_file_is_not_sparse() {
        let dir = tempfile::tempdir().unwrap();
        prepare_disk_reserve(dir.path());
        prepare_disk_reserve(dir.path());

        let stat = fs::metadata(dir.path().join(RESERVE_FILE)).unwrap();
        assert!(stat.blocks() * 512 >= RESERVE_BYTES, "{} blocks", stat.blocks());
    }
}
