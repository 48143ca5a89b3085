//! Runs: temporary tables, which keep a burst of changes or a snapshot out of memory.

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;
use seams::Disk;
use state::{ChainHead, Content, Entries, Key, Keyspace, Layer, Propagated, ReadError, ReadMode};

use crate::{
    Table, TableDir, TableWriter,
    store::{MemoryStore, Store},
};

/// The cache of a run whose replica does not fit into memory. It holds the pages of one lookup.
const SMALL_CACHE_BYTES: u64 = 64 << 10;
const MEMORY_BYTES_MIN: u64 = 64 << 20;

/// Where runs are written. The default keeps them all in memory.
#[derive(Clone)]
pub struct Scratch {
    files: Option<(Arc<TableDir>, Arc<dyn Disk>)>,
    cache_bytes: u64,
    inline_bytes_max: usize,
    run_bytes: usize,
    /// How many bytes of records may be kept in memory because the disk does not take them.
    pub memory_bytes_max: u64,
    /// Beyond this many of those bytes, large values are left out. The rest still tells which lookups to deny.
    pub complete_bytes_max: u64,
}

impl Default for Scratch {
    fn default() -> Self {
        Self {
            files: None,
            cache_bytes: u64::MAX,
            inline_bytes_max: usize::MAX,
            run_bytes: 64 << 20,
            memory_bytes_max: u64::MAX,
            complete_bytes_max: u64::MAX,
        }
    }
}

impl Scratch {
    pub fn new(dir: Arc<TableDir>, disk: Arc<dyn Disk>) -> Self {
        let options = &dir.options;
        Self {
            cache_bytes: options.cache_bytes,
            inline_bytes_max: options.inline_bytes_max,
            run_bytes: options.run_bytes,
            memory_bytes_max: options.cache_bytes.saturating_mul(2).max(MEMORY_BYTES_MIN),
            complete_bytes_max: u64::MAX,
            files: Some((dir, disk)),
        }
    }

    #[must_use]
    pub fn without_disk(self) -> Self {
        Self { files: None, ..self }
    }

    pub const fn uses_disk(&self) -> bool {
        self.files.is_some()
    }

    /// Copies the newest of `layers` into a run. It is preloaded if the replica may still fit into the cache.
    pub fn spill(&self, layers: &[Arc<dyn Layer>]) -> io::Result<Arc<dyn Layer>> {
        let (newest, below) = layers.split_last().ok_or(io::ErrorKind::InvalidInput)?;
        let run = copy_layer(&**newest, TableWriter::new(self.create_file()?, self.inline_bytes_max))?;

        // Runs mostly replace records, so the layers of a replica that fits can take more than the cache.
        let total = run.bytes() + below.iter().map(|layer| layer.bytes()).sum::<u64>();
        let fits = total / 2 <= self.cache_bytes && below.iter().all(|layer| layer.bytes() <= self.cache_bytes);
        Ok(self.prepare_cache(run, fits))
    }

    /// Copies a layer into a run in memory, in which reading a large value fails.
    pub fn omit_large_values(&self, layer: &dyn Layer) -> io::Result<Arc<dyn Layer>> {
        let mut writer = TableWriter::new(Arc::new(MemoryStore::default()), self.inline_bytes_max);
        writer.omits_large_values = true;
        Ok(self.prepare_cache(copy_layer(layer, writer)?, false))
    }

    fn create_file(&self) -> io::Result<Arc<dyn Store>> {
        let (dir, disk) = self.files.as_ref().ok_or_else(|| io::Error::other("the disk is not in use"))?;
        dir.create_run_file(&**disk)
    }

    fn prepare_cache(&self, run: Table, fits: bool) -> Arc<dyn Layer> {
        run.cache.set_capacity(if fits { run.bytes() } else { SMALL_CACHE_BYTES.min(self.cache_bytes) });
        run.preload();
        Arc::new(run)
    }
}

fn copy_layer(layer: &dyn Layer, mut writer: TableWriter) -> io::Result<Table> {
    for entry in layer.scan(&[], None, ReadMode::Bulk) {
        let (key, value) = entry.map_err(io::Error::other)?;
        writer.put(&key, value.as_deref())?;
    }
    writer.finish()
}

/// Stands for records that fitted neither on the disk nor into memory. Every read fails.
pub struct Discarded;

impl Layer for Discarded {
    fn get(&self, _: &Key, _: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
        Err(ReadError::Failed)
    }

