//! Encodes and decodes the bytes of segments, without I/O. The header of [`crate::log`] describes the format.

use std::io::Cursor;

use bytes::{Buf, BufMut, Bytes};

use super::Slot;

pub(super) const FORMAT: u32 = 1;
/// Blocks start at multiples of 512 bytes. So no header spans two sectors, and no write touches a sector of another
/// block.
pub(super) const ALIGN: u64 = 512;
pub(super) const SEGMENT_HEADER_BYTES: u64 = 512;
pub(super) const BLOCK_HEADER_BYTES: usize = 24;
/// The size of an entry record's header.
pub(super) const ENTRY_HEADER_BYTES: usize = 17;
const SEGMENT_MAGIC: &[u8; 8] = b"CNBRSEG\0";
const BLOCK_MAGIC: &[u8; 4] = b"CNBB";

const ENTRY: u8 = 1;
const TRUNCATE: u8 = 2;
const PURGE: u8 = 3;
const SLOT: u8 = 4;
const CARRY: u8 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) chain: u32,
    pub(super) number: u64,
    pub(super) len: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Newer(u32),
    Corrupt(&'static str),
}

impl SegmentHeader {
    /// Returns the segment header's bytes and its CRC. The segment's first block must store that CRC in its `chain`
    /// field.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let mut bytes = Vec::with_capacity(SEGMENT_HEADER_BYTES as usize);
        bytes.extend_from_slice(SEGMENT_MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&self.chain.to_le_bytes());
        bytes.extend_from_slice(&self.number.to_le_bytes());
        bytes.extend_from_slice(&self.len.to_le_bytes());
        bytes.resize(SEGMENT_HEADER_BYTES as usize - 4, 0);

        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        (bytes, crc)
    }

    /// Decodes and checks a segment header. The caller must check that `chain` links it to the previous segment.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, u32), HeaderError> {
        let end = SEGMENT_HEADER_BYTES as usize - 4;
        if bytes.len() < end + 4 {
            return Err(HeaderError::Corrupt("the segment header is truncated"));
        }

        let stored = (&bytes[end..]).get_u32_le();
        if !bytes.starts_with(SEGMENT_MAGIC) {
            return Err(HeaderError::Corrupt("not a segment file"));
        }
        if crc32c::crc32c(&bytes[..end]) != stored {
            return Err(HeaderError::Corrupt("the segment header fails its checksum"));
        }

        let mut fields = &bytes[8..end];
        match fields.get_u32_le() {
            FORMAT => {
                Ok((Self { chain: fields.get_u32_le(), number: fields.get_u64_le(), len: fields.get_u64_le() }, stored))
            }
            format if format > FORMAT => Err(HeaderError::Newer(format)),
            _ => Err(HeaderError::Corrupt("the segment header has an unknown format")),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockHeader {
    pub(super) payload_len: u32,
    pub(super) records: u32,
    pub(super) chain: u32,
    pub(super) payload_crc: u32,
    /// The CRC of this header. The next block stores it in its `chain` field, which links the blocks in order.
    pub(super) crc: u32,
}

/// The size on disk of a block with a payload of `payload` bytes.
pub(super) const fn block_len(payload: u64) -> u64 {
    (BLOCK_HEADER_BYTES as u64 + payload).next_multiple_of(ALIGN)
}

impl BlockHeader {
    fn header_crc(segment: u64, offset: u64, bytes: &[u8]) -> u32 {
        let crc = crc32c::crc32c(&segment.to_le_bytes());
        crc32c::crc32c_append(crc32c::crc32c_append(crc, &offset.to_le_bytes()), bytes)
    }

    pub(super) const fn block_len(&self) -> u64 {
        block_len(self.payload_len as u64)
    }

    /// Returns the payload of the block that begins with this header, if the block is complete and matches its
    /// checksum.
    pub(super) fn verify_payload<'a>(&self, block: &'a [u8]) -> Option<&'a [u8]> {
        let padded = block.get(BLOCK_HEADER_BYTES..self.block_len() as usize)?;
        (crc32c::crc32c(padded) == self.payload_crc).then(|| &padded[..self.payload_len as usize])
    }

    /// Decodes a block header, and checks that it was written at this location. The caller must check the payload, and
    /// that `chain` is the previous header's CRC.
    pub(super) fn decode(bytes: &[u8], segment: u64, offset: u64) -> Option<Self> {
        let mut fields = bytes.get(..BLOCK_HEADER_BYTES)?.strip_prefix(BLOCK_MAGIC)?;
        let header = Self {
            payload_len: fields.get_u32_le(),
            records: fields.get_u32_le(),
            chain: fields.get_u32_le(),
            payload_crc: fields.get_u32_le(),
            crc: fields.get_u32_le(),
        };
        (Self::header_crc(segment, offset, &bytes[..BLOCK_HEADER_BYTES - 4]) == header.crc).then_some(header)
    }
}

/// Builds a block: add the records, then call `finish` with the block's location.
#[derive(Default)]
pub(super) struct BlockBuilder {
    bytes: Vec<u8>,
    records: u32,
}

