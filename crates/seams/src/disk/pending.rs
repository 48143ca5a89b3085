//! Replaces a file durably: write beside it, sync, rename, and sync the directory. After a crash there is either the
//! complete old file or the complete new one.

use std::{
    ffi::OsString,
    io,
    ops::Deref,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{Disk, DiskFile, FileAccess, OpenMode};

/// An unfinished file beside the final one. On a real disk it has mode 0600. If it is dropped before
/// [`PendingFile::finish`], it is removed, so neither a full disk nor a broken connection leaves half a file. All calls
/// block. Drop it after an error.
pub struct PendingFile<D: Deref<Target: Disk> = Arc<dyn Disk>> {
    disk: D,
    file: Box<dyn DiskFile>,
    beside: PathBuf,
    path: PathBuf,
    written: u64,
    is_in_place: bool,
}

impl<D: Deref<Target: Disk>> PendingFile<D> {
    /// Starts a file that is hidden until it is finished: `.NAME.part`.
    pub fn create(disk: D, path: &Path) -> io::Result<Self> {
        let name = path
            .file_name()
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a path without a file name"))?;
        let hidden: OsString = [".".as_ref(), name, ".part".as_ref()].into_iter().collect();
        Self::create_as(disk, path, path.with_file_name(hidden))
    }

    /// Starts a file that is called `beside` until it is finished. Both paths must be in the same directory.
    pub fn create_as(disk: D, path: &Path, beside: PathBuf) -> io::Result<Self> {
        // A crash may have left this file. It is not used again, because it could have another mode, or be a link to
        // another file.
        match disk.remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Self::create_new(disk, path, beside)
    }

    /// Like [`PendingFile::create_as`], but fails if `beside` exists, because another writer may be at work there.
    pub fn create_new(disk: D, path: &Path, beside: PathBuf) -> io::Result<Self> {
        let file = disk.open(&beside, OpenMode::CreateNew)?;
        Ok(Self { disk, file, beside, path: path.to_owned(), written: 0, is_in_place: false })
    }

    /// Appends bytes to the file.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Lets others read the file. This comes before the file has its name, so that nobody finds it with the wrong
    /// owner.
    pub fn set_access(&self, access: FileAccess) -> io::Result<()> {
        self.file.set_access(access)
    }

    /// Makes the file durable and gives it its final name. It replaces an older file.
    ///
    /// # Errors
    /// Those of the disk. The older file is then unchanged, unless only the sync of the directory failed.
    pub fn finish(mut self) -> io::Result<()> {
        self.put_in_place()?;
        self.sync_dir()
    }

    /// Like [`PendingFile::finish`], for a directory that a user has chosen. Some cannot be synced: the user may write
    /// but not read them, or their file system does not offer it. The file is complete there too, but a power loss may
    /// bring the old one back.
    ///
    /// # Errors
    /// Those of the disk. The older file is then always unchanged.
    pub fn finish_in_any_dir(mut self) -> io::Result<()> {
        self.put_in_place()?;
        // Do not report this error. Readers see the new file already, and the caller must act on that, such as by
        // reloading a service.
        let _ = self.sync_dir();
        Ok(())
    }

    fn put_in_place(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.disk.rename(&self.beside, &self.path)?;
        self.is_in_place = true;
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir(self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    }
}

impl<D: Deref<Target: Disk>> Drop for PendingFile<D> {
    fn drop(&mut self) {
        if !self.is_in_place {
            // If the file cannot be removed, the next attempt replaces it.
            let _ = self.disk.remove_file(&self.beside);
        }
    }
}
