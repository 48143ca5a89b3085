use std::{panic::catch_unwind, path::PathBuf, sync::Mutex};

use seams::{
    Entropy, OpenMode,
    mutation::{Mutation, with},
    sim::{Loss, SimEntropy},
};

use super::*;
use crate::log::format::SEGMENT_HEADER_BYTES;

/// The expected content of a log after an operation. It leaves out the commit index hint, which a crash may lose.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    first: u64,
    entries: Vec<Bytes>,
    note: Bytes,
    vote: Option<Bytes>,
}

impl Model {
    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn from_reader(reader: &LogReader) -> Self {
        let (range, note) = reader.bounds();
        let entries: Vec<_> = all(reader).into_iter().map(|(_, bytes)| bytes).collect();
        assert_eq!(range.end - range.start, entries.len() as u64);
        Self { first: range.start, entries, note, vote: reader.slot(Slot::Vote) }
    }
}

/// A history of a log: the state after each operation, and the number of acknowledged operations.
struct Run {
    random: SimEntropy,
    disk: SimDisk,
    states: Vec<Model>,
    acknowledged: Arc<Mutex<usize>>,
    unique: u64,
    cuts: usize,
    /// The kind of loss in each crash. `None` chooses at random.
    loss: Option<Loss>,
}

impl Run {
    fn random_below(&self, limit: u64) -> u64 {
        self.random.number() % limit
    }

    fn random_operation(&mut self, log: &LogWriter) {
        let mut model = self.states.last().unwrap().clone();
        let acknowledged = self.acknowledged.clone();
        let number = self.states.len();
        let done: Done = Box::new(move |result| {
            result.unwrap();
            let mut last = acknowledged.lock().unwrap();
            assert_eq!(*last + 1, number, "acknowledged in order");
            *last = number;
        });

        match self.random_below(20) {
            0..12 => {
                let count = self.random_below(4) + 1;
                let size = if self.random_below(30) == 0 { 6000 } else { self.random_below(400) };
                let new: Vec<Bytes> = (0..count)
                    .map(|_| {
                        self.unique += 1;
                        entry(self.unique, size as usize)
                    })
                    .collect();
                now(log.append(model.next(), new.clone(), done)).unwrap();
                model.entries.extend(new);
            }
            12..14 => {
                let from = model.first + self.random_below(model.entries.len() as u64 + 1);
                now(log.truncate_from(from, done)).unwrap();
                model.entries.truncate((from - model.first) as usize);
            }
            14..16 => {
                let before = model.first + 1 + self.random_below(model.entries.len() as u64 + 2);
                model.note = before.to_string().into();
                now(log.purge_before(before, model.note.clone(), done)).unwrap();
                model.entries.drain(..((before - model.first) as usize).min(model.entries.len()));
                model.first = before;
            }
            16..18 => {
                self.unique += 1;
                let bytes = Bytes::from(self.unique.to_string());
                now(log.write_slot(Slot::Vote, bytes.clone(), done)).unwrap();
                model.vote = Some(bytes);
            }
            _ => {
                now(log.write_slot(Slot::Committed, model.next().to_string().into(), done)).unwrap();
            }
        }

        self.states.push(model);
    }

    /// Simulates one process lifetime: open the log, check it, use it, crash.
    fn run_until_crash(&mut self) {
        let (log, reader) = open(&self.disk, Drive::Manual).unwrap();
        let found = Model::from_reader(&reader);
        let acknowledged = *self.acknowledged.lock().unwrap();
        assert!(self.states[acknowledged..].contains(&found), "lost or invented: {found:?}");

        self.cuts += usize::from(log.torn_end().is_some());
        self.states = vec![found];
        *self.acknowledged.lock().unwrap() = 0;

        for _ in 0..self.random_below(40) {
            self.random_operation(&log);
            assert_eq!(&Model::from_reader(&reader), self.states.last().unwrap(), "readable at once");
            if self.random_below(3) == 0 {
                log.run_pending();
            }
        }

        if self.random_below(10) == 0 {
            log.close().unwrap();
            assert_eq!(*self.acknowledged.lock().unwrap() + 1, self.states.len());
        }
        self.maybe_tear_write();
        match self.loss {
            None => self.disk.crash(&self.random),
            Some(loss) => self.disk.crash_losing(&self.random, loss),
        };
    }

    /// Half of the time, simulates a power failure during a group write: the sync fails, and a random part of the bytes
    /// reaches the disk.
    fn maybe_tear_write(&mut self) {
        if self.random_below(2) == 0 {
            let (log, reader) = open(&self.disk, Drive::Manual).unwrap();
            assert!(self.states.contains(&Model::from_reader(&reader)));
            let base = Model::from_reader(&reader);
            *self.acknowledged.lock().unwrap() = 0;
            self.states = vec![base.clone()];

            self.disk.set_faults(seams::sim::DiskFaults { sync_fails: true, ..Default::default() });
            let new = entries(900, 903, 700);
            now(log.append(base.next(), new.clone(), ignore())).unwrap();
            assert!(log.run_pending());
            self.disk.set_faults(Default::default());

            let mut after = base;
            after.entries.extend(new);
            self.states.push(after);
        }
    }
}

