use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use seams::{BoxFuture, Clock};
use types::{UnixMillis, to_millis};

/// The wall clock of the machine, a monotonic clock that starts when this value is created, and tokio's timer.
///
/// The monotonic clock continues while the machine is suspended or its VM is paused, so that an edge that slept for a
/// day knows that its data is a day older. The timer stops meanwhile, so a sleep may end later by that time.
#[derive(Clone, Copy, Debug)]
pub struct RealClock {
    start: Duration,
}

impl RealClock {
    pub fn new() -> Self {
        Self { start: since_boot() }
    }

    /// The wall clock, for commands that a person runs. These are not simulated.
    pub fn wall_millis() -> u64 {
        Self::new().wall().get()
    }
}

/// The time since the machine was started, including time in suspension.
fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or_default(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

impl Default for RealClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for RealClock {
    #[expect(clippy::disallowed_methods, reason = "this is the one place where real time enters")]
    fn wall(&self) -> UnixMillis {
        // A clock before 1970 was never set. Zero is earlier than every stored time, so after a restart no age is
        // computed from it.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        UnixMillis::new(to_millis(since))
    }

    fn monotonic(&self) -> Duration {
        since_boot().saturating_sub(self.start)
    }

    #[expect(clippy::disallowed_methods, reason = "this is the one place where real time enters")]
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// The wall clock may be set during a wait, so [`sleep_until`] looks at it this often.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Completes when the wall time that `now` tells has reached `at`.
pub async fn sleep_until(clock: &dyn Clock, now: impl Fn() -> UnixMillis, at: UnixMillis) {
    while now() < at {
        clock.sleep(at.since(now()).min(POLL_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_wall_is_of_this_century_and_monotonic_never_goes_back() {
        let clock = RealClock::new();
        assert!(clock.wall() > UnixMillis::new(1_700_000_000_000));
        let first = clock.monotonic();
        let second = clock.monotonic();
        assert!(second >= first);
    }

    #[test]
    fn clock_monotonic_counts_what_the_machine_slept() {
        // A machine that was never suspended cannot tell the two clocks apart. So this compares the source of the time.
        let boot = |text: &str| text.split_whitespace().next().unwrap().parse::<f64>().unwrap();
        let Ok(uptime) = std::fs::read_to_string("/proc/uptime") else { return };
        // This file counts suspended time too.
        assert!(since_boot().as_secs_f64() + 0.02 >= boot(&uptime), "{:?} {uptime}", since_boot());
    }
}
