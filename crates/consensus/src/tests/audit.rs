//! Tests the audit log by itself: which entries it keeps, which it cuts, and where it goes on.

use std::{path::PathBuf, sync::Arc, time::Duration};

use seams::{
    Disk, OpenMode,
    sim::{DiskFaults, SimDisk, SimEntropy},
};
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CommandKind, Origin};
use types::{ClusterId, Hash, LogIndex, NodeId, Position, UnixMillis};

use crate::{AuditCut, AuditFault, AuditLog, AuditOptions, AuditSink, CutSigner};

const HOUR: u64 = 3_600_000;

fn entry(sequence: u64, previous: Hash, time: u64) -> AuditEntry {
    AuditEntry {
        sequence,
        previous,
        index: LogIndex::new(sequence + 100),
        time: UnixMillis::new(time),
        principal: AuditPrincipal::System,
        action: CommandKind::CreateAccount,
        target: Default::default(),
        outcome: AuditOutcome::Done { position: Position::default() },
        request: None,
        origin: Origin::default(),
        detail: None,
    }
}

/// Returns entries that form a chain, one for each hour.
fn chain(sequences: std::ops::Range<u64>) -> Vec<AuditEntry> {
    let mut previous = Hash::ZERO;
    let entries = sequences.map(|sequence| {
        let entry = entry(sequence, previous, sequence * HOUR);
        previous = AuditEntry::hash_of(&entry.encode());
        entry
    });
    entries.collect()
}

fn open(disk: &SimDisk, age_max: Option<Duration>) -> AuditLog {
    AuditLog::open(Arc::new(disk.clone()), AuditOptions { bytes_max: 4 << 20, age_max, ..AuditOptions::new("audit") })
        .unwrap()
}

fn emit(log: &AuditLog, entries: &[AuditEntry]) -> bool {
    let now = entries.last().map_or(UnixMillis::default(), |last| last.time);
    log.emit(entries.to_vec(), now).unwrap()
}

fn sequences(log: &AuditLog) -> Vec<u64> {
    log.read(0..u64::MAX, usize::MAX).unwrap().into_iter().map(|(sequence, _)| sequence).collect()
}

#[test]
fn entries_are_stored_by_a_sync_and_once_however_often_they_come() {
    let disk = SimDisk::new();
    let log = open(&disk, None);
    let entries = chain(1..6);
    assert!(!emit(&log, &entries[..1]), "nothing is due yet");
    assert!(sequences(&log).is_empty());
    assert!(emit(&log, &entries[1..3]), "it has waited for an hour of log time");
    log.sync().unwrap();
    assert_eq!(sequences(&log), [1, 2, 3]);
    emit(&log, &entries);
    let syncs = disk.syncs();
    log.sync().unwrap();
    assert_eq!((sequences(&log), disk.syncs() - syncs), (vec![1, 2, 3, 4, 5], 1), "one fdatasync for all that waited");
    emit(&log, &chain(1..8)[5..]);
    disk.crash(&SimEntropy::new(1));

    let log = open(&disk, None);
    assert_eq!(log.bounds().1 - 1, 5, "what was not synced is gone, and replay brings it again");
    emit(&log, &chain(1..8));
    log.close().unwrap();
    assert_eq!(sequences(&open(&disk, None)), [1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn log_goes_on_after_a_gap_that_a_snapshot_leaves() {
    let disk = SimDisk::new();
    let log = open(&disk, None);
    emit(&log, &chain(1..4));
    emit(&log, &chain(10..13));
    log.sync().unwrap();
    assert_eq!(sequences(&log), [1, 2, 3, 10, 11, 12]);
    drop(log);
    let log = open(&disk, None);
    assert_eq!((log.bounds().1 - 1, log.read(3..11, usize::MAX).unwrap().len()), (12, 2));
}

#[test]
fn entries_that_are_too_old_are_cut_and_the_record_of_the_cut_names_the_last() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(16 * 3600)));
    let entries = chain(1..41);
    for entry in &entries {
        emit(&log, std::slice::from_ref(entry));
        log.sync().unwrap();
    }
    let kept = sequences(&log);
    let cut = log.cut().unwrap();
    assert!((16..=18).contains(&kept.len()) && kept.last() == Some(&40), "{kept:?}");
    let last = &entries[cut.sequence as usize - 1];
    let hash = AuditEntry::hash_of(&last.encode());
    let expected = AuditCut { sequence: kept[0] - 1, hash, index: last.index, time: last.time, signature: None };
    assert_eq!(cut, expected);
    assert_eq!(entries[kept[0] as usize - 1].previous, cut.hash, "the first that is kept goes on from it");

    // No entry comes any more, but time goes on. The old entries are cut all the same, and the sequence continues.
    assert!(log.emit(Vec::new(), UnixMillis::new(100 * HOUR)).unwrap(), "a cut is due");
    log.sync().unwrap();
    log.sync().unwrap();
    assert_eq!((sequences(&log), log.cut().unwrap().sequence), (vec![], 40));
    drop(log);
    let log = open(&disk, None);
    assert_eq!(log.bounds().1 - 1, 40);
    emit(&log, &chain(41..42));
    log.sync().unwrap();
    assert_eq!(sequences(&log), [41]);
}

