//! Finds records in a table.
//!
//! A new table that fits into its cache takes over from its *predecessors*, the layers that were folded into it. While
//! it is preloaded in key order, it evicts their pages behind it, and reads from them what it has not cached yet. So
//! every record stays in memory, but not twice.

use std::{
    fmt::Display,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use state::{ChainHead, Content, Entries, Key, Keyspace, Layer, Propagated, ReadError, ReadMode};

use crate::{
    cache::Cache,
    format::{Index, Location, Page, Stored},
    store::{MemoryStore, Store},
};

/// An open sled takes about this much memory. A smaller table closes it once everything is cached.
const CLOSED_TABLE_BYTES_MAX: u64 = 8 << 20;
/// A preload evicts from the predecessors in about this many steps.
const EVICTION_STEPS: usize = 128;

/// The oldest layer comes first, as in a state.
type Layers = Arc<[Arc<dyn Layer>]>;

pub struct Table {
    store: Mutex<Option<Arc<dyn Store>>>,
    pub(crate) index: Index,
    pub(crate) cache: Cache,
    /// The weight of the pages that lookups read.
    paged_bytes: u64,
    predecessors: Mutex<Option<Layers>>,
    failure: OnceLock<String>,
}

impl Table {
    pub(crate) fn new(store: Arc<dyn Store>, mut index: Index) -> Self {
        index.pages.shrink_to_fit();
        let paged = index.pages.iter().filter(|page| Keyspace::is_paged(&page.bound));
        let paged_bytes = paged.map(|page| u64::from(page.weight)).sum();
        Self {
            store: Mutex::new(Some(store)),
            cache: Cache::new(index.pages.len()),
            index,
            paged_bytes,
            predecessors: Mutex::default(),
            failure: OnceLock::new(),
        }
    }

    /// Builds a table from an encoded index and the bytes of its first pages, as if both were authentic. For fuzzing.
    pub fn from_unverified(index: &[u8], page: &[u8]) -> Option<Self> {
        let table = Self::new(Arc::new(MemoryStore::default()), Index::decode(index)?);
        for number in 0..table.index.pages.len().min(2) {
            table.cache.insert(number, page, 0);
        }
        Some(table)
    }

    pub(crate) fn into_index(self) -> Index {
        self.index
    }

    /// What the table's creator has stored with it.
    pub const fn meta(&self) -> &Bytes {
        &self.index.meta
    }

    /// Reads from `layers` until [`Self::preload`] has finished. They must amount to this table's paged records.
    pub fn take_over_from(&self, layers: &[Arc<dyn Layer>]) {
        if self.fits_cache() {
            *self.predecessors.lock() = Some(layers.into());
        }
    }

    /// Fills the cache, if the whole table fits. A failure marks the table.
    pub fn preload(&self) {
        if !self.fits_cache() {
            return;
        }

        let may_close = self.may_close();
        let predecessors = self.predecessors.lock().clone().unwrap_or_default();
        let pages_per_step = self.index.pages.len().div_ceil(EVICTION_STEPS);
        let mut buffers = Vec::new();
        let wanted =
            self.index.pages.iter().enumerate().filter(|(_, page)| may_close || Keyspace::is_paged(&page.bound));
        for (number, page) in wanted {
            if let Some(buffer) = buffers.pop() {
                self.cache.reuse(buffer);
            }
            if self.read_page(number, ReadMode::Blocking).is_err() {
                return;
            }

            // The predecessors keep the keys of this page too, because a scan may step from it to the next.
            if number % pages_per_step == 0 {
                buffers = predecessors.iter().flat_map(|layer| layer.evict_below(&page.bound)).collect();
            }
        }

        self.predecessors.lock().take();
        if may_close {
            self.store.lock().take();
        }
    }

    fn fits_cache(&self) -> bool {
        self.paged_bytes <= self.cache.capacity()
    }

    /// Whether a preload caches everything, and then closes the store.
    fn may_close(&self) -> bool {
        let Index { pages, stored_bytes, .. } = &self.index;
        let is_small = *stored_bytes <= self.cache.capacity().min(CLOSED_TABLE_BYTES_MAX);
        is_small && *stored_bytes == pages.iter().map(|page| u64::from(page.location.len)).sum::<u64>()
    }

    /// Reads all records in key order.
    pub fn read_all(&self) -> impl Iterator<Item = Result<(Key, Bytes), ReadError>> {
        state::merge_entries(vec![self.scan(&[], None, ReadMode::Bulk)])
    }

    /// Reads the resident records, and returns the state that this table holds.
    pub fn load_state(self: &Arc<Self>, head: ChainHead) -> Result<Propagated, ReadError> {
        let mut keyspaces: Vec<u8> = self.index.pages.iter().filter_map(|page| page.bound.first().copied()).collect();
        keyspaces.dedup();

        let mut resident = Vec::new();
        for prefix in keyspaces.chunks(1).filter(|prefix| !Keyspace::is_paged(prefix)) {
            for entry in self.scan(prefix, None, ReadMode::Bulk) {
                let (key, value) = entry?;
                resident.extend(value.map(|value| Content::new(key, &value)));
            }
        }
        Ok(Propagated::from_layers(head, resident, vec![self.clone()]))
    }

    /// Returns the page that would hold `key`, or else `Err` with the first page above it.
    fn find_page(&self, key: &[u8]) -> Result<usize, usize> {
        let pages = &self.index.pages;
        let above = pages.partition_point(|page| *page.bound <= *key);
        above.checked_sub(1).filter(|number| pages[*number].bound.first() == key.first()).ok_or(above)
    }

    fn find_record(&self, key: &Key, mode: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
        let Ok(number) = self.find_page(key.as_bytes()) else { return Ok(None) };
        let page = self.read_page(number, mode)?;
        let Ok(slot) = self.require(page.search(key.as_bytes()))? else { return Ok(None) };

        let (_, stored) = self.require(page.read_entry(slot))?;
        self.read_value(&page, stored, mode).map(Some)
    }

    fn scan_pages<'a>(&'a self, prefix: &'a [u8], after: Option<&'a [u8]>, mode: ReadMode) -> Entries<'a> {
        let after = after.filter(|after| *after >= prefix);
        let (Ok(next_page) | Err(next_page)) = self.find_page(after.unwrap_or(prefix));
        let mut scan = Scan { table: self, prefix, after, mode, next_page, page: Page(Bytes::new()), slots: 0..0 };
        Box::new(std::iter::from_fn(move || scan.next_entry().transpose()))
    }

    /// Their resident records are outdated, and a bulk read would keep them alive for long.
    fn predecessors_for(&self, key: &[u8], mode: ReadMode) -> Option<Layers> {
        if mode == ReadMode::Bulk || !Keyspace::is_paged(key) { None } else { self.predecessors.lock().clone() }
    }

    fn find_next_entry(
        &self,
        predecessors: &Layers,
        prefix: &[u8],
        after: Option<&[u8]>,
        mode: ReadMode,
    ) -> Result<Option<(Key, Option<Bytes>)>, ReadError> {
        if let Ok(cached) = self.scan_pages(prefix, after, ReadMode::CachedOnly).next().transpose() {
            return Ok(cached);
        }

        let sources = predecessors.iter().rev().map(|layer| layer.scan(prefix, after, ReadMode::CachedOnly));
        match state::merge_entries(sources.collect()).next().transpose() {
            Ok(found) => Ok(found.map(|(key, value)| (key, Some(value)))),
            Err(_) => self.scan_pages(prefix, after, mode).next().transpose(),
        }
    }

    fn read_page(&self, number: usize, mode: ReadMode) -> Result<Page, ReadError> {
        if let Some(page) = self.cache.get(number) {
            return Ok(page);
        }

        let info = &self.index.pages[number];
        let page = match self.read_verified(&info.location, mode) {
            Ok(bytes) => Page(bytes),
            // Another thread may have cached the page meanwhile, and closed the store.
            Err(error) => return self.cache.get(number).ok_or(error),
        };
        if mode != ReadMode::Bulk {
            self.cache.insert(number, &page.0, info.weight.into());
        }
        Ok(page)
    }

    fn read_value(&self, page: &Page, stored: Stored<'_>, mode: ReadMode) -> Result<Option<Bytes>, ReadError> {
        match stored {
            Stored::Deleted => Ok(None),
            Stored::Inline(bytes) => Ok(Some(page.0.slice_ref(bytes))),
            Stored::Large(location) if location.address == Location::OMITTED.address => Err(ReadError::Failed),
            Stored::Large(location) => self.read_verified(&location, mode).map(Some),
        }
    }

    fn read_verified(&self, location: &Location, mode: ReadMode) -> Result<Bytes, ReadError> {
        if mode == ReadMode::CachedOnly {
            return Err(ReadError::NotCached);
        }

        let store = self.store.lock().clone().ok_or(ReadError::Failed)?;
        let bytes = store.read(location.address, location.len as usize).map_err(|error| self.fail(error))?;
        if blake3::hash(&bytes) == location.hash { Ok(bytes) } else { Err(self.fail("stored bytes have changed")) }
    }

    fn require<T>(&self, decoded: Option<T>) -> Result<T, ReadError> {
        decoded.ok_or_else(|| self.fail("a page is malformed"))
    }

    fn fail(&self, cause: impl Display) -> ReadError {
        self.failure.get_or_init(|| cause.to_string());
        ReadError::Failed
    }
}

