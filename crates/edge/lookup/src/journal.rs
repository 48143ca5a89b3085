//! Remembers which records the latest views have changed, so that a watch on many names need not look at them all.
//!
//! It is only a shortcut. A watch that finds no entry, because it has fallen behind or the node has loaded a snapshot,
//! compares all its names instead. Nothing is recorded while no watch is open.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use state::{Layer, Propagated, TypedKey};
use types::ConsumerRef;

use crate::serving::View;

/// About 2 MiB.
const KEYS_MAX: usize = 16_384;
/// How long a slow reader can keep an old state in memory.
const PINNED_FOR: Duration = Duration::from_secs(30);
/// How many bytes of memory and disk the old states may keep alive. The oldest is kept even if it is larger.
const PINNED_BYTES_MAX: u64 = 64 << 20;

#[derive(Default)]
pub(crate) struct Journal(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// `None` stands for inspections, which no rollout waits for.
    watchers: BTreeMap<Option<ConsumerRef>, Weak<Watcher>>,
    /// One entry for each edition up to `newest`.
    entries: VecDeque<Arc<[TypedKey]>>,
    newest: u64,
    /// The number of entries and their keys.
    weight: usize,
    /// By edition, each with the monotonic time of its release.
    pinned: BTreeMap<u64, (Duration, Arc<View>)>,
}

/// Exists while a consumer has a watch on all its names.
pub(crate) struct Watcher;

impl Journal {
    pub(crate) fn add_watcher(&self, consumer: Option<ConsumerRef>) -> Arc<Watcher> {
        let mut inner = self.0.lock();
        let watcher = inner.watchers.get(&consumer).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Watcher));
        inner.watchers.insert(consumer, Arc::downgrade(&watcher));
        watcher
    }

    pub(crate) fn list_watchers(&self) -> BTreeSet<ConsumerRef> {
        let inner = self.0.lock();
        inner
            .watchers
            .iter()
            .filter(|(_, open)| open.strong_count() > 0)
            .filter_map(|(consumer, _)| consumer.clone())
            .collect()
    }

    /// Call this before readers can see `after`.
    pub(crate) fn record(&self, before: &View, after: &View) {
        let is_watched = !self.0.lock().watchers.is_empty();
        let keys = if is_watched { compare_views(before, after) } else { None };

        let mut inner = self.0.lock();
        inner.newest = after.edition;
        let Some(keys) = keys else {
            inner.entries.clear();
            inner.weight = 0;
            return;
        };

        inner.weight += 1 + keys.len();
        inner.entries.push_back(keys);
        while inner.weight > KEYS_MAX
            && let Some(oldest) = inner.entries.pop_front()
        {
            inner.weight -= 1 + oldest.len();
        }
    }

    /// Returns the keys that have changed between two editions, if they are known.
    pub(crate) fn list_changes(&self, after: u64, until: u64) -> Option<Vec<Arc<[TypedKey]>>> {
        let inner = self.0.lock();
        let first = inner.entries.len().checked_sub(inner.newest.checked_sub(after)? as usize)?;
        Some(inner.entries.range(first..).take(until.checked_sub(after)? as usize).cloned().collect())
    }

    /// Keeps a view for a while, so that the parts of an update can come from one state.
    pub(crate) fn pin(&self, view: &Arc<View>, now: Duration) -> Weak<View> {
        self.0.lock().pinned.insert(view.edition, (now + PINNED_FOR, view.clone()));
        Arc::downgrade(view)
    }

    /// Releases the views that are unused, too old or too large. The older ones have priority, because their readers
    /// have made more progress.
    pub(crate) fn sweep(&self, now: Duration, current: &View) {
        let mut inner = self.0.lock();
        inner.watchers.retain(|_, open| open.strong_count() > 0);
        let mut retained = Retained { layers: current.state.layers().to_vec(), bytes: 0 };
        let is_over = |edition: &u64, (until, view): &mut (Duration, Arc<View>)| {
            now >= *until
                || Arc::weak_count(view) == 0
                || (*edition != current.edition && !retained.try_add(&view.state))
        };
        let released: Vec<_> = inner.pinned.extract_if(.., is_over).collect();

        // Freeing a state can take long, and must not hold up the publisher.
        drop(inner);
        drop(released);
    }
}

/// What the pinned views keep alive.
struct Retained {
    /// The layers that are counted already, or that the current view has.
    layers: Vec<Arc<dyn Layer>>,
    bytes: u64,
}

impl Retained {
    fn try_add(&mut self, state: &Propagated) -> bool {
        let is_new = |layer: &&Arc<dyn Layer>| !self.layers.iter().any(|known| Arc::ptr_eq(known, layer));
        let layers: Vec<_> = state.layers().iter().filter(is_new).cloned().collect();
        let bytes = state.overlay_bytes() + layers.iter().map(|layer| layer.stored_bytes()).sum::<u64>();

        let fits = self.bytes == 0 || self.bytes + bytes <= PINNED_BYTES_MAX;
        if fits {
            self.bytes += bytes;
            self.layers.extend(layers);
        }
        fits
    }
}

fn compare_views(before: &View, after: &View) -> Option<Arc<[TypedKey]>> {
    if before.foreign != after.foreign {
        return None;
    }

    let mut keys = before.state.list_changed_keys(&after.state)?;
    if before.unstored.is_some() || after.unstored.is_some() {
        keys.extend(before.newest().list_changed_keys(after.newest())?);
    }
    keys.iter().map(|key| key.decode().ok()).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use state::{ChainHead, Entries, Key, ReadError, ReadMode};

    use super::*;

    /// An empty layer that claims this size.
    struct Weight(u64);

    impl Layer for Weight {
        fn get(&self, _: &Key, _: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
            Ok(None)
        }

        fn scan<'a>(&'a self, _: &'a [u8], _: Option<&'a [u8]>, _: ReadMode) -> Entries<'a> {
            Box::new(std::iter::empty())
        }

        fn bytes(&self) -> u64 {
            self.0
        }
    }

    #[test]
    fn old_states_are_limited_by_the_layers_that_only_they_keep() {
        let with_table =
            |mib: u64| Propagated::from_layers(ChainHead::default(), Vec::new(), vec![Arc::new(Weight(mib << 20))]);
        let [current, first, second, third] = [500, 30, 30, 30].map(with_table);

        let mut retained = Retained { layers: current.layers().to_vec(), bytes: 0 };
        let kept = [&current, &first, &second, &first, &third].map(|state| retained.try_add(state));
        assert_eq!(kept, [true, true, true, true, false]);

        assert!(Retained { layers: Vec::new(), bytes: 0 }.try_add(&current), "one reader can always finish");
    }
}
