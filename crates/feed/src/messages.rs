//! Conversions between protocol messages and our own types, for both ends of the feed.

use bytes::Bytes;
use types::{ChainId, Hash, Position};
use wire::internal as proto;

/// The id of the only chain that exists today.
pub(crate) const CHAIN: ChainId = ChainId::new(0);

/// A position and the chain hash there. If two nodes have different hashes at one position, their histories differ.
pub(crate) type ChainPoint = (Position, Hash);

/// One message may carry at most this many chain points.
pub(crate) const CHAIN_POINTS_MAX: usize = 8;

pub(crate) fn chain_points_to_proto(chain_points: &[ChainPoint]) -> Vec<proto::ChainMark> {
    let out = |(position, hash): &ChainPoint| proto::ChainMark {
        position: Some((*position).into()),
        chain_hash: Bytes::copy_from_slice(hash.as_bytes()),
    };
    chain_points.iter().map(out).collect()
}

/// Decodes the chain points of a message. It leaves out chain points that are malformed or lie after `until`.
pub(crate) fn chain_points_from_proto(chain_points: &[proto::ChainMark], until: Position) -> Vec<ChainPoint> {
    let known = chain_points
        .iter()
        .take(CHAIN_POINTS_MAX)
        .filter_map(|point| Some((Position::from(point.position?), hash_from_bytes(&point.chain_hash).ok()?)));
    known.filter(|(position, _)| *position <= until).collect()
}

pub(crate) fn hash_from_bytes(bytes: &[u8]) -> Result<Hash, std::array::TryFromSliceError> {
    bytes.try_into().map(Hash::from_bytes)
}
