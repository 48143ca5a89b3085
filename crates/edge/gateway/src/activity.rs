//! Tracks when data last flowed on a caller's connection. Only idle time is limited, because a stream may
//! legitimately last for hours.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;

/// The time at which data last flowed on a connection. Clones share the timestamp.
#[derive(Clone, Default)]
pub(crate) struct Activity {
    clock: RealClock,
    last_ms: Arc<AtomicU64>,
}

impl Activity {
    pub(crate) fn touch(&self) {
        self.last_ms.store(types::to_millis(self.clock.monotonic()), Ordering::Relaxed);
    }

    pub(crate) fn idle_for(&self) -> Duration {
        self.clock.monotonic().saturating_sub(Duration::from_millis(self.last_ms.load(Ordering::Relaxed)))
    }

    /// Completes once the connection has been idle for `limit`.
    pub(crate) async fn wait_until_idle(&self, limit: Duration) {
        while let Some(left) = limit.checked_sub(self.idle_for()) {
            self.clock.sleep(left).await;
        }
    }
}
