//! A node keeps a little room on its disk, so that it can start while the disk is full.
//!
//! A start has to write: it marks what it does, and the table on disk writes an index of itself. Without room, a node
//! that could serve its copy would not come up. So a file holds some room, and a start on a full disk removes it first.

use std::{fs, io, path::Path};

use rustix::fs::{FallocateFlags, StatVfsMountFlags, fallocate, statvfs};

/// The size of the file. An index of a million records takes less.
const BYTES: u64 = 16 << 20;
/// The name of the file, in the data directory.
const NAME: &str = "reserve";

/// The space of a file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    /// An ordinary user can still write this much.
    pub free_bytes: u64,
    pub bytes: u64,
    pub is_read_only: bool,
}

/// Measures the file system that holds `dir`.
pub fn measure_room(dir: &Path) -> io::Result<Room> {
    let found = statvfs(dir)?;
    Ok(Room {
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
        bytes: found.f_blocks.saturating_mul(found.f_frsize),
        is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}

/// Gives up the reserved room if the disk is full, and reserves it again when there is plenty. Failures are only
/// logged, because the node may be able to start all the same.
pub fn prepare_room(dir: &Path) {
    let file = dir.join(NAME);
    let free = match measure_room(dir) {
        Ok(room) => room.free_bytes,
        Err(error) => return tracing::debug!(%error, "cannot determine free disk space"),
    };
    if free < BYTES {
        if fs::remove_file(&file).is_ok() {
            tracing::error!(
                folder = %dir.display(),
                free,
                "the disk is full: released the reserved space in order to start; free up space before the next restart"
            );
        }
    } else if free / 4 > BYTES
        && let Err(error) = reserve(&file)
    {
        let _ = fs::remove_file(&file);
        tracing::debug!(%error, "cannot reserve space on the disk");
    }
}

fn reserve(file: &Path) -> io::Result<()> {
    if fs::metadata(file).is_ok_and(|found| found.len() == BYTES) {
        return Ok(());
    }
    Ok(fallocate(fs::File::create(file)?, FallocateFlags::empty(), 0, BYTES)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn room_is_reserved_with_real_blocks() {
        let dir = tempfile::tempdir().unwrap();
        prepare_room(dir.path());
        prepare_room(dir.path());
        let found = fs::metadata(dir.path().join(NAME)).unwrap();
        assert!(found.blocks() * 512 >= BYTES, "{} blocks", found.blocks());
    }
}