    fn scan<'a>(&'a self, _: &'a [u8], _: Option<&'a [u8]>, _: ReadMode) -> Entries<'a> {
        Box::new(std::iter::once(Err(ReadError::Failed)))
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn describe_failure(&self) -> Option<&str> {
        Some("the records fit neither on the disk nor into memory")
    }
}

/// Sorts records with distinct keys into runs, which share one file. A small input never touches the disk.
pub struct Sorter {
    scratch: Scratch,
    /// The records of the next run, each with its place in `values`.
    keys: Vec<(Key, Range<usize>)>,
    values: Vec<u8>,
    file: Option<Arc<dyn Store>>,
    /// `Err` once records were lost.
    runs: io::Result<Vec<Table>>,
    memory_bytes: u64,
}

impl Sorter {
    pub const fn new(scratch: Scratch) -> Self {
        Self { scratch, keys: Vec::new(), values: Vec::new(), file: None, runs: Ok(Vec::new()), memory_bytes: 0 }
    }

    pub fn put(&mut self, key: Key, value: &[u8]) {
        if self.values.len() + size_of_val(&self.keys[..]) + value.len() > self.scratch.run_bytes {
            self.flush(true);
        }
        self.keys.push((key, self.values.len()..self.values.len() + value.len()));
        self.values.extend_from_slice(value);
    }

    /// # Errors
    /// Fails if the records fitted neither on the disk nor into memory.
    pub fn finish(mut self) -> io::Result<Vec<Table>> {
        self.flush(self.file.is_some());
        self.runs
    }

    fn flush(&mut self, to_disk: bool) {
        if self.runs.is_ok() && !self.keys.is_empty() {
            self.keys.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
            match (self.write_run(to_disk), &mut self.runs) {
                (Ok(run), Ok(runs)) => runs.push(run),
                (failed, runs) => *runs = failed.map(|_| Vec::new()),
            }
        }
        self.keys.clear();
        self.values.clear();
    }

    fn write_run(&mut self, to_disk: bool) -> io::Result<Table> {
        if to_disk && self.scratch.files.is_some() {
            let file = self.file.take().map_or_else(|| self.scratch.create_file(), Ok);
            match file.and_then(|file| Ok((self.write_to(file.clone())?, file))) {
                Ok((run, file)) => {
                    self.file = Some(file);
                    return Ok(run);
                }
                Err(error) => tracing::warn!(%error, "cannot sort a snapshot on disk; using memory instead"),
            }
            self.scratch.files = None;
        }

        let run = self.write_to(Arc::new(MemoryStore::default()))?;
        self.memory_bytes += run.stored_bytes();
        if self.memory_bytes > self.scratch.memory_bytes_max {
            return Err(io::Error::other("the disk is not writable, and the replica is too large for memory"));
        }
        Ok(run)
    }

    fn write_to(&self, store: Arc<dyn Store>) -> io::Result<Table> {
        let mut writer = TableWriter::new(store, self.scratch.inline_bytes_max);
        writer.omits_large_values = self.memory_bytes > self.scratch.complete_bytes_max;
        for (key, place) in &self.keys {
            writer.put(key, Some(&self.values[place.clone()]))?;
        }
        writer.finish().inspect(|run| run.cache.set_capacity(SMALL_CACHE_BYTES))
    }
}

/// Builds an edge's state from records in any order.
pub struct Loader {
    resident: Vec<Content>,
    paged: Sorter,
}

impl Loader {
    pub const fn new(scratch: Scratch) -> Self {
        Self { resident: Vec::new(), paged: Sorter::new(scratch) }
    }

    pub fn put(&mut self, key: Key, value: &[u8]) {
        if Keyspace::is_paged(key.as_bytes()) {
            self.paged.put(key, value);
        } else {
            self.resident.push(Content::new(key, value));
        }
    }

    /// If paged records were lost, the state has the layer [`Discarded`]. It still tells which callers were revoked.
    pub fn finish(self, head: ChainHead) -> Propagated {
        let scratch = self.paged.scratch.clone();
        let layers = match self.paged.finish() {
            Ok(runs) => {
                let fits = runs.iter().map(Layer::bytes).sum::<u64>() <= scratch.cache_bytes;
                runs.into_iter().map(|run| scratch.prepare_cache(run, fits)).collect()
            }
            Err(error) => {
                tracing::error!(%error, "cannot keep the secrets of a snapshot");
                vec![Arc::new(Discarded) as _]
            }
        };
        Propagated::from_layers(head, self.resident, layers)
    }
}
