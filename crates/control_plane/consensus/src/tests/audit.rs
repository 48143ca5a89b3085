//! Tests the audit log in isolation: storage, retention, and continuity of the hash chain.

use std::{path::PathBuf, sync::Arc, time::Duration};

use seams::{
    Disk, OpenMode,
    sim::{DiskFaults, SimDisk, SimEntropy},
};
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CommandKind, Origin};
use types::{ClusterId, Hash, LogIndex, NodeId, Position, UnixMillis};

use crate::{AuditCut, AuditLog, AuditOptions, AuditSink, CutSigner, CutVerifyError};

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
        context: None,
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
    log.emit(entries.iter().map(Into::into).collect(), now).unwrap() != crate::AuditBacklog::Small
}

fn sequences(log: &AuditLog) -> Vec<u64> {
    log.read(0..u64::MAX, usize::MAX).unwrap().into_iter().map(|(sequence, _)| sequence).collect()
}

#[test]
fn sync_stores_each_entry_exactly_once() {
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
fn audit_log_continues_after_gap_in_sequence_numbers() {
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
fn audit_log_records_removal_of_expired_entries() {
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
    assert_eq!(entries[kept[0] as usize - 1].previous, cut.hash, "the chain continues from the cut");

    // Entries also expire while the log is idle, and the sequence continues afterwards.
    assert_eq!(
        log.emit(Vec::new(), UnixMillis::new(100 * HOUR)).unwrap(),
        crate::AuditBacklog::SyncDue,
        "a cut is due"
    );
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
fn startup_finishes_removing_old_audit_files() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(16 * 3600)));
    for entry in &chain(1..5) {
        emit(&log, std::slice::from_ref(entry));
        log.sync().unwrap();
    }
    drop(log);

    let first = disk.files()[0].clone();
    let text = "format 1\nsequence 1\nhash 0000000000000000000000000000000000000000000000000000000000000000\n\
                index 101\ntime 1\nend\n";
    let cut = disk.open(&PathBuf::from("audit/cut"), OpenMode::CreateNew).unwrap();
    cut.write_all_at(text.as_bytes(), 0).unwrap();
    disk.remove_file(&first).unwrap();
    assert_eq!(sequences(&open(&disk, None)), [2, 3, 4]);

    cut.write_all_at(b"nonsense", 0).unwrap();
    let log = open(&disk, None);
    assert_eq!((sequences(&log), log.is_lost(1)), (vec![2, 3, 4], true), "a corrupt cut record must not be ignored");
}

/// Covers `read_last` and `seek`, also across gaps in the sequence numbers.
#[test]
fn audit_search_finds_entries_across_files() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(16 * 3600)));
    assert_eq!((log.bounds(), log.seek(UnixMillis::new(5)).unwrap()), ((0, 0), 0));

    for entry in chain(1..5).iter().chain(&chain(8..15)) {
        emit(&log, std::slice::from_ref(entry));
        log.flush_pending().unwrap();
    }
    emit(&log, &chain(15..16));
    log.flush_pending().unwrap();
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

    // With all entries in one part, the search runs within that part.
    let disk = SimDisk::new();
    let log = open(&disk, None);
    emit(&log, &chain(1..40));
    log.flush_pending().unwrap();
    assert_eq!(
        log.read_last(0..31, 9).unwrap().iter().map(|(sequence, _)| *sequence).collect::<Vec<_>>(),
        (22..31).collect::<Vec<_>>()
    );
    assert_eq!((1..50).map(|hour| log.seek(UnixMillis::new(hour * HOUR - 1)).unwrap()).collect::<Vec<_>>(), {
        (1..50).map(|hour| hour.min(40)).collect::<Vec<_>>()
    });
}

