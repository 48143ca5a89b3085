use seams::{
    mutation::{Mutation, with},
    sim::{DiskFaults, SimEntropy},
};

use super::{
    super::marks::{HighWaterMark, MarkFile},
    *,
};

fn cause(error: &LogError) -> &LogError {
    match error {
        LogError::Stopped(cause) => cause,
        other => other,
    }
}

#[test]
fn full_disk_stops_log_with_clear_error() {
    let disk = SimDisk::new();
    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    disk.set_faults(DiskFaults { capacity: Some(20_000), ..DiskFaults::default() });

    let mut durable = 0;
    let error = loop {
        match append(&log, durable, vec![entry(durable, 300)]) {
            Ok(()) => durable += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(cause(&error), LogError::Full { .. }), "{error:?}");
    assert!(cause(&error).to_string().contains("disk is full"));

    disk.set_faults(DiskFaults::default());
    assert!(append(&log, durable, entries(0, 1, 1)).is_err(), "it stays stopped");
    assert!(vote(&log, b"v").is_err());
    assert!(reader.read(0..1, 1).is_err());
    assert!(log.close().is_err());

    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(reader.next_index(), durable);
    append(&log, durable, entries(0, 1, 300)).unwrap();
}

#[test]
fn failed_sync_stops_log_and_fails_queued_operations() {
    let disk = SimDisk::new();
    let (log, _reader) = open(&disk, Drive::Manual).unwrap();
    now(log.append(0, entries(0, 1, 10), ignore())).unwrap();
    while log.run_pending() {}

    disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    let waits: Vec<_> = (1..30)
        .map(|index| {
            let (done, durable) = completion();
            now(log.append(index, entries(index, index + 1, 300), done)).unwrap();
            durable
        })
        .collect();
    assert!(log.run_pending(), "the group holds only part of the queue");
    disk.set_faults(DiskFaults::default());

    for durable in waits {
        let error = now(durable).unwrap_err();
        assert!(matches!(cause(&error), LogError::Io { operation: "sync", .. }), "{error:?}");
    }
    assert!(!log.run_pending());
    assert!(now(log.append(30, Vec::new(), ignore())).is_err());
}

/// A sync fails, the log restarts and recovers the written entries, and then the power fails. The recovered entries
/// must survive.
fn check_recovery_after_failed_sync() {
    let disk = SimDisk::new();
    let (log, _reader) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 3, 100)).unwrap();

    disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    assert!(append(&log, 3, entries(3, 6, 100)).is_err());
    disk.set_faults(DiskFaults::default());
    drop(log);

    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    let recovered = reader.next_index();
    assert_eq!(recovered, 6, "all of it was written");
    append(&log, 6, entries(6, 7, 100)).unwrap();
    drop(log);

    disk.crash(&SimEntropy::new(1));
    let (_log, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(reader.next_index(), 7);
}

#[test]
fn recovery_rewrites_cached_pages_after_failed_sync() {
    check_recovery_after_failed_sync();
}

/// The deliberate bug makes recovery skip rewriting the pages whose sync failed.
#[test]
fn tests_catch_recovery_that_trusts_unsynced_pages() {
    let mutated = || with(Mutation::FailedSyncBelieved, check_recovery_after_failed_sync);
    assert!(std::panic::catch_unwind(mutated).is_err());
}

#[test]
fn log_on_a_read_only_disk_does_not_open() {
    let disk = SimDisk::new();
    disk.set_faults(DiskFaults { read_only: true, ..DiskFaults::default() });
    assert!(matches!(open(&disk, Drive::Inline), Err(LogError::Io { .. })));
}

#[test]
fn log_options_out_of_range_are_rejected() {
    let options = LogOptions { segment_bytes: 100, ..options() };
    let Err(error) = LogWriter::open(Arc::new(SimDisk::new()), options, Drive::Inline) else { panic!("opened") };
    assert!(error.to_string().contains("segment_bytes must be 4 KiB to 2 GiB"));
}

#[test]
fn log_keeps_working_after_segment_preallocation_fails() {
    let disk = SimDisk::new();
    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 1, 1)).unwrap();
    disk.set_faults(DiskFaults { capacity: Some(13_000), ..DiskFaults::default() });

    for index in 1..7 {
        append(&log, index, entries(index, index + 1, 1)).unwrap();
    }
    assert_eq!(reader.durable_index(), 7);
    assert!(append(&log, 7, entries(7, 8, 1)).is_err(), "now there is no room");
}

#[test]
fn reopening_the_log_syncs_the_high_water_mark() {
    let disk = SimDisk::new();
    let dir = Path::new(DIR);
    let (mut marks, _) = MarkFile::open(&disk, dir, false).unwrap();
    let newest = HighWaterMark { segment: 1, offset: 512, ..HighWaterMark::default() };
    marks.write(&newest).unwrap();

    disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    assert!(marks.sync().is_err());
    disk.set_faults(DiskFaults::default());

    // The high-water mark is still in the page cache. The next process finds it there, and so must make it durable.
    let found = || MarkFile::open(&disk, dir, true).unwrap().1;
    assert_eq!(found(), newest);

    disk.crash_losing(&SimEntropy::new(1), seams::sim::Loss::Suffix);
    assert_eq!(found(), newest);
}
