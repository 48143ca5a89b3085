//! An in-memory disk with fault injection. A crash loses unsynced writes, either in order or with holes.

mod power;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

pub use self::power::{Loss, Survived};
use crate::{Disk, DiskFile, OpenMode};

/// Faults that last until they are changed.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// A write fails with `StorageFull` if it would take the disk past this many bytes.
    pub capacity: Option<u64>,
    /// Every write fails with `ReadOnlyFilesystem`.
    pub read_only: bool,
    /// Every sync fails. The data that it should have written is lost at the next crash, unless it is written again.
    pub sync_fails: bool,
}

type Content = Arc<Mutex<File>>;

#[derive(Clone, Default)]
struct File {
    current: Vec<u8>,
    /// The content that survives any crash.
    durable: Vec<u8>,
    /// The changes since the last sync, in order.
    unsynced: Vec<Unsynced>,
    /// The number of leading changes in `unsynced` whose sync failed. No later sync writes them.
    abandoned: usize,
}

#[derive(Clone)]
enum Unsynced {
    Write(u64, Vec<u8>),
    Len(u64),
}

/// An atomic directory operation: a file was created or removed, or a file or directory was renamed.
struct DirChange {
    /// The paths that the caller passed.
    paths: Vec<PathBuf>,
    /// Every affected entry, including the files inside a renamed directory.
    entries: Vec<EntryUpdate>,
}

struct EntryUpdate {
    path: PathBuf,
    /// `None` removes the entry.
    content: Option<Content>,
}

#[derive(Default)]
struct Inner {
    /// The directory entries as the process sees them.
    current: BTreeMap<PathBuf, Content>,
    /// The directory entries that survive any crash.
    durable: BTreeMap<PathBuf, Content>,
    /// The directory operations since the last sync, in order.
    dir_changes: Vec<DirChange>,
    faults: DiskFaults,
    syncs: u64,
}

/// A simulated disk. Clones share it.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<Inner>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {}", path.display()))
}

impl File {
    fn apply(content: &mut Vec<u8>, change: &Unsynced) {
        match change {
            Unsynced::Len(len) => content.resize(*len as usize, 0),
            Unsynced::Write(offset, bytes) => {
                let end = *offset as usize + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset as usize..end].copy_from_slice(bytes);
            }
        }
    }
}

impl DirChange {
    fn apply_to(&self, files: &mut BTreeMap<PathBuf, Content>) {
        for EntryUpdate { path, content } in &self.entries {
            match content {
                Some(content) => drop(files.insert(path.clone(), content.clone())),
                None => drop(files.remove(path)),
            }
        }
    }
}

impl Inner {
    /// Applies a directory operation, and records it as unsynced.
    fn change_dir(&mut self, paths: &[&Path], entries: Vec<EntryUpdate>) {
        let change = DirChange { paths: paths.iter().map(|path| path.to_path_buf()).collect(), entries };
        change.apply_to(&mut self.current);
        self.dir_changes.push(change);
    }
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the faults that apply from now on. The default has none.
    pub fn set_faults(&self, faults: DiskFaults) {
        lock(&self.0).faults = faults;
    }

    /// The number of syncs so far, of files and directories.
    pub fn syncs(&self) -> u64 {
        lock(&self.0).syncs
    }

    /// Flips bits in a stored byte, to simulate media corruption.
    ///
    /// # Errors
    /// `NotFound`, or `UnexpectedEof` past the end of the file.
    pub fn corrupt(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let inner = lock(&self.0);
        let content = inner.current.get(path).ok_or_else(|| not_found(path))?;
        let mut file = lock(content);

        let at = offset as usize;
        *file.current.get_mut(at).ok_or(io::ErrorKind::UnexpectedEof)? ^= mask;
        if let Some(byte) = file.durable.get_mut(at) {
            *byte ^= mask;
        }
        Ok(())
    }

    pub fn files(&self) -> Vec<PathBuf> {
        lock(&self.0).current.keys().cloned().collect()
    }

