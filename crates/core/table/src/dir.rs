//! The directory of the durable table.
//!
//! ```text
//! N/        a sled database; each table gets a new number
//! index     format 1 | key id 8 | MAC 32 of the rest | N 8, little-endian | the index (`format.rs`)
//! opening   one byte for each attempt to open sled that has not returned
//! ```
//!
//! Replacing `index` is the one step that switches to a new table. Everything else in the directory is a leftover.
//!
//! The MAC's key is derived from the node's envelope key. So after a key replacement, the next start rebuilds the
//! table.
//!
//! Writing a table needs 48 MiB of working memory. If the current table does not fit into its cache, that memory is
//! taken from the cache, but at most three quarters of it.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::{Disk, OpenMode};
use state::Layer;
use zeroize::Zeroizing;

use crate::{Engine, LARGE_VALUE_BYTES, Scratch, Table, TableWriter, format::Index, store::Store};

const INDEX_FILE: &str = "index";
const OPENING_FILE: &str = "opening";
const FORMAT: u8 = 1;
/// Corrupt files can make sled abort the process. After this many deaths in a row, the table counts as corrupt.
const CRASHED_OPENS_MAX: u64 = 2;
/// Writing a large table takes about this much memory.
const WRITING_BYTES: u64 = 48 << 20;

/// Derives the key that authenticates the index from a secret of the node.
pub fn derive_index_key(secret: &[u8]) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(blake3::derive_key("cinnabar table index v1", secret))
}

pub struct TableOptions {
    pub dir: PathBuf,
    pub engine: Engine,
    pub index_key: Zeroizing<[u8; 32]>,
    pub cache_bytes: u64,
    /// The size of the largest sealed value that is kept in a page.
    pub inline_bytes_max: usize,
    /// How many bytes of records are sorted in memory at a time.
    pub run_bytes: usize,
}

impl TableOptions {
    /// The defaults suit a simulated disk. A real edge must set `engine` and `index_key`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            engine: Engine::Simulated,
            index_key: Zeroizing::default(),
            cache_bytes: 128 << 20,
            inline_bytes_max: LARGE_VALUE_BYTES,
            run_bytes: 8 << 20,
        }
    }
}

/// A process needs only one, because sled cannot be opened twice. All calls that use the disk block.
pub struct TableDir {
    disk: Arc<dyn Disk>,
    pub(crate) options: TableOptions,
    /// The durable table, while anybody uses it. The lock is held while the directory changes.
    current: Mutex<Weak<Table>>,
    next_run: AtomicU64,
    /// A deleted table may still be open, and sled uses its path.
    last_number: AtomicU64,
}

impl TableDir {
    pub fn new(disk: Arc<dyn Disk>, options: TableOptions) -> Arc<Self> {
        Arc::new(Self { disk, options, current: Mutex::default(), next_run: 0.into(), last_number: 0.into() })
    }

    pub fn scratch(self: &Arc<Self>) -> Scratch {
        Scratch::new(self.clone(), self.disk.clone())
    }

    /// Returns the durable table. There is none if the index is missing, or has another key or format.
    ///
    /// # Errors
    /// Fails if the table is corrupt or cannot be opened. The caller should then [discard](Self::discard) it.
    pub fn open(&self) -> io::Result<Option<Arc<Table>>> {
        let mut current = self.current.lock();
        if let Some(table) = current.upgrade() {
            return table.describe_failure().map_or(Ok(Some(table.clone())), |cause| Err(io::Error::other(cause)));
        }

        let Some((number, index)) = self.read_index()? else { return Ok(None) };
        let table = self.count_crashes(|| self.open_table(number, index))?;
        self.remove_leftovers(Some(number));
        *current = Arc::downgrade(&table);
        Ok(Some(table))
    }

    /// Deletes the durable table. Those who use it can keep reading.
    pub fn discard(&self) {
        let mut current = self.current.lock();
        *current = Weak::new();
        self.remove_leftovers(None);
    }

