//! The verified pages of one table. Eviction gives a page a second chance if it was used again, and evicts nothing
//! while the whole table fits.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use crate::format::{PAGE_BYTES, Page};

pub(crate) struct Cache {
    /// One for each page, so that hits on different pages share no lock.
    slots: Box<[Mutex<Slot>]>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Slot {
    page: Option<Page>,
    is_used: bool,
}

#[derive(Default)]
struct Queue {
    /// The number and weight of each cached page, oldest first.
    pages: VecDeque<(usize, u64)>,
    bytes: u64,
    bytes_max: u64,
    /// The buffer of the last evicted page. mimalloc keeps freed memory for the thread that allocated it, so with new
    /// buffers each reading thread could retain the size of the whole cache.
    spare: Option<BytesMut>,
}

impl Queue {
    fn copy_page(&mut self, page: &[u8]) -> Page {
        let capacity = if page.len() > PAGE_BYTES / 8 * 7 { page.len().max(PAGE_BYTES) } else { page.len() };
        let spare = self.spare.take_if(|spare| spare.capacity() == capacity);
        let mut buffer = spare.unwrap_or_else(|| BytesMut::with_capacity(capacity));
        buffer.clear();
        buffer.extend_from_slice(page);
        Page(buffer.freeze())
    }
}

impl Cache {
    /// The cache keeps nothing until it has a capacity.
    pub(crate) fn new(pages: usize) -> Self {
        Self { slots: (0..pages).map(|_| Mutex::default()).collect(), queue: Mutex::default() }
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        let mut queue = self.queue.lock();
        queue.bytes_max = bytes;
        self.evict(&mut queue);
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.queue.lock().bytes_max
    }

    #[inline]
    pub(crate) fn get(&self, number: usize) -> Option<Page> {
        let mut slot = self.slots[number].lock();
        slot.is_used = slot.page.is_some();
        slot.page.clone()
    }

    pub(crate) fn insert(&self, number: usize, page: &[u8], weight: u64) {
        let mut queue = self.queue.lock();
        let page = queue.copy_page(page);
        if self.slots[number].lock().page.replace(page).is_some() {
            return;
        }

        // Making room first keeps the new page from being the one that is evicted.
        queue.bytes += weight;
        self.evict(&mut queue);
        queue.pages.push_back((number, weight));
        // The page alone may exceed the capacity.
        self.evict(&mut queue);
    }

    /// Evicts the pages with a lower number, and returns their buffers.
    pub(crate) fn evict_below(&self, number: usize) -> Vec<Bytes> {
        let Queue { pages, bytes, .. } = &mut *self.queue.lock();
        let mut buffers = Vec::new();
        pages.retain(|&(cached, weight)| {
            if cached < number {
                buffers.extend(self.slots[cached].lock().page.take().map(|page| page.0));
                *bytes -= weight;
            }
            cached >= number
        });
        buffers
    }

    /// The next page is copied into `buffer`, unless somebody still reads it.
    pub(crate) fn reuse(&self, buffer: Bytes) {
        self.queue.lock().spare = buffer.try_into_mut().ok();
    }

    fn evict(&self, queue: &mut Queue) {
        // The chances are counted, because readers could otherwise keep this loop going.
        let mut chances = queue.pages.len();
        while queue.bytes > queue.bytes_max
            && let Some((oldest, weight)) = queue.pages.pop_front()
        {
            let mut slot = self.slots[oldest].lock();
            if std::mem::take(&mut slot.is_used) && chances > 0 {
                chances -= 1;
                queue.pages.push_back((oldest, weight));
                continue;
            }

            queue.spare = slot.page.take().and_then(|page| page.0.try_into_mut().ok());
            queue.bytes -= weight;
        }
    }
}
