//! Interfaces to time and to background tasks.

use std::{pin::pin, time::Duration};

use futures::future::{BoxFuture, Either, select};
use types::UnixMillis;

pub trait Clock: Send + Sync + 'static {
    /// The wall clock. It may jump in either direction, so never rely on it alone for ordering.
    fn wall(&self) -> UnixMillis;

    /// Time since this process started. It never decreases.
    fn monotonic(&self) -> Duration;

    /// Completes after `duration` of monotonic time. Dropping the future cancels the wait.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

/// Returns the result of `work`, or `None` if it takes longer than `limit`. If `work` is ready when polled, its result
/// is returned even after the deadline.
pub async fn timeout<T>(clock: &dyn Clock, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(work), clock.sleep(limit)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

/// Sleeps until the monotonic clock reaches a multiple of `period`, which takes 0.8 to 1.8 periods. Periodic tasks that
/// use this all wake at the same moment, which saves CPU time: waking a thread costs more than most of these tasks do.
pub fn sleep_aligned(clock: &dyn Clock, period: Duration) -> BoxFuture<'static, ()> {
    let minimum = period * 4 / 5;
    let overshoot = (clock.monotonic() + minimum).as_nanos() % period.as_nanos().max(1);
    clock.sleep(minimum + period - Duration::from_nanos(u64::try_from(overshoot).unwrap_or_default()))
}

/// Starts background tasks and tracks them until they finish.
pub trait Spawn: Send + Sync + 'static {
    /// Runs `task` to completion. `name` is for logs and metrics.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);
}
