//! An ordered map of records that is cheap to clone. A clone shares all nodes with the original, so readers can keep an
//! old state while a new one is built. The map holds only a pointer to each record, a [`Content`], which knows its own
//! key.
//!
//! The map is a copy-on-write B+ tree. Leaves hold the records, sorted by key, and are all at the same depth. A branch
//! holds its children and the separator keys between them ([`Branch::bounds`]). A write copies the shared nodes on its
//! path, and updates the others in place. A read or the start of a scan visits one node per level. Each branch stores
//! its record count, so counting or skipping records is equally cheap.
//!
//! **Invariants**
//! 1. Keys are sorted within a leaf. All keys under a child are at or above its lower bound, and below the next bound.
//! 2. [`Branch::records`] is the number of records under the branch.
//! 3. Only the root may be empty. Small siblings are merged, so the tree shrinks again after many deletions.
//!
//! Merging pairs of siblings is the only rebalancing. Performance depends on the depth, which stays between 3 and 6.

mod diff;
mod heads;
mod keyspaces;

use std::{
    ops::Bound,
    slice,
    sync::{Arc, LazyLock},
};

pub(crate) use diff::Difference;
use heads::Heads;
pub(crate) use keyspaces::{KeyspaceSet, Keyspaces};

use crate::{Content, Key, reads};

/// Maximum number of records per leaf, and of children per branch. This trades write cost (one node copied per level
/// after a clone) against read cost (one node visited per level).
const NODE_MAX: usize = 24;
/// A node with fewer entries than this is merged with a sibling, if the merged node still has room to grow.
const MERGE_THRESHOLD: usize = NODE_MAX / 4;
/// Maximum number of entries in a merged node, so that it does not split again immediately.
const MERGED_NODE_MAX: usize = NODE_MAX * 3 / 4;

/// Keys and contents, sorted by key.
#[derive(Clone)]
pub(crate) struct Records {
    root: Arc<Node>,
    len: usize,
    bytes: u64,
}

enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

struct Leaf {
    records: Vec<Content>,
    heads: Heads,
}

#[derive(Clone)]
struct Branch {
    /// The separator keys, one fewer than the children. Copies of a branch share them until they change.
    bounds: Arc<Vec<Key>>,
    children: Vec<Arc<Node>>,
    records: usize,
    /// Of the bounds.
    heads: Heads,
}

/// The result of a split: the upper half of the node, and the lowest key in it.
type Split = Option<(Key, Arc<Node>)>;

impl Default for Records {
    fn default() -> Self {
        static EMPTY: LazyLock<Arc<Node>> = LazyLock::new(|| Arc::new(Node::Leaf(Leaf::new(Vec::new()))));
        Self { root: EMPTY.clone(), len: 0, bytes: 0 }
    }
}

impl Records {
    /// Sorts records for [`Records::from_sorted`]. For duplicate keys, the last record wins.
    pub(crate) fn sort(records: &mut Vec<Content>) {
        if !records.is_sorted_by(|one, next| one.key() < next.key()) {
            records.reverse();
            // Sort copies of the keys. Otherwise each comparison would follow two pointers into cold memory.
            records.sort_by_cached_key(|content| content.key().clone());
            records.dedup_by(|one, other| one.key() == other.key());
        }
    }

