//! A map with one tree for each keyspace.
//!
//! Most reads of a command ask for a setting, or find that a secret has no rollout, reminder or the like. In a tree of
//! their own, they touch a few cache lines, instead of a path through all records.

use std::{
    iter,
    sync::{Arc, LazyLock},
};

use super::{Difference, Records, diff};
use crate::{Content, Key};

/// Keys and contents, sorted by key. A clone shares all trees with the original.
#[derive(Clone, Default)]
pub(crate) struct Keyspaces {
    /// The keyspaces that have a tree.
    present: KeyspaceSet,
    /// In order of keyspace.
    trees: Arc<Vec<Records>>,
    len: usize,
    bytes: u64,
}

/// A set of the numbers of keyspaces.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyspaceSet([u64; 4]);

impl KeyspaceSet {
    pub(crate) const EMPTY: Self = Self([0; 4]);

    #[inline]
    pub(crate) const fn contains(&self, keyspace: u8) -> bool {
        self.0[keyspace as usize / 64] & 1 << (keyspace % 64) != 0
    }

    pub(crate) const fn insert(&mut self, keyspace: u8) {
        self.0[keyspace as usize / 64] |= 1 << (keyspace % 64);
    }

    /// Lists the keyspaces that are in either set, in order.
    fn union(self, other: Self) -> impl Iterator<Item = u8> {
        (0..4).flat_map(move |word| {
            let without_lowest = |bits: &u64| Some(bits & bits.wrapping_sub(1));
            let rests = iter::successors(Some(self.0[word] | other.0[word]), without_lowest);
            rests.take_while(|bits| *bits != 0).map(move |bits| word as u8 * 64 + bits.trailing_zeros() as u8)
        })
    }

    #[inline]
    fn count_below(&self, keyspace: u8) -> usize {
        let word = usize::from(keyspace / 64);
        let lower_words: u32 = self.0[..word].iter().map(|bits| bits.count_ones()).sum();
        (lower_words + (self.0[word] & ((1 << (keyspace % 64)) - 1)).count_ones()) as usize
    }
}

fn find_keyspace(key: &[u8]) -> u8 {
    key.first().copied().unwrap_or_default()
}

impl Keyspaces {
    /// For duplicate keys, the last record wins.
    pub(crate) fn from_records(mut records: Vec<Content>) -> Self {
        Records::sort(&mut records);
        let mut map = Self::default();
        let mut rest = records.into_iter();
        while let Some(first) = rest.as_slice().first() {
            let keyspace = find_keyspace(first.key().as_bytes());
            let count = rest.as_slice().partition_point(|record| find_keyspace(record.key().as_bytes()) == keyspace);
            map.change(keyspace, |tree| *tree = Records::from_sorted(rest.by_ref().take(count)));
        }
        map
    }

    /// Returns the index of a keyspace's tree, or `Err` with its insertion point.
    #[inline]
    fn find_tree(&self, keyspace: u8) -> Result<usize, usize> {
        let below = self.present.count_below(keyspace);
        if self.present.contains(keyspace) { Ok(below) } else { Err(below) }
    }

    /// The tree in which a key, or the keys with a prefix, would be. The prefix must not be empty.
    #[inline]
    pub(crate) fn tree_for(&self, key: &[u8]) -> &Records {
        static EMPTY: LazyLock<Records> = LazyLock::new(Records::default);
        self.find_tree(find_keyspace(key)).map_or_else(|_| &*EMPTY, |index| &self.trees[index])
    }

    #[inline]
    pub(crate) fn has_records_in(&self, keyspace: u8) -> bool {
        self.present.contains(keyspace) && self.tree_for(&[keyspace]).len() > 0
    }

