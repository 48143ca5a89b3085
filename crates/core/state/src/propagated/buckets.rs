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
//! A change does not touch the tree. When a root is needed, the tree catches up with the records ([`LazyBuckets`]), which
//! for many writes at once is much cheaper. A node without edges needs a root only for backups and snapshots.

use std::{
    array, mem,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use bytes::Bytes;
use types::Hash;

use crate::{
    Content, Key,
    digest::{ListHasher, bucket_of, hash_list, leaf},
    map::{Difference, Keyspaces},
    parallel,
};

/// The number of buckets. The state root depends on it, so it can never change.
pub const BUCKETS: u16 = 4096;
/// The number of keys that a thread hashes at a time.
const HASH_BATCH_SIZE: usize = 1024;
/// The tree catches up whenever the state has gained this many records.
const GROWTH_STEP: usize = 1024;
const FANOUT: usize = 16;
const BUCKET_LABEL: &str = "cinnabar bucket v1";

/// The hash of a bucket with these records, which must be sorted by key.
pub fn bucket_hash<'a>(records: impl IntoIterator<Item = &'a Content>) -> Hash {
    let leaves: Vec<Hash> = records.into_iter().map(hash_record).collect();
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

fn hash_record(record: &Content) -> Hash {
    leaf(record.key(), record.as_bytes())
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

/// Records with their hashes, sorted by key.
#[derive(Clone, Default)]
struct Bucket(Vec<(Content, Hash)>);

impl Bucket {
    fn find(&self, key: &Key) -> Result<usize, usize> {
        self.0.binary_search_by(|(record, _)| record.key().cmp(key))
    }

    /// Finds a record by its address, which is quicker than comparing keys.
    fn find_stored(&self, stored: &Content) -> Option<usize> {
        self.0.iter().position(|(record, _)| record.is_same(stored)).or_else(|| self.find(stored.key()).ok())
    }

    fn apply(&mut self, difference: &Difference<'_>) {
        match *difference {
            Difference::OnlyOwn(old) => drop(self.find_stored(old).map(|index| self.0.remove(index))),
            Difference::Changed { own, other } => {
                if let Some(index) = self.find_stored(own) {
                    self.0[index] = (other.clone(), hash_record(other));
                }
            }
            Difference::OnlyOther(new) => {
                // Doubling the capacity would waste too much memory.
                if self.0.len() == self.0.capacity() {
                    self.0.reserve_exact(2 + self.0.len() / 8);
                }
                let index = self.find(new.key()).unwrap_or_else(|index| index);
                self.0.insert(index, (new.clone(), hash_record(new)));
            }
        }
    }
}

impl Subtree for Bucket {
    fn compute_hash(&self) -> Hash {
        hash_of_leaves(self.0.len(), self.0.iter().map(|(_, hash)| *hash))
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
pub struct Buckets(Hashed<Node<Node<Node<Bucket>>>>);

impl Default for Buckets {
    fn default() -> Self {
        Self(Hashed::new(Bucket::default()).repeated().repeated().repeated())
    }
}

/// The child index at each of the three levels above a bucket.
fn path(bucket: u16) -> (usize, usize, usize) {
    let bucket = usize::from(bucket);
    (bucket >> 8, bucket >> 4 & 0xf, bucket & 0xf)
}

impl Buckets {
    /// Builds the tree over records that are sorted by key, and hashes it.
    fn from_sorted(records: &[Content]) -> Self {
        let mut numbers = vec![0; records.len()];
        let batches = records.chunks(HASH_BATCH_SIZE).zip(numbers.chunks_mut(HASH_BATCH_SIZE));
        parallel::for_each(records.len(), batches, |(records, numbers)| {
            for (record, number) in records.iter().zip(numbers) {
                *number = bucket_of(record.key());
            }
        });

        // Group the records by bucket. Store `u32` indexes, which are a quarter of the size of a `Content`. These lists
        // are temporary, but the allocator keeps their memory after startup.
        let mut members = vec![Vec::new(); usize::from(BUCKETS)];
        for (index, number) in (0_u32..).zip(numbers) {
            members[usize::from(number)].push(index);
        }

        // Build the root's subtrees in parallel.
        let mut buckets = Self::default();
        let tops = buckets.0.part_mut().iter_mut().zip(members.chunks_mut(FANOUT * FANOUT));
        parallel::for_each(records.len(), tops, |(top, members)| Self::fill_subtree(top, members, records));
        buckets
    }

    /// Builds the buckets under one child of the root. `members` holds each bucket's indexes into `records`.
    fn fill_subtree(top: &mut Hashed<Node<Node<Bucket>>>, members: &mut [Vec<u32>], records: &[Content]) {
        for (slot, indexes) in members.iter_mut().map(mem::take).enumerate() {
            if indexes.is_empty() {
                continue;
            }

            let contents = indexes.iter().map(|index| &records[*index as usize]);
            Content::prefetch(contents.clone());
            let bucket = Hashed::new(Bucket(contents.map(|record| (record.clone(), hash_record(record))).collect()));

            // Hash the bucket now, while its records are in the CPU cache.
            bucket.hash();
            top.part_mut()[slot / FANOUT].part_mut()[slot % FANOUT] = bucket;
        }
    }

    /// The hashes of all buckets, in order. [`state_root_of_buckets`] computes the state root from them.
    pub fn hashes(&self) -> Vec<Hash> {
        self.0.part().iter().flat_map(Hashed::part).flat_map(Hashed::part).map(Hashed::hash).collect()
    }

    /// The records of a bucket, sorted by key. The state root covers each bucket's hash, so a bucket of a snapshot can be
    /// verified by itself.
    pub fn records(&self, bucket: u16) -> impl Iterator<Item = &Content> {
        let (top, middle, low) = path(bucket);
        self.0.part()[top].part()[middle].part()[low].part().0.iter().map(|(record, _)| record)
    }

    /// Returns a bucket's records for modification, and invalidates the hashes above it.
    fn bucket_mut(&mut self, bucket: u16) -> &mut Bucket {
        let (top, middle, low) = path(bucket);
        self.0.part_mut()[top].part_mut()[middle].part_mut()[low].part_mut()
    }
}

/// The tree of one version of the records.
#[derive(Clone, Default)]
struct Checkpoint {
    buckets: Buckets,
    records: Keyspaces,
    /// Rises with each change to the records.
    sequence: u64,
}

impl Checkpoint {
    fn move_to(&mut self, records: &Keyspaces, sequence: u64) {
        let Self { buckets, records: own, .. } = self;
        own.visit_differences(records, usize::MAX, &mut |difference| {
            buckets.bucket_mut(bucket_of(difference.key())).apply(&difference);
        });
        self.records = records.clone();
        self.sequence = sequence;
    }
}

/// Provides the tree of a state. All versions of the state share one [`Checkpoint`], which moves to the newest version
/// that is asked for. The result depends only on that version's records.
#[derive(Clone, Default)]
pub(super) struct LazyBuckets {
    checkpoint: Arc<Mutex<Checkpoint>>,
    /// The root of this version, which its clones share.
    root: Arc<OnceLock<Hash>>,
    /// The number of records when [`LazyBuckets::follow_growth`] last caught up.
    followed_len: usize,
}

impl LazyBuckets {
    /// Builds the tree and the map of records that are sorted by key.
    pub(super) fn from_sorted(records: Vec<Content>) -> (Self, Keyspaces) {
        let buckets = Buckets::from_sorted(&records);
        let records = Keyspaces::from_records(records);
        let checkpoint = Checkpoint { buckets, records: records.clone(), sequence: 0 };
        (Self { checkpoint: Arc::new(checkpoint.into()), root: Arc::default(), followed_len: records.len() }, records)
    }

    /// Call this whenever a record changes.
    pub(super) fn forget_root(&mut self) {
        match Arc::get_mut(&mut self.root) {
            Some(root) => drop(root.take()),
            None => self.root = Arc::default(),
        }
    }

    /// Catches up if the state has grown much. Otherwise the buckets would grow on the blocking threads that ask for roots,
    /// and the allocator would keep the outgrown memory for each of those threads.
    pub(super) fn follow_growth(&mut self, records: &Keyspaces, sequence: u64) {
        self.followed_len = self.followed_len.min(records.len());
        if records.len() >= self.followed_len + GROWTH_STEP
            && let Ok(mut shared) = self.checkpoint.try_lock()
            && shared.sequence <= sequence
        {
            shared.move_to(records, sequence);
            self.followed_len = records.len();
        }
    }

    pub(super) fn state_root(&self, records: &Keyspaces, sequence: u64) -> Hash {
        *self.root.get_or_init(|| self.buckets(records, sequence).0.hash())
    }

    pub(super) fn buckets(&self, records: &Keyspaces, sequence: u64) -> Buckets {
        let mut shared = self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.sequence <= sequence {
            shared.move_to(records, sequence);
            return shared.buckets.clone();
        }

        // An older version works on a copy, so that it neither delays the newest one nor undoes its work.
        let mut own = shared.clone();
        drop(shared);
        own.move_to(records, sequence);
        own.buckets
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{ChainHead, Propagated};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// Each step changes one of the earlier versions, so there are forks too.
        #[test]
        fn root_of_any_version_equals_that_of_its_loaded_records(
            steps in prop::collection::vec((0..4_usize, 0..40_u8, prop::option::of(0..3_u8), any::<bool>()), 1..60),
        ) {
            let mut versions = vec![Propagated::empty()];
            for (back, number, value, asks_for_root) in steps {
                let mut state = versions[versions.len().saturating_sub(back + 1)].clone();
                let key = Key::from_bytes([number % 3, number]);
                state.change(&key, value.map(|value| Content::new(key.clone(), &[value])));
                if asks_for_root {
                    state.state_root();
                }
                versions.push(state);
            }

            for state in versions.iter().step_by(3).rev().chain(versions.iter().step_by(5)) {
                let records = state.records().map(|(key, content)| (key.clone(), content.to_bytes()));
                let loaded = Propagated::from_records(ChainHead::default(), records);
                prop_assert_eq!(state.state_root(), loaded.state_root());
                prop_assert_eq!(state_root_of_buckets(&state.buckets().hashes()), Some(loaded.state_root()));
            }
        }
    }
}
