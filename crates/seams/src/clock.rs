//! Interfaces to time and to background tasks.

use std::{pin::pin, time::Duration};

use futures::future::{BoxFuture, Either, select};
use types::UnixMillis;

pub trait Clock: Send + Sync + 'static {
    /// The wall clock. It may jump in either direction, so nothing that must never go back may depend on it alone.
    fn wall(&self) -> UnixMillis;

    /// The time since some fixed moment in this process. It never goes back.
    fn monotonic(&self) -> Duration;

    /// Completes after `duration` of monotonic time. Dropping the future cancels the wait.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

/// Returns the result of `work`, or `None` if it takes longer than `limit`. Work that is ready wins, even if the time
/// is over.
pub async fn timeout<T>(clock: &dyn Clock, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(work), clock.sleep(limit)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

/// Sleeps until the monotonic clock is at a multiple of `period`, which takes 0.8 to 1.8 periods. Loops that sleep like
/// this wake their thread together. Waking a thread costs far more than most of their work.
pub fn sleep_to_beat(clock: &dyn Clock, period: Duration) -> BoxFuture<'static, ()> {
    let least = period * 4 / 5;
    let past_beat = (clock.monotonic() + least).as_nanos() % period.as_nanos().max(1);
    clock.sleep(least + period - Duration::from_nanos(u64::try_from(past_beat).unwrap_or_default()))
}

/// Starts background tasks and tracks them until they end.
pub trait Spawn: Send + Sync + 'static {
    /// Runs `task` to its end. `name` is for logs and metrics.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);
}