impl BlockBuilder {
    pub(super) fn clear(&mut self) {
        // Release the buffer after an unusually large block, so that its memory is not held forever.
        if self.bytes.capacity() > 8 << 20 {
            self.bytes = Vec::new();
        }

        self.bytes.clear();
        self.bytes.resize(BLOCK_HEADER_BYTES, 0);
        self.records = 0;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.records == 0
    }

    fn start(&mut self, kind: u8) {
        self.records += 1;
        self.bytes.push(kind);
    }

    /// Adds an entry, and returns the offset of its bytes in the block.
    pub(super) fn put_entry(&mut self, index: u64, entry: &[u8]) -> u64 {
        self.start(ENTRY);
        self.bytes.put_u64_le(index);
        self.bytes.extend_from_slice(&(entry.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&entry_crc(index, entry).to_le_bytes());

        let at = self.bytes.len() as u64;
        self.bytes.extend_from_slice(entry);
        at
    }

    pub(super) fn put_truncate(&mut self, from: u64) {
        self.start(TRUNCATE);
        self.bytes.put_u64_le(from);
    }

    pub(super) fn put_purge(&mut self, before: u64, note: &[u8]) {
        self.start(PURGE);
        self.bytes.put_u64_le(before);
        put_small(&mut self.bytes, note);
    }

    pub(super) fn put_slot(&mut self, slot: Slot, sequence: u64, bytes: &[u8]) {
        self.start(SLOT);
        self.bytes.push(slot as u8);
        self.bytes.put_u64_le(sequence);
        put_small(&mut self.bytes, bytes);
    }

    pub(super) fn put_carry(&mut self, next: u64, first: u64, note: &[u8]) {
        self.start(CARRY);
        self.bytes.put_u64_le(next);
        self.bytes.put_u64_le(first);
        put_small(&mut self.bytes, note);
    }

    /// Fills in the header and the padding. Returns the bytes to write, and the header's CRC, which is the next block's
    /// `chain`.
    pub(super) fn finish(&mut self, segment: u64, offset: u64, chain: u32) -> (&[u8], u32) {
        let payload = self.bytes.len() - BLOCK_HEADER_BYTES;
        self.bytes.resize(block_len(payload as u64) as usize, 0);
        let payload_crc = crc32c::crc32c(&self.bytes[BLOCK_HEADER_BYTES..]);

        self.bytes[..4].copy_from_slice(BLOCK_MAGIC);
        self.bytes[4..8].copy_from_slice(&(payload as u32).to_le_bytes());
        self.bytes[8..12].copy_from_slice(&self.records.to_le_bytes());
        self.bytes[12..16].copy_from_slice(&chain.to_le_bytes());
        self.bytes[16..20].copy_from_slice(&payload_crc.to_le_bytes());

        let crc = BlockHeader::header_crc(segment, offset, &self.bytes[..20]);
        self.bytes[20..24].copy_from_slice(&crc.to_le_bytes());
        (&self.bytes, crc)
    }
}

/// The checksum in an entry's record. It lets a reader check a single entry without its block.
pub fn entry_crc(index: u64, entry: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.to_le_bytes()), entry)
}

/// A record of a block. `at` is the position of an entry's bytes in the payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    Entry { index: u64, at: usize, len: u32 },
    Truncate { from: u64 },
    Purge { before: u64, note: Bytes },
    Slot { slot: Slot, sequence: u64, bytes: Bytes },
    Carry { next: u64, first: u64, note: Bytes },
}

/// Writes a length-prefixed purge note or slot value.
pub(super) fn put_small(bytes: &mut Vec<u8>, small: &[u8]) {
    bytes.put_u16_le(small.len() as u16);
    bytes.put_slice(small);
}

pub(super) fn take_small(fields: &mut impl Buf) -> Option<Bytes> {
    let len = usize::from(fields.try_get_u16_le().ok()?);
    (len <= fields.remaining()).then(|| fields.copy_to_bytes(len))
}

impl Record {
    /// Decodes the next record of a payload. Returns `None` if its kind is unknown or its bytes are incomplete.
    pub(super) fn decode(fields: &mut Cursor<&[u8]>) -> Option<Self> {
        Some(match fields.try_get_u8().ok()? {
            ENTRY => {
                let index = fields.try_get_u64_le().ok()?;
                let len = fields.try_get_u32_le().ok()?;
                let crc = fields.try_get_u32_le().ok()?;

                let at = fields.position() as usize;
                let entry = fields.get_ref().get(at..)?.get(..len as usize)?;
                fields.advance(entry.len());
                (entry_crc(index, entry) == crc).then_some(Self::Entry { index, at, len })?
            }
            TRUNCATE => Self::Truncate { from: fields.try_get_u64_le().ok()? },
            PURGE => Self::Purge { before: fields.try_get_u64_le().ok()?, note: take_small(fields)? },
            SLOT => {
                let slot = *Slot::ALL.get(usize::from(fields.try_get_u8().ok()?))?;
                Self::Slot { slot, sequence: fields.try_get_u64_le().ok()?, bytes: take_small(fields)? }
            }
            CARRY => Self::Carry {
                next: fields.try_get_u64_le().ok()?,
                first: fields.try_get_u64_le().ok()?,
                note: take_small(fields)?,
            },
            _ => return None,
        })
    }
}
