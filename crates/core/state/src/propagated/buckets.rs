//! A Merkle tree over the propagated records. Its root is the state root.
//!
//! The first 12 bits of a key's SHA-256 select one of 4,096 buckets. A bucket's hash covers the hashes of its records,
//! in key order. Three levels of nodes, with 16 children each, connect the buckets to the state root. A change
//! therefore affects one bucket and the three nodes above it.
//!
//! The bucket count is a trade-off. Rehashing a bucket processes 32 bytes per record: 2 KiB with 100,000 secrets, and
//! 23 KiB with a million. But all bucket hashes are sent before a snapshot: 128 KiB now, and 2 MiB with 65,536 buckets.
//! The count is part of the signed format.
//!
//! Each bucket is a small copy-on-write map that shares its records with the main map.
//!
//! **Concurrency**: Most records are hashed when they change. Buckets and nodes are hashed lazily, because only the
//! root at the end of a batch is signed or compared. Their hashes are cached and shared by all clones.

use std::{
    array, mem,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use types::Hash;

use crate::{
    Content, Key,
    digest::{ListHasher, bucket_of, hash_list, leaf},
    map::Records,
    parallel,
};

/// The number of buckets. The state root depends on it, so it can never change.
pub const BUCKETS: u16 = 4096;
const FANOUT: usize = 16;
const BUCKET_LABEL: &str = "cinnabar bucket v1";

/// The hash of a bucket with these records, which must be sorted by key.
pub fn bucket_hash<'a>(records: impl IntoIterator<Item = &'a Content>) -> Hash {
    let leaves: Vec<Hash> = records.into_iter().map(Content::leaf).collect();
    hash_of_leaves(leaves.len(), leaves)
}

/// Computes the state root from the hashes of all buckets, in order. Returns `None` unless there are [`BUCKETS`] of
/// them.
pub fn state_root_of_buckets(hashes: &[Hash]) -> Option<Hash> {
    if hashes.len() != usize::from(BUCKETS) {
        return None;
    }

    let parent_hashes =
        |hashes: &[Hash]| hashes.chunks(FANOUT).map(|children| node_hash(children.iter().copied())).collect::<Vec<_>>();
    parent_hashes(&parent_hashes(&parent_hashes(hashes))).first().copied()
}

/// Hashes a state that is not in memory. A bucket's hash begins with its number of records, so that takes two passes.
pub struct BucketSizes(Vec<u32>);

impl Default for BucketSizes {
    fn default() -> Self {
        Self(vec![0; BUCKETS.into()])
    }
}

impl BucketSizes {
    /// The first pass, in any order. Returns the key's bucket.
    pub fn count(&mut self, key: &Key) -> u16 {
        let bucket = bucket_of(key);
        self.0[usize::from(bucket)] += 1;
        bucket
    }

    /// The second pass, in key order. Returns the hashes of all buckets.
    pub fn hash_buckets<E>(&self, records: impl Iterator<Item = Result<(Key, Bytes), E>>) -> Result<Vec<Hash>, E> {
        let mut hashers: Vec<Option<Box<ListHasher>>> = self.0.iter().map(|_| None).collect();
        for record in records {
            let (key, value) = record?;
            let bucket = usize::from(bucket_of(&key));
            let begin = || Box::new(ListHasher::new(BUCKET_LABEL, &self.0[bucket].to_be_bytes()));
            hashers[bucket].get_or_insert_with(begin).add(leaf(&key, &value));
        }

        let empty = hash_of_leaves(0, []);
        Ok(hashers.into_iter().map(|hasher| hasher.map_or(empty, |hasher| hasher.finish())).collect())
    }

    /// Like [`BucketSizes::hash_buckets`], but returns the state root.
    pub fn compute_root<E>(&self, records: impl Iterator<Item = Result<(Key, Bytes), E>>) -> Result<Hash, E> {
        Ok(state_root_of_buckets(&self.hash_buckets(records)?).unwrap_or(Hash::ZERO))
    }
}

fn hash_of_leaves(count: usize, leaves: impl IntoIterator<Item = Hash>) -> Hash {
    hash_list(BUCKET_LABEL, &[&(count as u32).to_be_bytes()], leaves)
}

fn node_hash(children: impl Iterator<Item = Hash>) -> Hash {
    hash_list("cinnabar bucket node v1", &[], children)
}

/// A part of the Merkle tree: either a bucket of records, or an inner node.
trait Subtree: Clone {
    fn compute_hash(&self) -> Hash;
}

impl Subtree for Records {
    fn compute_hash(&self) -> Hash {
        hash_of_leaves(self.len(), self.iter().map(|(_, content)| content.leaf()))
    }
}

type Node<T> = [Hashed<T>; FANOUT];

impl<T: Subtree> Subtree for Node<T> {
    fn compute_hash(&self) -> Hash {
        node_hash(self.iter().map(Hashed::hash))
    }
}

/// A part of the tree with its lazily computed hash. A clone shares both.
#[derive(Clone)]
struct Hashed<T>(Arc<HashedInner<T>>);

