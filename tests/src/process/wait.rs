//! Waits for values, because tests never wait for time.

use std::time::Duration;

use runtime::RealClock;
use seams::Clock;

/// The deadline for anything that takes a second on an idle machine. It is long because tests run side by side on
/// shared cores.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after the first look. Each pause is half as long again as the one before, up to [`PAUSE_MAX`]. So a value
/// that comes soon is seen soon, and a long wait takes no cores from the processes that it waits for.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Calls `look` until it returns a value. After [`TIMEOUT`], the test fails with `what` it waited for, and the error of
/// the last look.
pub async fn until<T>(what: &str, look: impl AsyncFnMut() -> Result<T, String>) -> T {
    until_within(TIMEOUT, what, look).await
}

/// Like [`until`], for something that may take longer.
pub async fn until_within<T>(patience: Duration, what: &str, mut look: impl AsyncFnMut() -> Result<T, String>) -> T {
    let clock = RealClock::new();
    let end = clock.monotonic() + patience;
    let mut said = "the first look did not end".to_owned();
    let mut pause = PAUSE_MIN;
    loop {
        let left = end.saturating_sub(clock.monotonic());
        match tokio::time::timeout(left, look()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(why)) if !left.is_zero() => said = why,
            Ok(Err(_)) | Err(_) => panic!("waited {patience:?} in vain for {what}: {said}"),
        }
        clock.sleep(pause).await;
        pause = (pause * 3 / 2).min(PAUSE_MAX);
    }
}
