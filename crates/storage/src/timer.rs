//! Measures how long disk operations take, including those that have not returned.
//!
//! A histogram records an operation only on completion, so it shows nothing while a disk hangs. Reading an [`IoTimer`]
//! never waits for the disk.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::Clock;

/// A slow operation affects the reported latency for this multiple of its duration: a 5 s write counts for 15 s. A slow
/// disk completes few operations, so each measurement must last longer.
const PEAK_RETENTION_FACTOR: u32 = 3;
const PEAK_RETENTION_MIN: Duration = Duration::from_secs(3);
const PEAK_RETENTION_MAX: Duration = Duration::from_secs(30);

/// Measures the latency of disk operations. Clones share the measurements.
#[derive(Clone)]
pub struct IoTimer {
    clock: Arc<dyn Clock>,
    measurements: Arc<Mutex<Measurements>>,
}

#[derive(Default)]
struct Measurements {
    next_id: u64,
    /// The start time of each running operation, oldest first.
    running: BTreeMap<u64, Duration>,
    last: Sample,
    peak: Sample,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    took: Duration,
    ended_at: Duration,
}

impl Sample {
    fn read_if_recent(self, now: Duration) -> Duration {
        let retention = (self.took * PEAK_RETENTION_FACTOR).clamp(PEAK_RETENTION_MIN, PEAK_RETENTION_MAX);
        if now < self.ended_at + retention { self.took } else { Duration::ZERO }
    }
}

/// A disk operation that is being timed. Dropping it ends the measurement.
#[must_use]
pub struct TimedIo {
    timer: IoTimer,
    id: u64,
}

impl IoTimer {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, measurements: Arc::default() }
    }

    pub fn start(&self) -> TimedIo {
        let mut measurements = self.measurements.lock();
        measurements.next_id += 1;
        let id = measurements.next_id;
        measurements.running.insert(id, self.clock.monotonic());
        TimedIo { timer: self.clone(), id }
    }

    /// Returns the age of the oldest running operation, or zero.
    pub fn blocked_for(&self) -> Duration {
        let oldest = self.measurements.lock().running.values().next().copied();
        oldest.map_or(Duration::ZERO, |start| self.clock.monotonic().saturating_sub(start))
    }

    /// Returns the current disk latency. One fast operation resets it.
    pub fn latency(&self) -> Duration {
        let last = self.measurements.lock().last;
        last.read_if_recent(self.clock.monotonic()).max(self.blocked_for())
    }

    /// Returns the worst disk latency of the last few seconds.
    pub fn peak_latency(&self) -> Duration {
        let peak = self.measurements.lock().peak;
        peak.read_if_recent(self.clock.monotonic()).max(self.latency())
    }
}

impl Drop for TimedIo {
    fn drop(&mut self) {
        let now = self.timer.clock.monotonic();
        let mut measurements = self.timer.measurements.lock();
        let Some(start) = measurements.running.remove(&self.id) else { return };

        let sample = Sample { took: now.saturating_sub(start), ended_at: now };
        measurements.last = sample;
        if sample.took >= measurements.peak.read_if_recent(now) {
            measurements.peak = sample;
        }
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::ManualClock;

    use super::*;

    #[test]
    fn disk_latency_reflects_running_and_recent_operations() {
        let clock = Arc::new(ManualClock::at(Default::default()));
        let timer = IoTimer::new(clock.clone());
        let read = || [timer.blocked_for(), timer.latency(), timer.peak_latency()].map(|time| time.as_secs());

        let slow = timer.start();
        clock.advance(Duration::from_secs(5));
        drop(timer.start());
        assert_eq!(read(), [5, 5, 5]);

        drop(slow);
        assert_eq!(read(), [0, 5, 5]);
        drop(timer.start());
        assert_eq!(read(), [0, 0, 5]);
        clock.advance(Duration::from_secs(15));
        assert_eq!(read(), [0, 0, 0]);
    }
}
