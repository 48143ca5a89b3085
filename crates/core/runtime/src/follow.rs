//! The retry loop that long-running commands use to watch their edge.
//!
//! While the edge is down or rejects its reads, such a command continues with the data it has. The outage must be
//! reported without flooding the log, so a [`Follower`] retries until a read succeeds and reports only transitions:
//!
//! ```text
//! reads:    ok  down  down  rejected  rejected  ok        ok
//! notices:      Lost        Lost                Regained
//! ```

use std::{sync::Arc, time::Duration};

use seams::Clock;
use types::Backoff;

/// Backoff after failed reads. The edge is local, so frequent retries are cheap.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// A read error that can be compared with the previous one.
pub trait Cause {
    /// Whether this error repeats `earlier` and so needs no report. Must ignore details that vary, such as an age.
    fn is_same_cause(&self, earlier: &Self) -> bool;
}

#[derive(Debug)]
pub enum Notice<'a, E> {
    /// Reads have begun to fail, or now fail for another cause.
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
    reported: Option<E>,
}

impl<E: Cause> Follower<E> {
    /// Creates a follower that waits for `interval` after each successful read. The first read starts immediately. Pass
    /// zero if the read itself blocks until something changes.
    pub fn new(clock: Arc<dyn Clock>, interval: Duration) -> Self {
        Self { clock, interval, pause: Duration::ZERO, backoff: RETRY, reported: None }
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
                if self.reported.take().is_some() {
                    report(Notice::Regained);
                }
                self.backoff.reset();
                self.pause = self.interval;
                Some(state)
            }
            Err(error) => {
                if !self.reported.as_ref().is_some_and(|earlier| error.is_same_cause(earlier)) {
                    report(Notice::Lost(&error));
                    self.reported = Some(error);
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
            Duration::ZERO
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
}
