//! Atomic, durable file replacement: write a temporary file, sync it, rename it, and sync the directory. A crash leaves
//! either the complete old file or the complete new one.

use std::{
    ffi::OsString,
    io,
    ops::Deref,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{Disk, DiskFile, FileAccess, OpenMode};

/// A temporary file next to its destination, with mode 0600 on a real disk. It is removed if dropped before
/// [`PendingFile::finish`], so neither a full disk nor a broken connection leaves a partial file. All calls block. Drop
/// it after an error.
pub struct PendingFile<D: Deref<Target: Disk> = Arc<dyn Disk>> {
    disk: D,
    file: Box<dyn DiskFile>,
    temp_path: PathBuf,
    path: PathBuf,
    written: u64,
    is_renamed: bool,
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

    /// Starts a file that is called `temp_path` until it is finished. Both paths must be in the same directory.
    pub fn create_as(disk: D, path: &Path, temp_path: PathBuf) -> io::Result<Self> {
        // Remove any leftover from a crash. Reusing it is unsafe, because it could have another mode or be a link.
        match disk.remove_file(&temp_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Self::create_new(disk, path, temp_path)
    }

    /// Like [`PendingFile::create_as`], but fails if `temp_path` exists, because another writer may be using it.
    pub fn create_new(disk: D, path: &Path, temp_path: PathBuf) -> io::Result<Self> {
        let file = disk.open(&temp_path, OpenMode::CreateNew)?;
        Ok(Self { disk, file, temp_path, path: path.to_owned(), written: 0, is_renamed: false })
    }

    /// Appends bytes to the file.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Syncs what is written so far, so that finishing a large file is not one long operation.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Sets mode and ownership before the rename, so that the file is never visible with the wrong ones.
    pub fn set_access(&self, access: FileAccess) -> io::Result<()> {
        self.file.set_access(access)
    }

    /// Syncs the file and renames it over its destination.
    ///
    /// # Errors
    /// On error the old file is unchanged, unless only the directory sync failed.
    pub fn finish(mut self) -> io::Result<()> {
        self.sync_and_rename()?;
        self.sync_dir()
    }

    /// Like [`PendingFile::finish`], but ignores a failure to sync the directory. Use it for user-chosen directories,
    /// which can be unreadable or on a file system without directory sync. If the sync fails, a power loss can bring
    /// back the old file.
    ///
    /// # Errors
    /// On error the old file is always unchanged.
    pub fn finish_in_any_dir(mut self) -> io::Result<()> {
        self.sync_and_rename()?;
        // Ignore a failed directory sync. Readers already see the new file, so the caller must continue as after a
        // success, for example by reloading a service.
        let _ = self.sync_dir();
        Ok(())
    }

    fn sync_and_rename(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.disk.rename(&self.temp_path, &self.path)?;
        self.is_renamed = true;
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir(self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    }
}

impl<D: Deref<Target: Disk>> Drop for PendingFile<D> {
    fn drop(&mut self) {
        if !self.is_renamed {
            // If the file cannot be removed, the next attempt replaces it.
            let _ = self.disk.remove_file(&self.temp_path);
        }
    }
}
