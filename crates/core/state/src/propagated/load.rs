//! Bulk-loads a control node's replicated records.
//!
//! The records are collected, then hashed on all cores. The map and buckets are built bottom-up, which needs no
//! searches and leaves every node full.

use bytes::Bytes;

use super::{ChainHead, Layout, Propagated, buckets::Buckets};
use crate::{
    Content, Key,
    map::{Keyspaces, Records},
    parallel,
};

/// The number of records that a thread hashes at a time.
const HASH_BATCH_SIZE: usize = 1024;
/// Maximum number of records to preallocate space for, because the record count in a file is untrusted.
const RESERVED_MAX: usize = 1 << 22;

impl Propagated {
    /// Builds the state at `head` from records in any order. Key order is fastest, and for duplicate keys the last
    /// record wins. The caller must check its [`Propagated::state_root`]. Only that shows that no record is missing or
    /// changed.
    pub fn from_records(head: ChainHead, records: impl IntoIterator<Item = (Key, Bytes)>) -> Self {
        let records = records.into_iter();
        let mut contents = Vec::with_capacity(records.size_hint().1.unwrap_or(0).min(RESERVED_MAX));
        contents.extend(records.map(|(key, bytes)| Content::unhashed(key, &bytes)));

        parallel::for_each(contents.len(), contents.chunks_mut(HASH_BATCH_SIZE), |batch| {
            for content in batch {
                content.store_hashes();
            }
        });

        Records::sort(&mut contents);
        let layout = Layout::InMemory(Buckets::from_sorted(&contents));
        Self { records: Keyspaces::from_records(contents), layout, head, ..Self::empty() }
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
            grown.change(&key(number), Some(Content::unhashed(key(number), &number.to_be_bytes())));
        }
        let loaded = Propagated::from_records(ChainHead::default(), records);

        assert_eq!((loaded.state_root(), loaded.len(), loaded.bytes()), (grown.state_root(), 17_000, grown.bytes()));
        assert!(loaded.records().eq(grown.records()));
    }
}
