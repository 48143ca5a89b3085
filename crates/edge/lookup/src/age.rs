//! The age of a state is the time since the control plane last confirmed it in a verified checkpoint.
//!
//! When a checkpoint arrives, its age is the difference between the wall clock and the time in the checkpoint. From
//! then on the monotonic clock counts, so a wall clock that is set back later does not make an old state look young.
//! After a restart, the checkpoint's arrival time is unknown, so the age is computed from the wall clock each time.
//!
//! The wall clock can be earlier than a time that this node has already seen, in a checkpoint or on its own clock.
//! Either the clock is slow now, or it was fast before. The replica is not necessarily stale. Until the clock catches
//! up, only a lower bound of the age is known. The bound ignores this node's earlier clock readings, because they may
//! have been wrong. It includes the current reading, or a small step back would make an expired replica serve again.
//!
//! **Invariants**
//! 1. The age never falls while no checkpoint arrives and nobody sets the wall clock.
//! 2. While the clock is known to be wrong, no caller's limit on age is met. The cluster's limit for offline edges uses
//!    the lower bound instead, so a machine that starts with a wrong clock still serves.

use std::{fmt, time::Duration};

use seams::Clock;
use types::{UnixMillis, roughly, to_millis};

/// How far ahead of this node's clock a checkpoint may be dated. Beyond that its age is not known, because it may have
/// been signed long ago while the clocks were wrong.
const AHEAD_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// The state is not older than this.
    Known(Duration),
    /// The state is at least this old. The upper bound is unknown, because the wall clock is behind a time that has
    /// passed already.
    AtLeast(Duration),
    /// No checkpoint has arrived yet. This counts as older than any limit.
    Unknown,
}

impl Age {
    /// Whether the age is certainly within `bound`.
    pub fn within(self, bound: Duration) -> bool {
        matches!(self, Self::Known(age) if age <= bound)
    }

    /// Returns true unless the age is unknown or certainly exceeds `bound`.
    pub fn may_be_within(self, bound: Duration) -> bool {
        matches!(self, Self::Known(age) | Self::AtLeast(age) if age <= bound)
    }

    /// Returns the age in milliseconds, if it is known.
    pub fn millis(self) -> Option<u64> {
        match self {
            Self::Known(age) => Some(to_millis(age)),
            Self::AtLeast(_) | Self::Unknown => None,
        }
    }
}

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(age) => f.write_str(&roughly(*age)),
            Self::AtLeast(age) => write!(f, "at least {}", roughly(*age)),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

/// The last checkpoint, and the moment from which its age is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The time in the checkpoint, which the control plane signed.
    time: UnixMillis,
    /// The latest time seen before `counted_from`: the checkpoint's time, or the highest reading of this node's clock
    /// before a restart.
    high_water: UnixMillis,
    /// A time that had certainly passed at `counted_from`, even if this node's clock was ahead before a restart.
    passed: UnixMillis,
    /// The age at `counted_from`. `None` after a restart, or if the checkpoint is dated too far ahead: the age is then
    /// computed from the wall clock.
    received: Option<Duration>,
    /// The monotonic clock when this checkpoint arrived or was restored.
    counted_from: Duration,
}

impl Checkpoint {
    /// A checkpoint that has just arrived and was verified.
    pub fn received(time: UnixMillis, clock: &dyn Clock) -> Self {
        let wall = clock.wall();
        let received = (time.since(wall) <= AHEAD_MAX).then(|| wall.since(time));
        Self { time, high_water: time, passed: time, received, counted_from: clock.monotonic() }
    }

    /// Restores the last checkpoint from before a restart. `wall_mark` is the highest wall clock reading stored since
    /// that checkpoint, and `passed` is the latest time that has certainly passed.
    pub fn restored(time: UnixMillis, wall_mark: UnixMillis, passed: UnixMillis, clock: &dyn Clock) -> Self {
        let passed = passed.max(time);
        Self { time, high_water: wall_mark.max(passed), passed, received: None, counted_from: clock.monotonic() }
    }

    /// Returns the time that the control plane signed.
    pub const fn time(&self) -> UnixMillis {
        self.time
    }

    pub(crate) const fn was_received(&self) -> bool {
        self.received.is_some()
    }

    fn elapsed(&self, clock: &dyn Clock) -> Duration {
        clock.monotonic().saturating_sub(self.counted_from)
    }

    pub fn age(&self, clock: &dyn Clock) -> Age {
        let elapsed = self.elapsed(clock);
        if let Some(age) = self.received {
            return Age::Known(age.saturating_add(elapsed));
        }

        let wall = clock.wall();
        let least = self.passed.since(self.time).saturating_add(elapsed);
        let age = wall.since(self.time).max(least);
        if wall >= self.high_water { Age::Known(age) } else { Age::AtLeast(age) }
    }

    /// Returns how far the wall clock is behind the latest time that this node has seen.
    pub fn clock_behind(&self, clock: &dyn Clock) -> Duration {
        self.high_water.plus(self.elapsed(clock)).since(clock.wall())
    }

