//! Exponential backoff and jitter for retry loops.

use std::time::Duration;

/// Pauses that double after each failure, up to a limit: 1 s, 2 s, 4 s, 5 s, 5 s.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    most: Duration,
    failures: u32,
}

impl Backoff {
    /// Begins with the pause `first`. No pause is longer than `most`.
    pub const fn new(first: Duration, most: Duration) -> Self {
        Self { first, most, failures: 0 }
    }

    /// Returns the pause that follows `earlier` pauses, for callers who count their attempts themselves.
    pub fn pause_after(&self, earlier: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(earlier)).min(self.most)
    }

    /// Counts a failure, and returns the pause before the next attempt.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.pause_after(self.failures);
        self.failures = self.failures.saturating_add(1);
        pause
    }

    /// Resets the backoff to the first pause.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Maps a random number to a duration in `min..max`, so that clients that failed together do not retry together.
pub fn jitter_between(min: Duration, max: Duration, random: u64) -> Duration {
    let span = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(u64::MAX);
    min + Duration::from_micros(random % span.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        let seconds: Vec<_> = (0..8).map(|_| backoff.next_pause().as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(backoff.pause_after(u32::MAX).as_secs(), 60);

        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 1);
    }

    #[test]
    fn jitter_stays_within_its_bounds() {
        let micros = Duration::from_micros;
        assert_eq!([0, 9, 10].map(|random| jitter_between(micros(10), micros(20), random)), [10, 19, 10].map(micros));
        assert_eq!(jitter_between(micros(10), micros(10), u64::MAX), micros(10));
    }
}
