//! Conversions between protocol messages and our own types, for both ends of the feed.

use bytes::Bytes;
use types::{ChainId, Hash, Position};
use wire::internal as proto;

/// The id of the only chain that exists today.
pub(crate) const CHAIN: ChainId = ChainId::new(0);

/// A position and the chain hash there. If two nodes have different hashes at one position, their histories differ.
pub(crate) type ChainMark = (Position, Hash);

/// One message may carry at most this many chain marks.
pub(crate) const MARKS_MAX: usize = 8;

pub(crate) fn marks_to_proto(marks: &[ChainMark]) -> Vec<proto::ChainMark> {
    let out = |(position, hash): &ChainMark| proto::ChainMark {
        position: Some((*position).into()),
        chain_hash: Bytes::copy_from_slice(hash.as_bytes()),
    };
    marks.iter().map(out).collect()
}

/// Decodes the marks of a message. It leaves out marks that are malformed or lie after `until`.
pub(crate) fn marks_from_proto(marks: &[proto::ChainMark], until: Position) -> Vec<ChainMark> {
    let known =
        marks.iter().take(MARKS_MAX).filter_map(|mark| Some((Position::from(mark.position?), hash_from_bytes(&mark.chain_hash).ok()?)));
    known.filter(|(position, _)| *position <= until).collect()
}

pub(crate) fn hash_from_bytes(bytes: &[u8]) -> Result<Hash, std::array::TryFromSliceError> {
    bytes.try_into().map(Hash::from_bytes)
}