impl Layer for Table {
    fn get(&self, key: &Key, mode: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
        match self.find_record(key, ReadMode::CachedOnly) {
            Err(ReadError::NotCached) => {}
            cached => return cached,
        }

        if let Some(predecessors) = self.predecessors_for(key.as_bytes(), mode)
            && let Ok(found) = state::find_in_layers(&predecessors, key, ReadMode::CachedOnly)
        {
            return Ok(found.map(Some));
        }
        self.find_record(key, mode)
    }

    fn scan<'a>(&'a self, prefix: &'a [u8], after: Option<&'a [u8]>, mode: ReadMode) -> Entries<'a> {
        let Some(predecessors) = self.predecessors_for(prefix, mode) else {
            return self.scan_pages(prefix, after, mode);
        };

        // Each entry is searched again, because a preload may pass the scan at any time.
        let mut last: Option<Key> = None;
        Box::new(std::iter::from_fn(move || {
            let after = last.as_ref().map(Key::as_bytes).or(after);
            let entry = self.find_next_entry(&predecessors, prefix, after, mode).transpose()?;
            Some(entry.inspect(|(key, _)| last = Some(key.clone())))
        }))
    }

    fn evict_below(&self, key: &[u8]) -> Vec<Bytes> {
        if self.may_close() {
            return Vec::new();
        }
        let (Ok(number) | Err(number)) = self.find_page(key);
        self.cache.evict_below(number)
    }

    fn bytes(&self) -> u64 {
        self.paged_bytes
    }

    fn stored_bytes(&self) -> u64 {
        self.index.stored_bytes
    }

    fn describe_failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }
}

