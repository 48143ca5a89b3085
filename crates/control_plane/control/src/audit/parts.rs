//! Lets a search skip the parts of the audit log that have nothing for it.
//!
//! A part is a run of entries. The first search that reads all of a part remembers the hashes of its
//! [marks](AuditMark), which take two bytes each. So writes pay nothing, and nothing more is stored on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::Range,
    sync::Arc,
};

use parking_lot::Mutex;
use state::{AuditEntry, AuditMark};

const PART_ENTRIES: u64 = 256;

fn hash_mark(mark: AuditMark<'_>) -> u16 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(mark) as u16
}

/// The sorted hashes of each known part's marks, by the part's number.
#[derive(Clone, Default)]
pub(crate) struct PartIndex(Arc<Mutex<BTreeMap<u64, Box<[u16]>>>>);

/// Follows one scan. The default skips nothing.
#[derive(Default)]
pub(crate) struct Skipper {
    index: PartIndex,
    /// A matching entry has a mark from each of these lists.
    wanted: Vec<Vec<u16>>,
    /// The part that the scan is reading, with the entries and marks that it has seen of it.
    part: u64,
    entries: u64,
    marks: BTreeSet<u16>,
}

impl Skipper {
    /// An empty list in `wanted` allows every entry.
    pub(crate) fn new(index: &PartIndex, wanted: &[Vec<AuditMark<'_>>]) -> Self {
        let lists = wanted.iter().filter(|marks| !marks.is_empty());
        let wanted = lists.map(|marks| marks.iter().copied().map(hash_mark).collect()).collect();
        Self { index: index.clone(), wanted, ..Self::default() }
    }

    /// Forgets the parts that the log has deleted.
    pub(super) fn forget_before(&self, first: u64) {
        let mut parts = self.index.0.lock();
        *parts = parts.split_off(&first.div_ceil(PART_ENTRIES));
    }

    /// Returns the entries of the part that has this one, if none of them can match.
    pub(super) fn find_useless_part(&self, sequence: u64) -> Option<Range<u64>> {
        let part = sequence / PART_ENTRIES;
        let parts = self.index.0.lock();
        let marks = parts.get(&part)?;
        let may_match = self.wanted.iter().all(|any| any.iter().any(|mark| marks.binary_search(mark).is_ok()));
        (!may_match).then(|| part * PART_ENTRIES..(part + 1) * PART_ENTRIES)
    }

    /// Takes each entry that the scan reads, once.
    pub(super) fn note(&mut self, sequence: u64, entry: &AuditEntry) {
        let part = sequence / PART_ENTRIES;
        if self.wanted.is_empty() || self.index.0.lock().contains_key(&part) {
            return;
        }
        if part != self.part {
            (self.part, self.entries) = (part, 0);
            self.marks.clear();
        }

        self.marks.extend(entry.list_marks().into_iter().map(hash_mark));
        self.entries += 1;
        if self.entries == PART_ENTRIES {
            self.index.0.lock().insert(part, self.marks.iter().copied().collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use consensus::{AuditLog, AuditOptions, AuditSink};
    use seams::sim::SimDisk;
    use state::{AuditOutcome, AuditPrincipal, AuditTarget, CommandKind};
    use types::{Hash, LogIndex, Position, SecretId, UnixMillis};

    use super::*;
    use crate::audit::{Span, scan};

    const WANTED: SecretId = SecretId::from_bytes([1; 16]);

    /// Entries 300 and 2,000 are about [`WANTED`].
    fn fill_log() -> AuditLog {
        let mut previous = Hash::ZERO;
        let entries = (1..=2100).map(|sequence| {
            let secret = if [300, 2000].contains(&sequence) { WANTED } else { SecretId::from_bytes([2; 16]) };
            let entry = AuditEntry {
                sequence,
                previous,
                index: LogIndex::new(sequence),
                time: UnixMillis::new(sequence),
                principal: AuditPrincipal::System,
                action: CommandKind::SetValue,
                target: AuditTarget { secrets: vec![secret], ..AuditTarget::default() },
                outcome: AuditOutcome::Done { position: Position::default() },
                request: None,
                origin: Default::default(),
                detail: None,
                context: None,
            };
            previous = AuditEntry::hash_of(&entry.encode());
            (&entry).into()
        });

        let log = AuditLog::open(Arc::new(SimDisk::new()), AuditOptions::new("audit")).unwrap();
        log.emit(entries.collect(), UnixMillis::new(2100)).unwrap();
        log
    }

    #[test]
    fn later_search_reads_only_the_parts_that_may_match() {
        let log = fill_log();
        let index = PartIndex::default();
        let search = |newest_first| {
            let span = Span { since: None, before: None, cursor: None, newest_first, limit: 10 };
            let mut read = 0;
            let page = scan(&log, &span, Skipper::new(&index, &[vec![AuditMark::Secret(WANTED)]]), |entry, _| {
                read += 1;
                entry.target.secrets.contains(&WANTED).then_some(entry.sequence)
            });
            let page = page.unwrap();
            assert_eq!((page.next, page.missing), (None, Vec::new()));
            (page.items, read)
        };

        assert_eq!(search(true), (vec![2000, 300], 2100));
        for (newest_first, expected) in [(true, [2000, 300]), (false, [300, 2000])] {
            let (found, read) = search(newest_first);
            assert_eq!(found, expected);
            // These are the two parts with a match, and the incomplete ones at each end.
            assert!(read <= 4 * PART_ENTRIES, "it has read {read} entries");
        }
    }
}
