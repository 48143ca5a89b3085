//! File system access with permissions suitable for a secret store.
//!
//! [`RealDisk`] implements [`seams::Disk`] on `std::fs`. Commands and clients write to user directories with
//! [`replace_file`] and [`start_file`].

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
};

use rustix::io::Errno;
use seams::{Disk, DiskFile, OpenMode};

pub use seams::FileAccess;

/// The mode of new directories. Only the owner has access.
pub const DIR_MODE: u32 = 0o700;

/// The mode of new files. Only the owner has access.
const FILE_MODE: u32 = 0o600;

/// The local file system. New directories get mode 0700, and new files 0600. A new directory is durable as soon as it
/// has been created. Symbolic links are followed, because a data directory may be one.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew).mode(FILE_MODE);
        let file = options.open(path).map_err(|error| with_context("open", path, &error))?;
        Ok(Box::new(RealFile(file)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(dir).map_err(|error| with_context("list", dir, &error))?;
        let mut names = entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<_> =
            dir.ancestors().take_while(|part| !part.as_os_str().is_empty() && !part.exists()).collect();
        DirBuilder::new()
            .recursive(true)
            .mode(DIR_MODE)
            .create(dir)
            .map_err(|error| with_context("create directory", dir, &error))?;

        // Sync the parent of each new directory. Without that, a power loss could remove the directory together with
        // files in it that were synced.
        for parent in missing.iter().filter_map(|created| created.parent()) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            self.sync_dir(parent)?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(|error| with_context("rename", from, &error))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path).map_err(|error| with_context("remove", path, &error))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir).map_err(|error| with_context("remove directory", dir, &error))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir).and_then(|dir| sync_all(&dir)).map_err(|error| with_context("sync directory", dir, &error))
    }
}

/// A [`seams::PendingFile`] on the local file system.
pub type PendingFile = seams::PendingFile<&'static RealDisk>;

/// Creates a temporary file for incremental writes. It is renamed to `path` when it is finished.
pub fn start_file(path: &Path) -> io::Result<PendingFile> {
    PendingFile::create(&RealDisk, path)
}

/// Atomically replaces a file. If several processes do so concurrently, the last one wins. Without `access`, only the
/// current user can read the file.
pub fn replace_file(path: &Path, bytes: &[u8], access: Option<FileAccess>) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{}", std::process::id()));
    let mut file = PendingFile::create_as(&RealDisk, path, temp_path.into())?;

    file.write(bytes)?;
    if let Some(access) = access {
        file.set_access(access)?;
    }
    file.finish_in_any_dir()
}

/// Like [`File::sync_data`], but also works on a Mac's network shares.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data().or_else(|error| fall_back_to_fsync(file, error))
}

/// Like [`File::sync_all`], but also works on a Mac's network shares.
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|error| fall_back_to_fsync(file, error))
}

/// On macOS, the standard library syncs with `F_FULLFSYNC`, which not every file system has. No other error is retried,
/// because a second sync can succeed although the data is lost.
fn fall_back_to_fsync(file: &File, error: io::Error) -> io::Result<()> {
    match Errno::from_io_error(&error) {
        Some(Errno::NOTSUP | Errno::NOTTY) => Ok(rustix::fs::fsync(file)?),
        _ => Err(error),
    }
}

/// Adds the operation and path to an OS error, because "No such file or directory" does not name the file.
fn with_context(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {operation} {}: {error}", path.display()))
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn is_private(&self) -> io::Result<bool> {
        Ok(self.0.metadata()?.mode() & 0o077 == 0)
    }

    fn set_access(&self, FileAccess { mode, owner, group }: FileAccess) -> io::Result<()> {
        if owner.is_some() || group.is_some() {
            fchown(&self.0, owner, group)?;
        }
        self.0.set_permissions(fs::Permissions::from_mode(mode))?;
        // Use fsync, because fdatasync would not make the owner and mode durable.
        sync_all(&self.0)
    }

    #[cfg(target_os = "linux")]
    fn evict_from_cache(&self, bytes: u64) {
        // Ignore errors: fadvise is only a hint, and if it fails, the next read comes from the page cache.
        let _ = rustix::fs::fadvise(&self.0, 0, std::num::NonZeroU64::new(bytes), rustix::fs::Advice::DontNeed);
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        metrics::counter!("cinnabar_disk_syncs_total").increment(1);
        sync_data(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_files_and_directories_are_owner_only() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("a/b");
        RealDisk.create_dir_all(&dir).unwrap();
        RealDisk.create_dir_all(&dir).unwrap();
        let path = dir.join("file");
        let file = RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        file.write_all_at(b"hello", 3).unwrap();
        file.sync_data().unwrap();
        RealDisk.sync_dir(&dir).unwrap();

        assert_eq!(file.len().unwrap(), 8);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&dir.join("..")), mode(&path)), (0o700, 0o700, 0o600));

        let mut bytes = [1; 8];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(&bytes, b"\0\0\0hello");
        assert_eq!(file.read_exact_at(&mut bytes, 1).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn errors_keep_their_kind_and_include_the_path() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("absent");
        let error = RealDisk.open(&path, OpenMode::Read).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(error.to_string().contains("absent"), "{error}");

        RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        assert_eq!(RealDisk.open(&path, OpenMode::CreateNew).err().unwrap().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(RealDisk.list(&temporary.path().join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn directory_listing_returns_current_names_in_order() {
        let temporary = tempfile::tempdir().unwrap();
        for name in ["c", "a", "b"] {
            RealDisk.open(&temporary.path().join(name), OpenMode::CreateNew).unwrap();
        }

        RealDisk.rename(&temporary.path().join("c"), &temporary.path().join("a")).unwrap();
        assert_eq!(RealDisk.list(temporary.path()).unwrap(), ["a", "b"]);

        RealDisk.remove_file(&temporary.path().join("a")).unwrap();
        assert_eq!(RealDisk.list(temporary.path()).unwrap(), ["b"]);
    }

    #[test]
    fn unfinished_write_keeps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.cbsnap");
        let write = |content: &[u8], finish: bool| {
            let mut file = start_file(&path).unwrap();
            file.write(&content[..1]).unwrap();
            file.write(&content[1..]).unwrap();
            assert_eq!(file.written(), content.len() as u64);
            if finish {
                file.finish().unwrap();
            }
        };

        write(b"one", false);
        assert!(fs::read_dir(dir.path()).unwrap().next().is_none());

        write(b"one", true);
        write(b"two", false);
        assert_eq!(fs::read(&path).unwrap(), b"one");

        write(b"two", true);
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn replace_file_does_not_follow_symlink_at_temporary_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.env");
        let other = dir.path().join("other");
        fs::write(&other, "theirs").unwrap();

        for (access, mode) in [(None, 0o600), (Some(FileAccess { mode: 0o640, owner: None, group: None }), 0o640)] {
            std::os::unix::fs::symlink(&other, dir.path().join(format!("app.env.{}", std::process::id()))).unwrap();
            replace_file(&path, b"ours", access).unwrap();
            assert_eq!((fs::read(&path).unwrap(), fs::read(&other).unwrap()), (b"ours".to_vec(), b"theirs".to_vec()));
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, mode);
            assert_eq!(RealDisk.list(dir.path()).unwrap(), ["app.env", "other"]);
        }
    }
}