    /// Builds the tree bottom-up from records sorted by key.
    pub(crate) fn from_sorted(records: impl ExactSizeIterator<Item = Content>) -> Self {
        let len = records.len();
        let mut bytes = 0;
        let mut level = fill_nodes(records, |records| {
            bytes += records.iter().map(weigh).sum::<u64>();
            (records[0].key().clone(), Node::Leaf(Leaf::new(records)))
        });

        while level.len() > 1 {
            level = fill_nodes(level.into_iter(), |nodes| {
                let lowest = nodes[0].0.clone();
                let bounds = nodes[1..].iter().map(|(lowest, _)| lowest.clone()).collect();
                let children = nodes.iter().map(|(_, node)| node.clone()).collect();
                (lowest, Node::Branch(Branch::new(bounds, children)))
            });
        }

        level.pop().map_or_else(Self::default, |(_, root)| Self { root, len, bytes })
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Content> {
        reads::record_read(false, key.as_bytes());

        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(key.as_bytes()).ok().and_then(|index| leaf.records.get(index)),
                Node::Branch(branch) => node = branch.children.get(branch.child_index(key.as_bytes()))?,
            }
        }
    }

    /// Stores a copy of `bytes` under `key`. `None` removes the record.
    #[cfg(test)]
    fn set(&mut self, key: Key, bytes: Option<bytes::Bytes>) {
        match bytes {
            Some(bytes) => self.insert(Content::new(key, &bytes)),
            None => drop(self.remove(&key)),
        }
    }

    /// Adds a record, or replaces the one with the same key.
    pub(crate) fn insert(&mut self, content: Content) {
        self.bytes += weigh(&content);
        let (previous, split) = insert(Arc::make_mut(&mut self.root), content);

        if let Some((bound, upper)) = split {
            self.root = Arc::new(Node::Branch(Branch::new(vec![bound], vec![self.root.clone(), upper])));
        }

        match previous {
            Some(previous) => self.bytes -= weigh(&previous),
            None => self.len += 1,
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Content> {
        // Check first that the record exists. Otherwise the removal of a missing one would copy nodes.
        self.get(key)?;

        let previous = remove(Arc::make_mut(&mut self.root), key)?;
        self.shrink();
        self.len -= 1;
        self.bytes -= weigh(&previous);
        Some(previous)
    }

    /// Replaces a root that has a single child with that child.
    fn shrink(&mut self) {
        while let Node::Branch(branch) = &*self.root {
            let [only] = &branch.children[..] else { return };
            self.root = only.clone();
        }
    }

    /// The bytes of all keys and values.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &Content)> {
        RecordIter::from(&self.root, Bound::Unbounded)
    }

    /// Returns the records whose keys start with `prefix`. With `after`, it starts after that key.
    pub(crate) fn scan<'a>(
        &'a self,
        prefix: &'a [u8],
        after: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a Key, &'a Content)> {
        reads::record_read(true, prefix);
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        RecordIter::from(&self.root, start).take_while(move |(key, _)| key.as_bytes().starts_with(prefix))
    }

    /// Whether the two are clones, and neither was changed since.
    pub(crate) fn is_same_tree(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.root, &other.root)
    }

    /// Like [`Keyspaces::list_differences`].
    pub(crate) fn list_differences(&self, other: &Self, mut nodes_max: usize) -> Option<Vec<Key>> {
        let mut keys = Vec::new();
        let mut add_key = |difference: Difference<'_>| keys.push(difference.key().clone());
        diff::visit_differences(&self.root, &other.root, &mut nodes_max, &mut add_key)?;
        Some(keys)
    }

    /// Counts the records in `first..end` without visiting them.
    pub(crate) fn count_between(&self, first: &Key, end: &Key) -> usize {
        self.root.count_below(end.as_bytes()).saturating_sub(self.root.count_below(first.as_bytes()))
    }

    /// Like `scan`, but skips the first `skip` records. It also returns how many records it could skip.
    pub(crate) fn scan_skipping<'a>(
        &'a self,
        prefix: &'a [u8],
        skip: usize,
    ) -> (usize, impl Iterator<Item = (&'a Key, &'a Content)>) {
        reads::record_read(true, prefix);
        let first = self.root.count_below(prefix);
        let end = prefix_end(prefix).map_or(self.len, |end| self.root.count_below(&end));
        let skipped = skip.min(end - first);
        (skipped, RecordIter::skipping(&self.root, first + skipped).take(end - first - skipped))
    }
}

/// The lowest key above all keys that start with `prefix`; `None` if no key is above them.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

fn weigh(content: &Content) -> u64 {
    (content.key().as_bytes().len() + content.len()) as u64
}

