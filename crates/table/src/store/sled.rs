//! Pages in sled 0.34, whose errors and panics are caught.
//!
//! ```text
//! key                                      value
//! address (8 bytes, big-endian), 0         a page or a large value
//! address (8 bytes, big-endian), 1 to 8    empty
//! ```
//!
//! The empty keys are inserted first, so that sled has split off a page's leaf before the page arrives. Each page is
//! then written once, and read without its neighbours. A leaf also stays below 128 KiB, above which sled would use a
//! separate file that it never syncs.

use std::{
    fs::{File, TryLockError},
    io,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use seams::OpenMode;

use super::{Closing, Store};

/// sled splits a leaf at 17 keys, and leaves this many in the lower half.
const KEYS_PER_LEAF: u8 = 9;
/// A shard of sled's cache evicts once in 64 accesses. Repeating an access once for this many bytes therefore limits the
/// excess to 128 KiB for each of the 256 shards.
const BYTES_PER_ACCESS: usize = 2048;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LOCK_POLLS_MAX: usize = 1000;

pub(super) struct SledStore {
    /// The database and its data file. sled's flush neither makes the file's length durable nor empties the disk's cache.
    handles: Closing<(sled::Db, File)>,
    next_address: AtomicU64,
}

impl SledStore {
    pub(super) fn open(dir: &Path, cache_bytes: u64, mode: OpenMode) -> io::Result<Self> {
        let data = dir.join("db");
        if mode != OpenMode::CreateNew {
            wait_until_unlocked(&File::open(&data)?)?;
        }

        let config = sled::Config::new().path(dir).cache_capacity(cache_bytes).flush_every_ms(None);
        let handles = (open_on_new_thread(&config)?, File::open(data)?);
        let store = Self { handles: Closing { open: Some(handles), in_background: true }, next_address: 0.into() };

        if mode == OpenMode::CreateNew {
            store.call(|db| insert_empty_keys(db, 0))?;
            File::open(dir.join("conf"))?.sync_all()?;
            File::open(dir)?.sync_all()?;
        }
        Ok(store)
    }

    fn call<T>(&self, call: impl FnOnce(&sled::Db) -> sled::Result<T>) -> io::Result<T> {
        let (db, _) = self.handles.get()?;
        catch_failure(|| call(db))
    }
}

impl Store for SledStore {
    fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        let address = self.next_address.fetch_add(1, Ordering::Relaxed);
        self.call(|db| {
            insert_empty_keys(db, address + 1)?;
            db.insert(encode_key(address, 0), bytes)?;
            speed_up_eviction(db, address, bytes.len()).map(|()| address)
        })
    }

    fn read(&self, address: u64, len: usize) -> io::Result<Bytes> {
        let found = self.call(|db| {
            let found = db.get(encode_key(address, 0))?;
            speed_up_eviction(db, address, len).map(|()| found)
        })?;
        found.map(Bytes::from_owner).ok_or_else(|| io::Error::other("a page is missing"))
    }

    fn sync(&self) -> io::Result<()> {
        self.call(|db| db.flush())?;
        self.handles.get()?.1.sync_data()
    }
}

fn encode_key(address: u64, suffix: u8) -> [u8; 9] {
    let mut key = [suffix; 9];
    key[..8].copy_from_slice(&address.to_be_bytes());
    key
}

fn insert_empty_keys(db: &sled::Db, address: u64) -> sled::Result<()> {
    (0..KEYS_PER_LEAF).try_for_each(|suffix| db.insert(encode_key(address, suffix), &[][..]).map(drop))
}

fn speed_up_eviction(db: &sled::Db, address: u64, len: usize) -> sled::Result<()> {
    (0..len / BYTES_PER_ACCESS).try_for_each(|_| db.contains_key(encode_key(address, 1)).map(drop))
}

/// The message of a panic is dropped, because it may quote records.
fn catch_failure<T>(call: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    Ok(seams::contained(call).map_err(|_| io::Error::other("sled panicked"))??)
}

/// sled's first start allocates 20 MiB of zeroed histograms that it never uses. On a new thread, mimalloc takes them
/// from a fresh segment and leaves them untouched. On any other thread, they would all become resident.
fn open_on_new_thread(config: &sled::Config) -> io::Result<sled::Db> {
    let open = || catch_failure(|| config.open());
    std::thread::scope(|scope| match std::thread::Builder::new().name("table".into()).spawn_scoped(scope, open) {
        Ok(opening) => opening.join().unwrap_or_else(|_| Err(io::Error::other("sled panicked"))),
        Err(_) => open(),
    })
}

/// sled frees memory and closes files through an epoch-based collector, which runs only while sled is used.
pub(super) fn collect_garbage() {
    for _ in 0..16 {
        crossbeam_epoch::pin().flush();
    }
}

/// sled releases its lock a moment after its last handle is dropped.
fn wait_until_unlocked(file: &File) -> io::Result<()> {
    for _ in 0..LOCK_POLLS_MAX {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) => collect_garbage(),
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "the table is still open"))
}