#[test]
fn part_that_was_half_removed_is_gone_at_the_next_start() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(16 * 3600)));
    for entry in &chain(1..5) {
        emit(&log, std::slice::from_ref(entry));
        log.sync().unwrap();
    }
    drop(log);
    let first = disk.files()[0].clone();
    let text = "format 1\nsequence 1\nhash 0000000000000000000000000000000000000000000000000000000000000000\nindex 101\n\
         time 1\nend\n";
    let cut = disk.open(&PathBuf::from("audit/cut"), OpenMode::CreateNew).unwrap();
    cut.write_all_at(text.as_bytes(), 0).unwrap();
    disk.remove_file(&first).unwrap();
    assert_eq!(sequences(&open(&disk, None)), [2, 3, 4]);
    cut.write_all_at(b"nonsense", 0).unwrap();
    let options = AuditOptions::new("audit");
    assert!(
        AuditLog::open(Arc::new(disk), options).is_err(),
        "a record of a cut that cannot be read is not passed over"
    );
}

#[test]
fn entries_are_read_from_either_end_and_found_by_their_time_across_parts_and_gaps() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(16 * 3600)));
    assert_eq!((log.bounds(), log.seek(UnixMillis::new(5)).unwrap()), ((0, 0), 0));
    for entry in chain(1..5).iter().chain(&chain(8..15)) {
        emit(&log, std::slice::from_ref(entry));
        log.store_waiting().unwrap();
    }
    emit(&log, &chain(15..16));
    log.store_waiting().unwrap();
    assert_eq!(log.bounds(), (1, 16), "what waited is stored, too");
    let last = |range: std::ops::Range<u64>, count| -> Vec<u64> {
        log.read_last(range, count).unwrap().into_iter().map(|(sequence, _)| sequence).collect()
    };
    // Here a part holds the entries of one hour, which is a single entry.
    assert_eq!(
        (last(0..u64::MAX, 9), last(0..8, 9), last(0..4, 9), last(5..8, 9)),
        (vec![15], vec![4], vec![3], vec![])
    );
    let times = [(0, 1), (1, 1), (4, 4), (5, 8), (8, 8), (15, 15), (16, 16)];
    for (hour, sequence) in times {
        let found = log.seek(UnixMillis::new(hour * HOUR)).unwrap();
        let next = log.read(found..u64::MAX, 1).unwrap().first().map_or(16, |(sequence, _)| *sequence);
        assert_eq!(next, sequence, "at hour {hour}");
    }
    // Here all entries are in one part, and the search goes on inside it.
    let disk = SimDisk::new();
    let log = open(&disk, None);
    emit(&log, &chain(1..40));
    log.store_waiting().unwrap();
    assert_eq!(
        log.read_last(0..31, 9).unwrap().iter().map(|(sequence, _)| *sequence).collect::<Vec<_>>(),
        (22..31).collect::<Vec<_>>()
    );
    assert_eq!((1..50).map(|hour| log.seek(UnixMillis::new(hour * HOUR - 1)).unwrap()).collect::<Vec<_>>(), {
        (1..50).map(|hour| hour.min(40)).collect::<Vec<_>>()
    });
}

