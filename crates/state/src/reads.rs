//! Notes which records a query reads: to keep its result for as long as they stay the same ([`Basis`](crate::Basis)),
//! and for tests that compare two queries. A thread that notes nothing pays a nanosecond for each read.

use std::{
    cell::{Cell, RefCell},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

/// One look into the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// It listed all records with a prefix, and did not ask for a single one.
    pub is_scan: bool,
    /// The first byte of the key or prefix.
    pub keyspace: u8,
    pub(crate) hash: u64,
}

thread_local! {
    static IS_NOTING: Cell<bool> = const { Cell::new(false) };
    static NOTED: RefCell<Vec<Read>> = const { RefCell::new(Vec::new()) };
}

/// Ends the noting, also if the query panics.
struct Noting;

impl Drop for Noting {
    fn drop(&mut self) {
        IS_NOTING.set(false);
    }
}

/// Runs `query`, and returns its result with every read that it did on this thread. Queries that are noted do not nest.
pub fn trace_reads<T>(query: impl FnOnce() -> T) -> (T, Vec<Read>) {
    NOTED.with_borrow_mut(Vec::clear);
    IS_NOTING.set(true);
    let noting = Noting;
    let result = query();
    drop(noting);
    (result, NOTED.take())
}

#[inline]
pub(crate) fn note(is_scan: bool, key: &[u8]) {
    if IS_NOTING.get() {
        let read = Read { is_scan, keyspace: key.first().copied().unwrap_or_default(), hash: hash_of(key) };
        NOTED.with_borrow_mut(|noted| noted.push(read));
    }
}

/// Returns the same number for the same key as long as the process runs.
pub(crate) fn hash_of(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}
