//! Shares equal values. A caller that reads a thousand secrets is then in memory once, instead of a thousand times.

use std::{collections::HashSet, hash::Hash, sync::Arc};

use parking_lot::Mutex;

pub(crate) struct Interner<T>(Mutex<HashSet<Arc<T>>>);

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Eq + Hash> Interner<T> {
    pub(crate) fn share(&self, value: T) -> Arc<T> {
        let mut known = self.0.lock();
        if let Some(shared) = known.get(&value) {
            return Arc::clone(shared);
        }

        let shared = Arc::new(value);
        known.insert(Arc::clone(&shared));
        shared
    }

    /// Forgets the values that nobody uses any more.
    pub(crate) fn drop_unused(&self) {
        self.0.lock().retain(|shared| Arc::strong_count(shared) > 1);
    }
}
