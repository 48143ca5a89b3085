//! Invalidation for cached query results.
//!
//! A query that reads a few records costs microseconds, mostly for decoding. Callers can cache its result with its
//! [`Basis`] (its read set), and reuse it in any later state in which none of those records has changed.
//!
//! Keys are hashed into [`SLOTS`] slots, each of which stores the sequence number of its last change. A collision can
//! invalidate a result unnecessarily, but never keeps a stale one.
//!
//! **Concurrency**: A state and all its clones share one slot table, so a change copies nothing. A change in a newer
//! clone therefore also invalidates results in older ones, slightly early. A thread that receives the newer clone also
//! sees its updates to the table.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use super::Propagated;
use crate::{
    Key,
    reads::{find_group, find_owner_group, hash_of, trace_reads},
};

/// The number of slots that keys are hashed into. At 100 writes per second of four records each, a cached result that
/// read ten records lasts 16 seconds on average before a collision invalidates it.
const SLOTS: usize = 65_536;
/// Slots are allocated in groups of this size, on first write.
const SLOTS_PER_GROUP: usize = 1024;
const GROUPS: usize = SLOTS / SLOTS_PER_GROUP;

/// The sequence number of the last change to any state in this process.
static LAST_SEQUENCE: AtomicU64 = AtomicU64::new(0);

fn next_sequence() -> u64 {
    LAST_SEQUENCE.fetch_add(1, Ordering::Relaxed) + 1
}

fn slot_of(hash: u64) -> u16 {
    // The cast cannot truncate, because the remainder is below 65,536.
    (hash % SLOTS as u64) as u16
}

/// Tracks when the records of a state last changed.
#[derive(Clone)]
pub(super) struct ChangeTracker {
    /// The sequence number at which the state was created. Identifies the state and all its clones.
    lineage: u64,
    last: u64,
    groups: Arc<[OnceLock<Box<[AtomicU64]>>; GROUPS]>,
}

impl Default for ChangeTracker {
    fn default() -> Self {
        let lineage = next_sequence();
        Self { lineage, last: lineage, groups: Arc::new([const { OnceLock::new() }; GROUPS]) }
    }
}

impl ChangeTracker {
    /// Rises with each change.
    pub(super) const fn sequence(&self) -> u64 {
        self.last
    }

    pub(super) fn record_change(&mut self, key: &Key) {
        self.last = next_sequence();
        self.mark_slot(key.as_bytes());
        for prefix in find_group(key.as_bytes()).into_iter().chain(find_owner_group(key.as_bytes())) {
            self.mark_slot(prefix);
        }
    }

    fn mark_slot(&self, key: &[u8]) {
        let slot = usize::from(slot_of(hash_of(key)));
        let group = self.groups[slot / SLOTS_PER_GROUP]
            .get_or_init(|| (0..SLOTS_PER_GROUP).map(|_| AtomicU64::new(0)).collect());
        group[slot % SLOTS_PER_GROUP].fetch_max(self.last, Ordering::Relaxed);
    }

    #[inline]
    fn last_change(&self, slot: u16) -> u64 {
        let slot = usize::from(slot);
        self.groups[slot / SLOTS_PER_GROUP]
            .get()
            .map_or(0, |group| group[slot % SLOTS_PER_GROUP].load(Ordering::Relaxed))
    }
}

/// Which records a query read, and when. Used to check whether the query's cached result is still valid.
#[derive(Clone, Debug)]
pub struct Basis {
    lineage: u64,
    read_at: u64,
    slots: Box<[u16]>,
}

impl Propagated {
    /// Runs a query that reads only this state, and returns its result and its read set. The read set is `None` if the
    /// query scanned more than one account's bindings or one store's names, because any new record could then change
    /// the result.
    pub fn with_basis<T>(&self, query: impl FnOnce() -> T) -> (T, Option<Basis>) {
        let (result, reads) = trace_reads(query);
        if reads.iter().any(|read| !read.is_tracked) {
            return (result, None);
        }

        let mut slots: Vec<u16> = reads.iter().map(|read| slot_of(read.hash)).collect();
        slots.sort_unstable();
        slots.dedup();
        let basis = Basis { lineage: self.changed.lineage, read_at: self.changed.last, slots: slots.into() };
        (result, Some(basis))
    }

    /// Returns true if the query that produced `basis` would have the same result in this state. `basis` must come from
    /// this state, or from an earlier or later version of it.
    #[inline]
    pub fn is_unchanged_since(&self, basis: &Basis) -> bool {
        let changed = &self.changed;
        basis.lineage == changed.lineage
            && basis.read_at <= changed.last
            && basis.slots.iter().all(|slot| changed.last_change(*slot) <= basis.read_at)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{ChainHead, Prefix, TypedKey};

    fn key(node: u64) -> Key {
        TypedKey::Node { node: types::NodeId::new(node) }.encode()
    }

    fn set(state: &mut Propagated, node: u64, value: &[u8]) {
        state.change(&key(node), Some(crate::Content::new(key(node), value)));
    }

    #[test]
    fn changing_a_record_invalidates_dependent_queries() {
        let mut state = Propagated::from_records(ChainHead::default(), [(key(1), Bytes::from_static(b"a"))]);
        let (found, basis) = state.with_basis(|| (state.get(&key(1)).is_some(), state.get(&key(2)).is_some()));
        let basis = basis.unwrap();
        assert_eq!(found, (true, false));
        let before = state.clone();
        assert!(state.is_unchanged_since(&basis));

        // Pick a node whose key hashes to a different slot.
        let slot = |node| slot_of(hash_of(key(node).as_bytes()));
        let other = (3..).find(|node| slot(*node) != slot(1) && slot(*node) != slot(2)).unwrap();
        set(&mut state, other, b"c");
        assert!(state.is_unchanged_since(&basis), "another record");

        set(&mut state, 2, b"b");
        assert!(!state.is_unchanged_since(&basis), "a missing record was created");

        let (_, later) = state.with_basis(|| state.get(&key(1)).is_some());
        assert!(!before.is_unchanged_since(&later.unwrap()), "the basis is newer than the state");
    }

    /// A query that scans has no `Basis` at all, and a `Basis` is not valid in an unrelated state.
    #[test]
    fn scans_and_unrelated_states_prevent_caching() {
        let new_state = || Propagated::from_records(ChainHead::default(), [(key(1), Bytes::from_static(b"a"))]);
        let state = new_state();
        let same = new_state();

        let (_, basis) = state.with_basis(|| state.get(&key(1)).is_some());
        assert!(!same.is_unchanged_since(&basis.unwrap()));

        let (count, basis) = state.with_basis(|| state.scan(&Prefix::keyspace(crate::Keyspace::Node)).count());
        assert_eq!((count, basis.is_none()), (1, true));
    }
}
