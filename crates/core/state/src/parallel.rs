//! Spreads pure work over all cores, while a large state is loaded.
//!
//! Pieces are independent, and all threads are joined before returning. Scheduling is therefore invisible to callers,
//! and simulations stay deterministic.

use std::{
    num::NonZero,
    sync::{Mutex, PoisonError},
    thread,
};

/// The minimum number of records that justifies spawning a thread.
const RECORDS_PER_THREAD: usize = 8192;

/// Calls `work` on each piece, in any order. `records` is the total record count of all pieces.
pub(crate) fn for_each<T>(records: usize, pieces: impl Iterator<Item = T> + Send, work: impl Fn(T) + Sync) {
    let max_threads = records / RECORDS_PER_THREAD;
    if max_threads < 2 {
        return pieces.for_each(work);
    }

    let pieces = Mutex::new(pieces);
    let take_piece = || pieces.lock().unwrap_or_else(PoisonError::into_inner).next();
    let run_worker = || std::iter::from_fn(take_piece).for_each(&work);

    thread::scope(|scope| {
        for _ in 1..thread::available_parallelism().map_or(1, NonZero::get).min(max_threads) {
            // If spawning fails, the calling thread does the work.
            drop(thread::Builder::new().name("load".to_owned()).spawn_scoped(scope, run_worker));
        }
        run_worker();
    });
}