/// Spreads entries evenly over as few nodes as possible. `build` returns one node with its lowest key.
fn fill_nodes<T>(
    mut entries: impl ExactSizeIterator<Item = T>,
    mut build: impl FnMut(Vec<T>) -> (Key, Node),
) -> Vec<(Key, Arc<Node>)> {
    let nodes = (1..=entries.len().div_ceil(NODE_MAX)).rev().map(|nodes_left| {
        let count = entries.len() / nodes_left;
        let (lowest, node) = build(entries.by_ref().take(count).collect());
        (lowest, Arc::new(node))
    });
    nodes.collect()
}

/// The capacity for a leaf with `len` records. It leaves room for at least one insert. `Vec`'s default doubling would
/// waste too much memory.
const fn leaf_capacity(len: usize) -> usize {
    (len + 1).next_multiple_of(4)
}

fn count_records(children: &[Arc<Node>]) -> usize {
    children.iter().map(|child| child.records()).sum()
}

fn insert(node: &mut Node, content: Content) -> (Option<Content>, Split) {
    match node {
        Node::Leaf(leaf) => match leaf.find(content.key().as_bytes()) {
            Ok(index) => (Some(std::mem::replace(&mut leaf.records[index], content)), None),
            Err(index) => {
                leaf.insert(index, content);
                (None, leaf.split())
            }
        },
        Node::Branch(branch) => {
            let index = branch.child_index(content.key().as_bytes());
            let (previous, split) = insert(Arc::make_mut(&mut branch.children[index]), content);
            if let Some((bound, upper)) = split {
                branch.change_bounds(|bounds| bounds.insert(index, bound));
                branch.children.insert(index + 1, upper);
            }
            branch.records += usize::from(previous.is_none());
            (previous, branch.split())
        }
    }
}

/// Removes a key that exists. The node may be too small or empty afterwards, and its parent must call
/// [`Branch::rebalance_child`].
fn remove(node: &mut Node, key: &Key) -> Option<Content> {
    match node {
        Node::Leaf(leaf) => {
            let index = leaf.find(key.as_bytes()).ok()?;
            leaf.heads.remove(index);
            Some(leaf.records.remove(index))
        }
        Node::Branch(branch) => {
            let index = branch.child_index(key.as_bytes());
            let previous = remove(Arc::make_mut(&mut branch.children[index]), key);
            branch.records -= usize::from(previous.is_some());
            branch.rebalance_child(index);
            previous
        }
    }
}

impl Leaf {
    fn new(records: Vec<Content>) -> Self {
        Self { heads: Heads::new(records.iter().map(Content::key)), records }
    }

    fn rebuild_heads(&mut self) {
        self.heads = Heads::new(self.records.iter().map(Content::key));
    }

    /// Returns the index of a key, or `Err` with its insertion point.
    #[inline]
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.heads.search(key, |index| self.records[index].key().as_bytes().cmp(key))
    }

    fn insert(&mut self, index: usize, content: Content) {
        let has_prefix = self.heads.insert(index, content.key());
        self.records.reserve_exact(leaf_capacity(self.records.len()) - self.records.len());
        self.records.insert(index, content);
        if !has_prefix {
            self.rebuild_heads();
        }
    }

    fn split(&mut self) -> Split {
        if self.records.len() <= NODE_MAX {
            return None;
        }

        let upper = self.records.split_off(self.records.len() / 2);
        self.records.shrink_to_fit();
        self.rebuild_heads();
        let bound = upper.first()?.key().clone();
        Some((bound, Arc::new(Node::Leaf(Self::new(upper)))))
    }
}

impl Branch {
    fn new(bounds: Vec<Key>, children: Vec<Arc<Node>>) -> Self {
        Self { heads: Heads::new(bounds.iter()), bounds: Arc::new(bounds), records: count_records(&children), children }
    }

    /// The child that a key belongs to.
    #[inline]
    fn child_index(&self, key: &[u8]) -> usize {
        self.heads
            .search(key, |index| self.bounds[index].as_bytes().cmp(key))
            .map_or_else(|index| index, |index| index + 1)
    }

