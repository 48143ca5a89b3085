//! A full copy of the state for an edge that is too far behind, sent in chunks that the edge can check one by one.
//!
//! The records of a state are divided into 4,096 buckets by their keys, and the state root covers the hashes of all
//! buckets. A [`Cut`] on the control node is one immutable state at a signed position. The first message has the head
//! of the chain and all bucket hashes, and each chunk has some whole buckets.
//!
//! A [`SnapshotBuilder`] on the edge first compares the bucket hashes with the signed state root. After that it can
//! check each chunk as soon as it comes: if a record is missing, changed or added, the hash of its bucket is wrong. The
//! control node leaves out buckets that the edge already has. So a second snapshot is only as large as what changed
//! since the first.
//!
//! ```text
//! meta of the first message: the chain head (57 bytes, see `head.rs`), then the 4096 bucket hashes, 32 bytes each
//!
//! records of a chunk, one after another, in the order of buckets and then of keys; numbers are little-endian
//! 0       2      key length k
//! 2       k      key
//! 2+k     4      value length v
//! 6+k     v      value
//!
//! proof of a chunk: the numbers of the complete buckets that it holds, 2 bytes each, ascending
//! ```

mod cut;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use seams::mutation::{self, Mutation};
use state::{
    BUCKETS, BatchStatement, BucketSizes, ChainHead, Content, Key, Keyspace, Propagated, ReadError, Signed,
    bucket_hash, state_root_of_buckets,
};
use table::{Loader, Scratch};
use types::{ClusterId, Hash, Position, UnixMillis};
use wire::internal as proto;

pub use self::cut::Cut;
use crate::{
    VerifyError, head,
    messages::{CHAIN, ChainPoint, chain_points_from_proto},
    sign::{Anchor, Trust},
};

/// A snapshot that a subscriber has partly received.
#[derive(Clone, Copy)]
pub(crate) struct PartialSnapshot {
    pub(crate) position: Position,
    pub(crate) state_root: Hash,
    /// The first chunk that is missing.
    pub(crate) next_chunk: u32,
    /// The total number of chunks.
    pub(crate) chunks: u32,
}

fn decode_meta(meta: &Bytes) -> Result<(ChainHead, Vec<Hash>), VerifyError> {
    let (head, mut rest) = head::decode("snapshot header", meta.clone())?;
    if rest.len() != 32 * usize::from(BUCKETS) {
        return Err(VerifyError::Malformed {
            what: "snapshot header",
            detail: format!("{} bytes of bucket hashes", rest.len()),
        });
    }
    Ok((head, (0..BUCKETS).map(|_| head::next_hash(&mut rest)).collect()))
}

/// A snapshot that an edge is receiving. The edge keeps serving its old state meanwhile.
pub struct SnapshotBuilder {
    head: ChainHead,
    signed: Bytes,
    hashes: Vec<Hash>,
    /// The edge's state when the snapshot began. Unchanged buckets of records are copied from it instead of being
    /// downloaded.
    base: Propagated,
    /// The verified buckets, whose records are in `loader`.
    proven: BTreeSet<u16>,
    loader: Loader,
    state_root: Hash,
    chunks: u32,
    next: u32,
    /// The size of the resident records so far.
    bytes: u64,
    bytes_max: u64,
    /// The old positions and chain hashes that the sender attached for fork detection.
    chain_points: Vec<ChainPoint>,
}

