//! Divides a state into the chunks of a snapshot.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use state::{
    BUCKETS, BucketSizes, Buckets, ChainHead, Key, Keyspace, Layer, Propagated, ReadMode, bucket_hash, merge_entries,
};
use table::{LARGE_VALUE_BYTES, Scratch, Sorter, Table};
use types::{Hash, Position};
use wire::internal as proto;

use super::PartialSnapshot;
use crate::head;

/// What a large value counts towards [`Cut::memory_bytes`].
const LARGE_VALUE_WEIGHT: usize = 256;

/// A snapshot that is ready to send: one immutable state at a signed position, divided into chunks. Streams share it.
pub struct Cut {
    records: Records,
    head: ChainHead,
    state_root: Hash,
    hashes: Vec<Hash>,
    signed: Bytes,
    base: Option<Position>,
    chunks: Vec<Vec<u16>>,
    records_bytes: u64,
    memory_bytes: u64,
}

enum Records {
    /// A control node's state, which is already indexed by bucket.
    InMemory(Buckets),
    /// A copy of an edge's state. Each key has its bucket in front, big-endian.
    Sorted(Vec<Table>),
}

#[derive(Clone, Copy, Default)]
struct BucketBytes {
    encoded: usize,
    in_memory: usize,
}

impl BucketBytes {
    fn add(&mut self, key: &Key, len: usize) {
        let is_large = len > LARGE_VALUE_BYTES && key.keyspace() == Some(Keyspace::Value);
        self.encoded += key.as_bytes().len() + len + 6;
        self.in_memory += key.as_bytes().len() + if is_large { LARGE_VALUE_WEIGHT } else { len };
    }
}

impl Records {
    /// Returns the records by bucket with the hashes of the buckets, and adds their sizes to `bytes`.
    fn group(state: Propagated, scratch: Scratch, bytes: &mut [BucketBytes]) -> io::Result<(Self, Vec<Hash>)> {
        if !state.is_layered() {
            let buckets = state.buckets();
            for (bucket, bytes) in (0..).zip(bytes) {
                buckets.records(bucket).for_each(|record| bytes.add(record.key(), record.len()));
            }
            let hashes = buckets.hashes();
            return Ok((Self::InMemory(buckets), hashes));
        }

        let mut sorter = Sorter::new(scratch);
        let mut sizes = BucketSizes::default();
        for record in state.read_all() {
            let (key, value) = record.map_err(io::Error::other)?;
            let bucket = sizes.count(&key);
            bytes[usize::from(bucket)].add(&key, value.len());
            sorter.put(Key::from_bytes([&bucket.to_be_bytes(), key.as_bytes()].concat()), &value);
        }
        Ok((Self::Sorted(sorter.finish()?), sizes.hash_buckets(state.read_all()).map_err(io::Error::other)?))
    }

    fn encode_bucket(&self, bucket: u16, out: &mut BytesMut) -> Option<()> {
        let mut encode = |key: &[u8], value: &[u8]| {
            out.put_u16_le(u16::try_from(key.len()).ok()?);
            out.put_slice(key);
            out.put_u32_le(u32::try_from(value.len()).ok()?);
            out.put_slice(value);
            Some(())
        };

        match self {
            Self::InMemory(buckets) => {
                buckets.records(bucket).try_for_each(|record| encode(record.key().as_bytes(), record.as_bytes()))
            }
            Self::Sorted(runs) => {
                let prefix = bucket.to_be_bytes();
                for record in
                    merge_entries(runs.iter().map(|run| run.scan(&prefix, None, ReadMode::Blocking)).collect())
                {
                    let (key, value) =
                        record.inspect_err(|error| tracing::error!(%error, "cannot send a snapshot")).ok()?;
                    encode(&key.as_bytes()[prefix.len()..], &value)?;
                }
                Some(())
            }
        }
    }
}

impl Cut {
    /// Plans a snapshot of `state`, which `signed` covers. With a `base`, it has only the buckets that differ from
    /// `base`, and only subscribers that hold `base` can use it. This reads all records, and sorts an edge's in
    /// `scratch`.
    pub fn plan(
        state: Propagated,
        signed: Bytes,
        base: Option<&Self>,
        chunk_bytes: usize,
        scratch: Scratch,
    ) -> io::Result<Self> {
        let head = state.head();
        let state_root = state.state_root();
        let mut bytes = vec![BucketBytes::default(); BUCKETS.into()];
        let (records, hashes) = Records::group(state, scratch, &mut bytes)?;

        // Pack the buckets that differ into chunks.
        let empty = bucket_hash([]);
        let differs = |bucket: usize| hashes[bucket] != base.map_or(empty, |base| base.hashes[bucket]);
        let mut chunks: Vec<Vec<u16>> = Vec::new();
        let mut last_chunk_bytes = 0;
        let mut records_bytes = 0;
        let mut memory_bytes = 0;
        for (bucket, size) in (0..BUCKETS).zip(bytes).filter(|(bucket, _)| differs((*bucket).into())) {
            match chunks.last_mut() {
                Some(chunk) if last_chunk_bytes + size.encoded <= chunk_bytes => chunk.push(bucket),
                _ => {
                    chunks.push(vec![bucket]);
                    last_chunk_bytes = 0;
                }
            }
            last_chunk_bytes += size.encoded;
            records_bytes += size.encoded as u64;
            memory_bytes += size.in_memory as u64;
        }

        let base = base.map(Self::position);
        Ok(Self { records, head, state_root, hashes, signed, base, chunks, records_bytes, memory_bytes })
    }

    /// The size of the records without the large values.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub const fn position(&self) -> Position {
        self.head.position
    }

    pub const fn chain_hash(&self) -> Hash {
        self.head.hash
    }

    pub const fn state_root(&self) -> Hash {
        self.state_root
    }

    /// For a delta snapshot, the position that a subscriber must have to use it. `None` for a full snapshot.
    pub const fn base(&self) -> Option<Position> {
        self.base
    }

    pub fn chunks(&self) -> u32 {
        u32::try_from(self.chunks.len()).unwrap_or(u32::MAX)
    }

    /// Whether this is the snapshot that a subscriber has partly received.
    pub(crate) fn continues(&self, begun: &PartialSnapshot) -> bool {
        (self.position(), self.state_root(), self.chunks()) == (begun.position, begun.state_root, begun.chunks)
    }

    /// Returns the snapshot's header, which announces the chunks from `first_chunk` on. The caller fills in `marks`.
    pub fn begin(&self, first_chunk: u32) -> proto::SnapshotBegin {
        proto::SnapshotBegin {
            position: Some(self.position().into()),
            meta: head::encode(&self.head, self.hashes.iter().map(|hash| &hash.as_bytes()[..])),
            chunks: self.chunks(),
            first_chunk,
            seal_encoded: self.signed.clone(),
            records_bytes: self.records_bytes,
            marks: Vec::new(),
        }
    }

    /// Builds one chunk. Returns `None` after the last chunk, or if the disk fails.
    pub fn make_chunk(&self, index: u32) -> Option<proto::SnapshotChunk> {
        let buckets = self.chunks.get(index as usize)?;
        let mut records = BytesMut::new();
        let mut proof = BytesMut::with_capacity(2 * buckets.len());

        for bucket in buckets {
            proof.put_u16_le(*bucket);
            self.records.encode_bucket(*bucket, &mut records)?;
        }
        Some(proto::SnapshotChunk { index, records: records.freeze(), proof: proof.freeze() })
    }
}