    fn change_bounds<T>(&mut self, change: impl FnOnce(&mut Vec<Key>) -> T) -> T {
        let result = change(Arc::make_mut(&mut self.bounds));
        self.heads = Heads::new(self.bounds.iter());
        result
    }

    fn split(&mut self) -> Split {
        if self.children.len() <= NODE_MAX {
            return None;
        }

        // The key between the two halves moves up to the parent.
        let half = self.children.len() / 2;
        let (bounds, middle) = self.change_bounds(|bounds| (bounds.split_off(half), bounds.pop()));
        let upper = Self::new(bounds, self.children.split_off(half));
        self.records -= upper.records;
        Some((middle?, Arc::new(Node::Branch(upper))))
    }

    /// Removes the child at `index` if it is empty, or merges it with a sibling if it is small.
    fn rebalance_child(&mut self, index: usize) {
        let len = self.children[index].len();
        if len == 0 {
            self.children.remove(index);
            if !self.bounds.is_empty() {
                self.change_bounds(|bounds| bounds.remove(index.saturating_sub(1)));
            }
        } else if len < MERGE_THRESHOLD && self.children.len() > 1 {
            let left = index.saturating_sub(1);
            if self.children[left].len() + self.children[left + 1].len() <= MERGED_NODE_MAX {
                let bound = self.change_bounds(|bounds| bounds.remove(left));
                let right = self.children.remove(left + 1);
                Arc::make_mut(&mut self.children[left]).merge(bound, Arc::unwrap_or_clone(right));
            }
        }
    }
}

impl Node {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.records.len(),
            Self::Branch(branch) => branch.children.len(),
        }
    }

    /// The number of records under this node.
    fn records(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.records.len(),
            Self::Branch(branch) => branch.records,
        }
    }

    /// Counts the records whose keys are below `start`.
    fn count_below(&self, start: &[u8]) -> usize {
        let mut below = 0;
        let mut node = self;
        loop {
            match node {
                Self::Leaf(leaf) => return below + leaf.find(start).unwrap_or_else(|index| index),
                Self::Branch(branch) => {
                    let index = branch.child_index(start);
                    below += count_records(&branch.children[..index]);
                    let Some(child) = branch.children.get(index) else { return below };
                    node = child;
                }
            }
        }
    }

    /// Appends the right sibling. `bound` is the key that separated the two.
    fn merge(&mut self, bound: Key, right: Self) {
        match (self, right) {
            (Self::Leaf(leaf), Self::Leaf(mut more)) => {
                leaf.records.append(&mut more.records);
                leaf.rebuild_heads();
            }
            (Self::Branch(branch), Self::Branch(mut more)) => {
                branch.change_bounds(|bounds| {
                    bounds.extend([bound].into_iter().chain(Arc::unwrap_or_clone(more.bounds)))
                });
                branch.children.append(&mut more.children);
                branch.records += more.records;
            }
            // Unreachable: siblings have the same depth.
            (Self::Leaf(_), Self::Branch(_)) | (Self::Branch(_), Self::Leaf(_)) => {}
        }
    }
}

impl Clone for Leaf {
    /// Leaves are mostly cloned for an insert, so reserve room for it to avoid a second copy.
    fn clone(&self) -> Self {
        let mut records = Vec::with_capacity(leaf_capacity(self.records.len()));
        Content::prefetch(&self.records);
        records.extend_from_slice(&self.records);
        Self { records, heads: self.heads.clone() }
    }
}

impl Clone for Node {
    fn clone(&self) -> Self {
        match self {
            Self::Leaf(leaf) => Self::Leaf(leaf.clone()),
            Self::Branch(branch) => {
                // Load the children's counts first, so that the cache misses overlap.
                std::hint::black_box(branch.children.iter().fold(0, |sum, child| sum ^ Arc::strong_count(child)));
                Self::Branch(branch.clone())
            }
        }
    }
}

/// Iterates over records in key order.
struct RecordIter<'a> {
    /// The unvisited children of each branch on the path to the current leaf.
    above: Vec<slice::Iter<'a, Arc<Node>>>,
    leaf: slice::Iter<'a, Content>,
}

