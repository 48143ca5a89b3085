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
use state::TypedKey;
use types::ConsumerRef;

use crate::serving::View;

/// About 2 MiB.
const KEYS_MAX: usize = 16_384;
/// How long a slow reader can keep an old state in memory.
const PINNED_FOR: Duration = Duration::from_secs(30);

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

    pub(crate) fn sweep(&self, now: Duration) {
        let mut inner = self.0.lock();
        inner.watchers.retain(|_, open| open.strong_count() > 0);
        let is_over = |_: &u64, (until, view): &mut (Duration, Arc<View>)| now >= *until || Arc::weak_count(view) == 0;
        let released: Vec<_> = inner.pinned.extract_if(.., is_over).collect();

        // Freeing a state can take long, and must not hold up the publisher.
        drop(inner);
        drop(released);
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
