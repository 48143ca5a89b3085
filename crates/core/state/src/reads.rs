//! Traces which records a query reads, for cache invalidation ([`Basis`](crate::Basis)) and for tests that compare two
//! queries. With tracing off, the overhead is about a nanosecond per read.
//!
//! [`guard_reads`] decides whether a query may wait for an edge's disk, and notices every read that fails.

use std::{
    cell::{Cell, RefCell},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::atomic::{AtomicU64, Ordering},
};

use crate::{Keyspace, ReadError, ReadMode};

/// One traced read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// Whether this was a prefix scan instead of a point read.
    pub is_scan: bool,
    /// The first byte of the key or prefix.
    pub keyspace: u8,
    pub(crate) hash: u64,
    /// Whether every change that could alter the result is recorded under `hash`.
    pub(crate) is_tracked: bool,
}

thread_local! {
    static IS_TRACING: Cell<bool> = const { Cell::new(false) };
    static TRACED_READS: RefCell<Vec<Read>> = const { RefCell::new(Vec::new()) };
    static READ_MODE: Cell<ReadMode> = const { Cell::new(ReadMode::Blocking) };
    static FIRST_FAILURE: Cell<Option<ReadError>> = const { Cell::new(None) };
}

/// Runs `query` with all its reads in `mode`. Without a guard, reads block. Calls must not be nested.
///
/// # Errors
/// Fails if any read did, whatever `query` made of that. So a failed read cannot pass for a missing record.
#[inline]
pub fn guard_reads<T>(mode: ReadMode, query: impl FnOnce() -> T) -> Result<T, ReadError> {
    READ_MODE.set(mode);
    FIRST_FAILURE.set(None);
    let result = query();
    READ_MODE.set(ReadMode::Blocking);
    FIRST_FAILURE.take().map_or(Ok(result), Err)
}

/// Whether the running query has missed the cache. It will then run again, so it should record nothing.
pub fn has_missed_cache() -> bool {
    FIRST_FAILURE.get() == Some(ReadError::NotCached)
}

pub(crate) fn current_mode() -> ReadMode {
    READ_MODE.get()
}

pub(crate) fn record_failure(error: ReadError) -> ReadError {
    FIRST_FAILURE.set(FIRST_FAILURE.get().or(Some(error)));
    error
}

/// Stops tracing on drop, even if the query panics.
struct TraceGuard;

impl Drop for TraceGuard {
    fn drop(&mut self) {
        IS_TRACING.set(false);
    }
}

/// Runs `query`, and returns its result with all its reads on this thread. Calls must not be nested.
pub fn trace_reads<T>(query: impl FnOnce() -> T) -> (T, Vec<Read>) {
    TRACED_READS.with_borrow_mut(Vec::clear);
    IS_TRACING.set(true);
    let guard = TraceGuard;
    let result = query();
    drop(guard);
    (result, TRACED_READS.take())
}

/// Zero until a test asks for it, so that threads do not contend for it.
static COUNTED_RECORDS: AtomicU64 = AtomicU64::new(0);

/// Returns a count that rises with each search for a record in memory and each step of a scan, on any thread. It lets
/// tests check that an operation's cost does not grow with the state.
pub fn count_read_records() -> u64 {
    COUNTED_RECORDS.fetch_max(1, Ordering::Relaxed).max(1)
}

#[inline]
pub(crate) fn count_record() {
    if COUNTED_RECORDS.load(Ordering::Relaxed) > 0 {
        COUNTED_RECORDS.fetch_add(1, Ordering::Relaxed);
    }
}

#[inline]
pub(crate) fn record_read(is_scan: bool, key: &[u8]) {
    count_record();
    if IS_TRACING.get() {
        let tracked = if is_scan { find_group(key) } else { Some(key) };
        let keyspace = key.first().copied().unwrap_or_default();
        let read = Read { is_scan, keyspace, hash: hash_of(tracked.unwrap_or(key)), is_tracked: tracked.is_some() };
        TRACED_READS.with_borrow_mut(|reads| reads.push(read));
    }
}

/// Returns the prefix of the smallest group that a key or prefix belongs to: the bindings of one consumer or account,
/// or one store's names. Lookups scan these, so changes to a group are tracked as a whole.
pub(crate) fn find_group(key: &[u8]) -> Option<&[u8]> {
    let owner = find_owner_group(key)?;
    if owner[0] != Keyspace::Binding.number() {
        return Some(owner);
    }

    // The account is followed by the consumer's kind, and its zero-terminated name.
    let name_start = owner.len() + 1;
    let name_bytes = key.iter().skip(name_start).position(|byte| *byte == 0);
    name_bytes.map_or(Some(owner), |name_bytes| key.get(..=name_start + name_bytes))
}

/// Like [`find_group`], but returns the largest group.
pub(crate) fn find_owner_group(key: &[u8]) -> Option<&[u8]> {
    /// The keyspace and an id.
    const OWNER_BYTES: usize = 1 + 16;
    key.get(..OWNER_BYTES)
        .filter(|owner| [Keyspace::Binding, Keyspace::SecretName].map(Keyspace::number).contains(&owner[0]))
}

/// Hashes a key. The result is stable for the lifetime of the process.
pub(crate) fn hash_of(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}
