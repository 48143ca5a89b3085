//! The in-memory form of a record: its key and its bytes.
//!
//! All versions of the state point to the same [`Content`]. Most records take one allocation, with 58 bytes for the key
//! and the counts:
//!
//! ```text
//! | reference counts 16 | key 40 | length 2 | bytes | unused |
//! ```
//!
//! Safe Rust can create such an allocation only in sizes known at compile time, so records use fixed size classes. A
//! longer record keeps its bytes in a second allocation.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::Key;

/// The length that marks a deletion in an overlay.
const TOMBSTONE: u16 = u16::MAX;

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
    len: u16,
    buffer: Buffer,
}

struct Long {
    key: Key,
    bytes: Bytes,
}

impl Short<[u8]> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        self.buffer.get(..usize::from(self.len)).unwrap_or_default()
    }
}

fn allocate_short<const CAPACITY: usize>(key: Key, bytes: &[u8]) -> Repr {
    let mut buffer = [0; CAPACITY];
    buffer[..bytes.len()].copy_from_slice(bytes);
    Repr::Short(Arc::new(Short { key, len: bytes.len() as u16, buffer }))
}

impl Content {
    /// Creates a record that holds a copy of `bytes`.
    pub fn new(key: Key, bytes: &[u8]) -> Self {
        macro_rules! smallest_of {
            ($($capacity:literal),*) => {
                $(if bytes.len() <= $capacity {
                    return Self(allocate_short::<$capacity>(key, bytes));
                })*
            };
        }

        // Each size, plus the 58-byte header, fills one of mimalloc's block sizes. Blocks whose size is not a power of
        // two are left 8 bytes short, because mimalloc adds 7 bytes for alignment and would otherwise pick the next
        // larger block.
        smallest_of!(6, 30, 46, 70, 94, 126, 158, 198, 254, 318, 382, 454, 574, 702, 830, 966);

        Self(Repr::Long(Arc::new(Long { key, bytes: Bytes::copy_from_slice(bytes) })))
    }

    /// Creates the marker that hides a record in the layers below an overlay.
    pub(crate) fn tombstone(key: Key) -> Self {
        Self(Repr::Short(Arc::new(Short { key, len: TOMBSTONE, buffer: [] })))
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        matches!(&self.0, Repr::Short(short) if short.len == TOMBSTONE)
    }

    /// Whether one is a clone of the other. This reads neither.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Repr::Short(own), Repr::Short(other)) => Arc::ptr_eq(own, other),
            (Repr::Long(own), Repr::Long(other)) => Arc::ptr_eq(own, other),
            (Repr::Short(_), Repr::Long(_)) | (Repr::Long(_), Repr::Short(_)) => false,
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

    /// Loads records into the CPU cache. In this tight loop the cache misses overlap, whereas a loop that clones the
    /// records would stall on each one.
    pub(crate) fn prefetch<'a>(records: impl IntoIterator<Item = &'a Self>) {
        let mut checksum = 0;
        for record in records {
            if let Repr::Short(short) = &record.0 {
                checksum ^= Arc::strong_count(short);
            }
        }
        std::hint::black_box(checksum);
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
    fn content_of_any_length_preserves_its_bytes() {
        let all: Vec<u8> = (0..1100_u32).map(|number| (number % 251) as u8).collect();
        let key = Key::from_bytes([0x09, 1]);
        for bytes in (0..all.len()).map(|len| &all[..len]) {
            let content = Content::new(key.clone(), bytes);
            assert_eq!((content.key(), content.as_bytes(), content.is_tombstone()), (&key, bytes, false));
        }
    }

    #[test]
    fn content_size_matches_allocator_block() {
        assert_eq!((size_of::<Content>(), 16 + size_of::<Short<[u8; 382]>>()), (16, 448 - 8));
    }
}
