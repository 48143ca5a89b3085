//! A Merkle tree over the propagated records. Its root is the state root.
//!
//! The first 12 bits of a key's SHA-256 choose one of 4,096 buckets. The hash of a bucket covers the hashes of its records, by
//! rising key. Three levels of nodes, with 16 children each, lead from the buckets to the state root. A change therefore affects one
//! bucket and the three nodes above it.
//!
//! The number of buckets is a compromise. This is the time to hash one change of 150 bytes, as the best of 20 runs on two shared
//! cores of a development machine:
//!
//! | buckets | 3,000 records | 30,000 records | 300,000 records |
//! |---|---|---|---|
//! | 256 | 1.2 us | 3.2 us | 23 us |
//! | 4,096 | 1.4 us | 1.5 us | 2.7 us |
//! | 65,536 | 1.7 us | 1.7 us | 1.8 us |
//!
//! The hashes of all buckets are sent before a snapshot. They take 128 KiB, but would take 2 MiB with 65,536 buckets.
//!
//! A record is hashed when it changes. Buckets and nodes are hashed only when somebody needs the state root, because only the state root
//! after the last of several change sets is signed or compared. [`Buckets::update_hashes`] updates the hashes in place. Before that, the
//! first reader of a stale tree computes them on a copy, which later readers share.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use types::Hash;

use crate::{Content, Key, digest::Digest};

/// The number of buckets. The state root depends on it, so it can never change.
pub const BUCKETS: u16 = 4096;
const FAN: usize = 16;

/// The bucket of a key.
pub fn bucket_of(key: &Key) -> u16 {
    let [high, low, ..]: [u8; 32] = Sha256::digest(key.as_bytes()).into();
    u16::from_be_bytes([high, low]) >> 4
}

/// The hash of a bucket with these records, which must be sorted by key.
pub fn bucket_hash<'a>(records: impl IntoIterator<Item = (&'a Key, &'a Bytes)>) -> Hash {
    hash_of_leaves(records.into_iter().map(|(key, value)| leaf(key, value)).collect::<Vec<_>>().iter())
}

/// Computes the state root from the hashes of all buckets, in order. Returns `None` unless there are [`BUCKETS`] of them.
pub fn state_root_of_buckets(hashes: &[Hash]) -> Option<Hash> {
    if hashes.len() != usize::from(BUCKETS) {
        return None;
    }
    let up = |hashes: &[Hash]| hashes.chunks(FAN).map(node_hash).collect::<Vec<_>>();
    up(&up(&up(hashes))).first().copied()
}

/// The hash of a record. The hash of its bucket covers it.
pub fn leaf(key: &Key, value: &[u8]) -> Hash {
    Digest::new("cinnabar record v1").add_part(key.as_bytes()).add_part(value).end()
}

fn hash_of_leaves<'a>(leaves: impl ExactSizeIterator<Item = &'a Hash>) -> Hash {
    Digest::new("cinnabar bucket v1").add_part(&(leaves.len() as u32).to_be_bytes()).hashes(leaves).end()
}

fn node_hash(children: &[Hash]) -> Hash {
    Digest::new("cinnabar bucket node v1").hashes(children.iter()).end()
}

/// A bucket: keys and the hashes of their records, by rising key.
type Bucket = Vec<(Key, Hash)>;

/// A node of the tree: children and their hashes.
#[derive(Clone)]
struct Node<T> {
    children: [Arc<T>; FAN],
    hashes: [Hash; FAN],
}

impl<T> Node<T> {
    fn repeat(hash: Hash, child: T) -> Self {
        let child = Arc::new(child);
        Self { children: std::array::from_fn(|_| child.clone()), hashes: [hash; FAN] }
    }

    fn hash(&self) -> Hash {
        node_hash(&self.hashes)
    }
}

type Tree = Node<Node<Node<Bucket>>>;

/// The tree. A clone shares all of it.
#[derive(Clone)]
pub(super) struct Buckets {
    top: Arc<Tree>,
    /// The state root, which is out of date while anything is stale.
    state_root: Hash,
    /// The buckets that have changed since they were hashed. The nodes above them are out of date too.
    stale: BTreeSet<u16>,
    /// A copy of this tree with all hashes up to date, if somebody needed them while buckets were stale.
    hashed: OnceLock<Arc<Self>>,
}

impl Default for Buckets {
    fn default() -> Self {
        let low = Node::repeat(hash_of_leaves([].iter()), Bucket::new());
        let middle = Node::repeat(low.hash(), low);
        let top = Node::repeat(middle.hash(), middle);
        let state_root = top.hash();
        Self { top: Arc::new(top), state_root, stale: BTreeSet::new(), hashed: OnceLock::new() }
    }
}

/// The places that lead to a bucket, one for each of the three levels of nodes.
fn path(bucket: u16) -> (usize, usize, usize) {
    let bucket = usize::from(bucket);
    (bucket >> 8, bucket >> 4 & 0xf, bucket & 0xf)
}

