//! Traces which records a query reads, for cache invalidation ([`Basis`](crate::Basis)) and for tests that compare two
//! queries. With tracing off, the overhead is about a nanosecond per read.

use std::{
    cell::{Cell, RefCell},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

/// One traced read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// Whether this was a prefix scan instead of a point read.
    pub is_scan: bool,
    /// The first byte of the key or prefix.
    pub keyspace: u8,
    pub(crate) hash: u64,
}

thread_local! {
    static IS_TRACING: Cell<bool> = const { Cell::new(false) };
    static TRACED_READS: RefCell<Vec<Read>> = const { RefCell::new(Vec::new()) };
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

#[inline]
pub(crate) fn record_read(is_scan: bool, key: &[u8]) {
    if IS_TRACING.get() {
        let read = Read { is_scan, keyspace: key.first().copied().unwrap_or_default(), hash: hash_of(key) };
        TRACED_READS.with_borrow_mut(|reads| reads.push(read));
    }
}

/// Hashes a key. The result is stable for the lifetime of the process.
pub(crate) fn hash_of(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}
