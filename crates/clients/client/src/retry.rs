//! Decides whether a failed call is retried, and after what delay.

use std::time::{Duration, UNIX_EPOCH};

use types::{Backoff, RequestId, jitter_between, to_millis};
use wire::PublicError;

/// The retry policy. The delay doubles from `pause` up to `pause_max`, and is jittered to between 50% and 100% of that
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retries {
    /// The maximum number of attempts per call, including the first.
    pub attempts_max: u32,
    /// The initial delay.
    pub pause: Duration,
    /// The maximum delay, unless the server requests a longer one.
    pub pause_max: Duration,
}

impl Default for Retries {
    /// Five attempts take about one second. That is enough for an election or the restart of a node.
    fn default() -> Self {
        Self { attempts_max: 5, pause: Duration::from_millis(50), pause_max: Duration::from_secs(2) }
    }
}

impl Retries {
    /// Sends each call only once.
    pub const NONE: Self = Self { attempts_max: 1, pause: Duration::ZERO, pause_max: Duration::ZERO };

    /// Returns the delay before the next attempt, or `None` if the error is permanent, `attempts` has reached the
    /// limit, or the delay would pass the deadline.
    pub(crate) fn pause_after(
        &self,
        error: &PublicError,
        attempts: u32,
        left: Duration,
        random: u64,
    ) -> Option<Duration> {
        if !error.kind.retryable() || attempts >= self.attempts_max {
            return None;
        }

        let max = Backoff::new(self.pause, self.pause_max).pause_after(attempts.saturating_sub(1));
        let pause = jitter_between(max / 2, max, random).max(error.retry_after.unwrap_or_default());
        (pause < left).then_some(pause)
    }
}

/// Waits between two attempts.
#[expect(clippy::disallowed_methods, reason = "the client runs in the caller's process and is never simulated")]
pub(crate) async fn wait(pause: Duration) {
    tokio::time::sleep(pause).await;
}

/// Returns random bytes for request ids and jitter, or `None` if the system's random source fails.
#[expect(clippy::disallowed_methods, reason = "the client runs in the caller's process and is never simulated")]
pub(crate) fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns 48 bits of time and 80 random bits, or an empty id if the system has no randomness. The time comes first
/// because control nodes index requests by id, so writes with nearby ids modify the same index pages.
pub(crate) fn make_request_id() -> String {
    let Some(mut bytes) = random::<16>() else { return String::new() };
    bytes[..6].copy_from_slice(&to_millis(UNIX_EPOCH.elapsed().unwrap_or_default()).to_be_bytes()[2..]);
    RequestId::from_bytes(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use wire::ErrorKind;

    use super::*;

    const LEFT: Duration = Duration::from_secs(60);

    #[test]
    fn unique_request_ids_begin_with_a_timestamp() {
        let format_now = || format!("{:012x}", UNIX_EPOCH.elapsed().unwrap().as_millis());
        let before = format_now();
        let ids: std::collections::BTreeSet<_> = (0..1000).map(|_| make_request_id()).collect();
        let span = before..=format_now();
        assert_eq!(ids.iter().filter(|id| id.len() == 32 && span.contains(&id[..12].to_owned())).count(), 1000);
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let retries = Retries { attempts_max: 40, ..Retries::default() };
        let error = PublicError::new(ErrorKind::Unavailable, "down");
        for (attempts, max) in [(1, 50), (2, 100), (3, 200), (6, 1600), (7, 2000), (39, 2000)] {
            for random in [0, 1, 977, u64::MAX] {
                let pause = retries.pause_after(&error, attempts, LEFT, random).unwrap();
                assert!(
                    pause >= Duration::from_millis(max / 2) && pause <= Duration::from_millis(max),
                    "{attempts}: {pause:?}"
                );
            }
        }
    }

    #[test]
    fn transient_error_is_retried_while_attempts_and_time_remain() {
        let retries = Retries::default();
        for kind in ErrorKind::all() {
            let error = PublicError::new(kind, "no");
            assert_eq!(retries.pause_after(&error, 1, LEFT, 0).is_some(), kind.retryable(), "{kind:?}");
            assert_eq!(retries.pause_after(&error, retries.attempts_max, LEFT, 0), None, "{kind:?}");
            assert_eq!(retries.pause_after(&error, 1, Duration::from_millis(20), 0), None, "{kind:?}");
        }

        let busy = PublicError::new(ErrorKind::Busy, "full").with_retry_after(Duration::from_secs(5));
        assert_eq!(retries.pause_after(&busy, 1, LEFT, 0), Some(Duration::from_secs(5)));
        assert_eq!(retries.pause_after(&busy, 1, Duration::from_secs(5), 0), None);
        assert_eq!(Retries::NONE.pause_after(&busy, 1, LEFT, 0), None);
    }
}
