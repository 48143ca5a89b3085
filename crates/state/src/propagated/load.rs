//! Builds a propagated state from all its records at once: from a snapshot, or from an edge's table.
//!
//! The records are collected first. Then they are hashed on all cores, and the map and the buckets are built from the
//! bottom up. That searches nothing, and leaves every node full.

use bytes::Bytes;

use super::{ChainHead, Propagated, buckets::Buckets};
use crate::{Content, Key, large::is_large, map::Records, parallel};

/// A thread takes this many records at a time to hash them.
const HASHED_TOGETHER: usize = 1024;
/// Room for at most this many records is made in advance, because a file may claim any number.
const RESERVED_MAX: usize = 1 << 22;

/// A state that is being loaded. Records may come in any order, and the order of their keys is the fastest. Of two
/// records with the same key, the later one counts.
pub struct StateLoader {
    empty: Propagated,
    records: Vec<Content>,
}

impl Propagated {
    /// Builds the state at `head` from the records of a snapshot or a table, in any order. The caller must compare its
    /// [`Propagated::state_root`] with a verified signature. Only that shows that no record is missing or changed.
    pub fn from_records(head: ChainHead, records: impl IntoIterator<Item = (Key, Bytes)>) -> Self {
        let mut loading = Self::empty().load();
        let records = records.into_iter();
        loading.records.reserve_exact(records.size_hint().1.unwrap_or(0).min(RESERVED_MAX));
        records.for_each(|(key, bytes)| loading.put_bytes(key, &bytes));
        loading.finish(head)
    }

    /// Like [`Propagated::from_records`], but takes one record at a time, and stores large values in the backend of
    /// this state. The records of this state are left out.
    pub fn load(self) -> StateLoader {
        StateLoader { empty: self.emptied(), records: Vec::new() }
    }
}

impl StateLoader {
    /// Adds a record, and copies its bytes.
    pub fn put_bytes(&mut self, key: Key, bytes: &[u8]) {
        self.records.push(match is_large(&key, bytes.len(), self.empty.inline_max()) {
            true => Content::new(&key, Bytes::copy_from_slice(bytes), self.empty.backend.as_ref()),
            false => Content::unhashed(key, bytes),
        });
    }

    /// Adds a record, and shares it with whoever else holds it.
    pub fn put(&mut self, content: Content) {
        self.records.push(self.empty.hold(content));
    }

    /// Returns the finished state, which is at `head`.
    pub fn finish(mut self, head: ChainHead) -> Propagated {
        let count = self.records.len();
        parallel::for_each(count, self.records.chunks_mut(HASHED_TOGETHER), |some| {
            some.iter_mut().for_each(Content::store_hashes)
        });
        Records::sort(&mut self.records);
        let buckets = Buckets::from_sorted(&self.records);
        Propagated { records: Records::from_sorted(self.records.into_iter()), buckets, head, ..self.empty }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_loaded_on_all_cores_equals_one_that_grew_record_by_record() {
        // Multiplying by an odd number mixes the order. The last thousand records replace the first.
        let key = |number: u32| {
            Key::from_bytes([&[9][..], &(number % 17_000).wrapping_mul(2_654_435_761).to_be_bytes()].concat())
        };
        let mut loading = Propagated::empty().load();
        let mut grown = Propagated::empty();
        for number in 0..18_000 {
            loading.put_bytes(key(number), &number.to_be_bytes());
            grown.change(&key(number), Some(Content::copied(key(number), &number.to_be_bytes())));
        }
        let loaded = loading.finish(ChainHead::default());
        assert_eq!((loaded.state_root(), loaded.len(), loaded.bytes()), (grown.state_root(), 17_000, grown.bytes()));
        assert!(loaded.records().eq(grown.records()));
    }
}
