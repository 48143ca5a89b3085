//! Polling helpers. Tests wait for conditions instead of sleeping.

use std::time::Duration;

use runtime::RealClock;
use seams::Clock;

/// Timeout for anything that takes a second on an idle machine. It is generous because tests run in parallel on shared
/// cores.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The poll interval starts here and grows by 50% up to [`PAUSE_MAX`]. Short waits stay responsive, and long waits do
/// not take CPU time from the processes under test.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Calls `poll` until it succeeds. After [`TIMEOUT`], panics with `what` and the last error.
pub async fn until<T>(what: &str, poll: impl AsyncFnMut() -> Result<T, String>) -> T {
    until_within(TIMEOUT, what, poll).await
}

/// Like [`until`], for something that may take longer.
pub async fn until_within<T>(timeout: Duration, what: &str, mut poll: impl AsyncFnMut() -> Result<T, String>) -> T {
    let clock = RealClock::new();
    let deadline = clock.monotonic() + timeout;
    let mut last_error = "the first poll did not finish".to_owned();
    let mut pause = PAUSE_MIN;

    loop {
        let remaining = deadline.saturating_sub(clock.monotonic());
        match tokio::time::timeout(remaining, poll()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) if !remaining.is_zero() => last_error = error,
            Ok(Err(_)) | Err(_) => panic!("timed out after {timeout:?} waiting for {what}: {last_error}"),
        }

        clock.sleep(pause).await;
        pause = (pause * 3 / 2).min(PAUSE_MAX);
    }
}
