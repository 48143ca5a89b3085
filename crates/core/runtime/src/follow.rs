//! The retry loop that long-running commands use to watch a server.
//!
//! While the server is down or rejects its reads, such a command continues with the data it has. The outage must stay
//! visible without flooding the log. So a [`Follower`] retries until a read succeeds, reports each transition, and
//! repeats the cause every [`REMINDER_INTERVAL`]:
//!
//! ```text
//! reads:    ok  down  down  rejected  rejected  ok        ok
//! notices:      Lost        Lost                Regained
//! ```

use std::{sync::Arc, time::Duration};

use seams::Clock;
use types::Backoff;

/// How often a program repeats that it still cannot do its job.
pub const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff after failed reads.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// A read error that can be compared with the previous one.
pub trait Cause {
    /// Whether this error repeats `earlier` and so needs no report. Must ignore details that vary, such as an age.
    fn is_same_cause(&self, earlier: &Self) -> bool;
}

#[derive(Debug)]
pub enum Notice<'a, E> {
    /// Reads have begun to fail, now fail for another cause, or are still failing.
    Lost(&'a E),
    /// A read has succeeded after `Lost`.
    Regained,
}

pub struct Follower<E> {
    clock: Arc<dyn Clock>,
    interval: Duration,
    /// The pause before the next read.
    pause: Duration,
    backoff: Backoff,
    outage: Option<Outage<E>>,
}

struct Outage<E> {
    began: Duration,
    cause: E,
    reported_at: Duration,
}

impl<E: Cause> Follower<E> {
    /// Creates a follower that waits for `interval` after each successful read. The first read starts immediately. Pass
    /// zero if the read itself blocks until something changes.
    pub fn new(clock: Arc<dyn Clock>, interval: Duration) -> Self {
        Self { clock, interval, pause: Duration::ZERO, backoff: RETRY, outage: None }
    }

    /// Returns for how long reads have been failing.
    pub fn measure_outage(&self) -> Duration {
        self.outage.as_ref().map_or(Duration::ZERO, |outage| self.clock.monotonic().saturating_sub(outage.began))
    }

    /// Calls `read` until it succeeds, and returns the result. Cancel safe if `read` is.
    ///
    /// A spawned task must call [`Follower::try_next`] in its own loop instead, because the compiler cannot prove that
    /// a future with an async closure is `Send`.
    pub async fn next<T>(
        &mut self,
        mut read: impl AsyncFnMut() -> Result<T, E>,
        mut report: impl FnMut(Notice<'_, E>),
    ) -> T {
        loop {
            if let Some(state) = self.try_next(read(), &mut report).await {
                return state;
            }
        }
    }

    /// Sleeps for the current pause, then awaits `read`. Returns `None` if the read fails.
    pub async fn try_next<T>(
        &mut self,
        read: impl Future<Output = Result<T, E>>,
        report: impl FnOnce(Notice<'_, E>),
    ) -> Option<T> {
        if !self.pause.is_zero() {
            self.clock.sleep(self.pause).await;
        }

        match read.await {
            Ok(state) => {
                if self.outage.take().is_some() {
                    report(Notice::Regained);
                }
                self.backoff.reset();
                self.pause = self.interval;
                Some(state)
            }
            Err(error) => {
                let now = self.clock.monotonic();
                let is_known = |outage: &Outage<E>| {
                    error.is_same_cause(&outage.cause) && now < outage.reported_at + REMINDER_INTERVAL
                };
                if !self.outage.as_ref().is_some_and(is_known) {
                    report(Notice::Lost(&error));
                    let began = self.outage.as_ref().map_or(now, |outage| outage.began);
                    self.outage = Some(Outage { began, cause: error, reported_at: now });
                }
                self.pause = self.backoff.next_pause();
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use seams::BoxFuture;
    use types::UnixMillis;

    use super::*;

    /// Records each sleep in milliseconds, and completes it immediately.
    #[derive(Default)]
    struct RecordingClock(Mutex<Vec<u128>>);

    impl Clock for RecordingClock {
        fn wall(&self) -> UnixMillis {
            UnixMillis::new(0)
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.0.lock().iter().sum::<u128>() as u64)
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.0.lock().push(duration.as_millis());
            Box::pin(async {})
        }
    }

    impl Cause for char {
        fn is_same_cause(&self, earlier: &Self) -> bool {
            self == earlier
        }
    }

    /// Also checks that a repeated error is reported only once.
    #[tokio::test]
    async fn failed_reads_are_retried_with_backoff() {
        let clock = Arc::new(RecordingClock::default());
        let mut follower = Follower::new(clock.clone(), Duration::from_secs(5));

        let followed = tokio::spawn(async move {
            let mut states = Vec::new();
            let mut notices = Vec::new();
            for read in [Ok(1), Err('a'), Err('a'), Err('b'), Err('b'), Err('b'), Ok(2), Ok(3), Err('b'), Ok(4)] {
                states.extend(follower.try_next(async { read }, |notice| notices.push(format!("{notice:?}"))).await);
            }
            (states, notices)
        });
        let (states, notices) = followed.await.unwrap();

        assert_eq!(states, [1, 2, 3, 4]);
        assert_eq!(notices, ["Lost('a')", "Lost('b')", "Regained", "Lost('b')", "Regained"]);
        assert_eq!(*clock.0.lock(), [5000, 250, 500, 1000, 2000, 2000, 5000, 5000, 250]);
    }

    #[tokio::test]
    async fn lasting_outage_is_reported_every_minute() {
        let mut follower = Follower::new(Arc::new(RecordingClock::default()), Duration::ZERO);
        let mut notices = 0;
        while follower.measure_outage() < Duration::from_secs(200) {
            follower.try_next(async { Err::<(), _>('a') }, |_| notices += 1).await;
        }
        assert_eq!(notices, 4);
    }
}
