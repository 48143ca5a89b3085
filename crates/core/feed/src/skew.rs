//! Decides when skipped checkpoints deserve a warning.
//!
//! A control node signs no checkpoint for a tick whose time is far from its own clock. That is normal while it replays
//! an old log, however long the replay takes. A replay differs from a wrong clock in that the ticks gain on the clock.

use std::time::Duration;

/// The largest difference between a tick's time and this node's clock at which the node still signs a checkpoint.
pub(crate) const SKEW_MAX: Duration = Duration::from_secs(1);

/// How long a node may skip checkpoints without catching up before it warns.
const WARN_AFTER: Duration = Duration::from_secs(10);
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// The ticks that a node has skipped since its last checkpoint. `now` is always monotonic time, and `lag` is how far a
/// tick is behind the wall clock, or zero if it is ahead.
pub(crate) struct SkippedTicks {
    next_check_at: Duration,
    lag_at_last_check: Duration,
}

impl SkippedTicks {
    pub(crate) fn new(now: Duration, lag: Duration) -> Self {
        Self { next_check_at: now + WARN_AFTER, lag_at_last_check: lag }
    }

    /// Returns whether to log a warning for this tick.
    pub(crate) fn record_tick(&mut self, now: Duration, lag: Duration) -> bool {
        if now < self.next_check_at {
            return false;
        }

        let is_catching_up = lag + SKEW_MAX < self.lag_at_last_check;
        self.lag_at_last_check = lag;
        self.next_check_at = now + if is_catching_up { WARN_AFTER } else { WARN_INTERVAL };
        !is_catching_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Skips one tick per second for 1,000 s, and returns the seconds at which the node warns.
    fn list_warnings(lag_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let seconds = Duration::from_secs;
        let mut skipped = SkippedTicks::new(Duration::ZERO, seconds(lag_at(0)));
        (0..1_000).filter(|now| skipped.record_tick(seconds(*now), seconds(lag_at(*now)))).collect()
    }

    #[test]
    fn long_replay_causes_no_warning() {
        assert!(list_warnings(|now| 86_400 - 20 * now).is_empty());
    }

    #[test]
    fn wrong_clock_causes_a_warning_every_ten_minutes() {
        assert_eq!(list_warnings(|_| 3_600), [10, 610], "a fast clock");
        assert_eq!(list_warnings(|_| 0), [10, 610], "a slow clock");
    }

    #[test]
    fn wrong_clock_is_reported_after_the_replay() {
        assert_eq!(list_warnings(|now| 3_600 + 20 * 100_u64.saturating_sub(now)), [110, 710]);
    }
}