#[test]
fn entries_of_many_parts_are_read_without_a_gap_however_little_is_taken_at_a_time() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(1600 * 3600)));
    // Each part has a hundred entries.
    for entries in chain(1..1000).chunks(10) {
        emit(&log, entries);
        log.store_waiting().unwrap();
    }
    for bytes_max in [1, 300, 5_000, 40_000, usize::MAX] {
        let mut at = 1;
        let end = 1000;
        while at < end {
            let read = log.read(at..end, bytes_max).unwrap();
            let sequences: Vec<u64> = read.iter().map(|(sequence, _)| *sequence).collect();
            assert_eq!(sequences, (at..at + sequences.len() as u64).collect::<Vec<_>>(), "{bytes_max} bytes at a time");
            at += sequences.len() as u64;
        }
    }
}

#[test]
fn log_whose_disk_failed_says_so_to_everybody_from_then_on() {
    let disk = SimDisk::new();
    let log = open(&disk, None);
    emit(&log, &chain(1..2));
    disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    assert!(log.sync().is_err());
    disk.set_faults(DiskFaults::default());
    assert!(log.sync().is_err(), "it is not known what is durable");
    let error = log.emit(Vec::new(), UnixMillis::default()).unwrap_err().to_string();
    assert!(error.starts_with("the audit log has stopped: "), "{error}");
}

const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
const NODE: NodeId = NodeId::new(7);

/// Stands in for a signature: a sum of the bytes, which the verifier computes too.
struct Sums;

fn sum(bytes: &[u8]) -> [u8; 64] {
    let hash = AuditEntry::hash_of(bytes);
    std::array::from_fn(|place| hash.as_bytes()[place % 32])
}

impl CutSigner for Sums {
    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    fn node(&self) -> NodeId {
        NODE
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        sum(bytes)
    }
}

#[test]
fn log_that_was_cut_continues_from_a_signed_record_that_cannot_be_changed() {
    let disk = SimDisk::new();
    let options = AuditOptions {
        bytes_max: 4 << 20,
        age_max: Some(Duration::from_secs(16 * 3600)),
        ..AuditOptions::new("audit")
    };
    let open = || AuditLog::open_signing(Arc::new(disk.clone()), options.clone(), Some(Arc::new(Sums))).unwrap();
    let log = open();
    let entries = chain(1..41);
    for entry in &entries {
        emit(&log, std::slice::from_ref(entry));
        log.sync().unwrap();
    }
    drop(log);
    // Read the log back from its files, like somebody who has nothing else.
    let log = open();
    let cut = log.cut().unwrap();
    let kept = log.read(0..u64::MAX, usize::MAX).unwrap();
    let by_node = |node: NodeId, bytes: &[u8], signature: &[u8; 64]| node == NODE && *signature == sum(bytes);
    cut.verify(CLUSTER, by_node).unwrap();
    let rest = &entries[cut.sequence as usize..];
    assert_eq!(kept, rest.iter().map(|entry| (entry.sequence, entry.encode())).collect::<Vec<_>>());
    assert_eq!(cut.hash, rest[0].previous);

    // No field of the record may be changed, and it must not pass for another cluster's.
    let signed = cut.signature.unwrap();
    let forged = [
        AuditCut { sequence: cut.sequence + 1, ..cut },
        AuditCut { hash: Hash::ZERO, ..cut },
        AuditCut { index: LogIndex::new(0), ..cut },
        AuditCut { time: UnixMillis::new(0), ..cut },
        AuditCut { signature: Some(crate::CutSignature { node: NodeId::new(8), ..signed }), ..cut },
    ];
    for (number, forged) in forged.into_iter().enumerate() {
        assert!(matches!(forged.verify(CLUSTER, by_node), Err(AuditFault::Signature { .. })), "{number}");
    }
    assert!(cut.verify(ClusterId::from_bytes([4; 16]), by_node).is_err());
    let unsigned = AuditCut { signature: None, ..cut };
    assert_eq!(unsigned.verify(CLUSTER, by_node), Err(AuditFault::Unsigned { sequence: cut.sequence }));
}
