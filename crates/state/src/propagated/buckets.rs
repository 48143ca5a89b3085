//! A Merkle tree over the propagated records. Its root is the state root.
//!
//! The first 12 bits of a key's SHA-256 choose one of 4,096 buckets. The hash of a bucket covers the hashes of its
//! records, by rising key. Three levels of nodes, with 16 children each, lead from the buckets to the state root. A
//! change therefore affects one bucket and the three nodes above it.
//!
//! The number of buckets is a compromise. To hash a bucket again takes 32 bytes for each of its records: 2 KiB in a
//! state of 100,000 secrets, and 23 KiB with a million. But the hashes of all buckets are sent before a snapshot. They
//! take 128 KiB, and would take 2 MiB with 65,536 buckets.
//!
//! A bucket is a small map that points to the same records as the large one, so a change copies only a path through it.
//!
//! **Concurrency**: Most records are hashed when they change. Buckets and nodes are hashed only when somebody needs the
//! state root, because only the root after the last of several change sets is signed or compared. Each keeps its hash,
//! and all clones share that.

use std::{
    array, mem,
    ops::Range,
    sync::{Arc, OnceLock},
};

use types::Hash;

use crate::{Content, Key, digest::hash_list, map::Records, parallel};

/// The number of buckets. The state root depends on it, so it can never change.
pub const BUCKETS: u16 = 4096;
const FAN: usize = 16;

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
    let up =
        |hashes: &[Hash]| hashes.chunks(FAN).map(|children| node_hash(children.iter().copied())).collect::<Vec<_>>();
    up(&up(&up(hashes))).first().copied()
}

fn hash_of_leaves(count: usize, leaves: impl IntoIterator<Item = Hash>) -> Hash {
    hash_list("cinnabar bucket v1", &[&(count as u32).to_be_bytes()], leaves)
}

fn node_hash(children: impl Iterator<Item = Hash>) -> Hash {
    hash_list("cinnabar bucket node v1", &[], children)
}

/// A bucket or a node.
trait Part: Clone {
    fn compute_hash(&self) -> Hash;
}

impl Part for Records {
    fn compute_hash(&self) -> Hash {
        hash_of_leaves(self.len(), self.iter().map(|(_, content)| content.leaf()))
    }
}

type Node<T> = [Hashed<T>; FAN];

impl<T: Part> Part for Node<T> {
    fn compute_hash(&self) -> Hash {
        node_hash(self.iter().map(Hashed::hash))
    }
}

/// A part of the tree, with its hash once somebody has asked for it. A clone shares both.
#[derive(Clone)]
struct Hashed<T>(Arc<(T, OnceLock<Hash>)>);

impl<T: Part> Hashed<T> {
    fn new(part: T) -> Self {
        Self(Arc::new((part, OnceLock::new())))
    }

    fn part(&self) -> &T {
        &self.0.0
    }

    /// Returns the part for a change, and forgets its hash. A part that is shared is copied first.
    fn part_mut(&mut self) -> &mut T {
        let (part, hash) = Arc::make_mut(&mut self.0);
        hash.take();
        part
    }

    fn hash(&self) -> Hash {
        *self.0.1.get_or_init(|| self.part().compute_hash())
    }

    /// A node that has this as each of its children.
    fn repeated(self) -> Hashed<Node<T>> {
        Hashed::new(array::from_fn(|_| self.clone()))
    }
}

/// The tree. A clone shares all of it.
#[derive(Clone)]
pub(super) struct Buckets(Hashed<Node<Node<Node<Records>>>>);

impl Default for Buckets {
    fn default() -> Self {
        Self(Hashed::new(Records::default()).repeated().repeated().repeated())
    }
}

/// The places that lead to a bucket, one for each of the three levels of nodes.
fn path(bucket: u16) -> (usize, usize, usize) {
    let bucket = usize::from(bucket);
    (bucket >> 8, bucket >> 4 & 0xf, bucket & 0xf)
}

impl Buckets {
    /// Builds the tree over records that are sorted by key, and hashes it.
    pub(super) fn from_sorted(records: &[Content]) -> Self {
        let mut members = vec![Vec::new(); usize::from(BUCKETS)];
        // Note only the places of the members. That takes a quarter of the memory, which the allocator keeps after a
        // start.
        (0_u32..).zip(records).for_each(|(place, content)| members[usize::from(content.bucket())].push(place));
        let mut buckets = Self::default();
        let tops = buckets.0.part_mut().iter_mut().zip(members.chunks_mut(FAN * FAN));
        parallel::for_each(records.len(), tops, |(top, members)| {
            for (at, members) in
                members.iter_mut().map(mem::take).enumerate().filter(|(_, members)| !members.is_empty())
            {
                let members = members.iter().map(|place| &records[*place as usize]);
                Content::prefetch(members.clone());
                let bucket = Hashed::new(Records::from_sorted(members.cloned()));
                // Hash it now, while its records are in the cache.
                bucket.hash();
                top.part_mut()[at / FAN].part_mut()[at % FAN] = bucket;
            }
        });
        buckets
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

    /// Returns the records of a bucket for a change.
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
    fn buckets_have_the_same_state_root_whenever_they_were_hashed() {
        let mut asked = Buckets::default();
        let mut late = Buckets::default();
        let mut before = Vec::new();
        for round in 0..20 {
            for content in (round * 7..round * 11 + 3).map(|number| record(number, &[round as u8])) {
                asked.bucket_mut(content.bucket()).insert(content.clone());
                late.bucket_mut(content.bucket()).insert(content);
            }
            before.push((late.clone(), asked.state_root()));
        }
        for (late, state_root) in before.iter().rev() {
            assert_eq!((late.state_root(), state_root_of_buckets(&late.hashes())), (*state_root, Some(*state_root)));
        }
        for content in (0..300).map(|number| record(number, b"")) {
            late.bucket_mut(content.bucket()).remove(content.key());
        }
        assert_eq!(late.state_root(), Buckets::default().state_root());
    }
}
