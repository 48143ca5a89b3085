//! Packs sorted records into pages.

use std::{io, mem, sync::Arc};

use state::{Key, Keyspace};

use crate::{
    Table,
    format::{Index, Location, PageBuilder, PageInfo, Stored},
    store::Store,
};

/// A larger sealed value stays out of pages, and so out of the cache. Reading it is cheap compared to decrypting it.
pub const LARGE_VALUE_BYTES: usize = 2048;
/// Syncing as it goes keeps a large table from delaying the log's syncs.
const SYNC_EVERY_BYTES: u64 = 16 << 20;

/// Writes one table. All calls block.
pub struct TableWriter {
    store: Arc<dyn Store>,
    inline_bytes_max: usize,
    pub(crate) omits_large_values: bool,
    index: Index,
    page: PageBuilder,
    page_bound: Box<[u8]>,
    last_key: Key,
    /// The table's size at its next sync. `None` for a run.
    sync_at: Option<u64>,
}

impl TableWriter {
    pub(crate) fn new(store: Arc<dyn Store>, inline_bytes_max: usize) -> Self {
        Self {
            store,
            inline_bytes_max,
            omits_large_values: false,
            index: Index::default(),
            page: PageBuilder::default(),
            page_bound: Box::default(),
            last_key: Key::from_bytes([]),
            sync_at: None,
        }
    }

    pub(crate) fn durable(self) -> Self {
        Self { sync_at: Some(SYNC_EVERY_BYTES), ..self }
    }

    /// Adds a record, or with `None` a deletion. Keys must ascend.
    pub fn put(&mut self, key: &Key, value: Option<&[u8]>) -> io::Result<()> {
        let bytes = key.as_bytes();
        if *key <= self.last_key || bytes.len() > u16::MAX.into() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a key is out of order or too long"));
        }

        let stored = match value {
            None => Stored::Deleted,
            Some(value) if value.len() > self.inline_bytes_max && bytes[0] == Keyspace::Value.number() => {
                Stored::Large(if self.omits_large_values { Location::OMITTED } else { self.append(value)? })
            }
            Some(value) => Stored::Inline(value),
        };

        if self.last_key.as_bytes().first() != bytes.first() || !self.page.has_room(bytes, &stored) {
            self.finish_page()?;
            let common = bytes.iter().zip(self.last_key.as_bytes()).take_while(|(new, last)| new == last).count();
            self.page_bound = bytes[..=common].into();
        }
        self.page.add(bytes, stored);
        self.last_key = key.clone();
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Table> {
        self.finish_page()?;
        if self.sync_at.is_some() {
            self.store.sync()?;
        }
        Ok(Table::new(self.store, self.index))
    }

    fn finish_page(&mut self) -> io::Result<()> {
        if !self.page.is_empty() {
            let (page, weight) = self.page.finish();
            let location = self.append(&page)?;
            self.index.pages.push(PageInfo { bound: mem::take(&mut self.page_bound), location, weight });
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<Location> {
        let address = self.store.append(bytes)?;
        self.index.stored_bytes += bytes.len() as u64;
        if self.sync_at.is_some_and(|due| self.index.stored_bytes >= due) {
            self.store.sync()?;
            self.sync_at = Some(self.index.stored_bytes + SYNC_EVERY_BYTES);
        }
        Ok(Location { address, len: bytes.len() as u32, hash: blake3::hash(bytes).into() })
    }
}
