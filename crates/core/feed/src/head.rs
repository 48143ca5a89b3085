//! The encoding of the chain head. It is the prefix of a snapshot on the wire, of a snapshot file's metadata, and of
//! the table's metadata.
//!
//! ```text
//! 0       1      format: 1
//! 1       4      chain; numbers are little-endian
//! 5       4      generation
//! 9       8      revision
//! 17      32     chain hash
//! 49      8      time of the last change set, ms; no signature proves it
//! 57      n      the rest: bucket hashes on the wire, an encoded signed statement on disk
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use state::ChainHead;
use types::{ChainId, Generation, Hash, Position, Revision, UnixMillis};

use crate::VerifyError;

const FORMAT: u8 = 1;
const HEAD_BYTES: usize = 57;

pub(crate) fn encode<'a>(head: &ChainHead, rest: impl IntoIterator<Item = &'a [u8]>) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEAD_BYTES + 256);
    bytes.put_u8(FORMAT);
    bytes.put_u32_le(head.chain.get());
    bytes.put_u32_le(head.position.generation.get());
    bytes.put_u64_le(head.position.revision.get());
    bytes.put_slice(head.hash.as_bytes());
    bytes.put_u64_le(head.time.get());

    for part in rest {
        bytes.put_slice(part);
    }
    bytes.freeze()
}

/// Returns the head and the bytes after it.
pub(crate) fn decode(what: &'static str, mut bytes: Bytes) -> Result<(ChainHead, Bytes), VerifyError> {
    if bytes.len() < HEAD_BYTES || bytes[0] != FORMAT {
        let format = bytes.first().copied();
        return Err(VerifyError::Malformed {
            what,
            detail: format!("a head of {} bytes, format {format:?}", bytes.len()),
        });
    }

    bytes.advance(1);
    let head = ChainHead {
        chain: ChainId::new(bytes.get_u32_le()),
        position: next_position(&mut bytes),
        hash: next_hash(&mut bytes),
        time: UnixMillis::new(bytes.get_u64_le()),
    };
    Ok((head, bytes))
}

/// Reads the next 32 bytes. Panics if there are fewer, so the caller must check the length first.
pub(crate) fn next_hash(rest: &mut impl Buf) -> Hash {
    let mut bytes = [0; 32];
    rest.copy_to_slice(&mut bytes);
    Hash::from_bytes(bytes)
}

/// Reads a position from the next 12 bytes. Panics if there are fewer.
pub(crate) fn next_position(rest: &mut impl Buf) -> Position {
    Position::new(Generation::new(rest.get_u32_le()), Revision::new(rest.get_u64_le()))
}
