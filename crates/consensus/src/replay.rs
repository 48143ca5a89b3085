//! Decides when a snapshot file is worth writing.
//!
//! A start loads the newest file and applies the log above it again, which takes several times as long as loading the
//! same records. But each file holds the whole state. So a file is due once the log above the last one outweighs a
//! fixed part of the state, and each write pays the same share of a file, however large the state is.

/// Applying a change to a record takes as long as this many bytes of commands.
const RECORD_WEIGHT: u64 = 256;
/// Under load, a file is due at this weight, or at this part of the state's bytes if that is more.
const BUSY: (u64, u64) = (8 << 20, 4);
/// The same for a voter that has nothing else to do, or that stops.
const AT_REST: (u64, u64) = (1 << 20, 16);
/// A voter is at rest after this many ticks without a change.
const QUIET_TICKS: u32 = 3;
/// A file also pays after this many times `snapshot_entries` entries, which bounds the replay when entries are tiny.
const ENTRIES_TIMES: u64 = 8;
const RETAINED_BYTES_MIN: u64 = 32 << 20;

/// Measures the log above the newest snapshot file.
#[derive(Clone, Copy, Default)]
pub(crate) struct Replay {
    entries: u64,
    weight: u64,
    quiet_ticks: u32,
}

impl Replay {
    /// Adds a batch of applied entries, with the bytes of its commands and the number of records that they changed.
    pub(crate) fn add(&mut self, entries: usize, bytes: usize, records: usize, ticked: bool) {
        self.entries += entries as u64;
        self.weight += bytes as u64 + RECORD_WEIGHT * records as u64;
        self.quiet_ticks = if records > 0 { 0 } else { self.quiet_ticks.saturating_add(u32::from(ticked)) };
    }

    pub(crate) fn is_file_due(&self, state_bytes: u64) -> bool {
        self.outweighs(state_bytes, if self.quiet_ticks < QUIET_TICKS { BUSY } else { AT_REST })
    }

    pub(crate) fn is_file_due_at_stop(&self, state_bytes: u64) -> bool {
        self.outweighs(state_bytes, AT_REST)
    }

    /// Decides about a file when openraft offers one, which it does after every `snapshot_entries` entries.
    pub(crate) fn file_pays(&self, state_bytes: u64, snapshot_entries: u64) -> bool {
        self.is_file_due(state_bytes)
            || self.outweighs(state_bytes, (0, BUSY.1))
            || self.entries >= ENTRIES_TIMES * snapshot_entries
    }

    fn outweighs(&self, state_bytes: u64, (least, part): (u64, u64)) -> bool {
        self.weight >= least.max(state_bytes / part)
    }
}

/// Bounds the log by size. openraft keeps a fixed number of entries below a snapshot, however large they are.
#[derive(Default)]
pub(crate) struct Retention {
    mark: Option<u64>,
    bytes_above_mark: u64,
    /// The entries up to this index can go once a snapshot file covers them.
    pub(crate) purgeable: Option<u64>,
}

impl Retention {
    /// Adds a batch that ends at `index`. A follower that lacks more bytes than the state has is better served by a
    /// snapshot.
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
    fn large_entries_become_purgeable_by_size() {
        let purgeable = |bytes, state_bytes| {
            let mut retention = Retention::default();
            (1..=200).for_each(|index| retention.add(index, bytes, state_bytes));
            retention.purgeable
        };
        assert_eq!(
            [purgeable(1 << 10, 0), purgeable(1 << 20, 0), purgeable(1 << 20, 100 << 20)],
            [None, Some(160), Some(100)]
        );
    }

    #[test]
    fn writes_between_two_files_grow_with_the_state() {
        let writes_until_due = |state_bytes| {
            let mut replay = Replay::default();
            while !replay.is_file_due(state_bytes) {
                write(&mut replay);
            }
            replay.entries
        };
        assert_eq!([0, 64 << 20, 640 << 20].map(writes_until_due), [8_192, 16_384, 163_840]);
    }

    #[test]
    fn file_is_due_earlier_at_rest_and_at_a_stop() {
        let mut replay = Replay::default();
        assert!(!replay.is_file_due_at_stop(0));
        (0..4_096).for_each(|_| write(&mut replay));
        assert!(replay.is_file_due_at_stop(64 << 20));
        for _ in 0..QUIET_TICKS {
            assert!(!replay.is_file_due(64 << 20));
            replay.add(1, 50, 0, true);
        }
        assert!(replay.is_file_due(64 << 20) && !replay.is_file_due(640 << 20));
    }
}