#[test]
fn paged_reads_across_audit_files_skip_no_entry() {
    let disk = SimDisk::new();
    let log = open(&disk, Some(Duration::from_secs(1600 * 3600)));
    // Each part has a hundred entries.
    for entries in chain(1..1000).chunks(10) {
        emit(&log, entries);
        log.flush_pending().unwrap();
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
fn audit_log_stays_failed_after_disk_error() {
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

/// Signs with a plain hash, which the verifier recomputes.
struct FakeSigner;

fn fake_signature(bytes: &[u8]) -> [u8; 64] {
    let hash = AuditEntry::hash_of(bytes);
    std::array::from_fn(|index| hash.as_bytes()[index % 32])
}

impl CutSigner for FakeSigner {
    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    fn node(&self) -> NodeId {
        NODE
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        fake_signature(bytes)
    }
}

#[test]
fn audit_truncation_signature_covers_every_field() {
    let disk = SimDisk::new();
    let options = AuditOptions {
        bytes_max: 4 << 20,
        age_max: Some(Duration::from_secs(16 * 3600)),
        ..AuditOptions::new("audit")
    };
    let open = || AuditLog::open_signing(Arc::new(disk.clone()), options.clone(), Some(Arc::new(FakeSigner))).unwrap();
    let log = open();
    let entries = chain(1..41);
    for entry in &entries {
        emit(&log, std::slice::from_ref(entry));
        log.sync().unwrap();
    }
    drop(log);

    // Reopen the log, as an offline verifier would.
    let log = open();
    let cut = log.cut().unwrap();
    let kept = log.read(0..u64::MAX, usize::MAX).unwrap();
    let by_node =
        |node: NodeId, bytes: &[u8], signature: &[u8; 64]| node == NODE && *signature == fake_signature(bytes);
    cut.verify(CLUSTER, by_node).unwrap();
    let rest = &entries[cut.sequence as usize..];
    assert_eq!(kept, rest.iter().map(|entry| (entry.sequence, entry.encode())).collect::<Vec<_>>());
    assert_eq!(cut.hash, rest[0].previous);

    // Verification must fail if any field of the record is changed, or if another cluster's id is used.
    let signed = cut.signature.unwrap();
    let forged = [
        AuditCut { sequence: cut.sequence + 1, ..cut },
        AuditCut { hash: Hash::ZERO, ..cut },
        AuditCut { index: LogIndex::new(0), ..cut },
        AuditCut { time: UnixMillis::new(0), ..cut },
        AuditCut { signature: Some(crate::CutSignature { node: NodeId::new(8), ..signed }), ..cut },
    ];
    for (number, forged) in forged.into_iter().enumerate() {
        assert!(matches!(forged.verify(CLUSTER, by_node), Err(CutVerifyError::Signature { .. })), "{number}");
    }
    assert!(cut.verify(ClusterId::from_bytes([4; 16]), by_node).is_err());
    let unsigned = AuditCut { signature: None, ..cut };
    assert_eq!(unsigned.verify(CLUSTER, by_node), Err(CutVerifyError::Unsigned { sequence: cut.sequence }));
}

#[test]
fn corruption_in_any_part_costs_only_its_own_entry() {
    // Each part takes five entries.
    let age_max = Some(Duration::from_secs(80 * 3600));
    for lost in 1..15 {
        let disk = SimDisk::new();
        let log = open(&disk, age_max);
        for entry in &chain(1..16) {
            emit(&log, std::slice::from_ref(entry));
            log.sync().unwrap();
        }
        log.close().unwrap();

        let part = PathBuf::from("audit").join(&disk.list("audit".as_ref()).unwrap()[(lost as usize - 1) / 5]);
        let segment = part.join(&disk.list(&part).unwrap()[0]);
        let file = disk.open(&segment, seams::OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let stored = chain(1..16)[lost as usize - 1].encode();
        disk.corrupt(&segment, bytes.windows(stored.len()).position(|found| found == stored).unwrap() as u64, 4)
            .unwrap();

        for end in [17, 18] {
            let log = open(&disk, age_max);
            emit(&log, &chain(1..end));
            log.sync().unwrap();
            assert_eq!(sequences(&log), Vec::from_iter((1..end).filter(|sequence| *sequence != lost)));
            assert_eq!((log.is_lost(lost), log.list_corrupt_dirs().len(), log.bounds().0), (true, 1, 1), "{lost}");
        }
    }
}