    /// Writes a new table with `fill`. If `verify` accepts what was written, it replaces the durable table. A failure
    /// leaves nothing behind.
    pub fn replace<T, E: From<io::Error>>(
        &self,
        meta: Bytes,
        fill: impl FnOnce(&mut TableWriter) -> Result<T, E>,
        verify: impl FnOnce(&Table, T) -> Result<(), E>,
    ) -> Result<Arc<Table>, E> {
        let TableOptions { dir, engine, inline_bytes_max, cache_bytes, .. } = &self.options;
        let mut current = self.current.lock();
        self.disk.create_dir_all(dir)?;
        let last = self.disk.list(dir)?.iter().filter_map(|name| name.parse::<u64>().ok()).max();
        let number = last.unwrap_or(0).max(self.last_number.load(Ordering::Relaxed)).wrapping_add(1);
        self.last_number.store(number, Ordering::Relaxed);
        let path = dir.join(number.to_string());

        // The old cache is about to be dropped, so its coldest pages make room for the work. A table that fits stays
        // cached, because its lookups must not need the disk.
        let resize_old_cache = |bytes| {
            if let Some(old) = current.upgrade().filter(|old| old.bytes() > *cache_bytes) {
                old.cache.set_capacity(bytes);
            }
        };

        let write = || {
            let store = engine.open(&*self.disk, &path, OpenMode::CreateNew)?;
            resize_old_cache(cache_bytes.saturating_sub(WRITING_BYTES).max(cache_bytes / 4));
            let mut writer = TableWriter::new(store, *inline_bytes_max).durable();
            let filled = fill(&mut writer)?;
            let written = writer.finish()?;
            verify(&written, filled)?;

            // sled saves its own page table only when it opens. Doing that now keeps the next restart short.
            let table = self.open_table(number, Index { meta, ..written.into_index() })?;
            self.disk.sync_dir(dir)?;
            self.disk.replace(&dir.join(INDEX_FILE), &self.encode_index(number, &table.index))?;
            Ok::<_, E>(table)
        };
        let table = write().inspect_err(|_| {
            resize_old_cache(*cache_bytes);
            let _ = engine.remove(&*self.disk, &path);
        })?;

        self.remove_leftovers(Some(number));
        *current = Arc::downgrade(&table);
        Ok(table)
    }

    /// Creates a file without a name, whose space is freed with its last handle.
    pub(crate) fn create_run_file(&self, disk: &dyn Disk) -> io::Result<Arc<dyn Store>> {
        let path = self.options.dir.join(format!("run-{}", self.next_run.fetch_add(1, Ordering::Relaxed)));
        disk.create_dir_all(&self.options.dir)?;
        let store = self.options.engine.open_file(disk, &path, OpenMode::CreateNew)?;
        // If this fails, the file is removed as a leftover.
        let _ = disk.remove_file(&path);
        Ok(store)
    }

    fn open_table(&self, number: u64, index: Index) -> io::Result<Arc<Table>> {
        self.last_number.store(number, Ordering::Relaxed);
        let store =
            self.options.engine.open(&*self.disk, &self.options.dir.join(number.to_string()), OpenMode::Read)?;
        let table = Table::new(store, index);
        table.cache.set_capacity(self.options.cache_bytes);
        Ok(Arc::new(table))
    }

    fn count_crashes<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let path = self.options.dir.join(OPENING_FILE);
        // A full disk must not prevent the attempt.
        if let Ok(file) = self.disk.open(&path, OpenMode::Write).or_else(|_| self.disk.open(&path, OpenMode::CreateNew))
        {
            let crashes = file.len()?;
            if crashes >= CRASHED_OPENS_MAX {
                return Err(io::Error::other(format!("the process died {crashes} times while opening it")));
            }
            let _ = file.set_len(crashes + 1);
        }
        open()
    }

    /// The format and the key's id. With another header, a table is outdated rather than corrupt.
    fn encode_header(&self) -> Vec<u8> {
        [&[FORMAT], &blake3::keyed_hash(&self.options.index_key, &[]).as_bytes()[..8]].concat()
    }

    fn encode_index(&self, number: u64, index: &Index) -> Vec<u8> {
        let body = [&number.to_le_bytes()[..], &index.encode()].concat();
        [&self.encode_header()[..], blake3::keyed_hash(&self.options.index_key, &body).as_bytes(), &body].concat()
    }

    fn read_index(&self) -> io::Result<Option<(u64, Index)>> {
        let file = match self.disk.open(&self.options.dir.join(INDEX_FILE), OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let Some(rest) = bytes.strip_prefix(&self.encode_header()[..]) else { return Ok(None) };

        let decode = || {
            let is_authentic =
                |(mac, body): &(&[u8; 32], &[u8])| blake3::keyed_hash(&self.options.index_key, body) == **mac;
            let (_, body) = rest.split_first_chunk().filter(is_authentic)?;
            let (number, index) = body.split_first_chunk()?;
            Some((u64::from_le_bytes(*number), Index::decode(index)?))
        };
        decode().map(Some).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "its index has changed"))
    }

    fn remove_leftovers(&self, kept: Option<u64>) {
        let mut names = self.disk.list(&self.options.dir).unwrap_or_default();
        names.retain(|name| kept.is_none_or(|kept| name != INDEX_FILE && *name != kept.to_string()));
        // An index without its pages would look like corruption.
        names.sort_by_key(|name| name != INDEX_FILE);

        for name in names {
            if let Err(error) = self.options.engine.remove(&*self.disk, &self.options.dir.join(&name))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, name, "cannot remove a part of an old table yet");
            }
        }
    }
}
