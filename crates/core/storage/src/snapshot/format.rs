//! Encodes and decodes the bytes of a snapshot file, without I/O. The header of [`crate::snapshot`] describes the
//! format.

use bytes::{Buf, Bytes};

pub const META_BYTES_MAX: usize = 1 << 20;
pub const KEY_BYTES_MAX: usize = 4096;
pub const VALUE_BYTES_MAX: usize = 1 << 20;

pub(super) const FORMAT: u32 = 1;
pub(super) const HEADER_BYTES: usize = 36;
pub(super) const CHUNK_HEADER_BYTES: usize = 20;
pub(super) const FOOTER_BYTES: usize = 60;
/// A chunk ends when its payload has reached this size. That is large enough to read fast, and small enough to hold in
/// memory and check alone.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The largest possible payload. A corrupt length cannot make the reader allocate more than this.
pub(super) const PAYLOAD_BYTES_MAX: usize = CHUNK_BYTES + 8 + KEY_BYTES_MAX + VALUE_BYTES_MAX;
const MAGIC: &[u8; 8] = b"CNBSNAP\0";
const CHUNK_MAGIC: &[u8; 4] = b"CNBC";
const FOOTER_MAGIC: &[u8; 4] = b"CNBF";

/// The fixed part of the header. It is decoded before meta is read and the checksum is checked.
pub(super) struct Header {
    pub(super) format: u32,
    pub(super) meta_len: usize,
    pub(super) order: u128,
    crc: u32,
}

impl Header {
    pub(super) fn encode(order: u128, meta: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + meta.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&order.to_le_bytes());

        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), meta);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes.extend_from_slice(meta);
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..HEADER_BYTES)?.strip_prefix(MAGIC)?;
        let format = fields.get_u32_le();
        let meta_len = fields.get_u32_le() as usize;
        if meta_len > META_BYTES_MAX {
            return None;
        }

        Some(Self { format, meta_len, order: fields.get_u128_le(), crc: fields.get_u32_le() })
    }

    pub(super) fn matches_checksum(&self, bytes: &[u8], meta: &[u8]) -> bool {
        bytes.get(..32).is_some_and(|fixed| crc32c::crc32c_append(crc32c::crc32c(fixed), meta) == self.crc)
    }
}

/// A chunk that is being filled. Its bytes begin with room for the header.
pub(super) struct ChunkBuilder {
    bytes: Vec<u8>,
    records: u32,
}

impl ChunkBuilder {
    pub(super) fn new() -> Self {
        Self { bytes: vec![0; CHUNK_HEADER_BYTES], records: 0 }
    }

    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(value.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.records += 1;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.records == 0
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes.len() >= CHUNK_HEADER_BYTES + CHUNK_BYTES
    }

    pub(super) fn finish(&mut self, number: u32) -> &[u8] {
        let payload = (self.bytes.len() - CHUNK_HEADER_BYTES) as u32;
        self.bytes[..4].copy_from_slice(CHUNK_MAGIC);
        self.bytes[4..8].copy_from_slice(&number.to_le_bytes());
        self.bytes[8..12].copy_from_slice(&payload.to_le_bytes());
        self.bytes[12..16].copy_from_slice(&self.records.to_le_bytes());

        let crc = crc32c::crc32c_append(crc32c::crc32c(&self.bytes[..16]), &self.bytes[CHUNK_HEADER_BYTES..]);
        self.bytes[16..20].copy_from_slice(&crc.to_le_bytes());
        &self.bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.truncate(CHUNK_HEADER_BYTES);
        self.records = 0;
    }
}

pub(super) struct ChunkHeader {
    pub(super) number: u32,
    pub(super) payload_len: usize,
    records: u32,
    crc: u32,
}

impl ChunkHeader {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..CHUNK_HEADER_BYTES)?.strip_prefix(CHUNK_MAGIC)?;
        let number = fields.get_u32_le();
        let payload_len = fields.get_u32_le() as usize;
        if payload_len > PAYLOAD_BYTES_MAX {
            return None;
        }

        Some(Self { number, payload_len, records: fields.get_u32_le(), crc: fields.get_u32_le() })
    }

    /// Decodes the records of a payload. Returns `None` if the payload is corrupt.
    pub(super) fn records(&self, bytes: &[u8], payload: &Bytes) -> Option<Vec<(Bytes, Bytes)>> {
        if crc32c::crc32c_append(crc32c::crc32c(bytes.get(..16)?), payload) != self.crc {
            return None;
        }

        let mut records = Vec::with_capacity((self.records as usize).min(payload.len() / 8));
        let mut rest = payload.clone();
        while !rest.is_empty() {
            let key_len = rest.try_get_u32_le().ok()? as usize;
            let value_len = rest.try_get_u32_le().ok()? as usize;
            if key_len.checked_add(value_len)? > rest.len() {
                return None;
            }
            records.push((rest.split_to(key_len), rest.split_to(value_len)));
        }

        (records.len() == self.records as usize).then_some(records)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Footer {
    pub(super) chunks: u32,
    pub(super) records: u64,
    pub(super) len: u64,
    pub(super) hash: [u8; 32],
}

impl Footer {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FOOTER_BYTES);
        bytes.extend_from_slice(FOOTER_MAGIC);
        bytes.extend_from_slice(&self.chunks.to_le_bytes());
        bytes.extend_from_slice(&self.records.to_le_bytes());
        bytes.extend_from_slice(&self.len.to_le_bytes());
        bytes.extend_from_slice(&self.hash);

        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, mut crc) = bytes.get(..FOOTER_BYTES)?.split_at(FOOTER_BYTES - 4);
        let mut fields = body.strip_prefix(FOOTER_MAGIC)?;
        if crc.get_u32_le() != crc32c::crc32c(body) {
            return None;
        }

        Some(Self {
            chunks: fields.get_u32_le(),
            records: fields.get_u64_le(),
            len: fields.get_u64_le(),
            hash: fields.try_into().ok()?,
        })
    }
}
