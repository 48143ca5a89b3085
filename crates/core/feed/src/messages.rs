//! Conversions between protocol messages and our own types, for both ends of the feed.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message as _;
use state::{Keyspace, Prefix, Propagated, record::KekEpochRecord};
use types::{ChainId, Generation, Hash, Position, Revision};
use wire::internal::{self as proto, SubscribeDown, subscribe_down::Message};

/// A message to subscribers. Clones share it, so it is encoded once however many streams send it.
#[derive(Clone, Debug)]
pub struct Frame(Arc<SharedFrame>);

#[derive(Debug)]
struct SharedFrame {
    message: SubscribeDown,
    encoded: OnceLock<Bytes>,
}

impl Frame {
    pub fn message(&self) -> &SubscribeDown {
        &self.0.message
    }

    /// Returns the message as protobuf, without a length prefix.
    pub fn encoded(&self) -> &Bytes {
        self.0.encoded.get_or_init(|| self.message().encode_to_vec().into())
    }
}

impl From<Message> for Frame {
    fn from(message: Message) -> Self {
        Self(Arc::new(SharedFrame { message: SubscribeDown { message: Some(message) }, encoded: OnceLock::new() }))
    }
}

impl From<Frame> for SubscribeDown {
    fn from(frame: Frame) -> Self {
        Arc::try_unwrap(frame.0).map_or_else(|shared| shared.message.clone(), |owned| owned.message)
    }
}

/// The id of the only chain that exists today.
pub(crate) const CHAIN: ChainId = ChainId::new(0);

/// A position and the chain hash there. If two nodes have different hashes at one position, their histories differ.
pub(crate) type ChainPoint = (Position, Hash);

/// No position is later than this one.
pub(crate) const LAST_POSITION: Position = Position::new(Generation::new(u32::MAX), Revision::new(u64::MAX));

/// The maximum number of old chain hashes that one message carries for fork detection.
pub(crate) const CHAIN_POINTS_MAX: usize = 8;

pub(crate) fn chain_points_to_proto(chain_points: &[ChainPoint]) -> Vec<proto::ChainMark> {
    let to_proto = |(position, hash): &ChainPoint| proto::ChainMark {
        position: Some((*position).into()),
        chain_hash: Bytes::copy_from_slice(hash.as_bytes()),
    };
    chain_points.iter().map(to_proto).collect()
}

/// Decodes a message's chain points, skipping those that are malformed or later than `until`.
pub(crate) fn chain_points_from_proto(chain_points: &[proto::ChainMark], until: Position) -> Vec<ChainPoint> {
    let decoded = chain_points
        .iter()
        .take(CHAIN_POINTS_MAX)
        .filter_map(|point| Some((Position::from(point.position?), hash_from_bytes(&point.chain_hash).ok()?)));
    decoded.filter(|(position, _)| *position <= until).collect()
}

pub(crate) fn hash_from_bytes(bytes: &[u8]) -> Result<Hash, std::array::TryFromSliceError> {
    bytes.try_into().map(Hash::from_bytes)
}

/// Returns the key epochs of all domains. Corrupt records are skipped; the node that needs the key reports them.
pub(crate) fn read_epochs(state: &Propagated) -> Vec<KekEpochRecord> {
    let prefix = Prefix::keyspace(Keyspace::KekEpoch);
    state.scan(&prefix).filter_map(|(_, content)| KekEpochRecord::decode(content.as_bytes()).ok()).collect()
}

pub(crate) fn epoch_to_proto(epoch: &KekEpochRecord) -> proto::KeyEpoch {
    proto::KeyEpoch { domain: epoch.domain.to_string(), epoch: epoch.n.get() }
}
