//! An interface to a disk that loses unsynced writes in a crash.

mod pending;

use std::{io, path::Path};

pub use pending::PendingFile;

/// A file's permissions and ownership. `None` leaves the owner or group unchanged.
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
/// The contract is the weakest that POSIX allows. File contents survive a crash only after [`DiskFile::sync_data`] has
/// returned. Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] of its directory has
/// returned.
pub trait Disk: Send + Sync + 'static {
    /// # Errors
    /// OS errors such as `NotFound`, `AlreadyExists`, `PermissionDenied` and `StorageFull`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Lists the names (not the paths) in a directory, sorted.
    ///
    /// # Errors
    /// `NotFound` if there is no such directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents. It may exist already. On a real disk it gets mode 0700.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file or directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Atomically and durably replaces a file. A crash leaves either the complete old file or the complete new one.
    ///
    /// # Errors
    /// On error the old file is unchanged, except that a failure of the final directory sync may leave either version.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(".new");
        let mut file = PendingFile::create_as(self, path, temp_path.into())?;
        file.write(bytes)?;
        file.finish()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory. A disk that does not store directories does nothing.
    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let _ = dir;
        Ok(())
    }

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Whether callers must hold back their writes. A simulated disk cannot block, so it signals a hang this way.
    fn is_hung(&self) -> bool {
        false
    }
}

pub trait DiskFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Whether only the owner may read or write the file. This checks the open file, not its path, so the result
    /// applies to the data that is read. A disk without permissions returns true.
    fn is_private(&self) -> io::Result<bool> {
        Ok(true)
    }

    /// Sets mode, owner and group. A disk without permissions rejects this.
    fn set_access(&self, _access: FileAccess) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Advises the OS to evict the first `bytes` from the page cache, so that the next read goes to the device.
    fn evict_from_cache(&self, _bytes: u64) {}

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends first.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, and extends the file if needed.
    ///
    /// # Errors
    /// After an error, any part of the bytes may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes the bytes and the length durable (fdatasync).
    ///
    /// # Errors
    /// After an error it is unknown what is durable, so the caller must stop using the file.
    fn sync_data(&self) -> io::Result<()>;
}