impl SnapshotBuilder {
    /// Begins to receive a snapshot, or resumes `before` if it is the same snapshot. Resident records may take at
    /// most `bytes_max`.
    ///
    /// Checks the bucket hashes against the signed statement, and checks the signature if its signer set is already
    /// known. The caller must always check the signature at the end, once it can verify the signer set inside the
    /// snapshot.
    pub(crate) fn begin(
        begin: &proto::SnapshotBegin,
        held: &Propagated,
        trust: &Trust,
        bytes_max: u64,
        scratch: Scratch,
        before: Option<Self>,
    ) -> Result<Self, VerifyError> {
        let signed = Signed::<BatchStatement>::decode(&begin.seal_encoded)
            .map_err(|error| VerifyError::malformed("batch", error))?;
        let statement = signed.statement;
        let (head, hashes) = decode_meta(&begin.meta)?;
        let at = statement.position;

        if statement.cluster != trust.cluster {
            return Err(VerifyError::WrongCluster { got: statement.cluster, want: trust.cluster });
        }
        if (statement.chain, head.chain) != (CHAIN, CHAIN) {
            return Err(VerifyError::WrongChain { got: statement.chain, want: CHAIN });
        }
        if head.position != at || begin.position.map(Position::from) != Some(at) || head.hash != statement.chain_hash {
            return Err(VerifyError::SnapshotWhole { at, detail: "its head does not match the signed head".into() });
        }

        if !trust.may_move(held.position(), at) {
            return Err(VerifyError::WrongGeneration { got: at, have: held.position() });
        }
        if trust.knows(at, signed.signer_set) {
            trust.verify("batch", at, &signed)?;
        }

        if state_root_of_buckets(&hashes) != Some(statement.state_root) {
            return Err(VerifyError::SnapshotWhole {
                at,
                detail: "its bucket hashes do not match the signed state root".into(),
            });
        }

        match before {
            Some(before)
                if (before.head.position, before.state_root, before.next, before.chunks)
                    == (at, statement.state_root, begin.first_chunk, begin.chunks) =>
            {
                Ok(Self { signed: begin.seal_encoded.clone(), ..before })
            }
            _ if begin.first_chunk == 0 => Ok(Self {
                head,
                signed: begin.seal_encoded.clone(),
                hashes,
                base: held.clone(),
                proven: BTreeSet::new(),
                loader: Loader::new(scratch),
                state_root: statement.state_root,
                chunks: begin.chunks,
                next: 0,
                bytes: 0,
                bytes_max,
                chain_points: chain_points_from_proto(&begin.marks, at),
            }),
            _ => Err(VerifyError::Protocol("the control node resumed a snapshot that it had not started")),
        }
    }

    /// Begins to receive a snapshot without a replica or any trusted signer. Callers can then check chunks without a
    /// stream, but the snapshot's signature is not verified.
    ///
    /// # Errors
    /// [`VerifyError`] if the first message contradicts itself or belongs to another cluster.
    pub fn begin_untrusted(
        cluster: ClusterId,
        begin: &proto::SnapshotBegin,
        bytes_max: u64,
    ) -> Result<Self, VerifyError> {
        let anchor = Anchor { first_signer_set: Hash::ZERO, recovery: None };
        Self::begin(begin, &Propagated::empty(), &Trust::new(cluster, anchor), bytes_max, Scratch::default(), None)
    }

    pub const fn position(&self) -> Position {
        self.head.position
    }

    /// Returns the old positions and chain hashes that the sender attached. They are not signed, so they only help to
    /// detect a fork.
    pub(crate) fn chain_points(&self) -> Vec<ChainPoint> {
        self.chain_points.clone()
    }

    /// Returns the request to continue this snapshot over another stream.
    pub(crate) fn resume(&self) -> proto::SnapshotResume {
        proto::SnapshotResume {
            position: Some(self.head.position.into()),
            state_root: Bytes::copy_from_slice(self.state_root.as_bytes()),
            next_chunk: self.next,
            chunks: self.chunks,
        }
    }

