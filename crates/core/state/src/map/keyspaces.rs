//! A map with one tree for each keyspace.
//!
//! Most reads of a command ask for a setting, or find that a secret has no rollout, reminder or the like. In a tree of
//! their own, they touch a few cache lines, instead of a path through all records.

use std::sync::{Arc, LazyLock};

use super::{Records, diff};
use crate::{Content, Key};

/// Keys and contents, sorted by key. A clone shares all trees with the original.
#[derive(Clone, Default)]
pub(crate) struct Keyspaces {
    /// The bit of a keyspace is set if it has a tree.
    present: [u128; 2],
    /// In order of keyspace.
    trees: Arc<Vec<Records>>,
    len: usize,
    bytes: u64,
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
        let half = self.present[usize::from(keyspace >> 7)];
        let bit = 1 << (keyspace & 0x7f);
        let below = (half & (bit - 1)).count_ones() + if keyspace < 0x80 { 0 } else { self.present[0].count_ones() };
        if half & bit == 0 { Err(below as usize) } else { Ok(below as usize) }
    }

    /// The tree in which a key, or the keys with a prefix, would be. The prefix must not be empty.
    #[inline]
    pub(crate) fn tree_for(&self, key: &[u8]) -> &Records {
        static EMPTY: LazyLock<Records> = LazyLock::new(Records::default);
        self.find_tree(find_keyspace(key)).map_or_else(|_| &*EMPTY, |index| &self.trees[index])
    }

    fn change<T>(&mut self, keyspace: u8, change: impl FnOnce(&mut Records) -> T) -> T {
        let found = self.find_tree(keyspace);
        let trees = Arc::make_mut(&mut self.trees);
        let index = found.unwrap_or_else(|index| {
            self.present[usize::from(keyspace >> 7)] |= 1 << (keyspace & 0x7f);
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
    pub(crate) fn list_differences(&self, other: &Self, mut nodes_max: usize) -> Option<Vec<Key>> {
        let mut keys = Vec::new();
        for keyspace in 0..=u8::MAX {
            let [own, other] = [self, other].map(|map| &map.tree_for(&[keyspace]).root);
            if !Arc::ptr_eq(own, other) {
                keys.append(&mut diff::list_differences(own, other, &mut nodes_max)?);
            }
        }
        Some(keys)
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
                    map.insert(Content::copied(key.clone(), &step.to_be_bytes()));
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
