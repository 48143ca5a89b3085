//! Pages in sled 0.34, whose errors and panics are caught.
//!
//! ```text
//! key                                      value
//! address (8 bytes, big-endian), 0         a page or a large value; beyond 16 KiB, it continues at the next address
//! address (8 bytes, big-endian), 1 to 8    empty
//! ```
//!
//! sled reads a whole leaf at a time, and splits leaves by their number of keys, so the empty keys give each page a
//! leaf of its own. They are inserted first, so that sled has split off a page's leaf before the page arrives. Each
//! page is then written once, and read without its neighbours. Leaves must stay small: sled caches at least 256 of
//! them, and puts one over 128 KiB into a separate file that it never syncs.
//!
//! sled's cache evicts rarely. Repeating each access, and storing large values in pieces, keeps it at about 15 MiB. An
//! open database takes about 7 MiB more, so a small table without large values closes it once all pages are cached
//! (`read.rs`).

use std::{
    fs::{File, TryLockError},
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use seams::OpenMode;

use super::Store;
use crate::format::PAGE_BYTES;

/// A larger cache would only repeat the table's, and fill up with large values.
const CACHE_BYTES: u64 = 1 << 20;
/// sled splits a leaf at 17 keys, and leaves this many in the lower half.
const KEYS_PER_LEAF: u8 = 9;
/// A shard of sled's cache evicts once in 64 accesses. Repeating an access once for this many bytes therefore limits
/// the excess to 64 KiB for each of the 256 shards.
const BYTES_PER_ACCESS: usize = 1024;
const ACCESSES_MAX: usize = 32;
/// mimalloc returns memory to the system at the earliest 10 ms after it was freed.
const PURGE_DELAY: Duration = Duration::from_millis(200);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LOCK_POLLS_MAX: usize = 1000;

pub(super) struct SledStore {
    handles: Arc<Handles>,
    /// Dropping this, after `handles`, makes the database's thread close it.
    _in_use: SyncSender<()>,
    next_address: AtomicU64,
}

struct Handles {
    db: sled::Db,
    /// sled's flush neither makes this file's length durable nor empties the disk's cache.
    data: File,
}

impl SledStore {
    pub(super) fn open(dir: &Path, mode: OpenMode) -> io::Result<Self> {
        let data = dir.join("db");
        if mode != OpenMode::CreateNew {
            wait_until_unlocked(&File::open(&data)?)?;
        }

        let config = sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).flush_every_ms(None);
        let (opened, opening) = sync_channel(1);
        let (in_use, released) = sync_channel(0);
        thread::Builder::new().name("table".into()).spawn(move || own_database(config, &data, &opened, &released))?;
        let handles = opening.recv().map_err(io::Error::other)??;
        let store = Self { handles, _in_use: in_use, next_address: 0.into() };

        if mode == OpenMode::CreateNew {
            store.call(|db| insert_empty_keys(db, 0))?;
            File::open(dir.join("conf"))?.sync_all()?;
            File::open(dir)?.sync_all()?;
        }
        Ok(store)
    }

    fn call<T>(&self, call: impl FnOnce(&sled::Db) -> sled::Result<T>) -> io::Result<T> {
        catch_failure(|| call(&self.handles.db))
    }

    fn append_piece(&self, piece: &[u8], total_len: usize) -> io::Result<()> {
        let address = self.next_address.fetch_add(1, Ordering::Relaxed);
        self.call(|db| {
            insert_empty_keys(db, address + 1)?;
            db.insert(encode_key(address, 0), piece)?;
            speed_up_eviction(db, address, total_len)
        })
    }

    fn read_piece(&self, address: u64, total_len: usize) -> io::Result<sled::IVec> {
        let found = self.call(|db| {
            let found = db.get(encode_key(address, 0))?;
            speed_up_eviction(db, address, total_len).map(|()| found)
        })?;
        found.ok_or_else(|| io::Error::other("a page is missing"))
    }
}

impl Store for SledStore {
    fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        let address = self.next_address.load(Ordering::Relaxed);
        bytes.chunks(PAGE_BYTES).try_for_each(|piece| self.append_piece(piece, bytes.len())).map(|()| address)
    }

    fn read(&self, address: u64, len: usize) -> io::Result<Bytes> {
        let pieces = len.div_ceil(PAGE_BYTES);
        if pieces == 1 {
            return self.read_piece(address, len).map(Bytes::from_owner);
        }

        let mut bytes = Vec::with_capacity(len);
        for address in (address..).take(pieces) {
            bytes.extend_from_slice(&self.read_piece(address, len)?);
        }
        Ok(bytes.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.call(|db| db.flush())?;
        self.handles.data.sync_data()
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
    (0..ACCESSES_MAX.min(len / BYTES_PER_ACCESS)).try_for_each(|_| db.contains_key(encode_key(address, 1)).map(drop))
}

/// The message of a panic is dropped, because it may quote records.
fn catch_failure<T>(call: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    Ok(seams::contained(call).map_err(|_| io::Error::other("sled panicked"))??)
}

/// Opens and closes a database on a new thread, to save memory. sled allocates 4 MiB of zeros for each database, and
/// 20 MiB for the first, and hardly uses them. mimalloc leaves them untouched only in a fresh segment, and returns them
/// to the system only through the thread that allocated them.
fn own_database(
    config: sled::Config,
    data: &Path,
    opened: &SyncSender<io::Result<Arc<Handles>>>,
    released: &Receiver<()>,
) {
    let ballast = std::hint::black_box(Vec::<u8>::with_capacity(256 << 10));
    match catch_failure(move || config.open()).and_then(|db| Ok(Arc::new(Handles { db, data: File::open(data)? }))) {
        Ok(handles) => {
            let _ = opened.send(Ok(handles.clone()));
            // mimalloc purges what opening has left behind only when this thread frees more, some time later.
            let _ = released.recv_timeout(PURGE_DELAY);
            drop(ballast);
            let _ = released.recv();
        }
        Err(error) => drop(opened.send(Err(error))),
    }
    collect_garbage();
    thread::sleep(PURGE_DELAY);
}

/// sled frees memory and closes files through an epoch-based collector, which runs only while sled is used.
fn collect_garbage() {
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
        thread::sleep(LOCK_POLL_INTERVAL);
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "the table is still open"))
}