impl<'a> RecordIter<'a> {
    fn from(root: &'a Node, start: Bound<&[u8]>) -> Self {
        let mut above = Vec::new();
        let mut node = root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let first = match start {
                        Bound::Included(start) => leaf.find(start).unwrap_or_else(|index| index),
                        Bound::Excluded(start) => leaf.find(start).map_or_else(|index| index, |index| index + 1),
                        Bound::Unbounded => 0,
                    };
                    return Self { above, leaf: leaf.records[first..].iter() };
                }
                Node::Branch(branch) => {
                    let index = match start {
                        Bound::Included(start) | Bound::Excluded(start) => branch.child_index(start),
                        Bound::Unbounded => 0,
                    };
                    let mut children = branch.children[index..].iter();
                    let Some(child) = children.next() else { return Self { above, leaf: [].iter() } };
                    above.push(children);
                    node = child;
                }
            }
        }
    }

    /// Starts after the first `skip` records.
    fn skipping(root: &'a Node, mut skip: usize) -> Self {
        let mut above = Vec::new();
        let mut node = root;
        loop {
            match node {
                Node::Leaf(Leaf { records, .. }) => {
                    return Self { above, leaf: records.get(skip..).unwrap_or_default().iter() };
                }
                Node::Branch(branch) => {
                    let mut children = branch.children.iter();
                    let child = loop {
                        let Some(child) = children.next() else { return Self { above, leaf: [].iter() } };
                        if skip < child.records() {
                            break child;
                        }
                        skip -= child.records();
                    };
                    above.push(children);
                    node = child;
                }
            }
        }
    }

    fn next_leaf(&mut self) -> bool {
        while let Some(children) = self.above.last_mut() {
            match children.next().map(|node| &**node) {
                Some(Node::Leaf(Leaf { records, .. })) => {
                    Content::prefetch(records);
                    self.leaf = records.iter();
                    return true;
                }
                Some(Node::Branch(branch)) => self.above.push(branch.children.iter()),
                None => drop(self.above.pop()),
            }
        }
        false
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = (&'a Key, &'a Content);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(content) = self.leaf.next() {
                reads::count_record();
                return Some((content.key(), content));
            }
            if !self.next_leaf() {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Key {
        Key::from_bytes(number.to_be_bytes())
    }

    fn number_of(key: &[u8]) -> u16 {
        u16::from_be_bytes([key[0], key[1]])
    }

    fn inline_bytes(content: Option<&Content>) -> Option<&[u8]> {
        content.map(Content::as_bytes)
    }

    fn bytes<'a>(records: impl Iterator<Item = (&'a Key, &'a Content)>) -> impl Iterator<Item = (&'a Key, &'a [u8])> {
        records.map(|(key, content)| (key, content.as_bytes()))
    }

    /// Checks the invariants in the module docs, and that all leaves have the same depth. Returns that depth.
    fn check_invariants(node: &Node, low: Option<&Key>, high: Option<&Key>, root: bool) -> usize {
        assert!(root || node.len() > 0);
        assert!(node.len() <= NODE_MAX);

        match node {
            Node::Leaf(Leaf { records, .. }) => {
                assert!(records.is_sorted_by(|one, next| one.key() < next.key()));
                assert!(
                    records
                        .iter()
                        .map(Content::key)
                        .all(|key| low.is_none_or(|low| key >= low) && high.is_none_or(|high| key < high))
                );
                1
            }
            Node::Branch(branch) => {
                assert_eq!(branch.bounds.len() + 1, branch.children.len());
                assert_eq!(branch.records, count_records(&branch.children));

                let bound = |index: usize| branch.bounds.get(index);
                let depths = branch.children.iter().enumerate().map(|(index, child)| {
                    let low = if index == 0 { low } else { bound(index - 1) };
                    check_invariants(child, low, bound(index).or(high), false)
                });
                let depths: Vec<_> = depths.collect();
                assert!(depths.iter().all(|depth| *depth == depths[0]));
                depths[0] + 1
            }
        }
    }

    fn filled(count: u16, spread: u16) -> Records {
        let mut records = Records::default();
        for number in 0..count {
            // Multiplying by an odd `spread` shuffles the keys without creating duplicates.
            records.set(key(number.wrapping_mul(spread)), Some(Bytes::copy_from_slice(&number.to_be_bytes())));
        }
        records
    }

    #[test]
    fn tree_stays_shallow_after_inserts_and_deletes() {
        for spread in [1, 40_503] {
            let mut records = filled(20_000, spread);
            assert_eq!((records.len(), records.bytes()), (20_000, 80_000));
            assert!(check_invariants(&records.root, None, None, true) <= 4);

            for number in 0..19_990_u16 {
                records.set(key(number.wrapping_mul(spread)), None);
            }
            assert!(check_invariants(&records.root, None, None, true) <= 2, "joins make it shallow again");
            assert_eq!((records.len(), records.bytes()), (10, 40));
        }
    }

    #[test]
    fn clone_is_unaffected_by_later_writes() {
        let mut records = filled(1000, 1);
        let old = records.clone();

        for number in 0..1000 {
            records.set(key(number), (number % 2 == 0).then(|| Bytes::from_static(b"new")));
        }

        assert_eq!((old.len(), records.len()), (1000, 500));
        assert!((0..1000_u16).all(|number| inline_bytes(old.get(&key(number))).unwrap()[..] == number.to_be_bytes()));
    }

    #[test]
    fn removing_missing_key_copies_no_nodes() {
        let mut records = filled(1000, 1);
        let old = records.clone();

        records.set(key(5000), None);

        assert!(Arc::ptr_eq(&records.root, &old.root));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn map_behaves_like_std_btree_map(
            steps in proptest::collection::vec((0_u16..600, any::<bool>()), 0..3000),
            prefix in proptest::collection::vec(any::<u8>(), 0..2),
            after in 0_u16..700,
        ) {
            let mut records = Records::default();
            let mut model = BTreeMap::new();
            let mut snapshots = Vec::new();

            for (step, (number, is_put)) in steps.iter().enumerate() {
                let value = is_put.then(|| Bytes::copy_from_slice(&step.to_be_bytes()));
                records.set(key(*number), value.clone());
                match value {
                    Some(value) => drop(model.insert(key(*number), value)),
                    None => drop(model.remove(&key(*number))),
                }
                // Clone now and then, so that both shared and unshared nodes are written to.
                if step % 97 == 0 {
                    snapshots.push((records.clone(), model.clone()));
                }
            }

            let sorted: Vec<_> = records.iter().map(|(_, content)| content.clone()).collect();
            snapshots.push((Records::from_sorted(sorted.into_iter()), model.clone()));
            snapshots.push((records, model));

            for (records, model) in &snapshots {
                check_invariants(&records.root, None, None, true);
                prop_assert_eq!(records.len(), model.len());
                let all = model.iter().map(|(key, value)| (key, &value[..]));
                prop_assert!(bytes(records.iter()).eq(all.clone()));

                let after = key(after);
                let after = after.as_bytes();
                let scanned = all.filter(|(key, _)| key.as_bytes().starts_with(&prefix));
                prop_assert!(bytes(records.scan(&prefix, None)).eq(scanned.clone()));
                for skip in [0, 1, NODE_MAX, usize::from(number_of(after))] {
                    let (skipped, rest) = records.scan_skipping(&prefix, skip);
                    prop_assert_eq!(skipped, skip.min(scanned.clone().count()));
                    prop_assert!(bytes(rest).eq(scanned.clone().skip(skip)));
                }
                let expected = scanned.filter(|(key, _)| key.as_bytes() > after);
                prop_assert!(bytes(records.scan(&prefix, Some(after))).eq(expected));

                for number in 0..700_u16 {
                    let expected = model.get(&key(number)).map(|value| &value[..]);
                    prop_assert_eq!(inline_bytes(records.get(&key(number))), expected);
                }
            }
        }
    }
}
