//! The file in which a control node keeps its chain marks, so that it still notices old forks after a restart. A mark is a position and the
//! chain hash there.
//!
//! [`Publisher::marks`](crate::Publisher::marks) returns the marks, and [`Publisher::restore_marks`](crate::Publisher::restore_marks) takes
//! them back.
//!
//! ```text
//! offset    bytes  content; numbers are little-endian
//! 0         8      "CINMARK1"
//! 8         4      number n of marks, at most 1,048,576
//! 12        44n    marks, positions rising: generation 4, revision 8, chain hash 32
//! 12+44n    4      CRC-32C of all before
//! ```
//!
//! Marks prove nothing; they only help to notice a fork earlier. If a file does not decode, log that and go on without it.

use bytes::{BufMut, Bytes, BytesMut};
use types::{Hash, Position};

use crate::head::{next_hash, next_position};

const MAGIC: &[u8; 8] = b"CINMARK1";
const HEAD_BYTES: usize = 12;
pub(crate) const MARK_BYTES: usize = 44;
const CRC_BYTES: usize = 4;
const MARKS_MAX: usize = 1 << 20;

/// The reason why a file of chain marks does not decode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MarksError {
    /// It is another kind of file, or a newer Cinnabar wrote it.
    #[error("not a file of chain marks: it does not begin with CINMARK1")]
    Format,
    /// It is cut off or too long.
    #[error("the file of chain marks has {got} bytes instead of {want}; it is replaced within a minute")]
    Length {
        got: usize,
        /// The length that follows from the number of marks in the header.
        want: usize,
    },
    /// The checksum or the order of the positions is wrong.
    #[error("the file of chain marks is damaged; it is replaced within a minute")]
    Damaged,
}

/// Encodes marks, whose positions must rise. If there are too many, it keeps the newest.
pub fn encode_marks(marks: &[(Position, Hash)]) -> Bytes {
    let marks = &marks[marks.len().saturating_sub(MARKS_MAX)..];
    let mut bytes = BytesMut::with_capacity(HEAD_BYTES + MARK_BYTES * marks.len() + CRC_BYTES);
    bytes.put_slice(MAGIC);
    bytes.put_u32_le(marks.len() as u32);
    put_marks(&mut bytes, marks);
    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32_le(crc);
    bytes.freeze()
}

pub fn decode_marks(bytes: &[u8]) -> Result<Vec<(Position, Hash)>, MarksError> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(MarksError::Format)?;
    let got = bytes.len();
    let (count, rest) = rest.split_first_chunk::<4>().ok_or(MarksError::Length { got, want: HEAD_BYTES + CRC_BYTES })?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > MARKS_MAX {
        return Err(MarksError::Damaged);
    }
    let want = HEAD_BYTES + MARK_BYTES * count + CRC_BYTES;
    let (marks, crc) = rest.split_last_chunk::<CRC_BYTES>().filter(|_| got == want).ok_or(MarksError::Length { got, want })?;
    if u32::from_le_bytes(*crc) != crc32c::crc32c(&bytes[..want - CRC_BYTES]) {
        return Err(MarksError::Damaged);
    }
    let marks = read_marks(marks);
    if marks.is_sorted_by(|(one, _), (next, _)| one < next) { Ok(marks) } else { Err(MarksError::Damaged) }
}

pub(crate) fn put_marks(bytes: &mut impl BufMut, marks: &[(Position, Hash)]) {
    for (position, hash) in marks {
        bytes.put_u32_le(position.generation.get());
        bytes.put_u64_le(position.revision.get());
        bytes.put_slice(hash.as_bytes());
    }
}

pub(crate) fn read_marks(bytes: &[u8]) -> Vec<(Position, Hash)> {
    bytes.chunks_exact(MARK_BYTES).map(|mut mark| (next_position(&mut mark), next_hash(&mut mark))).collect()
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    fn marks() -> Vec<(Position, Hash)> {
        let mark = |n: u8| (Position::new(Generation::new(3), Revision::new(u64::from(n) * 1024)), Hash::from_bytes([n; 32]));
        (1..4).map(mark).collect()
    }

    #[test]
    fn marks_round_trip() {
        for marks in [Vec::new(), marks()] {
            assert_eq!(decode_marks(&encode_marks(&marks)), Ok(marks));
        }
    }

    #[test]
    fn marks_damaged_anywhere_are_refused() {
        let good = encode_marks(&marks());
        for place in 0..good.len() {
            let mut bad = good.to_vec();
            bad[place] ^= 1;
            assert!(decode_marks(&bad).is_err(), "byte {place}");
            assert!(decode_marks(&good[..place]).is_err(), "cut off at {place}");
        }
        let turned: Vec<_> = marks().into_iter().rev().collect();
        assert_eq!(decode_marks(&encode_marks(&turned)), Err(MarksError::Damaged));
    }
}
