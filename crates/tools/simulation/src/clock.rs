//! A node's clock on virtual time. It runs at the right speed, but may show the wrong time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use openraft::{AsyncRuntime, Instant as _};
use seams::{BoxFuture, Clock};
use sim_runtime::{SimInstant, SimRuntime};
use types::UnixMillis;

/// The true time when a run begins: 22 November 2026.
const START_MS: u64 = 1_795_305_600_000;

/// Returns the virtual time since the run began.
pub(super) fn elapsed() -> Duration {
    SimInstant::now().elapsed_since_start()
}

/// Returns the true time since the Unix epoch.
pub(super) fn true_wall() -> Duration {
    Duration::from_millis(START_MS) + elapsed()
}

/// The offset of a node's wall clock from the true time, in milliseconds. It survives restarts.
#[derive(Clone, Debug, Default)]
pub(super) struct Skew(Arc<AtomicI64>);

impl Skew {
    /// Creates the skew of a clock that is `ms` ahead, or behind if `ms` is negative.
    pub(super) fn new(ms: i64) -> Self {
        Self(Arc::new(AtomicI64::new(ms)))
    }

    pub(super) fn ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Sets the wall clock, as an operator or a bad time server would.
    pub(super) fn set(&self, ms: i64) {
        self.0.store(ms, Ordering::Relaxed);
    }
}

/// The clock of one process.
#[derive(Clone, Debug)]
pub(super) struct SimClock {
    skew: Skew,
    started: SimInstant,
}

impl SimClock {
    /// Creates the clock of a process that starts now.
    pub(super) fn new(skew: Skew) -> Self {
        Self { skew, started: SimInstant::now() }
    }
}

impl Clock for SimClock {
    fn wall(&self) -> UnixMillis {
        let true_ms = START_MS + elapsed().as_millis() as u64;
        UnixMillis::new(true_ms.saturating_add_signed(self.skew.0.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> Duration {
        SimInstant::now() - self.started
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(SimRuntime::sleep(duration))
    }
}

/// Polls `condition` every millisecond until it holds. Returns false on timeout.
pub(super) async fn wait_until(condition: impl Fn() -> bool, timeout: Duration) -> bool {
    let deadline = elapsed() + timeout;
    while !condition() {
        if elapsed() >= deadline {
            return false;
        }
        SimRuntime::sleep(Duration::from_millis(1)).await;
    }
    true
}
