//! Finds records in a table.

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

pub struct Table {
    store: Mutex<Option<Arc<dyn Store>>>,
    pub(crate) index: Index,
    pub(crate) cache: Cache,
    /// The weight of the pages that lookups read.
    paged_bytes: u64,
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

    /// Fills the cache, if the whole table fits. A failure marks the table.
    pub fn preload(&self) {
        let Index { pages, stored_bytes, .. } = &self.index;
        let capacity = self.cache.capacity();
        if self.paged_bytes > capacity {
            return;
        }

        let has_large_values = *stored_bytes > pages.iter().map(|page| u64::from(page.location.len)).sum();
        let may_close = !has_large_values && *stored_bytes <= capacity.min(CLOSED_TABLE_BYTES_MAX);
        let mut wanted = (0..pages.len()).filter(|number| may_close || Keyspace::is_paged(&pages[*number].bound));
        if wanted.all(|number| self.read_page(number, ReadMode::Blocking).is_ok()) && may_close {
            self.store.lock().take();
        }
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
                resident.extend(value.map(|value| Content::unhashed(key, &value)));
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
        let Ok(number) = self.find_page(key.as_bytes()) else { return Ok(None) };
        let page = self.read_page(number, mode)?;
        let Ok(slot) = self.require(page.search(key.as_bytes()))? else { return Ok(None) };

        let (_, stored) = self.require(page.read_entry(slot))?;
        self.read_value(&page, stored, mode).map(Some)
    }

    fn scan<'a>(&'a self, prefix: &'a [u8], after: Option<&'a [u8]>, mode: ReadMode) -> Entries<'a> {
        let after = after.filter(|after| *after >= prefix);
        let (Ok(next_page) | Err(next_page)) = self.find_page(after.unwrap_or(prefix));
        let mut scan = Scan { table: self, prefix, after, mode, next_page, page: Page(Bytes::new()), slots: 0..0 };
        Box::new(std::iter::from_fn(move || scan.next_entry().transpose()))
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
