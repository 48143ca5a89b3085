//! A disk that reads real files, and keeps every change in memory.
//!
//! Opening a log repairs it, by truncating an incomplete last write, rewriting the last block and removing leftover
//! files. The last copy of a cluster must not be changed by the command that rescues it, and may be on a read-only
//! mount. So the regular log code opens the log through this overlay.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use runtime::RealDisk;
use seams::{Disk, DiskFile, OpenMode};

#[derive(Default)]
pub(super) struct ShadowDisk {
    /// The files that were opened for writing, created or renamed. `None` hides a real file.
    files: Mutex<BTreeMap<PathBuf, Option<ShadowFile>>>,
    dirs: Mutex<BTreeSet<PathBuf>>,
}

/// Clones are handles to the same file.
#[derive(Clone, Default)]
struct ShadowFile(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    real: Option<Box<dyn DiskFile>>,
    /// How much of the real file is still visible after truncation.
    real_len: u64,
    len: u64,
    /// The writes with their offsets, the oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl ShadowDisk {
    fn find(&self, path: &Path) -> io::Result<ShadowFile> {
        if let Some(known) = self.files.lock().get(path) {
            return known.clone().ok_or_else(|| io::ErrorKind::NotFound.into());
        }

        let real = RealDisk.open(path, OpenMode::Read)?;
        let len = real.len()?;
        Ok(ShadowFile(Arc::new(Mutex::new(Content { real: Some(real), real_len: len, len, writes: Vec::new() }))))
    }
}

impl Disk for ShadowDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = match (self.find(path), mode) {
            (Ok(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Err(error), OpenMode::CreateNew) if error.kind() == io::ErrorKind::NotFound => ShadowFile::default(),
            (found, _) => found?,
        };

        if mode != OpenMode::Read {
            self.files.lock().insert(path.to_owned(), Some(file.clone()));
        }
        Ok(Box::new(file))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names: BTreeSet<String> = match RealDisk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.dirs.lock().contains(dir) => BTreeSet::new(),
            listed => listed?.into_iter().collect(),
        };

        for (path, file) in self.files.lock().iter().filter(|(path, _)| path.parent() == Some(dir)) {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if file.is_some() {
                names.insert(name);
            } else {
                names.remove(&name);
            }
        }
        Ok(names.into_iter().collect())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.dirs.lock().insert(dir.to_owned());
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.find(from)?;
        self.files.lock().extend([(from.to_owned(), None), (to.to_owned(), Some(file))]);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        self.files.lock().insert(path.to_owned(), None);
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for ShadowFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.0.lock();
        let end = offset
            .checked_add(buffer.len() as u64)
            .filter(|end| *end <= content.len)
            .ok_or(io::ErrorKind::UnexpectedEof)?;

        let (real_part, beyond) = buffer.split_at_mut(content.real_len.min(end).saturating_sub(offset) as usize);
        if let Some(real) = &content.real {
            real.read_exact_at(real_part, offset)?;
        }
        beyond.fill(0);

        // Overlay the in-memory writes.
        for (at, bytes) in &content.writes {
            let from = offset.max(*at);
            let to = end.min(at + bytes.len() as u64);
            if from < to {
                buffer[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&bytes[(from - at) as usize..(to - at) as usize]);
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut content = self.0.lock();
        content.len = content.len.max(offset + bytes.len() as u64);
        content.writes.push((offset, bytes.to_vec()));
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut content = self.0.lock();
        content.len = len;
        content.real_len = content.real_len.min(len);
        for (at, bytes) in &mut content.writes {
            bytes.truncate(len.saturating_sub(*at) as usize);
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn shadow_disk_keeps_all_writes_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = ShadowDisk::default();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("log"), "0123456789").unwrap();
        fs::write(path("old"), "left over").unwrap();

        let log = disk.open(&path("log"), OpenMode::Write).unwrap();
        log.write_all_at(b"abcd", 4).unwrap();
        log.set_len(6).unwrap();
        log.write_all_at(b"z", 8).unwrap();
        disk.rename(&path("log"), &path("moved")).unwrap();
        disk.remove_file(&path("old")).unwrap();
        disk.replace(&path("new"), b"made").unwrap();

        let moved = disk.open(&path("moved"), OpenMode::Read).unwrap();
        let mut read = [1; 7];
        moved.read_exact_at(&mut read, 2).unwrap();
        assert_eq!(&read, b"23ab\0\0z");
        assert_eq!(moved.read_exact_at(&mut read, 3).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

        assert_eq!(disk.list(dir.path()).unwrap(), ["moved", "new"]);
        assert_eq!(RealDisk.list(dir.path()).unwrap(), ["log", "old"]);
        assert_eq!(fs::read(path("log")).unwrap(), b"0123456789");
    }
}
