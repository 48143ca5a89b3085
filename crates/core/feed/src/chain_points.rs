//! The file in which a control node keeps its chain points, so that it still notices old forks after a restart. A chain
//! point is a position and the chain hash there.
//!
//! [`Publisher::chain_points`](crate::Publisher::chain_points) returns them, and
//! [`Publisher::restore_chain_points`](crate::Publisher::restore_chain_points) restores them.
//!
//! ```text
//! offset    bytes  content; numbers are little-endian
//! 0         8      "CINMARK1"
//! 8         4      number n of chain points, at most 1,048,576
//! 12        44n    chain points, positions rising: generation 4, revision 8, chain hash 32
//! 12+44n    4      CRC-32C of all before
//! ```
//!
//! Chain points prove nothing; they only help to detect a fork earlier. If the file does not decode, the caller should
//! log that and continue without it.

use bytes::{BufMut, Bytes, BytesMut};
use types::{Hash, Position};

use crate::head::{next_hash, next_position};

const MAGIC: &[u8; 8] = b"CINMARK1";
const HEAD_BYTES: usize = 12;
pub(crate) const CHAIN_POINT_BYTES: usize = 44;
const CRC_BYTES: usize = 4;
const CHAIN_POINTS_MAX: usize = 1 << 20;

/// The reason why a file of chain points does not decode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChainPointsError {
    /// The file is of another kind, or a newer Cinnabar wrote it.
    #[error("not a chain marks file: it does not begin with CINMARK1")]
    Format,
    /// The file is truncated or too long.
    #[error("the chain marks file has {got} bytes instead of {want}; it will be replaced within a minute")]
    Length {
        got: usize,
        /// The length that follows from the number of chain points in the header.
        want: usize,
    },
    /// The checksum or the order of the positions is wrong.
    #[error("the chain marks file is corrupt; it will be replaced within a minute")]
    Corrupt,
}

/// Encodes chain points, which must be in ascending order. If there are too many, keeps the newest.
pub fn encode_chain_points(chain_points: &[(Position, Hash)]) -> Bytes {
    let chain_points = &chain_points[chain_points.len().saturating_sub(CHAIN_POINTS_MAX)..];

    let mut bytes = BytesMut::with_capacity(HEAD_BYTES + CHAIN_POINT_BYTES * chain_points.len() + CRC_BYTES);
    bytes.put_slice(MAGIC);
    bytes.put_u32_le(chain_points.len() as u32);
    put_chain_points(&mut bytes, chain_points);

    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32_le(crc);
    bytes.freeze()
}

pub fn decode_chain_points(bytes: &[u8]) -> Result<Vec<(Position, Hash)>, ChainPointsError> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(ChainPointsError::Format)?;
    let got = bytes.len();
    let (count, rest) =
        rest.split_first_chunk::<4>().ok_or(ChainPointsError::Length { got, want: HEAD_BYTES + CRC_BYTES })?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > CHAIN_POINTS_MAX {
        return Err(ChainPointsError::Corrupt);
    }

    let want = HEAD_BYTES + CHAIN_POINT_BYTES * count + CRC_BYTES;
    let (chain_points, crc) = match rest.split_last_chunk::<CRC_BYTES>() {
        Some(parts) if got == want => parts,
        _ => return Err(ChainPointsError::Length { got, want }),
    };
    if u32::from_le_bytes(*crc) != crc32c::crc32c(&bytes[..want - CRC_BYTES]) {
        return Err(ChainPointsError::Corrupt);
    }

    let chain_points = read_chain_points(chain_points);
    if chain_points.is_sorted_by(|(one, _), (next, _)| one < next) {
        Ok(chain_points)
    } else {
        Err(ChainPointsError::Corrupt)
    }
}

pub(crate) fn put_chain_points(bytes: &mut impl BufMut, chain_points: &[(Position, Hash)]) {
    for (position, hash) in chain_points {
        bytes.put_u32_le(position.generation.get());
        bytes.put_u64_le(position.revision.get());
        bytes.put_slice(hash.as_bytes());
    }
}

pub(crate) fn read_chain_points(bytes: &[u8]) -> Vec<(Position, Hash)> {
    let points = bytes.as_chunks::<CHAIN_POINT_BYTES>().0.iter().map(|point| &point[..]);
    points.map(|mut point| (next_position(&mut point), next_hash(&mut point))).collect()
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    fn chain_points() -> Vec<(Position, Hash)> {
        let point =
            |n: u8| (Position::new(Generation::new(3), Revision::new(u64::from(n) * 1024)), Hash::from_bytes([n; 32]));
        (1..4).map(point).collect()
    }

    #[test]
    fn chain_points_round_trip() {
        for chain_points in [Vec::new(), chain_points()] {
            assert_eq!(decode_chain_points(&encode_chain_points(&chain_points)), Ok(chain_points));
        }
    }

    #[test]
    fn corrupt_chain_points_are_rejected() {
        let good = encode_chain_points(&chain_points());
        for offset in 0..good.len() {
            let mut bad = good.to_vec();
            bad[offset] ^= 1;
            assert!(decode_chain_points(&bad).is_err(), "byte {offset}");
            assert!(decode_chain_points(&good[..offset]).is_err(), "cut off at {offset}");
        }

        let reversed: Vec<_> = chain_points().into_iter().rev().collect();
        assert_eq!(decode_chain_points(&encode_chain_points(&reversed)), Err(ChainPointsError::Corrupt));
    }
}