/// Runs a log through twelve crashes, and returns how many torn blocks were discarded.
fn run_crash_cycles(seed: u64, loss: Option<Loss>) -> usize {
    let mut run = Run {
        random: SimEntropy::new(seed),
        disk: SimDisk::new(),
        states: vec![Model::default()],
        acknowledged: Arc::default(),
        unique: 0,
        cuts: 0,
        loss,
    };
    for _ in 0..12 {
        run.run_until_crash();
    }
    run.cuts
}

/// The number of random seeds per test. It is high enough to catch the deliberate bug in which recovery checks only the
/// last byte of a block.
const SEEDS: u64 = 20;

#[test]
fn acknowledged_entries_survive_repeated_crashes() {
    for loss in [None, Some(Loss::Suffix), Some(Loss::Writes), Some(Loss::Pages(512)), Some(Loss::Pages(4096))] {
        let cuts: usize = (0..SEEDS).map(|seed| run_crash_cycles(seed, loss)).sum();
        let tears = matches!(loss, None | Some(Loss::Suffix | Loss::Pages(512)));
        assert!(cuts > 2 || !tears, "{loss:?}: torn ends must occur, there were {cuts}");
    }
}

/// The deliberate bug makes recovery check only the last byte of each block.
#[test]
fn crash_test_catches_incomplete_block_validation() {
    let caught = |loss| {
        (0..SEEDS).find(|seed| catch_unwind(|| with(Mutation::EndBelieved, || run_crash_cycles(*seed, loss))).is_err())
    };
    assert!(caught(None).is_some());
    assert_eq!(caught(Some(Loss::Suffix)), None, "with ordered writes, the last byte implies the whole block");
}

/// The bytes of the block that a log writes after its first entry.
fn next_block(disk: &SimDisk, new: &Bytes) -> Vec<u8> {
    let disk = copy(disk);
    append(&open(&disk, Drive::Inline).unwrap().0, 1, vec![new.clone()]).unwrap();
    let file = disk.read(&first_segment()).unwrap();
    let end = file.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    file[1024..end.next_multiple_of(512)].to_vec()
}

fn first_segment() -> PathBuf {
    Path::new(DIR).join("0000000000000001.seg")
}

/// The disk after a crash that kept only some pages of the block: those whose bit is set in `kept`.
fn with_pages(disk: &SimDisk, block: &[u8], kept: usize) -> SimDisk {
    let disk = copy(disk);
    let file = disk.open(&first_segment(), OpenMode::Write).unwrap();
    for (page, bytes) in block.chunks(512).enumerate().filter(|(page, _)| kept >> page & 1 == 1) {
        file.write_all_at(bytes, 1024 + 512 * page as u64).unwrap();
    }
    disk
}

/// A torn block loses some pages. Then a new block of the same length overwrites it, and loses some pages too. No byte
/// of the old block may show through the gaps.
#[test]
fn overwritten_torn_block_never_reappears() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 1, 100)).unwrap();

    let old = entry(5, 1800);
    let new = entry(9, 1800);
    let block = next_block(&disk, &old);
    let all_pages = (1 << block.len().div_ceil(512)) - 1;
    assert_eq!(all_pages, 0b1111);

    for kept_of_old in 0..all_pages {
        let torn = with_pages(&disk, &block, kept_of_old);
        let (log, reader) = open(&torn, Drive::Inline).unwrap();
        assert_eq!((reader.next_index(), log.torn_end().is_some()), (1, kept_of_old > 0), "{kept_of_old:b}");

        let new_block = next_block(&torn, &new);
        assert_eq!(new_block.len(), block.len());
        for kept_of_new in 0..=all_pages {
            let again = with_pages(&torn, &new_block, kept_of_new);
            let (_, reader) = open(&again, Drive::Inline).unwrap();
            let found = all(&reader);
            let expected = if kept_of_new == all_pages {
                vec![(0, entry(0, 100)), (1, new.clone())]
            } else {
                vec![(0, entry(0, 100))]
            };
            assert_eq!(found, expected, "{kept_of_old:b} of the old, {kept_of_new:b} of the new");
        }
    }
}

