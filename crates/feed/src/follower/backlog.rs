//! The keys whose records have changed, but are not queued for the table yet.
//!
//! The longer the backlog, the less each change costs: a key that changes again is written only once, and keys are
//! taken in order, so that more of them share a page of sled.

use std::{collections::BTreeSet, ops::Bound};

use state::Key;

#[derive(Default)]
pub(super) struct Backlog {
    keys: BTreeSet<Key>,
    /// Always starting at the lowest key would write the low keys again and again, and never reach the high ones.
    last_taken: Option<Key>,
}

impl Backlog {
    pub(super) fn insert(&mut self, key: Key) {
        self.keys.insert(key);
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Removes up to `count` keys. It continues after the last key taken, and wraps around at the end.
    pub(super) fn take(&mut self, count: usize) -> Vec<Key> {
        let start = self.last_taken.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let wrapping = self.keys.range::<Key, _>((start, Bound::Unbounded)).chain(&self.keys);
        let taken: Vec<Key> = wrapping.take(count.min(self.len())).cloned().collect();

        for key in &taken {
            self.keys.remove(key);
        }
        self.last_taken = taken.last().cloned();
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_changes_again_waits_for_the_others() {
        let key = |number| Key::from_bytes([9, number]);
        let mut backlog = Backlog::default();
        for number in [3, 1, 2, 3] {
            backlog.insert(key(number));
        }
        assert_eq!(backlog.take(2), [1, 2].map(key));

        backlog.insert(key(1));
        assert_eq!(backlog.take(5), [3, 1].map(key));
        assert!(backlog.is_empty());
    }
}
