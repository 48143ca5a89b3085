//! Bulk-loads a control node's replicated records.
//!
//! The records are collected, then hashed on all cores. The map and buckets are built bottom-up, which needs no
//! searches and leaves every node full.

use bytes::Bytes;

use super::{ChainHead, Layout, Propagated, buckets::LazyBuckets};
use crate::{Content, Key, map::Records};

/// Maximum number of records to preallocate space for, because the record count in a file is untrusted.
const RESERVED_MAX: usize = 1 << 22;

impl Propagated {
    /// Builds the state at `head` from records in any order. Key order is fastest, and for duplicate keys the last
    /// record wins. The caller must check its [`Propagated::state_root`]. Only that shows that no record is missing or
    /// changed.
    pub fn from_records(head: ChainHead, records: impl IntoIterator<Item = (Key, Bytes)>) -> Self {
        let records = records.into_iter();
        let mut contents = Vec::with_capacity(records.size_hint().1.unwrap_or(0).min(RESERVED_MAX));
        contents.extend(records.map(|(key, bytes)| Content::new(key, &bytes)));

        Records::sort(&mut contents);
        let (buckets, records) = LazyBuckets::from_sorted(contents);
        Self::new(records, Layout::InMemory(buckets), head)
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
        let mut records = Vec::new();
        let mut grown = Propagated::empty();

        for number in 0..18_000 {
            records.push((key(number), Bytes::copy_from_slice(&number.to_be_bytes())));
            grown.change(&key(number), Some(Content::new(key(number), &number.to_be_bytes())));
        }
        let loaded = Propagated::from_records(ChainHead::default(), records);

        assert_eq!((loaded.state_root(), loaded.len(), loaded.bytes()), (grown.state_root(), 17_000, grown.bytes()));
        assert!(loaded.records().eq(grown.records()));
    }
}