/// A process dies before it has synced the name of a new segment. The next process appends to that segment, and then
/// the power fails.
#[test]
fn recovery_makes_a_new_segment_file_durable() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, vec![entry(0, 3000)]).unwrap();
    append(&log, 1, vec![entry(1, 3000)]).unwrap();
    drop(log);

    let names = segments(&disk);
    let [_, second] = &names[..] else { panic!("two segments: {names:?}") };
    let path = Path::new(DIR).join(second);
    let aside = Path::new(DIR).join("aside");
    disk.rename(&path, &aside).unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
    disk.rename(&aside, &path).unwrap();

    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    append(&log, 2, entries(2, 3, 10)).unwrap();
    assert_eq!(reader.next_index(), 3);

    disk.crash_losing(&SimEntropy::new(1), Loss::Suffix);
    let (_, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(reader.next_index(), 3, "it was acknowledged");
}

/// Simulates a process that died between creating a segment and writing its first block: restores the old `marks` file,
/// and leaves the segment without blocks.
fn erase_first_block(disk: &SimDisk, segment: &str, marks: &[u8]) {
    let marks_file = disk.open(&Path::new(DIR).join("marks"), OpenMode::Write).unwrap();
    marks_file.write_all_at(marks, 0).unwrap();
    let file = disk.open(&Path::new(DIR).join(segment), OpenMode::Write).unwrap();
    let blocks = file.len().unwrap() - SEGMENT_HEADER_BYTES;
    file.write_all_at(&vec![0; blocks as usize], SEGMENT_HEADER_BYTES).unwrap();
}

/// A crash leaves the newest segment empty. The log's state must survive when recovery removes the older, purged
/// segment.
#[test]
fn log_recovers_from_crash_during_segment_rotation() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    vote(&log, b"mine").unwrap();
    append(&log, 0, vec![entry(0, 3000)]).unwrap();
    purge(&log, 1, b"note").unwrap();

    let marks = disk.read(&Path::new(DIR).join("marks")).unwrap();
    let first = segments(&disk).remove(0);
    let path = Path::new(DIR).join("first");
    let kept = disk.read(&Path::new(DIR).join(&first)).unwrap();
    append(&log, 1, vec![entry(1, 3000)]).unwrap();
    drop(log);

    erase_first_block(&disk, &segments(&disk)[0], &marks);
    disk.open(&path, OpenMode::CreateNew).unwrap().write_all_at(&kept, 0).unwrap();
    disk.rename(&path, &Path::new(DIR).join(first)).unwrap();

    for _ in 0..3 {
        let (_, reader) = open(&disk, Drive::Inline).unwrap();
        assert_eq!((reader.next_index(), reader.slot(Slot::Vote)), (1, Some("mine".into())));
        assert_eq!(segments(&disk).len(), 1);
    }
}

/// The newest segment is still empty when the write arrives.
#[test]
fn log_reopens_after_write_larger_than_a_segment() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    let marks = disk.read(&Path::new(DIR).join("marks")).unwrap();
    append(&log, 0, entries(0, 1, 10)).unwrap();
    drop(log);
    erase_first_block(&disk, &segments(&disk)[0], &marks);

    let (log, _) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, vec![entry(0, 10_000)]).unwrap();
    drop(log);

    let (_, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(all(&reader), [(0, entry(0, 10_000))]);
}

#[test]
fn log_is_usable_after_crash_during_creation() {
    for seed in 0..50 {
        let disk = SimDisk::new();
        let random = SimEntropy::new(seed);
        for _ in 0..3 {
            let capacity = random.number() % 20_000;
            disk.set_faults(seams::sim::DiskFaults { capacity: Some(capacity), ..Default::default() });
            if let Ok((log, _)) = open(&disk, Drive::Inline) {
                let _ = append(&log, 0, entries(0, 1, 10));
            }
            disk.crash(&random);
        }

        disk.set_faults(Default::default());
        let (log, reader) = open(&disk, Drive::Inline).unwrap();
        append(&log, reader.next_index(), entries(0, 1, 10)).unwrap();
    }
}

#[test]
fn torn_block_without_header_is_discarded_permanently() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 1, 100)).unwrap();
    let marks = disk.read(&Path::new(DIR).join("marks")).unwrap();
    append(&log, 1, vec![entry(1, 1800)]).unwrap();

    // A disk may write the later sectors of a block first. Here the block's header is missing, and the high-water mark
    // has not advanced.
    let write = |name: &str, offset: u64, bytes: &[u8]| {
        disk.open(&Path::new(DIR).join(name), seams::OpenMode::Write).unwrap().write_all_at(bytes, offset).unwrap();
    };
    write("marks", 0, &marks);
    write("0000000000000001.seg", 1024, &[0; 512]);

    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(reader.next_index(), 1);
    assert_eq!(log.torn_end().unwrap().offset, 1024);

    append(&log, 1, entries(1, 2, 10)).unwrap();
    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!((reader.next_index(), log.torn_end()), (2, None));
}