#[derive(Clone)]
struct HashedInner<T> {
    part: T,
    hash: OnceLock<Hash>,
}

impl<T: Subtree> Hashed<T> {
    fn new(part: T) -> Self {
        Self(Arc::new(HashedInner { part, hash: OnceLock::new() }))
    }

    fn part(&self) -> &T {
        &self.0.part
    }

    /// Returns the part for modification and invalidates its hash. A shared part is copied first.
    fn part_mut(&mut self) -> &mut T {
        let HashedInner { part, hash } = Arc::make_mut(&mut self.0);
        hash.take();
        part
    }

    fn hash(&self) -> Hash {
        *self.0.hash.get_or_init(|| self.part().compute_hash())
    }

    /// Returns a node whose children are all clones of `self`.
    fn repeated(self) -> Hashed<Node<T>> {
        Hashed::new(array::from_fn(|_| self.clone()))
    }
}

/// The whole Merkle tree. Cloning is cheap, because clones share all nodes.
#[derive(Clone)]
pub(super) struct Buckets(Hashed<Node<Node<Node<Records>>>>);

impl Default for Buckets {
    fn default() -> Self {
        Self(Hashed::new(Records::default()).repeated().repeated().repeated())
    }
}

/// The child index at each of the three levels above a bucket.
fn path(bucket: u16) -> (usize, usize, usize) {
    let bucket = usize::from(bucket);
    (bucket >> 8, bucket >> 4 & 0xf, bucket & 0xf)
}

impl Buckets {
    /// Builds the tree over records that are sorted by key, and hashes it.
    pub(super) fn from_sorted(records: &[Content]) -> Self {
        // Group the records by bucket. Store `u32` indexes, which are a quarter of the size of a `Content`. These lists
        // are temporary, but the allocator keeps their memory after startup.
        let mut members = vec![Vec::new(); usize::from(BUCKETS)];
        for (index, content) in (0_u32..).zip(records) {
            members[usize::from(content.bucket())].push(index);
        }

        // Build the root's subtrees in parallel.
        let mut buckets = Self::default();
        let tops = buckets.0.part_mut().iter_mut().zip(members.chunks_mut(FANOUT * FANOUT));
        parallel::for_each(records.len(), tops, |(top, members)| Self::fill_subtree(top, members, records));
        buckets
    }

    /// Builds the buckets under one child of the root. `members` holds each bucket's indexes into `records`.
    fn fill_subtree(top: &mut Hashed<Node<Node<Records>>>, members: &mut [Vec<u32>], records: &[Content]) {
        for (slot, indexes) in members.iter_mut().map(mem::take).enumerate() {
            if indexes.is_empty() {
                continue;
            }

            let contents = indexes.iter().map(|index| &records[*index as usize]);
            Content::prefetch(contents.clone());
            let bucket = Hashed::new(Records::from_sorted(contents.cloned()));

            // Hash the bucket now, while its records are in the CPU cache.
            bucket.hash();
            top.part_mut()[slot / FANOUT].part_mut()[slot % FANOUT] = bucket;
        }
    }

    pub(super) fn state_root(&self) -> Hash {
        self.0.hash()
    }

    pub(super) fn hashes(&self) -> Vec<Hash> {
        self.0.part().iter().flat_map(Hashed::part).flat_map(Hashed::part).map(Hashed::hash).collect()
    }

    /// The records of a range of buckets, in order.
    pub(super) fn records(&self, range: Range<u16>) -> impl Iterator<Item = (&Key, &Content)> {
        (range.start..range.end.min(BUCKETS)).flat_map(|bucket| {
            let (top, middle, low) = path(bucket);
            self.0.part()[top].part()[middle].part()[low].part().iter()
        })
    }

    /// Returns a bucket's records for modification, and invalidates the hashes above it.
    pub(super) fn bucket_mut(&mut self, bucket: u16) -> &mut Records {
        let (top, middle, low) = path(bucket);
        self.0.part_mut()[top].part_mut()[middle].part_mut()[low].part_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u16, value: &[u8]) -> Content {
        Content::copied(Key::from_bytes(number.to_be_bytes()), value)
    }

    #[test]
    fn lazy_hashing_does_not_change_state_root() {
        let mut eager = Buckets::default();
        let mut lazy = Buckets::default();
        let mut snapshots = Vec::new();

        for round in 0..20 {
            for content in (round * 7..round * 11 + 3).map(|number| record(number, &[round as u8])) {
                eager.bucket_mut(content.bucket()).insert(content.clone());
                lazy.bucket_mut(content.bucket()).insert(content);
            }
            snapshots.push((lazy.clone(), eager.state_root()));
        }

        for (lazy, state_root) in snapshots.iter().rev() {
            assert_eq!((lazy.state_root(), state_root_of_buckets(&lazy.hashes())), (*state_root, Some(*state_root)));
        }

        for content in (0..300).map(|number| record(number, b"")) {
            lazy.bucket_mut(content.bucket()).remove(content.key());
        }
        assert_eq!(lazy.state_root(), Buckets::default().state_root());
    }
}