    /// Returns the time to check credential expiry against: the wall clock, but never earlier than `high_water` plus
    /// the monotonic time elapsed since. Setting the wall clock back therefore cannot revive an expired credential.
    pub fn now(&self, clock: &dyn Clock) -> UnixMillis {
        clock.wall().max(self.high_water.plus(self.elapsed(clock)))
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::ManualClock;

    use super::*;

    const fn at(ms: u64) -> UnixMillis {
        UnixMillis::new(ms)
    }

    #[test]
    fn received_checkpoint_age_uses_monotonic_clock() {
        let clock = ManualClock::at(at(10_000));
        let checkpoint = Checkpoint::received(at(9_400), &clock);
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_millis(600)));

        clock.advance(Duration::from_millis(400));
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_secs(1)));

        clock.set_wall(at(0));
        assert_eq!(
            checkpoint.age(&clock),
            Age::Known(Duration::from_secs(1)),
            "a wall clock set back makes nothing younger"
        );

        clock.set_wall(at(999_000));
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_secs(1)), "nor older");
    }

    #[test]
    fn checkpoint_slightly_in_future_has_age_zero() {
        let clock = ManualClock::at(at(10_000));
        assert_eq!(Checkpoint::received(at(10_300), &clock).age(&clock), Age::Known(Duration::ZERO));
    }

    #[test]
    fn age_after_restart_uses_wall_clock() {
        let clock = ManualClock::at(at(70_000));
        let checkpoint = Checkpoint::restored(at(10_000), at(12_000), at(10_000), &clock);
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_secs(60)));

        clock.advance(Duration::from_secs(5));
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_secs(65)));
    }

    #[test]
    fn slow_clock_after_restart_makes_age_uncertain() {
        let clock = ManualClock::at(at(0));
        let checkpoint = Checkpoint::restored(at(10_000), at(12_000), at(12_000), &clock);
        assert_eq!(checkpoint.age(&clock), Age::AtLeast(Duration::from_secs(2)));
        let demand = Duration::MAX;
        let week = Duration::from_secs(7 * 86_400);
        assert!(!checkpoint.age(&clock).within(demand) && checkpoint.age(&clock).may_be_within(week));

        clock.advance(Duration::from_secs(3));
        assert_eq!(checkpoint.age(&clock), Age::AtLeast(Duration::from_secs(5)));
        assert_eq!((checkpoint.clock_behind(&clock), checkpoint.now(&clock)), (Duration::from_secs(12), at(15_000)));
        assert!(!checkpoint.age(&clock).may_be_within(Duration::from_secs(4)), "the lower bound applies");

        clock.set_wall(at(70_000));
        assert_eq!(checkpoint.age(&clock), Age::Known(Duration::from_secs(60)));
        assert_eq!(checkpoint.clock_behind(&clock), Duration::ZERO);
    }

    #[test]
    fn small_clock_step_back_keeps_downtime_in_the_age() {
        let downtime = Duration::from_secs(30 * 86_400);
        let clock = ManualClock::at(at(10_000).plus(downtime));
        let wall_mark = clock.wall().plus(Duration::from_secs(1));
        let checkpoint = Checkpoint::restored(at(10_000), wall_mark, at(10_000), &clock);

        assert_eq!(checkpoint.age(&clock), Age::AtLeast(downtime));
    }

    #[test]
    fn previously_fast_clock_does_not_cause_staleness() {
        let clock = ManualClock::at(at(11_000));
        let days = Duration::from_secs(8 * 86_400);
        let checkpoint = Checkpoint::restored(at(10_000), at(10_000).plus(days), at(10_500), &clock);

        assert_eq!(checkpoint.age(&clock), Age::AtLeast(Duration::from_secs(1)));
        assert!(checkpoint.age(&clock).may_be_within(Duration::from_secs(7 * 86_400)));
        assert_eq!(checkpoint.now(&clock), at(10_000).plus(days), "but nothing that had expired comes back");
    }

    #[test]
    fn expiry_clock_never_precedes_the_last_checkpoint() {
        let clock = ManualClock::at(at(5_000));
        assert_eq!(Checkpoint::received(at(9_000), &clock).now(&clock), at(9_000));

        clock.set_wall(at(20_000));
        assert_eq!(Checkpoint::received(at(9_000), &clock).now(&clock), at(20_000));
    }

    #[test]
    fn expiry_checks_ignore_a_wall_clock_rollback() {
        let clock = ManualClock::at(at(10_000));
        let checkpoint = Checkpoint::received(at(9_000), &clock);

        clock.advance(Duration::from_secs(60));
        clock.set_wall(at(10_000));
        assert_eq!(checkpoint.now(&clock), at(69_000), "a token that expired at 60 s stays expired");
    }

    #[test]
    fn checkpoint_far_in_future_has_no_known_age() {
        let clock = ManualClock::at(at(1000));
        assert_eq!(Checkpoint::received(at(60_000), &clock).age(&clock), Age::Known(Duration::ZERO));
        assert_eq!(Checkpoint::received(at(3_600_000), &clock).age(&clock), Age::AtLeast(Duration::ZERO));
    }
}