impl Buckets {
    pub(super) fn state_root(&self) -> Hash {
        self.hashed().state_root
    }

    pub(super) fn hashes(&self) -> Vec<Hash> {
        let middles = self.hashed().top.children.iter();
        middles.flat_map(|middle| middle.children.iter().flat_map(|low| low.hashes)).collect()
    }

    /// The keys of a range of buckets, in order.
    pub(super) fn keys(&self, range: std::ops::Range<u16>) -> impl Iterator<Item = &Key> {
        (range.start..range.end.min(BUCKETS)).flat_map(|bucket| {
            let (top, middle, low) = path(bucket);
            self.top.children[top].children[middle].children[low].iter().map(|(key, _)| key)
        })
    }

    /// Returns this tree if nothing is stale, and otherwise a copy with all hashes up to date.
    fn hashed(&self) -> &Self {
        if self.stale.is_empty() {
            return self;
        }
        self.hashed.get_or_init(|| {
            let mut copy = Self { hashed: OnceLock::new(), ..self.clone() };
            copy.update_hashes();
            Arc::new(copy)
        })
    }

    /// Applies changes to their buckets, which are stale afterwards. `None` removes a record.
    pub(super) fn change(&mut self, changes: &[(Key, Option<Content>)]) {
        if changes.is_empty() {
            return;
        }
        if let Some(hashed) = self.hashed.take() {
            *self = Arc::unwrap_or_clone(hashed);
        }
        let tree = Arc::make_mut(&mut self.top);
        for (key, content) in changes {
            let bucket = bucket_of(key);
            let (top, middle, low) = path(bucket);
            let entries = Arc::make_mut(&mut Arc::make_mut(&mut Arc::make_mut(&mut tree.children[top]).children[middle]).children[low]);
            update_bucket(entries, key, content.as_ref());
            self.stale.insert(bucket);
        }
    }

    /// Hashes each stale bucket and each node above one, once.
    pub(super) fn update_hashes(&mut self) {
        if let Some(hashed) = self.hashed.take() {
            *self = Arc::unwrap_or_clone(hashed);
        }
        if self.stale.is_empty() {
            return;
        }
        // `change` has copied the nodes on these paths already. So `make_mut` copies nothing here, unless the tree was cloned since.
        let tree = Arc::make_mut(&mut self.top);
        let mut middles = BTreeSet::new();
        for bucket in std::mem::take(&mut self.stale) {
            let (top, middle, low) = path(bucket);
            let node = Arc::make_mut(&mut Arc::make_mut(&mut tree.children[top]).children[middle]);
            let bucket: &Bucket = &node.children[low];
            node.hashes[low] = hash_of_leaves(bucket.iter().map(|(_, leaf)| leaf));
            middles.insert((top, middle));
        }
        let mut tops = BTreeSet::new();
        for (top, middle) in middles {
            let node = Arc::make_mut(&mut tree.children[top]);
            node.hashes[middle] = node.children[middle].hash();
            tops.insert(top);
        }
        for top in tops {
            tree.hashes[top] = tree.children[top].hash();
        }
        self.state_root = tree.hash();
    }
}

fn update_bucket(entries: &mut Bucket, key: &Key, content: Option<&Content>) {
    let found = entries.binary_search_by(|(own, _)| own.cmp(key));
    match (content, found) {
        (Some(content), Ok(at)) => entries[at].1 = content.leaf(key),
        (Some(content), Err(at)) => entries.insert(at, (key.clone(), content.leaf(key))),
        (None, Ok(at)) => drop(entries.remove(at)),
        (None, Err(_)) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(numbers: std::ops::Range<u16>, value: &'static [u8]) -> Vec<(Key, Option<Content>)> {
        numbers.map(|number| (Key::from_bytes(number.to_be_bytes()), Some(Content::Inline(Bytes::from_static(value))))).collect()
    }

    #[test]
    fn buckets_asked_while_stale_have_the_state_root_that_settling_gives() {
        let (mut eager, mut late, mut asked) = (Buckets::default(), Buckets::default(), Buckets::default());
        for round in 0..20 {
            let changes = changes(round * 7..round * 11 + 3, if round % 2 == 0 { b"even" } else { b"odd" });
            eager.change(&changes);
            eager.update_hashes();
            late.change(&changes);
            asked.change(&changes);
            let before = asked.clone();
            assert_eq!(asked.state_root(), eager.state_root());
            assert_eq!(state_root_of_buckets(&before.hashes()), Some(eager.state_root()));
        }
        assert_eq!((late.stale.is_empty(), late.state_root()), (false, eager.state_root()));
        late.update_hashes();
        assert_eq!((late.stale.is_empty(), late.state_root(), late.hashes()), (true, eager.state_root(), asked.hashes()));
        let gone: Vec<_> = changes(0..300, b"").into_iter().map(|(key, _)| (key, None)).collect();
        late.change(&gone);
        assert_eq!(late.state_root(), Buckets::default().state_root());
    }
}
