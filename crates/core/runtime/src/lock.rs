//! A lock that allows only one process for each data directory.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// Held while a node uses its data directory. The kernel releases it when the process exits for any reason.
#[derive(Debug)]
pub struct DataLock {
    _file: File,
}

#[derive(Debug, thiserror::Error)]
pub enum DataLockError {
    #[error(
        "{} is in use by another process: stop that process, or use a separate data directory for this node",
        dir.display()
    )]
    InUse { dir: PathBuf },
    #[error("cannot lock {}", dir.display())]
    Io { dir: PathBuf, source: io::Error },
}

impl DataLock {
    /// Locks `dir` with the file `lock` in it. The directory must exist.
    pub fn acquire(dir: &Path) -> Result<Self, DataLockError> {
        let failed = |source| DataLockError::Io { dir: dir.to_owned(), source };
        let path = dir.join("lock");
        let file = match OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(&path).map_err(|_| error),
            opened => opened,
        };
        let file = file.map_err(failed)?;

        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(DataLockError::InUse { dir: dir.to_owned() }),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataLock::acquire(dir.path()).unwrap();
        assert!(DataLock::acquire(dir.path()).unwrap_err().to_string().contains("in use by another process"));

        drop(held);
        DataLock::acquire(dir.path()).unwrap();
    }
}
