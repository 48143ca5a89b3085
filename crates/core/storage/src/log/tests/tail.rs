//! Tests of reading entries from a corrupt log, and of verifying the segments of an open one.

use std::path::PathBuf;

use super::*;
use crate::{LogTail, read_tail};

/// Writes a vote and the entries 0 to 11, each in a block of its own. The second segment begins with entry 6.
fn build(disk: &SimDisk) -> (LogWriter, LogReader) {
    let (log, reader) = open(disk, Drive::Inline).unwrap();
    vote(&log, b"vote").unwrap();
    for index in 0..12 {
        append(&log, index, vec![entry(index, 100)]).unwrap();
    }
    assert_eq!(segments(disk).len(), 2);
    (log, reader)
}

fn segment_path(disk: &SimDisk, nth: usize) -> PathBuf {
    Path::new(DIR).join(&segments(disk)[nth])
}

fn tail_from(disk: &SimDisk, first: u64) -> Option<LogTail> {
    read_tail(disk, Path::new(DIR), first).unwrap()
}

#[test]
fn entries_after_a_corrupt_block_are_still_readable() {
    let intact = SimDisk::new();
    build(&intact);
    let expected = LogTail { entries: entries(8, 12, 100), vote: Some("vote".into()), committed: None };

    for nth in 0..2 {
        for offset in (0..7 * 512).step_by(11) {
            let disk = copy(&intact);
            disk.corrupt(&segment_path(&disk, nth), offset, 4).unwrap();

            let is_below = nth == 0 || offset < 3 * 512;
            assert_eq!(tail_from(&disk, 8).as_ref(), is_below.then_some(&expected), "segment {nth}, offset {offset}");
        }
    }
}

#[test]
fn corruption_does_not_resurrect_truncated_entries() {
    let disk = SimDisk::new();
    let (log, _) = build(&disk);
    now(log.truncate_from(10, ignore())).unwrap();
    vote(&log, b"later vote").unwrap();
    assert_eq!(tail_from(&disk, 8).unwrap().entries, entries(8, 10, 100));

    disk.corrupt(&segment_path(&disk, 1), 7 * 512 + 26, 1).unwrap();
    assert_eq!(tail_from(&disk, 8), None);
}

#[test]
fn salvaging_entries_requires_a_complete_last_segment() {
    let disk = SimDisk::new();
    build(&disk);
    let last = segment_path(&disk, 1);

    disk.open(&last, seams::OpenMode::Write).unwrap().set_len(5 * 512).unwrap();
    assert_eq!(tail_from(&disk, 2), None);

    disk.remove_file(&last).unwrap();
    assert_eq!(tail_from(&disk, 2), None);
}

#[test]
fn scrub_finds_a_flipped_bit_in_any_durable_byte() {
    let disk = SimDisk::new();
    let (_log, reader) = build(&disk);

    for (nth, number) in reader.segments().into_iter().enumerate() {
        let durable_bytes = reader.verify_segment(&disk, number).unwrap();
        assert_eq!(durable_bytes, [8 * 512, 7 * 512][nth]);

        for offset in (0..durable_bytes).step_by(7) {
            let flip = || disk.corrupt(&segment_path(&disk, nth), offset, 1).unwrap();
            flip();
            assert!(matches!(reader.verify_segment(&disk, number), Err(LogError::Corrupt { .. })), "{number}:{offset}");
            flip();
        }
    }
}

#[test]
fn rotated_segment_can_be_purged() {
    let disk = SimDisk::new();
    let (log, reader) = build(&disk);

    log.rotate_segment();
    purge(&log, 12, b"note").unwrap();
    assert_eq!(reader.segments(), [3]);
}

#[test]
fn corrupt_block_ends_the_prefix_and_costs_no_other_entry() {
    let disk = SimDisk::new();
    build(&disk);
    disk.corrupt(&segment_path(&disk, 1), 3 * 512 + 60, 4).unwrap();

    assert_eq!(crate::read_prefix(&disk, Path::new(DIR), 2).unwrap().entries, entries(2, 8, 100));
    assert!(crate::read_prefix(&disk, Path::new(DIR), 8).unwrap().entries.is_empty());
    let intact = crate::read_intact_entries(&disk, Path::new(DIR)).unwrap();
    assert!(intact.into_keys().eq((0..12).filter(|index| *index != 8)));
}
