//! Timestamps in the acknowledgement table. They can be negative, because another node may report an event from before
//! this process started.

use std::time::Duration;

/// Milliseconds on the monotonic clock, negative before this process started.
pub(super) type Moment = i64;

pub(super) fn to_moment(now: Duration) -> Moment {
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

pub(super) fn ago(now: Moment, duration: Duration) -> Moment {
    now.saturating_sub(to_moment(duration))
}

pub(super) fn since(now: Moment, then: Moment) -> Duration {
    Duration::from_millis(u64::try_from(now.saturating_sub(then)).unwrap_or_default())
}
