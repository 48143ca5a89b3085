//! The bytes of pages and of the index. Numbers are little-endian.
//!
//! ```text
//! page      entries in key order | the offset of each entry, 2 | their count, 2
//! entry     kind 1 | key length 2 | key | nothing (kind 0, deleted), the record (1), or its location (2)
//! location  address 8 | length 4 | BLAKE3 hash 32
//! index     length of meta 4 | meta | stored bytes 8 | per page: location | weight 4 | length of bound 2 | bound
//! ```
//!
//! All keys of a page have the same first byte, so a keyspace can be read or cached by itself.

use bytes::{Buf, BufMut, Bytes};

/// A page is larger only if one entry is. With sled's header, it fills one of mimalloc's block sizes.
pub(crate) const PAGE_BYTES: usize = (16 << 10) - 64;
const ENTRY_OVERHEAD: usize = 1 + 2 + 2;
const LOCATION_BYTES: usize = 8 + 4 + 32;

const DELETED: u8 = 0;
const INLINE: u8 = 1;
const LARGE: u8 = 2;

/// Finds and verifies a page or a large value.
#[derive(Clone, Copy)]
pub(crate) struct Location {
    pub(crate) address: u64,
    pub(crate) len: u32,
    pub(crate) hash: [u8; 32],
}

impl Location {
    /// Stands for a large value that a run in memory has left out.
    pub(crate) const OMITTED: Self = Self { address: u64::MAX, len: 0, hash: [0; 32] };

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.address);
        out.put_u32_le(self.len);
        out.put_slice(&self.hash);
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let mut fields = rest.split_off(..LOCATION_BYTES)?;
        Some(Self { address: fields.get_u64_le(), len: fields.get_u32_le(), hash: fields.try_into().ok()? })
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Stored<'a> {
    Deleted,
    Inline(&'a [u8]),
    Large(Location),
}

impl Stored<'_> {
    const fn kind_and_len(&self) -> (u8, usize) {
        match self {
            Self::Deleted => (DELETED, 0),
            Self::Inline(bytes) => (INLINE, bytes.len()),
            Self::Large(_) => (LARGE, LOCATION_BYTES),
        }
    }
}

#[derive(Default)]
pub(crate) struct PageBuilder {
    bytes: Vec<u8>,
    offsets: Vec<u16>,
}

impl PageBuilder {
    pub(crate) const fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    pub(crate) const fn has_room(&self, key: &[u8], value: &Stored<'_>) -> bool {
        let used = self.bytes.len() + 2 * self.offsets.len() + 2;
        used + ENTRY_OVERHEAD + key.len() + value.kind_and_len().1 <= PAGE_BYTES
    }

    /// The page must be empty or have room, and the key's length must fit into two bytes.
    pub(crate) fn add(&mut self, key: &[u8], value: Stored<'_>) {
        self.offsets.push(self.bytes.len() as u16);
        self.bytes.put_u8(value.kind_and_len().0);
        self.bytes.put_u16_le(key.len() as u16);
        self.bytes.put_slice(key);
        match value {
            Stored::Deleted => {}
            Stored::Inline(bytes) => self.bytes.put_slice(bytes),
            Stored::Large(location) => location.encode(&mut self.bytes),
        }
    }

    /// Returns the page and its weight, and leaves the builder empty.
    pub(crate) fn finish(&mut self) -> (Vec<u8>, u32) {
        let count = self.offsets.len();
        for number in self.offsets.drain(..).chain([count as u16]) {
            self.bytes.put_u16_le(number);
        }
        let weight = self.bytes.len() - count * ENTRY_OVERHEAD - 2;
        (std::mem::replace(&mut self.bytes, Vec::with_capacity(PAGE_BYTES)), weight as u32)
    }
}

/// The methods return `None` if the page is malformed.
#[derive(Clone)]
pub(crate) struct Page(pub(crate) Bytes);

impl Page {
    /// Returns the entries and their offsets.
    #[inline]
    fn split(&self) -> Option<(&[u8], &[[u8; 2]])> {
        let (rest, count) = self.0.split_last_chunk()?;
        let (entries, offsets) = rest.split_at(rest.len().checked_sub(2 * usize::from(u16::from_le_bytes(*count)))?);
        Some((entries, offsets.as_chunks().0))
    }

    pub(crate) fn count_entries(&self) -> Option<usize> {
        Some(self.split()?.1.len())
    }

    /// Finds the slot of a key, like [`slice::binary_search`].
    pub(crate) fn search(&self, key: &[u8]) -> Option<Result<usize, usize>> {
        let (entries, offsets) = self.split()?;
        let key_at = |offset: [u8; 2]| Some(split_entry(entries.get(u16::from_le_bytes(offset).into()..)?)?.1);
        Some(offsets.binary_search_by(|offset| key_at(*offset).cmp(&Some(key))))
    }

    pub(crate) fn read_entry(&self, slot: usize) -> Option<(&[u8], Stored<'_>)> {
        let (entries, offsets) = self.split()?;
        let offset = |slot: usize| offsets.get(slot).map(|offset| usize::from(u16::from_le_bytes(*offset)));
        let (kind, key, mut rest) =
            split_entry(entries.get(offset(slot)?..offset(slot + 1).unwrap_or(entries.len()))?)?;

        match kind {
            DELETED => Some((key, Stored::Deleted)),
            INLINE => Some((key, Stored::Inline(rest))),
            LARGE => Some((key, Stored::Large(Location::decode(&mut rest)?))),
            _ => None,
        }
    }
}

/// Returns the kind, the key, and the bytes after it.
#[inline]
fn split_entry(entry: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[kind, low, high], rest) = entry.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
    Some((kind, key, rest))
}

pub(crate) struct PageInfo {
    /// The shortest prefix of the page's first key that is above all earlier keys.
    pub(crate) bound: Box<[u8]>,
    pub(crate) location: Location,
    /// The bytes of its keys and records. The rest is not counted, so that a replica fits into a cache of its own size.
    pub(crate) weight: u32,
}

#[derive(Default)]
pub(crate) struct Index {
    pub(crate) meta: Bytes,
    /// The size of all pages and large values.
    pub(crate) stored_bytes: u64,
    pub(crate) pages: Vec<PageInfo>,
}

impl Index {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32_le(self.meta.len() as u32);
        out.put_slice(&self.meta);
        out.put_u64_le(self.stored_bytes);

        for page in &self.pages {
            page.location.encode(&mut out);
            out.put_u32_le(page.weight);
            out.put_u16_le(page.bound.len() as u16);
            out.put_slice(&page.bound);
        }
        out
    }

    pub(crate) fn decode(mut rest: &[u8]) -> Option<Self> {
        let meta_len = rest.try_get_u32_le().ok()? as usize;
        let meta = Bytes::copy_from_slice(rest.split_off(..meta_len)?);
        let stored_bytes = rest.try_get_u64_le().ok()?;

        let mut pages = Vec::new();
        while !rest.is_empty() {
            let location = Location::decode(&mut rest)?;
            let weight = rest.try_get_u32_le().ok()?;
            let bound_len = usize::from(rest.try_get_u16_le().ok()?);
            pages.push(PageInfo { bound: rest.split_off(..bound_len)?.into(), location, weight });
        }
        Some(Self { meta, stored_bytes, pages })
    }
}
