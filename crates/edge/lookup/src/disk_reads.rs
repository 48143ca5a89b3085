//! Keeps reads from an edge's disk off the async threads. A query first runs without the disk. If it misses the cache,
//! it runs again on a blocking thread.
//!
//! **Invariants**
//! 1. A query in which any read has failed ends with [`LookupError::Unreadable`].
//! 2. A query that needs no disk never waits for one that does.

mod threads;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::Clock;
use state::{ReadError, ReadMode, guard_reads};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use self::threads::Threads;
use crate::{Lookup, LookupError};

/// The maximum number of queries that read from disk concurrently. This bounds threads and memory.
pub(crate) const DISK_READS_MAX: usize = 64;
/// A lookup that takes this long waits for a hung disk.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `query` on this thread. Returns `None` if it needs the disk.
#[inline]
pub(crate) fn read_cached<T>(query: impl FnOnce() -> Result<T, LookupError>) -> Option<Result<T, LookupError>> {
    match guard_reads(ReadMode::CachedOnly, query) {
        Ok(result) => Some(result),
        Err(ReadError::NotCached) => None,
        Err(ReadError::Failed) => Some(Err(LookupError::Unreadable)),
    }
}

pub(crate) fn read_blocking<T>(query: impl FnOnce() -> Result<T, LookupError>) -> Result<T, LookupError> {
    guard_reads(ReadMode::Blocking, query).map_err(|_| LookupError::Unreadable)?
}

/// A bounded number of blocking threads.
pub(crate) struct Pool {
    permits: Arc<Semaphore>,
    threads: Threads,
    /// The monotonic time at which work last began.
    last_start: Mutex<Duration>,
}

impl Pool {
    pub(crate) fn new(threads: usize) -> Arc<Self> {
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(threads)),
            threads: Threads::default(),
            last_start: Mutex::default(),
        })
    }

    fn is_stuck(&self, clock: &dyn Clock) -> bool {
        self.permits.available_permits() == 0 && clock.monotonic() >= *self.last_start.lock() + DISK_TIMEOUT
    }

    /// Runs `work` in place of `weight` threads. Cancelling the future does not stop work that has started.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        lookup: &Arc<Lookup>,
        weight: u32,
        work: impl FnOnce(&Lookup) -> T + Send + 'static,
    ) -> Result<T, LookupError> {
        let lookup = Arc::clone(lookup);
        let pool = Arc::clone(self);
        let start = move |permits| {
            *pool.last_start.lock() = lookup.serving().clock().monotonic();
            pool.threads.run(move || {
                let _permits = permits;
                work(&lookup)
            })
        };

        let finished = match self.permits.clone().try_acquire_many_owned(weight) {
            Ok(permits) => start(permits).await.ok(),
            // A task of its own waits for the permits. The caller may be a response stream, which is not polled while
            // its reader is slow, and would keep them from all other readers.
            Err(_) => {
                let permits = self.permits.clone().acquire_many_owned(weight);
                let task = tokio::spawn(async move { start(permits.await.ok()?).await.ok() });
                AbortOnDropHandle::new(task).await.ok().flatten()
            }
        };
        finished.ok_or(LookupError::Unreadable)
    }
}

impl Lookup {
    /// Runs `query`, and waits for the disk only if it must. `query` may run twice.
    pub async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        query: impl Fn(&Self) -> Result<T, LookupError> + Send + 'static,
    ) -> Result<T, LookupError> {
        match read_cached(|| query(self)) {
            Some(result) => result,
            None => self.wait_for_disk(1, move |lookup| read_blocking(|| query(lookup))).await?,
        }
    }

    /// Runs `work`, which reads up to `values` values, on a blocking thread.
    pub(crate) async fn wait_for_disk<T: Send + 'static>(
        self: &Arc<Self>,
        values: usize,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, LookupError> {
        let clock = &**self.serving().clock();
        // Waiting lookups would fill their stream's queue, and so hold up the cached ones behind them.
        if self.disk_reads.is_stuck(clock) {
            return Err(LookupError::Unreadable);
        }

        let weight = values.min(DISK_READS_MAX / 4) as u32;
        seams::timeout(clock, DISK_TIMEOUT, self.disk_reads.run(self, weight, work))
            .await
            .ok_or(LookupError::Unreadable)?
    }
}
