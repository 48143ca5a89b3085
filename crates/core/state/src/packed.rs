//! Serde helpers that read a byte string in one piece. By default serde visits each byte separately, which would slow
//! down every lookup.
//!
//! A byte string is stored as its length and its bytes. Postcard stores a list of bytes in the same way, so the format
//! does not change.

use std::fmt;

use serde::{Deserializer, Serializer, de};

struct BytesVisitor<T>(fn(&[u8]) -> Result<T, String>);

impl<'de, T> de::Visitor<'de> for BytesVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a byte string")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<T, E> {
        (self.0)(bytes).map_err(E::custom)
    }
}

/// For fields of type `Vec<u8>`.
pub(crate) mod vec {
    use super::{BytesVisitor, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor(|bytes| Ok(bytes.to_vec())))
    }
}

/// For fields of type [`SealedValue`](types::SealedValue).
pub(crate) mod sealed {
    use types::SealedValue;

    use super::{BytesVisitor, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(sealed: &SealedValue, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(sealed.as_bytes())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SealedValue, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor(|bytes| {
            SealedValue::from_bytes(bytes.to_vec()).map_err(|error| error.to_string())
        }))
    }
}

/// For a secret's versions: 32 bytes each, `version 8 | value id 16 | created 8`, numbers big-endian.
pub(crate) mod versions {
    use types::{UnixMillis, ValueId, Version};

    use super::{BytesVisitor, Deserializer, Serializer};
    use crate::{limits::VERSIONS_MAX, record::VersionEntry};

    const ENTRY_BYTES: usize = 32;

    pub(crate) fn serialize<S: Serializer>(entries: &[VersionEntry], serializer: S) -> Result<S::Ok, S::Error> {
        let mut on_stack = [[0_u8; ENTRY_BYTES]; VERSIONS_MAX];
        let mut on_heap = Vec::new();
        let packed = on_stack.get_mut(..entries.len()).unwrap_or_else(|| {
            on_heap.resize(entries.len(), [0; ENTRY_BYTES]);
            &mut on_heap
        });

        for (bytes, entry) in packed.iter_mut().zip(entries) {
            bytes[..8].copy_from_slice(&entry.version.get().to_be_bytes());
            bytes[8..24].copy_from_slice(entry.value_id.as_bytes());
            bytes[24..].copy_from_slice(&entry.created.get().to_be_bytes());
        }
        serializer.serialize_bytes(packed.as_flattened())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<VersionEntry>, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor(|bytes| {
            let (entries, rest) = bytes.as_chunks::<ENTRY_BYTES>();
            if !rest.is_empty() {
                return Err("a version is truncated".to_owned());
            }

            // Leave room for one more: most records are decoded so that a version can be added.
            let mut versions = Vec::with_capacity(entries.len() + 1);
            versions.extend(entries.iter().map(read_entry));
            Ok(versions)
        }))
    }

    /// Finds a version without decoding the others.
    pub(crate) fn find(packed: &[u8], version: Version) -> Option<VersionEntry> {
        let entries = packed.as_chunks::<ENTRY_BYTES>().0;
        let index = entries.binary_search_by_key(&version.get(), |entry| read_u64(entry, 0)).ok()?;
        Some(read_entry(&entries[index]))
    }

    #[inline]
    fn read_entry(bytes: &[u8; ENTRY_BYTES]) -> VersionEntry {
        let mut value_id = [0; 16];
        value_id.copy_from_slice(&bytes[8..24]);

        VersionEntry {
            version: Version::new(read_u64(bytes, 0)),
            value_id: ValueId::from_bytes(value_id),
            created: UnixMillis::new(read_u64(bytes, 24)),
        }
    }

    #[inline]
    fn read_u64(bytes: &[u8; ENTRY_BYTES], at: usize) -> u64 {
        let mut number = [0; 8];
        number.copy_from_slice(&bytes[at..at + 8]);
        u64::from_be_bytes(number)
    }
}
