//! Says whether the result of a query is still right. A query that reads a few records costs microseconds, mostly to
//! decode them. So its result may be kept together with its [`Basis`], and is right in each later state in which
//! nothing of the basis has changed.
//!
//! The records are spread over [`PARTS`] by a hash of their keys, and each part remembers its last change. So a result
//! is sometimes given up because of another record in the same part, but never kept too long.
//!
//! **Concurrency**: A state and all its clones share one table of parts, so a change copies nothing. A change in a
//! newer clone therefore ends a result in the older ones too, which is only a little early. Whoever gets the newer
//! clone from another thread also sees what it has noted.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use super::Propagated;
use crate::{
    Key,
    reads::{hash_of, trace_reads},
};

/// With a hundred changes a second, of four records each, a result that was
/// read from ten records is given up for nothing after 16 seconds on average.
const PARTS: usize = 65_536;
/// Memory is taken for this many parts at a time, when the first of them changes.
const PARTS_TOGETHER: usize = 1024;
const GROUPS: usize = PARTS / PARTS_TOGETHER;

/// The moment of the last change in this process. Each change has a moment of its own, whichever state it changes.
static LAST: AtomicU64 = AtomicU64::new(0);

fn next_moment() -> u64 {
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

fn part_of(hash: u64) -> u16 {
    // The remainder is below 65,536.
    (hash % PARTS as u64) as u16
}

/// Remembers when the records of a state last changed.
#[derive(Clone)]
pub(super) struct ChangeTracker {
    /// The moment at which this state was empty. Its clones have the same beginning.
    begin: u64,
    last: u64,
    groups: Arc<[OnceLock<Box<[AtomicU64]>>; GROUPS]>,
}

impl Default for ChangeTracker {
    fn default() -> Self {
        let begin = next_moment();
        Self { begin, last: begin, groups: Arc::new([const { OnceLock::new() }; GROUPS]) }
    }
}

impl ChangeTracker {
    pub(super) fn note(&mut self, key: &Key) {
        self.last = next_moment();
        let part = usize::from(part_of(hash_of(key.as_bytes())));
        let group =
            self.groups[part / PARTS_TOGETHER].get_or_init(|| (0..PARTS_TOGETHER).map(|_| AtomicU64::new(0)).collect());
        group[part % PARTS_TOGETHER].fetch_max(self.last, Ordering::Relaxed);
    }

    #[inline]
    fn last_change(&self, part: u16) -> u64 {
        let part = usize::from(part);
        self.groups[part / PARTS_TOGETHER].get().map_or(0, |group| group[part % PARTS_TOGETHER].load(Ordering::Relaxed))
    }
}

/// The records that the result of a query was read from, and the moment.
#[derive(Clone, Debug)]
pub struct Basis {
    begin: u64,
    at: u64,
    parts: Box<[u16]>,
}

impl Propagated {
    /// Runs a query that reads this state alone. Returns no basis if it listed records, because then each new record
    /// could change its result.
    pub fn with_basis<T>(&self, query: impl FnOnce() -> T) -> (T, Option<Basis>) {
        let (result, reads) = trace_reads(query);
        let parts = || reads.iter().map(|read| part_of(read.hash)).collect();
        let ChangeTracker { begin, last, .. } = self.changed;
        let basis = (!reads.iter().any(|read| read.is_scan)).then(|| Basis { begin, at: last, parts: parts() });
        (result, basis)
    }

    /// Tells if the query would have the same result in this state. `basis` must come from this state, or from one that
    /// this state was a clone of or that has grown out of it.
    #[inline]
    pub fn is_unchanged_since(&self, basis: &Basis) -> bool {
        let changed = &self.changed;
        basis.begin == changed.begin
            && basis.at <= changed.last
            && basis.parts.iter().all(|part| changed.last_change(*part) <= basis.at)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{ChainHead, Content, Prefix, TypedKey};

    fn key(node: u64) -> Key {
        TypedKey::Node { node: types::NodeId::new(node) }.encode()
    }

    fn set(state: &mut Propagated, node: u64, value: &[u8]) {
        state.change(&key(node), Some(Content::copied(key(node), value)));
    }

    #[test]
    fn result_is_kept_until_a_record_changes_that_it_was_read_from() {
        let mut state = Propagated::from_records(ChainHead::default(), [(key(1), Bytes::from_static(b"a"))]);
        let (found, basis) = state.with_basis(|| (state.get(&key(1)).is_some(), state.get(&key(2)).is_some()));
        let basis = basis.unwrap();
        assert_eq!(found, (true, false));
        let before = state.clone();
        assert!(state.is_unchanged_since(&basis));
        // A node of another part: there are more parts than these.
        let part = |node| part_of(hash_of(key(node).as_bytes()));
        let other = (3..).find(|node| part(*node) != part(1) && part(*node) != part(2)).unwrap();
        set(&mut state, other, b"c");
        assert!(state.is_unchanged_since(&basis), "another record");
        set(&mut state, 2, b"b");
        assert!(!state.is_unchanged_since(&basis), "it was missing, and is there now");
        let (_, later) = state.with_basis(|| state.get(&key(1)).is_some());
        assert!(!before.is_unchanged_since(&later.unwrap()), "an older state knows nothing of later ones");
    }

    #[test]
    fn result_of_another_state_or_of_a_list_is_never_kept() {
        let of = || Propagated::from_records(ChainHead::default(), [(key(1), Bytes::from_static(b"a"))]);
        let state = of();
        let same = of();
        let (_, basis) = state.with_basis(|| state.get(&key(1)).is_some());
        assert!(!same.is_unchanged_since(&basis.unwrap()));
        let (count, basis) = state.with_basis(|| state.scan(&Prefix::keyspace(crate::Keyspace::Node)).count());
        assert_eq!((count, basis.is_none()), (1, true));
    }
}
