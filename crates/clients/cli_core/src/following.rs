//! The loop of a command that keeps reading from a server.

use std::{sync::Arc, time::Duration};

use runtime::{
    RealClock,
    follow::{Follower, Notice},
};

use crate::{Failure, Output, Session};

/// A client of the control plane exits after this many times `--timeout` without a response: ten minutes by default.
const TIMEOUTS_BEFORE_EXIT: u32 = 20;

/// Paces and retries reads. It warns while they fail and when they recover, even with `--quiet`.
pub struct Following {
    follower: Follower<Failure>,
    /// What the reads do, as in `watch for new values`.
    job: &'static str,
    /// The message for a recovery.
    resumed: &'static str,
    outage_max: Duration,
    out: Output,
}

impl Following {
    pub fn new(session: &Session, interval: Duration, job: &'static str, resumed: &'static str) -> Self {
        Self {
            follower: Follower::new(Arc::new(RealClock::new()), interval),
            job,
            resumed,
            outage_max: session.global.timeout.saturating_mul(TIMEOUTS_BEFORE_EXIT),
            out: session.out,
        }
    }

    /// Waits for the poll interval, then calls `read` until it succeeds.
    pub async fn next<T>(&mut self, read: impl AsyncFnMut() -> Result<T, Failure>) -> T {
        let report = |notice: Notice<'_, Failure>| match notice {
            Notice::Lost(failure) => warn_of_failure(self.out, self.job, failure),
            Notice::Regained => self.out.warn(self.resumed),
        };
        self.follower.next(read, report).await
    }

    /// Like [`Self::next`], but fails if waiting cannot help, or has not helped for too long. That is for a program
    /// that nothing else would miss, so that its exit is the only alert.
    pub async fn next_or_give_up<T>(
        &mut self,
        mut read: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            let outage = self.follower.measure_outage();
            let is_last = outage >= self.outage_max;
            let job = self.job;

            // The outer `Err` is retried.
            let attempt = async {
                match read().await {
                    Err(failure) if failure.is_outage() && !is_last => Err(failure),
                    Err(failure) if failure.is_outage() => {
                        let waited = types::roughly(outage);
                        Ok(Err(Failure::deadline(format!("cannot {job}, and gave up after {waited}: {failure}"))))
                    }
                    result => Ok(result),
                }
            };
            let mut has_recovered = false;
            let result = self.follower.try_next(attempt, |notice| match notice {
                Notice::Lost(failure) => warn_of_failure(self.out, job, failure),
                Notice::Regained => has_recovered = true,
            });

            if let Some(result) = result.await {
                if has_recovered && result.is_ok() {
                    self.out.warn(self.resumed);
                }
                return result;
            }
        }
    }
}

fn warn_of_failure(out: Output, job: &str, failure: &Failure) {
    out.warn(&format!("cannot {job}; retrying: {failure}"));
}
