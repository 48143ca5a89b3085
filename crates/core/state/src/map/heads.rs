//! Lets a node of the map find a key without reading most of its keys, each of which would be a cache miss.
//!
//! The node keeps the prefix that all its keys share, and the next four bytes of each key, its *head*:
//!
//! ```text
//! keys    app/DB_HOST   app/DB_PASSWORD   app/TOKEN
//! prefix  app/
//! heads   DB_H          DB_P              TOKE
//! ```
//!
//! Only keys with the same head as the wanted one are compared in full.

use std::cmp::Ordering;

use super::NODE_MAX;
use crate::Key;

/// Enough for a keyspace, an id and most of a number.
const PREFIX_BYTES_MAX: usize = 26;
/// A node has one key too many before it splits. A multiple of four is searched with vector instructions.
const SLOTS: usize = (NODE_MAX + 1).next_multiple_of(4);

#[derive(Clone, Debug)]
pub(super) struct Heads {
    /// Unused slots have the highest value.
    heads: [u32; SLOTS],
    prefix: [u8; PREFIX_BYTES_MAX],
    prefix_len: u8,
    len: u8,
}

impl Heads {
    /// `keys` must be sorted.
    pub(super) fn new<'a>(keys: impl DoubleEndedIterator<Item = &'a Key> + Clone) -> Self {
        let [first, last] =
            [keys.clone().next(), keys.clone().next_back()].map(|key| key.map_or(&[][..], Key::as_bytes));
        let shared = first.iter().zip(last).take(PREFIX_BYTES_MAX).take_while(|(one, other)| one == other).count();

        let mut new =
            Self { heads: [u32::MAX; SLOTS], prefix: [0; PREFIX_BYTES_MAX], prefix_len: shared as u8, len: 0 };
        new.prefix[..shared].copy_from_slice(&first[..shared]);
        for key in keys {
            new.heads[usize::from(new.len)] = read_head(&key.as_bytes()[shared..]);
            new.len += 1;
        }
        new
    }

    #[inline]
    fn prefix(&self) -> &[u8] {
        &self.prefix[..usize::from(self.prefix_len)]
    }

    /// Like `slice::binary_search_by`. `compare` compares the key at an index with `wanted`.
    #[inline]
    pub(super) fn search(&self, wanted: &[u8], compare: impl Fn(usize) -> Ordering) -> Result<usize, usize> {
        let len = usize::from(self.len);
        let Some(rest) = wanted.strip_prefix(self.prefix()) else {
            return Err(if wanted < self.prefix() { 0 } else { len });
        };

        let head = read_head(rest);
        let mut low = self.heads.iter().map(|own| u32::from(*own < head)).sum::<u32>() as usize;
        let mut high = len.min(self.heads.iter().map(|own| u32::from(*own <= head)).sum::<u32>() as usize);
        while low < high {
            let middle = low.midpoint(high);
            match compare(middle) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns false if the key lacks the prefix. The heads must then be built again.
    #[must_use]
    pub(super) fn insert(&mut self, index: usize, key: &Key) -> bool {
        let Some(rest) = key.as_bytes().strip_prefix(self.prefix()) else { return false };
        self.heads.copy_within(index..SLOTS - 1, index + 1);
        self.heads[index] = read_head(rest);
        self.len += 1;
        true
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.heads.copy_within(index + 1.., index);
        self.heads[SLOTS - 1] = u32::MAX;
        self.len -= 1;
    }
}

#[inline]
fn read_head(rest: &[u8]) -> u32 {
    match *rest {
        [a, b, c, d, ..] => u32::from_be_bytes([a, b, c, d]),
        [a, b, c] => u32::from_be_bytes([a, b, c, 0]),
        [a, b] => u32::from_be_bytes([a, b, 0, 0]),
        [a] => u32::from_be_bytes([a, 0, 0, 0]),
        [] => 0,
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*, sample::select};

    use super::*;

    fn any_tail() -> impl Strategy<Value = Vec<u8>> {
        collection::vec(select(&[0, 1, 0xff][..]), 0..7)
    }

    proptest! {
        #[test]
        fn search_agrees_with_binary_search_after_each_change(
            shared in 0..PREFIX_BYTES_MAX + 4,
            steps in collection::vec((any_tail(), prop::bool::weighted(0.9)), 0..60),
        ) {
            let mut keys: Vec<Key> = Vec::new();
            let mut heads = Heads::new(keys.iter());
            for (tail, has_prefix) in steps {
                let key = Key::from_bytes([vec![1; if has_prefix { shared } else { 0 }], tail].concat());
                let found = keys.binary_search(&key);
                prop_assert_eq!(heads.search(key.as_bytes(), |index| keys[index].cmp(&key)), found);

                match found {
                    Ok(index) => {
                        keys.remove(index);
                        heads.remove(index);
                    }
                    Err(index) if keys.len() <= NODE_MAX => {
                        keys.insert(index, key.clone());
                        if !heads.insert(index, &key) || keys.len().is_multiple_of(5) {
                            heads = Heads::new(keys.iter());
                        }
                    }
                    Err(_) => {}
                }
            }
        }
    }
}
