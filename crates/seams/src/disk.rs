//! An interface to a disk that loses unsynced writes in a crash.

mod pending;

use std::{io, path::Path};

pub use pending::PendingFile;

/// Says who may use a file. An owner or group that is not given stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileAccess {
    pub mode: u32,
    pub owner: Option<u32>,
    pub group: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file that must not exist yet, for reading and writing. On a real disk it gets mode 0600.
    CreateNew,
}

/// Directories and files. All calls block, so keep them off the async threads.
///
/// The contract is the weakest that POSIX allows. The bytes of a file survive a crash only after
/// [`DiskFile::sync_data`] has returned. A change of names (a file created, renamed or removed) survives only after
/// [`Disk::sync_dir`] of its directory has returned.
pub trait Disk: Send + Sync + 'static {
    /// # Errors
    /// Those of the operating system: `NotFound`, `AlreadyExists`, `PermissionDenied`, `StorageFull` and others.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Lists the names (not the paths) in a directory, sorted.
    ///
    /// # Errors
    /// `NotFound` if there is no such directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents. It may exist already. On a real disk it gets mode 0700.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file or directory. A file that has the new name already is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Writes a file durably, and replaces an older one. After a crash there is either the complete old file or the
    /// complete new one.
    ///
    /// # Errors
    /// Those of the operating system. The old file is then unchanged. Only if the last sync of the directory failed may
    /// either of the two be there.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut beside = path.as_os_str().to_owned();
        beside.push(".new");
        let mut file = PendingFile::create_as(self, path, beside.into())?;
        file.write(bytes)?;
        file.finish()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory. A disk that does not store directories does nothing.
    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let _ = dir;
        Ok(())
    }

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// A simulated disk cannot block, so it asks its callers to hold their writes back. A real disk simply blocks.
    fn is_hung(&self) -> bool {
        false
    }
}

pub trait DiskFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// True if only the owner may read or write the file. This checks the open file, not its path, so that the response
    /// stays valid for what is read. A disk without permissions returns true.
    fn is_private(&self) -> io::Result<bool> {
        Ok(true)
    }

    /// Sets mode, owner and group. A disk without permissions rejects this.
    fn set_access(&self, _access: FileAccess) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Asks the operating system to drop its cached copy of the first `bytes`, so that they are next read from the
    /// device.
    fn evict_from_cache(&self, _bytes: u64) {}

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends first.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, and extends the file if needed.
    ///
    /// # Errors
    /// Those of the operating system. Any part of the bytes may have been written then.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Cuts the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes the bytes and the length durable (fdatasync).
    ///
    /// # Errors
    /// Those of the operating system. After an error, nobody knows what is durable, so the caller must stop using the
    /// file.
    fn sync_data(&self) -> io::Result<()>;
}
