//! Bulk-loads the replicated records, either from a snapshot or from an edge's table on disk.
//!
//! The records are collected, then hashed on all cores. The map and buckets are built bottom-up, which needs no
//! searches and leaves every node full.

use bytes::Bytes;

use super::{ChainHead, Layout, Propagated, buckets::Buckets};
use crate::{Content, Key, large::is_large, map::Records, parallel};

/// The number of records that a thread hashes at a time.
const HASH_BATCH_SIZE: usize = 1024;
/// Maximum number of records to preallocate space for, because the record count in a file is untrusted.
const RESERVED_MAX: usize = 1 << 22;

/// A state that is being loaded. Records may arrive in any order, but key order is fastest. For duplicate keys, the
/// last record wins.
pub struct StateLoader {
    empty: Propagated,
    records: Vec<Content>,
}

impl Propagated {
    /// Builds the state at `head` from the records of a snapshot or a table, in any order. The caller must compare its
    /// [`Propagated::state_root`] with a verified signature. Only that shows that no record is missing or changed.
    pub fn from_records(head: ChainHead, records: impl IntoIterator<Item = (Key, Bytes)>) -> Self {
        let mut loader = Self::empty().load();
        let records = records.into_iter();
        loader.records.reserve_exact(records.size_hint().1.unwrap_or(0).min(RESERVED_MAX));

        for (key, bytes) in records {
            loader.put_bytes(key, &bytes);
        }
        loader.finish(head)
    }

    /// Like [`Propagated::from_records`], but takes one record at a time, and stores large values in the backend of
    /// this state. This state's own records are discarded.
    pub fn load(self) -> StateLoader {
        StateLoader { empty: self.emptied(), records: Vec::new() }
    }
}

impl StateLoader {
    /// Adds a record, and copies its bytes.
    pub fn put_bytes(&mut self, key: Key, bytes: &[u8]) {
        let content = if is_large(&key, bytes.len(), self.empty.inline_max()) {
            Content::new(&key, Bytes::copy_from_slice(bytes), self.empty.backend.as_ref())
        } else {
            Content::unhashed(key, bytes)
        };
        self.records.push(content);
    }

    /// Adds a shared record without copying it.
    pub fn put(&mut self, content: Content) {
        self.records.push(self.empty.hold(content));
    }

    /// Returns the finished state, which is at `head`.
    pub fn finish(mut self, head: ChainHead) -> Propagated {
        let count = self.records.len();
        parallel::for_each(count, self.records.chunks_mut(HASH_BATCH_SIZE), |batch| {
            for content in batch {
                content.store_hashes();
            }
        });

        Records::sort(&mut self.records);
        let layout = Layout::InMemory(Buckets::from_sorted(&self.records));
        Propagated { records: Records::from_sorted(self.records.into_iter()), layout, head, ..self.empty }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_load_matches_incremental_inserts() {
        // Multiplying by an odd number shuffles the keys. The last thousand records overwrite the first thousand.
        let key = |number: u32| {
            Key::from_bytes([&[9][..], &(number % 17_000).wrapping_mul(2_654_435_761).to_be_bytes()].concat())
        };
        let mut loader = Propagated::empty().load();
        let mut grown = Propagated::empty();

        for number in 0..18_000 {
            loader.put_bytes(key(number), &number.to_be_bytes());
            grown.change(&key(number), Some(&number.to_be_bytes()));
        }
        let loaded = loader.finish(ChainHead::default());

        assert_eq!((loaded.state_root(), loaded.len(), loaded.bytes()), (grown.state_root(), 17_000, grown.bytes()));
        assert!(loaded.records().eq(grown.records()));
    }
}
