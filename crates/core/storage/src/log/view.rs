//! The log as readers see it: every entry that was appended, whether it is still in memory only or already on disk.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use bytes::Bytes;
use seams::debug_invariant;

use super::{
    LogError,
    segments::{EntryLocation, Operation, Segment, SegmentLog, Summary},
};

pub(super) enum Location {
    Memory(Bytes),
    Disk(Segment, EntryLocation),
}

/// The visible log: the durable entries, followed by the pending ones.
#[derive(Default)]
pub(super) struct View {
    pub(super) first: u64,
    located: VecDeque<EntryLocation>,
    /// The newest durable entries, up to `cache_bytes_max`.
    cache: VecDeque<Bytes>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// Entries that are not durable yet, each with the id of its append operation. The index alone is ambiguous,
    /// because a pending entry may be truncated and its index reused.
    pending: VecDeque<(u64, Bytes)>,
    pub(super) note: Bytes,
    pub(super) slots: [Option<Bytes>; 2],
    /// The segment files by number. A removed file stays readable until its readers drop it.
    pub(super) files: BTreeMap<u64, Segment>,
}

impl View {
    pub(super) fn new(log: &SegmentLog, located: VecDeque<EntryLocation>, cache_bytes_max: usize) -> Self {
        let Summary { first, note, slots, .. } = log.summary.clone();
        let slots = slots.map(|slot| (slot.sequence > 0).then_some(slot.bytes));
        let mut view = Self { first, located, cache_bytes_max, note, slots, ..Self::default() };
        view.set_files(&log.segments);
        view
    }

    pub(super) fn durable(&self) -> u64 {
        self.first + self.located.len() as u64
    }

    pub(super) fn next(&self) -> u64 {
        self.durable() + self.pending.len() as u64
    }

    /// Updates the segment files after a write. Usually only the end of the newest one has moved.
    pub(super) fn set_files(&mut self, segments: &VecDeque<Segment>) {
        let ends = [segments.front(), segments.back()].map(|end| end.map(|segment| &segment.number));
        if ends != [self.files.keys().next(), self.files.keys().next_back()] {
            self.files = segments.iter().map(|segment| (segment.number, segment.clone())).collect();
        } else if let (Some(known), Some(newest)) = (self.files.values_mut().next_back(), segments.back()) {
            known.end = newest.end;
        }
    }

    /// Whether a segment holds no visible entry.
    pub(super) fn is_purged(&self, segment: u64) -> bool {
        self.located.front().is_none_or(|first| first.segment > segment)
    }

    /// Checks that an operation is valid for the log as readers now see it. Returns `false` if it would change nothing.
    pub(super) fn check(&self, operation: &Operation) -> Result<bool, LogError> {
        match operation {
            Operation::Append { first, .. } if *first != self.next() => {
                Err(LogError::Gap { expected: self.next(), got: *first })
            }
            Operation::Truncate { from } if *from > self.next() => {
                Err(LogError::Gap { expected: self.next(), got: *from })
            }
            Operation::Truncate { from } if *from < self.first => {
                Err(LogError::Purged { index: *from, first: self.first })
            }
            Operation::Truncate { from } => Ok(*from < self.next()),
            Operation::Purge { before, .. } => Ok(*before > self.first),
            Operation::Append { .. } | Operation::Slot { .. } => Ok(true),
        }
    }

    /// Makes an operation visible. It must have passed [`View::check`].
    pub(super) fn make_visible(&mut self, id: u64, operation: &Operation) {
        debug_invariant!(self.check(operation).is_ok(), "an operation leaves a gap in the log");
        debug_invariant!(self.pending.back().is_none_or(|(last, _)| *last < id), "operations are out of order");
        match operation {
            Operation::Append { entries, .. } => self.pending.extend(entries.iter().map(|entry| (id, entry.clone()))),
            Operation::Truncate { from } => {
                let keep = (from - self.first) as usize;
                self.pending.truncate(keep.saturating_sub(self.located.len()));

                let cached_from = self.located.len() - self.cache.len();
                self.located.truncate(keep);
                for entry in self.cache.drain(self.located.len().saturating_sub(cached_from).min(self.cache.len())..) {
                    self.cache_bytes -= entry.len();
                }
            }
            Operation::Purge { before, note } => {
                let purged = before - self.first;
                let purged_durable = usize::try_from(purged).unwrap_or(usize::MAX).min(self.located.len());
                let cached_from = self.located.len() - self.cache.len();
                self.located.drain(..purged_durable);
                for entry in self.cache.drain(..purged_durable.saturating_sub(cached_from)) {
                    self.cache_bytes -= entry.len();
                }

                let purged_pending = usize::try_from(purged)
                    .unwrap_or(usize::MAX)
                    .saturating_sub(purged_durable)
                    .min(self.pending.len());
                self.pending.drain(..purged_pending);

                self.first = *before;
                self.note = note.clone();
            }
            Operation::Slot { slot, bytes } => self.slots[*slot as usize] = Some(bytes.clone()),
        }
    }

    /// Records the locations of a durable append's entries, skipping any that are no longer visible.
    pub(super) fn mark_durable(&mut self, id: u64, first: u64, located: &[EntryLocation]) {
        debug_invariant!(
            self.pending.front().is_none_or(|(oldest, _)| *oldest >= id),
            "an append overtook an earlier one"
        );
        for (index, location) in (first..).zip(located) {
            if index == self.durable()
                && let Some((_, entry)) = self.pending.pop_front_if(|(owner, _)| *owner == id)
            {
                self.located.push_back(*location);
                self.cache_bytes += entry.len();
                self.cache.push_back(entry);
            }
        }

        while self.cache_bytes > self.cache_bytes_max
            && let Some(oldest) = self.cache.pop_front()
        {
            self.cache_bytes -= oldest.len();
        }
    }

    /// Returns the first index, and the locations of the entries in `range`, up to `bytes_max` bytes but at least one
    /// entry if there is one.
    pub(super) fn locations(&self, range: Range<u64>, bytes_max: usize) -> (u64, Vec<Location>) {
        let start = range.start.max(self.first);
        let mut locations = Vec::new();
        let mut bytes = 0usize;

        for index in start..range.end.min(self.next()) {
            let Some((location, len)) = self.location((index - self.first) as usize) else { break };
            bytes = bytes.saturating_add(len);
            if bytes > bytes_max && !locations.is_empty() {
                break;
            }
            locations.push(location);
        }
        (start, locations)
    }

    fn location(&self, at: usize) -> Option<(Location, usize)> {
        let cached_from = self.located.len() - self.cache.len();
        if at >= self.located.len() {
            let (_, entry) = self.pending.get(at - self.located.len())?;
            return Some((Location::Memory(entry.clone()), entry.len()));
        }
        if at >= cached_from {
            let entry = self.cache.get(at - cached_from)?;
            return Some((Location::Memory(entry.clone()), entry.len()));
        }

        let located = *self.located.get(at)?;
        let file = self.files.get(&located.segment)?;
        Some((Location::Disk(file.clone(), located), located.len as usize))
    }
}