    fn change<T>(&mut self, keyspace: u8, change: impl FnOnce(&mut Records) -> T) -> T {
        let found = self.find_tree(keyspace);
        let trees = Arc::make_mut(&mut self.trees);
        let index = found.unwrap_or_else(|index| {
            self.present.insert(keyspace);
            trees.insert(index, Records::default());
            index
        });

        let tree = &mut trees[index];
        self.len -= tree.len();
        self.bytes -= tree.bytes();
        let result = change(tree);
        self.len += tree.len();
        self.bytes += tree.bytes();
        result
    }

    #[inline]
    pub(crate) fn get(&self, key: &Key) -> Option<&Content> {
        self.tree_for(key.as_bytes()).get(key)
    }

    /// Adds a record, or replaces the one with the same key.
    pub(crate) fn insert(&mut self, content: Content) {
        self.change(find_keyspace(content.key().as_bytes()), |tree| tree.insert(content));
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Content> {
        let keyspace = find_keyspace(key.as_bytes());
        self.find_tree(keyspace).ok()?;
        self.change(keyspace, |tree| tree.remove(key))
    }

    /// The bytes of all keys and values.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &Content)> {
        self.trees.iter().flat_map(Records::iter)
    }

    /// Lists the keys whose records differ between the maps. It skips the nodes that they share, so the cost follows
    /// the changes. Returns `None` instead of opening more than `nodes_max` nodes.
    pub(crate) fn list_differences(&self, other: &Self, nodes_max: usize) -> Option<Vec<Key>> {
        let mut keys = Vec::new();
        self.visit_differences(other, nodes_max, &mut |difference| keys.push(difference.key().clone()))?;
        Some(keys)
    }

    /// Like [`Keyspaces::list_differences`], but with the records.
    pub(crate) fn visit_differences<'a>(
        &'a self,
        other: &'a Self,
        mut nodes_max: usize,
        visit: &mut dyn FnMut(Difference<'a>),
    ) -> Option<()> {
        for keyspace in self.present.union(other.present) {
            let [own, other] = [self, other].map(|map| &map.tree_for(&[keyspace]).root);
            if !Arc::ptr_eq(own, other) {
                diff::visit_differences(own, other, &mut nodes_max, visit)?;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = Key> {
        let keyspaces = proptest::sample::select(&[0, 1, 0x3f, 0x40, 0x7f, 0x80, 0x81, 0xff][..]);
        (keyspaces, 0_u8..40).prop_map(|(keyspace, number)| Key::from_bytes([keyspace, number]))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn map_behaves_like_std_btree_map(steps in proptest::collection::vec((any_key(), any::<bool>()), 1..600)) {
            let mut map = Keyspaces::default();
            let mut model = BTreeMap::new();
            let mut halfway = (map.clone(), model.clone());

            for (step, (key, is_put)) in steps.iter().enumerate() {
                if *is_put {
                    map.insert(Content::new(key.clone(), &step.to_be_bytes()));
                    model.insert(key.clone(), step.to_be_bytes());
                } else {
                    prop_assert_eq!(map.remove(key).is_some(), model.remove(key).is_some());
                }
                if step == steps.len() / 2 {
                    halfway = (map.clone(), model.clone());
                }
            }

            let changed = steps.iter().map(|(key, _)| key.clone()).filter(|key| model.get(key) != halfway.1.get(key));
            let changed = Vec::from_iter(BTreeSet::from_iter(changed));
            prop_assert_eq!(map.list_differences(&halfway.0, usize::MAX), Some(changed));

            let loaded = Keyspaces::from_records(map.iter().map(|(_, content)| content.clone()).collect());
            for (map, model) in [(&loaded, &model), (&map, &model), (&halfway.0, &halfway.1)] {
                prop_assert_eq!((map.len(), map.bytes()), (model.len(), model.len() as u64 * 10));
                let expected = model.iter().map(|(key, value)| (key, &value[..]));
                prop_assert!(map.iter().map(|(key, content)| (key, content.as_bytes())).eq(expected));
                for (key, _) in &steps {
                    prop_assert_eq!(map.get(key).map(Content::as_bytes), model.get(key).map(|value| &value[..]));
                }
            }
        }
    }
}