struct Scan<'a> {
    table: &'a Table,
    prefix: &'a [u8],
    after: Option<&'a [u8]>,
    mode: ReadMode,
    next_page: usize,
    page: Page,
    /// The entries of `page` that are still to be read.
    slots: std::ops::Range<usize>,
}

impl Scan<'_> {
    fn next_entry(&mut self) -> Result<Option<(Key, Option<Bytes>)>, ReadError> {
        let Self { table, prefix, after, mode, .. } = *self;
        loop {
            if let Some(slot) = self.slots.next() {
                let (key, stored) = table.require(self.page.read_entry(slot))?;
                if !key.starts_with(prefix) {
                    return Ok(None);
                }
                return Ok(Some((Key::from_bytes(key), table.read_value(&self.page, stored, mode)?)));
            }

            let next = table.index.pages.get(self.next_page);
            if next.is_none_or(|page| *page.bound > *prefix && !page.bound.starts_with(prefix)) {
                return Ok(None);
            }
            self.page = table.read_page(self.next_page, mode)?;
            self.next_page += 1;

            let first = match table.require(self.page.search(after.unwrap_or(prefix)))? {
                Ok(slot) if after.is_some() => slot + 1,
                Ok(slot) | Err(slot) => slot,
            };
            self.slots = first..table.require(self.page.count_entries())?;
        }
    }
}