    pub fn read(&self, path: &Path) -> Option<Vec<u8>> {
        lock(&self.0).current.get(path).map(|content| lock(content).current.clone())
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut inner = lock(&self.0);
        let found = inner.current.get(path).cloned();
        let content = match (mode, found) {
            (OpenMode::CreateNew, Some(_)) => {
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("file {} exists", path.display())));
            }
            (OpenMode::CreateNew, None) => {
                if inner.faults.read_only {
                    return Err(io::ErrorKind::ReadOnlyFilesystem.into());
                }
                let content = Content::default();
                inner.change_dir(&[path], vec![EntryUpdate { path: path.to_owned(), content: Some(content.clone()) }]);
                content
            }
            (_, Some(content)) => content,
            (_, None) => return Err(not_found(path)),
        };

        Ok(Box::new(SimFile { disk: self.clone(), content, writable: mode != OpenMode::Read }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = lock(&self.0);
        let mut names: Vec<String> = inner
            .current
            .keys()
            .filter_map(|path| path.strip_prefix(dir).ok())
            .filter_map(|rest| rest.components().next())
            .map(|first| first.as_os_str().to_string_lossy().into_owned())
            .collect();
        names.dedup();
        Ok(names)
    }

    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = lock(&self.0);
        if inner.faults.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }

        let moved: Vec<PathBuf> = inner.current.keys().filter(|path| path.starts_with(from)).cloned().collect();
        if moved.is_empty() {
            return Err(not_found(from));
        }

        let mut entries = Vec::with_capacity(2 * moved.len());
        for path in moved {
            let rest = path.strip_prefix(from).unwrap_or(Path::new("")).to_owned();
            let target = if rest.as_os_str().is_empty() { to.to_owned() } else { to.join(rest) };
            let content = inner.current.get(&path).cloned();
            entries.push(EntryUpdate { path, content: None });
            entries.push(EntryUpdate { path: target, content });
        }
        inner.change_dir(&[from, to], entries);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut inner = lock(&self.0);
        if !inner.current.contains_key(path) {
            return Err(not_found(path));
        }
        inner.change_dir(&[path], vec![EntryUpdate { path: path.to_owned(), content: None }]);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = lock(&self.0);
        if inner.faults.sync_fails {
            return Err(io::Error::other("simulated: sync failed"));
        }
        inner.syncs += 1;

        // Treat the sync as recursive. This disk stores only full file paths, so making a subdirectory's rename durable
        // means making every path below it durable.
        inner.durable.retain(|path, _| !path.starts_with(dir));
        let below: Vec<_> = inner
            .current
            .iter()
            .filter(|(path, _)| path.starts_with(dir))
            .map(|(path, content)| (path.clone(), content.clone()))
            .collect();
        inner.durable.extend(below);

        for change in &mut inner.dir_changes {
            change.entries.retain(|entry| !entry.path.starts_with(dir));
        }
        inner.dir_changes.retain(|change| !change.entries.is_empty());
        Ok(())
    }
}

struct SimFile {
    disk: SimDisk,
    content: Content,
    writable: bool,
}

impl SimFile {
    fn change(&self, change: Unsynced) -> io::Result<()> {
        let inner = lock(&self.disk.0);
        if !self.writable || inner.faults.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }

        if let Some(capacity) = inner.faults.capacity {
            let others: u64 = inner
                .current
                .values()
                .filter(|content| !Arc::ptr_eq(content, &self.content))
                .map(|content| lock(content).current.len() as u64)
                .sum();
            let end = match &change {
                Unsynced::Write(offset, bytes) => offset + bytes.len() as u64,
                Unsynced::Len(len) => *len,
            };
            let own = lock(&self.content).current.len() as u64;
            if end > own && others + end > capacity {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }

        let mut file = lock(&self.content);
        File::apply(&mut file.current, &change);
        file.unsynced.push(change);
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.content).current.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let file = lock(&self.content);
        let start = offset as usize;
        let bytes = file.current.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.change(Unsynced::Write(offset, bytes.to_vec()))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.change(Unsynced::Len(bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut inner = lock(&self.disk.0);
        if inner.faults.sync_fails {
            // As on Linux, the unwritten data stays readable, but no later sync writes it.
            let mut file = lock(&self.content);
            file.abandoned = file.unsynced.len();
            return Err(io::Error::other("simulated: sync failed"));
        }

        inner.syncs += 1;
        let mut file = lock(&self.content);
        let abandoned = std::mem::take(&mut file.abandoned);
        for (index, change) in std::mem::take(&mut file.unsynced).into_iter().enumerate() {
            if index >= abandoned || matches!(change, Unsynced::Len(_)) {
                File::apply(&mut file.durable, &change);
            }
        }
        Ok(())
    }
}
