//! The in-memory form of a record: its key, its hash, and its bytes or a handle to them.
//!
//! The map and the hash buckets both point to the same [`Content`], and so do all versions of the state. Most records
//! take one allocation, with 60 bytes for the key and the counts:
//!
//! ```text
//! | reference counts 16 | key 40 | bucket 2 | length 2 | hash 32, if the record is propagated | unused | bytes |
//! ```
//!
//! Safe Rust can create such an allocation only in sizes known at compile time, so records use fixed size classes. A
//! longer record keeps its bytes in a second allocation, or in a [`LargeValues`] backend.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use types::Hash;

use crate::{
    Key, Keyspace,
    digest::{bucket_of, leaf},
    large::{LARGE_VALUE_WEIGHT, LargeValue, LargeValues, Unreadable, is_large},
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
    location: Location,
}

enum Location {
    Memory(Bytes),
    Backend(Arc<LargeValue>),
}

impl Short<[u8]> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buffer[self.buffer.len() - usize::from(self.len)..]
    }
}

impl Long {
    fn leaf(&self) -> Hash {
        match &self.location {
            Location::Memory(bytes) => *self.leaf.get_or_init(|| leaf(&self.key, bytes)),
            Location::Backend(large) => large.leaf(),
        }
    }
}

fn allocate_short<const CAPACITY: usize>(key: Key, bytes: &[u8]) -> Repr {
    let mut buffer = [0; CAPACITY];
    buffer[CAPACITY - bytes.len()..].copy_from_slice(bytes);
    Repr::Short(Arc::new(Short { key, bucket: UNHASHED, len: bytes.len() as u16, buffer }))
}

impl Content {
    /// Creates a record. A sealed value that exceeds the size threshold of `backend` is stored in the backend. Anything
    /// else is copied, because `bytes` may point into a change set and would keep that whole set in memory.
    pub fn new(key: &Key, bytes: Bytes, backend: Option<&Arc<dyn LargeValues>>) -> Self {
        match backend.filter(|backend| is_large(key, bytes.len(), backend.bound())) {
            Some(backend) => Self::from_large(key.clone(), Arc::clone(backend).keep(leaf(key, &bytes), bytes)),
            None => Self::copied(key.clone(), &bytes),
        }
    }

    /// Creates a record that holds a copy of `bytes` in memory.
    pub fn copied(key: Key, bytes: &[u8]) -> Self {
        let mut content = Self::unhashed(key, bytes);
        content.store_hashes();
        content
    }

    /// Creates a record whose bytes are already in a backend.
    pub fn from_large(key: Key, large: Arc<LargeValue>) -> Self {
        Self(Repr::Long(Arc::new(Long {
            bucket: bucket_of(&key),
            key,
            leaf: OnceLock::new(),
            location: Location::Backend(large),
        })))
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
            location: Location::Memory(Bytes::copy_from_slice(bytes)),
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

    /// Moves the bytes to `backend` if they are a large value that is still in memory.
    pub(crate) fn moved_to(self, backend: Option<&Arc<dyn LargeValues>>) -> Self {
        if let Some(backend) = backend
            && self.inline().is_some()
            && is_large(self.key(), self.len(), backend.bound())
            && let Ok(bytes) = self.bytes(self.key())
        {
            return Self::from_large(self.key().clone(), Arc::clone(backend).keep(self.leaf(), bytes));
        }
        self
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
        self.inline().unwrap_or_default()
    }

    /// Returns the bytes, copying them for a short record.
    pub fn to_bytes(&self) -> Bytes {
        self.bytes(self.key()).unwrap_or_default()
    }

    /// The bytes, if they are in memory.
    #[inline]
    pub fn inline(&self) -> Option<&[u8]> {
        self.locate().ok()
    }

    /// The handle, if the bytes are in a backend.
    pub fn large(&self) -> Option<&LargeValue> {
        self.locate().err()
    }

    #[inline]
    pub(crate) fn locate(&self) -> Result<&[u8], &LargeValue> {
        match &self.0 {
            Repr::Short(short) => Ok(short.bytes()),
            Repr::Long(long) => match &long.location {
                Location::Memory(bytes) => Ok(bytes),
                Location::Backend(large) => Err(large),
            },
        }
    }

    /// Returns the bytes, copying them for a short record. May block on disk I/O if they are in a backend.
    pub fn bytes(&self, key: &Key) -> Result<Bytes, Unreadable> {
        match &self.0 {
            Repr::Long(long) if let Location::Memory(bytes) = &long.location => Ok(bytes.clone()),
            _ => self.locate().map(Bytes::copy_from_slice).or_else(|large| large.read(key)),
        }
    }

    /// The length of the record in bytes, whether it is in memory or in a large value backend.
    pub fn len(&self) -> usize {
        self.locate().map_or_else(|large| large.len() as usize, <[u8]>::len)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of bytes that the record counts as in memory accounting, excluding its key.
    pub fn weight(&self) -> u64 {
        self.inline().map_or(LARGE_VALUE_WEIGHT, |bytes| bytes.len() as u64)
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

/// Compares the records' bytes, reading them from the large value backend if needed, which may block on disk I/O.
/// Unreadable bytes compare unequal.
impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        match (self.locate(), other.locate()) {
            (Ok(one), Ok(other)) => one == other,
            (Err(one), Err(other)) => one.leaf() == other.leaf(),
            (Ok(bytes), Err(large)) | (Err(large), Ok(bytes)) => large.holds(bytes),
        }
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.locate() {
            Ok(bytes) => write!(f, "Inline({} bytes)", bytes.len()),
            Err(large) => large.fmt(f),
        }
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
                    assert_eq!((content.key(), content.inline()), (&key, Some(bytes)));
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
