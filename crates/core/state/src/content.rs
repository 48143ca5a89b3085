//! The in-memory form of a record: its key, its hash, and its bytes.
//!
//! The map and the hash buckets both point to the same [`Content`], and so do all versions of the state. Most records
//! take one allocation, with 60 bytes for the key and the counts:
//!
//! ```text
//! | reference counts 16 | key 40 | bucket 2 | length 2 | hash 32, if the record is propagated | unused | bytes |
//! ```
//!
//! Safe Rust can create such an allocation only in sizes known at compile time, so records use fixed size classes. A
//! longer record keeps its bytes in a second allocation.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use types::Hash;

use crate::{
    Key, Keyspace,
    digest::{bucket_of, leaf},
};

const HASH_BYTES: usize = 32;
/// The buffer offset that `prefetch` reads. It is valid in every size class, and is 79 bytes into the allocation, in
/// the cache line that holds most of the hash.
const PREFETCH_OFFSET: usize = 19;
/// The bucket number of a record that has not been hashed yet. Such a record's bucket and hash are computed on every
/// access.
const UNHASHED: u16 = u16::MAX;
/// The bucket number that marks a deletion in an overlay.
const TOMBSTONE: u16 = u16::MAX - 1;

/// A record with its key. Clones share the same allocation.
#[derive(Clone)]
pub struct Content(Repr);

#[derive(Clone)]
enum Repr {
    Short(Arc<Short<[u8]>>),
    Long(Arc<Long>),
}

struct Short<Buffer: ?Sized> {
    key: Key,
    bucket: u16,
    len: u16,
    buffer: Buffer,
}

struct Long {
    key: Key,
    bucket: u16,
    leaf: OnceLock<Hash>,
    bytes: Bytes,
}

impl Short<[u8]> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buffer[self.buffer.len() - usize::from(self.len)..]
    }
}

impl Long {
    fn leaf(&self) -> Hash {
        *self.leaf.get_or_init(|| leaf(&self.key, &self.bytes))
    }
}

fn allocate_short<const CAPACITY: usize>(key: Key, bytes: &[u8]) -> Repr {
    let mut buffer = [0; CAPACITY];
    buffer[CAPACITY - bytes.len()..].copy_from_slice(bytes);
    Repr::Short(Arc::new(Short { key, bucket: UNHASHED, len: bytes.len() as u16, buffer }))
}

impl Content {
    /// Creates a record that holds a copy of `bytes` in memory.
    pub fn copied(key: Key, bytes: &[u8]) -> Self {
        let mut content = Self::unhashed(key, bytes);
        content.store_hashes();
        content
    }

    /// Like [`Content::copied`], for a record that is hashed later or never.
    pub fn unhashed(key: Key, bytes: &[u8]) -> Self {
        let needed = bytes.len() + if key.is_propagated() { HASH_BYTES } else { 0 };
        macro_rules! smallest_of {
            ($($capacity:literal),*) => {
                $(if needed <= $capacity {
                    return Self(allocate_short::<$capacity>(key, bytes));
                })*
            };
        }

        // Each size, plus the 60-byte header, fills one of mimalloc's block sizes. Blocks whose size is not a power of
        // two are left 8 bytes short, because mimalloc adds 7 bytes for alignment and would otherwise pick the next
        // larger block.
        smallest_of!(28, 44, 68, 92, 124, 156, 196, 252, 316, 380, 452, 572, 700, 828, 964);

        Self(Repr::Long(Arc::new(Long {
            key,
            bucket: UNHASHED,
            leaf: OnceLock::new(),
            bytes: Bytes::copy_from_slice(bytes),
        })))
    }

    /// Creates the marker that hides a record in the layers below an overlay. It has no bucket and no hash.
    pub(crate) fn tombstone(key: Key) -> Self {
        Self(Repr::Short(Arc::new(Short { key, bucket: TOMBSTONE, len: 0, buffer: [0; PREFETCH_OFFSET + 1] })))
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.stored_bucket() == Some(TOMBSTONE)
    }

