//! Simulated implementations: a disk that loses unsynced writes, a manual clock, and seeded randomness.

mod disk;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

pub use disk::{DiskFaults, Loss, SimDisk, Survived};
use futures::future::BoxFuture;
use types::UnixMillis;

use crate::{Clock, Entropy};

/// A seeded generator (SplitMix64). Its output is predictable, so use it only in tests.
#[derive(Debug)]
pub struct SimEntropy(AtomicU64);

impl SimEntropy {
    pub const fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }
}

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let mut z = self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed).wrapping_add(0x9E37_79B9_7F4A_7C15);
            z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
            chunk.copy_from_slice(&(z ^ z >> 31).to_le_bytes()[..chunk.len()]);
        }
    }
}

/// A clock that moves only when a test advances it. A sleep completes when the clock reaches its deadline.
#[derive(Debug, Default)]
pub struct ManualClock {
    now: Mutex<ManualTime>,
}

#[derive(Debug, Default)]
struct ManualTime {
    wall_ms: u64,
    monotonic: Duration,
    sleepers: Vec<Sleeper>,
}

#[derive(Debug)]
struct Sleeper {
    until: Duration,
    wake: futures::channel::oneshot::Sender<()>,
}

impl ManualClock {
    pub fn at(wall: UnixMillis) -> Self {
        Self { now: Mutex::new(ManualTime { wall_ms: wall.get(), ..ManualTime::default() }) }
    }

    /// Advances the wall clock and the monotonic clock, and wakes the sleepers that are due.
    pub fn advance(&self, by: Duration) {
        let mut now = self.lock();
        now.wall_ms += by.as_millis() as u64;
        now.monotonic += by;

        let reached = now.monotonic;
        for sleeper in now.sleepers.extract_if(.., |sleeper| sleeper.until <= reached) {
            let _ = sleeper.wake.send(());
        }
    }

    /// Sets only the wall clock, as an operator or a wrong time server would.
    pub fn set_wall(&self, wall: UnixMillis) {
        self.lock().wall_ms = wall.get();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, ManualTime> {
        self.now.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Clock for ManualClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(self.lock().wall_ms)
    }

    fn monotonic(&self) -> Duration {
        self.lock().monotonic
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (wake, woken) = futures::channel::oneshot::channel();
        let mut now = self.lock();
        let until = now.monotonic + duration;
        if duration.is_zero() {
            let _ = wake.send(());
        } else {
            now.sleepers.push(Sleeper { until, wake });
        }

        Box::pin(async move {
            let _ = woken.await;
        })
    }
}
