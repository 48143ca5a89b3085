//! Decides when a snapshot file is worth writing.
//!
//! Startup loads the newest file and replays the later log, which is several times slower than loading the same
//! records. But each file holds the whole state. So a file is due once the log since the last one exceeds a fixed
//! fraction of the state. The amortised cost per write is then independent of the state's size.

/// The estimated cost of replaying one changed record. Costs are measured in bytes: one record takes as long as this
/// many bytes of commands.
const RECORD_WEIGHT: u64 = 256;
/// The amount of log at which a snapshot is due under load. The minimum is about 8,000 writes.
const BUSY: Threshold = Threshold { weight_min: 8 << 20, state_divisor: 4 };
/// Applies instead for [`BURST_TICKS`] after a snapshot. At full speed, files would otherwise take a fifth of the CPU
/// time. A log that was written this quickly also replays quickly, even on a slow machine.
const BURST: Threshold = Threshold { weight_min: 48 << 20, ..BUSY };
const BURST_TICKS: u32 = 10;
/// The amount of log at which a snapshot is due on a voter that is idle or shutting down.
const IDLE: Threshold = Threshold { weight_min: 1 << 20, state_divisor: 16 };
/// A voter counts as idle after this many ticks without a changed record.
const QUIET_TICKS: u32 = 3;
/// A snapshot is always due after `ENTRIES_FACTOR * snapshot_entries` entries, even if they are too small to reach a
/// size threshold.
const ENTRIES_FACTOR: u64 = 8;
const RETAINED_BYTES_MIN: u64 = 32 << 20;

/// A snapshot is due once the log's weight (its replay cost, in bytes) reaches both `weight_min` and the state's size
/// divided by `state_divisor`.
#[derive(Clone, Copy)]
struct Threshold {
    weight_min: u64,
    state_divisor: u64,
}

/// Measures the log above the newest snapshot file.
#[derive(Clone, Copy, Default)]
pub(crate) struct Replay {
    entries: u64,
    weight: u64,
    ticks: u32,
    quiet_ticks: u32,
}

impl Replay {
    /// Adds a batch of applied entries, with the bytes of its commands and the number of records that they changed.
    pub(crate) fn add(&mut self, entries: usize, bytes: usize, records: usize, ticked: bool) {
        self.entries += entries as u64;
        self.weight += bytes as u64 + RECORD_WEIGHT * records as u64;
        self.ticks = self.ticks.saturating_add(u32::from(ticked));
        self.quiet_ticks = if records > 0 { 0 } else { self.quiet_ticks.saturating_add(u32::from(ticked)) };
    }

    pub(crate) fn is_snapshot_due(&self, state_bytes: u64) -> bool {
        let threshold = if self.quiet_ticks >= QUIET_TICKS {
            IDLE
        } else if self.ticks < BURST_TICKS {
            BURST
        } else {
            BUSY
        };
        self.outweighs(state_bytes, threshold)
    }

    pub(crate) fn is_snapshot_due_at_stop(&self, state_bytes: u64) -> bool {
        self.outweighs(state_bytes, IDLE)
    }

    /// Whether to write a snapshot when openraft suggests one, which it does after every `snapshot_entries` entries.
    pub(crate) fn is_snapshot_worthwhile(&self, state_bytes: u64, snapshot_entries: u64) -> bool {
        self.is_snapshot_due(state_bytes)
            || self.outweighs(state_bytes, Threshold { weight_min: 0, ..BUSY })
            || self.entries >= ENTRIES_FACTOR * snapshot_entries
    }

    fn outweighs(&self, state_bytes: u64, threshold: Threshold) -> bool {
        self.weight >= threshold.weight_min.max(state_bytes / threshold.state_divisor)
    }
}

/// Bounds the log by size. openraft keeps a fixed number of entries below a snapshot, however large they are.
#[derive(Default)]
pub(crate) struct Retention {
    mark: Option<u64>,
    bytes_above_mark: u64,
    /// The entries up to this index can be purged once a snapshot file covers them.
    pub(crate) purgeable: Option<u64>,
}

impl Retention {
    /// Counts a batch that ends at `index`. Older entries become purgeable once the log after them is as large as the
    /// state and at least `RETAINED_BYTES_MIN`, because a follower that far behind catches up faster from a snapshot.
    pub(crate) fn add(&mut self, index: u64, bytes: usize, state_bytes: u64) {
        self.bytes_above_mark += bytes as u64;
        if self.bytes_above_mark >= RETAINED_BYTES_MIN.max(state_bytes) {
            *self = Self { purgeable: self.mark, mark: Some(index), bytes_above_mark: 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(replay: &mut Replay) {
        replay.add(1, 256, 3, false);
    }

    #[test]
    fn oversized_log_makes_old_entries_purgeable() {
        let purgeable = |bytes, state_bytes| {
            let mut retention = Retention::default();
            for index in 1..=200 {
                retention.add(index, bytes, state_bytes);
            }
            retention.purgeable
        };

        assert_eq!(
            [purgeable(1 << 10, 0), purgeable(1 << 20, 0), purgeable(1 << 20, 100 << 20)],
            [None, Some(160), Some(100)]
        );
    }

    #[test]
    fn snapshot_interval_grows_with_state_size() {
        let writes_until_due = |state_bytes| {
            let mut replay = Replay::default();
            while !replay.is_snapshot_due(state_bytes) {
                write(&mut replay);
            }
            replay.entries
        };

        assert_eq!([0, 256 << 20, 640 << 20].map(writes_until_due), [49_152, 65_536, 163_840]);
    }

    #[test]
    fn only_fast_writes_may_leave_a_long_log() {
        let writes_until_due = |per_tick| {
            let mut replay = Replay::default();
            while !replay.is_snapshot_due(0) {
                replay.add(1, 256, 3, (replay.entries + 1) % per_tick == 0);
            }
            replay.entries
        };

        assert_eq!([10, 2_000, 10_000].map(writes_until_due), [8_192, 20_000, 49_152]);
    }

    #[test]
    fn idle_or_stopping_voter_writes_snapshots_sooner() {
        let mut replay = Replay::default();
        assert!(!replay.is_snapshot_due_at_stop(0));

        for _ in 0..4_096 {
            write(&mut replay);
        }
        assert!(replay.is_snapshot_due_at_stop(64 << 20));

        for _ in 0..QUIET_TICKS {
            assert!(!replay.is_snapshot_due(64 << 20));
            replay.add(1, 50, 0, true);
        }
        assert!(replay.is_snapshot_due(64 << 20) && !replay.is_snapshot_due(640 << 20));
    }
}