    /// Computes and caches the bucket and hash of a propagated record. Call this before the record is shared.
    pub(crate) fn store_hashes(&mut self) {
        if !self.key().is_propagated() || self.stored_bucket().is_some() {
            return;
        }

        match &mut self.0 {
            Repr::Short(short) => {
                if let Some(short) = Arc::get_mut(short) {
                    let hash = leaf(&short.key, short.bytes());
                    short.buffer[..HASH_BYTES].copy_from_slice(hash.as_bytes());
                    short.bucket = bucket_of(&short.key);
                }
            }
            Repr::Long(long) => {
                if let Some(long) = Arc::get_mut(long) {
                    long.bucket = bucket_of(&long.key);
                }

                // Delay hashing a secret's record until the hash is needed. A long record means many versions, so the
                // secret changes often and the hash may never be used.
                if long.key.keyspace() != Some(Keyspace::Secret) {
                    long.leaf();
                }
            }
        }
    }

    #[inline]
    pub fn key(&self) -> &Key {
        match &self.0 {
            Repr::Short(short) => &short.key,
            Repr::Long(long) => &long.key,
        }
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Short(short) => short.bytes(),
            Repr::Long(long) => &long.bytes,
        }
    }

    /// Returns the bytes, copying them for a short record.
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Repr::Short(short) => Bytes::copy_from_slice(short.bytes()),
            Repr::Long(long) => long.bytes.clone(),
        }
    }

    pub fn len(&self) -> usize {
        self.as_bytes().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Loads records into the CPU cache. In this tight loop the cache misses overlap, whereas a loop that clones or
    /// hashes the records would stall on each one.
    pub(crate) fn prefetch<'a>(records: impl IntoIterator<Item = &'a Self>) {
        let mut checksum = 0;
        for record in records {
            if let Repr::Short(short) = &record.0 {
                checksum ^= Arc::strong_count(short) ^ usize::from(short.buffer[PREFETCH_OFFSET]);
            }
        }
        std::hint::black_box(checksum);
    }

    fn stored_bucket(&self) -> Option<u16> {
        let bucket = match &self.0 {
            Repr::Short(short) => short.bucket,
            Repr::Long(long) => long.bucket,
        };
        (bucket != UNHASHED).then_some(bucket)
    }

    pub fn bucket(&self) -> u16 {
        self.stored_bucket().unwrap_or_else(|| bucket_of(self.key()))
    }

    /// The hash of the key and the bytes, which the state root covers.
    pub fn leaf(&self) -> Hash {
        match &self.0 {
            Repr::Short(short)
                if short.bucket != UNHASHED
                    && let Some(hash) = short.buffer.first_chunk() =>
            {
                Hash::from_bytes(*hash)
            }
            Repr::Long(long) => long.leaf(),
            Repr::Short(short) => leaf(&short.key, short.bytes()),
        }
    }
}

impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Content({} bytes)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_of_any_length_preserves_bytes_and_hash() {
        let all: Vec<u8> = (0..1100_u32).map(|number| (number % 251) as u8).collect();
        for key in [Key::from_bytes([0x09, 1]), Key::from_bytes([0x84, 1])] {
            for bytes in (0..all.len()).map(|len| &all[..len]) {
                for content in [Content::copied(key.clone(), bytes), Content::unhashed(key.clone(), bytes)] {
                    assert_eq!((content.key(), content.as_bytes()), (&key, bytes));
                    assert_eq!((content.bucket(), content.leaf()), (bucket_of(&key), leaf(&key, bytes)));
                }
            }
        }
    }

    #[test]
    fn content_size_matches_allocator_block() {
        assert_eq!((size_of::<Content>(), 16 + size_of::<Short<[u8; 380]>>()), (16, 448 - 8));
    }
}