    /// Checks one chunk and keeps its records, or rejects it as a whole.
    ///
    /// # Errors
    /// [`VerifyError::SnapshotChunk`] if it is not the next chunk, is truncated, or has a bucket with a wrong hash.
    /// [`VerifyError::TooLarge`] if its resident records exceed the memory limit.
    pub fn add_chunk(&mut self, chunk: &proto::SnapshotChunk) -> Result<(), VerifyError> {
        let reject = |detail: String| VerifyError::SnapshotChunk { at: self.head.position, chunk: chunk.index, detail };
        if chunk.index != self.next || chunk.index >= self.chunks {
            return Err(reject(format!("expected chunk {} of {}", self.next, self.chunks)));
        }

        // Decode the list of buckets.
        if !chunk.proof.len().is_multiple_of(2) {
            return Err(reject("its bucket list is truncated".into()));
        }
        let listed = chunk.proof.as_chunks().0.iter().copied().map(u16::from_le_bytes);
        let mut buckets: BTreeMap<u16, Vec<Content>> = listed.map(|bucket| (bucket, Vec::new())).collect();
        // Each chunk must contain only new buckets, and at least one. Otherwise a sender could stall the edge forever
        // with useless chunks.
        if buckets.is_empty() || buckets.keys().any(|bucket| self.proven.contains(bucket)) {
            return Err(reject("its bucket list is empty or repeats an earlier bucket".into()));
        }

        // Sort the records into their buckets.
        let mut rest = &chunk.records[..];
        let mut bytes = self.bytes;
        while !rest.is_empty() {
            let (key, value) = take_record(&mut rest).ok_or_else(|| reject("a record is truncated".into()))?;
            if !Keyspace::is_paged(key.as_bytes()) {
                bytes += (key.as_bytes().len() + value.len()) as u64;
            }
            if bytes > self.bytes_max {
                return Err(VerifyError::TooLarge {
                    what: "a snapshot's records besides secrets",
                    got: bytes,
                    max: self.bytes_max,
                });
            }

            let content = Content::new(key, value);
            let bucket = state::bucket_of(content.key());
            let records = buckets
                .get_mut(&bucket)
                .ok_or_else(|| reject(format!("a record of bucket {bucket}, which is not listed")))?;
            records.push(content);
        }

        // Verify every bucket before keeping any of them.
        for (bucket, records) in &mut buckets {
            records.sort_by(|one, other| one.key().cmp(other.key()));
            let hash = bucket_hash(records.iter());
            if self.hashes.get(usize::from(*bucket)) != Some(&hash) && !mutation::is_on(Mutation::SnapshotUnproven) {
                return Err(reject(format!("bucket {bucket} has a wrong hash: a record is missing, changed or added")));
            }
        }

        for (bucket, records) in buckets {
            self.proven.insert(bucket);
            for content in records {
                self.loader.put(content.key().clone(), content.as_bytes());
            }
        }
        self.bytes = bytes;
        self.next += 1;
        Ok(())
    }

    /// Returns the whole state and its signed statement, once every bucket was received or taken from the old state.
    /// The caller must still check the signature.
    ///
    /// The snapshot's timestamp is not signed, so it is capped at `proven_time`. A forged timestamp would otherwise end
    /// up in the high-water mark. After disk corruption, the edge would then serve nothing until that time.
    pub(crate) fn finish(mut self, proven_time: UnixMillis) -> Result<(Propagated, Bytes), VerifyError> {
        self.head.time = self.head.time.min(proven_time);
        let at = self.head.position;
        let missing = |detail: String| VerifyError::SnapshotWhole { at, detail };
        if self.next != self.chunks {
            return Err(missing(format!("only {} of {} chunks arrived", self.next, self.chunks)));
        }

        // The sender leaves out the buckets that are empty, and those that this edge already has.
        let empty = bucket_hash([]);
        let is_left_out = |bucket: &u16| !self.proven.contains(bucket) && self.hashes[usize::from(*bucket)] != empty;
        let kept: BTreeSet<u16> = (0..BUCKETS).filter(is_left_out).collect();
        if !kept.is_empty() {
            let held = self.copy_from_base(&kept).map_err(|error| missing(error.to_string()))?;
            if let Some(bucket) = kept.into_iter().map(usize::from).find(|bucket| held[*bucket] != self.hashes[*bucket])
            {
                return Err(missing(format!("bucket {bucket} is missing")));
            }
        }

        let mut state = self.loader.finish(self.head);
        state.assume_root(self.state_root);
        Ok((state, self.signed))
    }

    /// Adds the old state's records in `buckets`. Returns all bucket hashes of the old state.
    fn copy_from_base(&mut self, buckets: &BTreeSet<u16>) -> Result<Vec<Hash>, ReadError> {
        let mut sizes = BucketSizes::default();
        for record in self.base.read_all() {
            let (key, value) = record?;
            if buckets.contains(&sizes.count(&key)) {
                self.loader.put(key, &value);
            }
        }
        sizes.hash_buckets(self.base.read_all())
    }
}

fn take_record<'a>(rest: &mut &'a [u8]) -> Option<(Key, &'a [u8])> {
    let key_len = usize::from(rest.try_get_u16_le().ok()?);
    let key = rest.split_off(..key_len)?;
    let value_len = rest.try_get_u32_le().ok()? as usize;
    let value = rest.split_off(..value_len)?;
    Some((Key::from_bytes(key), value))
}
