//! The production implementation of [`Clock`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::clock_gettime;
use seams::{BoxFuture, Clock};
use types::{UnixMillis, to_millis};

/// The wall clock of the machine, a monotonic clock that starts when this value is created, and tokio's timer.
///
/// The monotonic clock continues while the machine is suspended or its VM is paused, so that an edge that slept for a
/// day knows that its data is a day older. The timer does pause, so a suspension prolongs a sleep.
#[derive(Clone, Copy, Debug)]
pub struct RealClock {
    start: Duration,
}

impl RealClock {
    pub fn new() -> Self {
        Self { start: since_boot() }
    }

    /// Reads the wall clock without a `Clock`. Use it only in code that never runs in the simulator, such as CLI
    /// commands.
    pub fn wall_millis() -> u64 {
        Self::new().wall().get()
    }
}

/// Time since boot, including time spent suspended.
fn since_boot() -> Duration {
    let now = clock_gettime(crate::platform::BOOT_CLOCK);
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
        // A clock before 1970 has never been set, so return zero. Every stored timestamp then appears to be in the
        // future, which stops a restarted node from using this clock to compute the age of its data.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_clock_returns_plausible_times() {
        let clock = RealClock::new();
        assert!(clock.wall() > UnixMillis::new(1_700_000_000_000));

        let first = clock.monotonic();
        let second = clock.monotonic();
        assert!(second >= first);
    }

    #[test]
    fn monotonic_clock_includes_suspended_time() {
        // A test cannot suspend the machine, so compare against another source of the boot time.
        let boot = |text: &str| text.split_whitespace().next().unwrap().parse::<f64>().unwrap();
        let Ok(uptime) = std::fs::read_to_string("/proc/uptime") else { return };
        // `/proc/uptime` includes suspended time, so our clock must not be behind it.
        assert!(since_boot().as_secs_f64() + 0.02 >= boot(&uptime), "{:?} {uptime}", since_boot());
    }
}
