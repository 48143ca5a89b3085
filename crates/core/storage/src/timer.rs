//! Measures how long disk operations take, including those that have not returned.
//!
//! A histogram records an operation only on completion, so it shows nothing while a disk hangs. Reading an [`IoTimer`]
//! never waits for the disk.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::{Clock, Disk, DiskFile, OpenMode};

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

/// Times each change to a disk or a file by itself, so that long work is not mistaken for a slow disk.
pub struct Timed<T> {
    inner: T,
    timer: IoTimer,
}

impl<T> Timed<T> {
    pub const fn new(inner: T, timer: IoTimer) -> Self {
        Self { inner, timer }
    }

    fn time<R>(&self, operation: impl FnOnce(&T) -> R) -> R {
        let _timed = self.timer.start();
        operation(&self.inner)
    }
}

impl Disk for Timed<Arc<dyn Disk>> {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Timed::new(self.time(|disk| disk.open(path, mode))?, self.timer.clone())))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.time(|disk| disk.create_dir_all(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.time(|disk| disk.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.time(|disk| disk.remove_file(path))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.time(|disk| disk.remove_dir(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.time(|disk| disk.sync_dir(dir))
    }
}

impl DiskFile for Timed<Box<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.time(|file| file.write_all_at(bytes, offset))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.time(|file| file.set_len(bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.time(|file| file.sync_data())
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
