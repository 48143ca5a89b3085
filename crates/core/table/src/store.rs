//! Where a table's pages and large values are kept. A store is filled once, and is not trusted.

mod sled;

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::RwLock;
use seams::{Disk, DiskFile, OpenMode};

use self::sled::SledStore;

/// All calls may block. Only one thread appends.
pub(crate) trait Store: Send + Sync {
    /// Returns the address of the bytes.
    fn append(&self, bytes: &[u8]) -> io::Result<u64>;

    fn read(&self, address: u64, len: usize) -> io::Result<Bytes>;

    fn sync(&self) -> io::Result<()>;
}

/// What holds the durable table.
#[derive(Clone, Copy, Debug)]
pub enum Engine {
    Sled,
    /// A plain file, used without any thread. sled cannot run on a simulated disk.
    Simulated,
}

impl Engine {
    pub(crate) fn open(self, disk: &dyn Disk, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn Store>> {
        match self {
            Self::Sled => {
                if mode == OpenMode::CreateNew {
                    disk.create_dir_all(path)?;
                }
                Ok(Arc::new(SledStore::open(path, mode)?))
            }
            Self::Simulated => self.open_file(disk, path, mode),
        }
    }

    pub(crate) fn open_file(self, disk: &dyn Disk, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn Store>> {
        let file = Some(disk.open(path, mode)?);
        Ok(Arc::new(FileStore { file, len: AtomicU64::new(0), may_use_threads: !matches!(self, Self::Simulated) }))
    }

    /// Removes a file or a database. Handles that are open keep working.
    pub(crate) fn remove(self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        match self {
            Self::Sled if path.is_dir() => std::fs::remove_dir_all(path),
            _ => disk.remove_file(path),
        }
    }
}

struct FileStore {
    /// `None` only while it is dropped.
    file: Option<Box<dyn DiskFile>>,
    len: AtomicU64,
    may_use_threads: bool,
}

impl FileStore {
    fn file(&self) -> io::Result<&dyn DiskFile> {
        self.file.as_deref().ok_or_else(|| io::Error::other("the table is closed"))
    }
}

impl Drop for FileStore {
    /// Closing a deleted file can wait for the disk, and any lookup may be a run's last user.
    fn drop(&mut self) {
        if let Some(file) = self.file.take_if(|_| self.may_use_threads) {
            // If no thread can be started, the file is closed on this one.
            let _ = std::thread::Builder::new().name("table".into()).spawn(move || drop(file));
        }
    }
}

impl Store for FileStore {
    fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        let address = self.len.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.file()?.write_all_at(bytes, address).map(|()| address)
    }

    fn read(&self, address: u64, len: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; len];
        self.file()?.read_exact_at(&mut bytes, address).map(|()| bytes.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.file()?.sync_data()
    }
}

#[derive(Default)]
pub(crate) struct MemoryStore(RwLock<Vec<Bytes>>);

impl Store for MemoryStore {
    fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        let mut all = self.0.write();
        all.push(Bytes::copy_from_slice(bytes));
        Ok(all.len() as u64 - 1)
    }

    fn read(&self, address: u64, _: usize) -> io::Result<Bytes> {
        self.0.read().get(address as usize).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
