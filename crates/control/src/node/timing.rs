//! Deadlines on the node's clock.

use std::time::Duration;

use seams::Clock;

/// Returns the result of `work`, or `None` if it takes longer than `limit`.
pub(crate) async fn timeout<T>(clock: &dyn Clock, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = clock.sleep(limit) => None,
    }
}
