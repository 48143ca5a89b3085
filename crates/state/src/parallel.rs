//! Spreads pure work over all cores, while a large state is loaded.
//!
//! Each piece of work has a result of its own, and all threads have ended on return. So no caller can tell how the work
//! was shared, and a simulated run stays deterministic.

use std::{
    num::NonZero,
    sync::{Mutex, PoisonError},
    thread,
};

/// Each thread should have this many records to work on. Starting it would otherwise cost too much.
const RECORDS_PER_THREAD: usize = 8192;

/// Calls `work` with each piece, in any order. All pieces together have `records` records.
pub(crate) fn for_each<T>(records: usize, pieces: impl Iterator<Item = T> + Send, work: impl Fn(T) + Sync) {
    let wanted = records / RECORDS_PER_THREAD;
    if wanted < 2 {
        return pieces.for_each(work);
    }
    let pieces = Mutex::new(pieces);
    let take_piece = || pieces.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work_through = || std::iter::from_fn(take_piece).for_each(&work);
    thread::scope(|scope| {
        for _ in 1..thread::available_parallelism().map_or(1, NonZero::get).min(wanted) {
            // If no thread can be started, this one does the work.
            drop(thread::Builder::new().name("load".to_owned()).spawn_scoped(scope, work_through));
        }
        work_through();
    });
}
