use std::{path::Path, sync::Arc};

use proptest::prelude::*;
use seams::{
    Disk, Entropy, OpenMode,
    sim::{DiskFaults, Loss, SimDisk, SimEntropy},
};

use super::*;

const DIR: &str = "data/snapshots";

fn dir(disk: &SimDisk) -> SnapshotDir {
    SnapshotDir::open(Arc::new(disk.clone()), DIR).unwrap()
}

fn write(dir: &SnapshotDir, order: u128, records: u32) -> Result<SnapshotInfo, SnapshotError> {
    let mut writer = dir.create(order, format!("meta of {order}").as_bytes())?;
    for number in 0..records {
        writer.put(&number.to_be_bytes(), &vec![number as u8; number as usize % 700])?;
    }
    writer.finish()
}

fn records(mut reader: SnapshotReader) -> Result<Vec<(Bytes, Bytes)>, SnapshotError> {
    let mut records = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        records.extend(chunk);
    }
    Ok(records)
}

#[test]
fn snapshot_reads_back_records_and_metadata() {
    let disk = SimDisk::new();
    let dir = dir(&disk);

    for count in [0, 1, 5000] {
        let info = write(&dir, 7, count).unwrap();
        let read = records(dir.read(7).unwrap()).unwrap();
        assert_eq!(read.len(), count as usize);
        assert!(
            read.iter()
                .zip(0u32..)
                .all(|((key, value), number)| key[..] == number.to_be_bytes() && value.len() == number as usize % 700)
        );
        assert_eq!(dir.read(7).unwrap().verify().unwrap(), info);
        assert_eq!((info.meta, info.records, info.order), ("meta of 7".into(), u64::from(count), 7));
    }
}

#[test]
fn corrupt_snapshot_falls_back_to_older_one() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    let old = write(&dir, 1, 3).unwrap();
    let new = write(&dir, 2, 5).unwrap();
    assert_eq!(dir.read_newest(SnapshotReader::verify).unwrap().0.unwrap(), new);

    for offset in 0..new.bytes {
        let mask = 1 << (offset % 8);
        disk.corrupt(&new.path, offset, mask).unwrap();
        let (found, errors) = dir.read_newest(SnapshotReader::verify).unwrap();
        assert_eq!((found.unwrap(), errors.len()), (old.clone(), 1), "{offset}");
        disk.corrupt(&new.path, offset, mask).unwrap();
    }
}

#[test]
fn snapshot_with_wrong_length_is_rejected() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    let info = write(&dir, 2, 5).unwrap();
    let bytes = disk.read(&info.path).unwrap();

    for len in 0..info.bytes {
        let file = disk.open(&info.path, OpenMode::Write).unwrap();
        file.set_len(len).unwrap();
        assert!(dir.read(2).and_then(SnapshotReader::verify).is_err(), "{len}");
        file.write_all_at(&bytes, 0).unwrap();
    }

    disk.open(&info.path, OpenMode::Write).unwrap().set_len(info.bytes + 1).unwrap();
    assert!(dir.read(2).and_then(SnapshotReader::verify).is_err(), "a byte more");
}

#[test]
fn misnamed_snapshot_is_skipped() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    let info = write(&dir, 2, 5).unwrap();
    disk.rename(&info.path, &dir.path(9)).unwrap();
    assert_eq!(dir.read_newest(SnapshotReader::verify).unwrap().0, None);
}

/// A process dies before it has synced a file's name. The next process finds the file, and may purge its log as a
/// result.
#[test]
fn opening_directory_makes_snapshot_names_durable() {
    let disk = SimDisk::new();
    let info = write(&dir(&disk), 2, 5).unwrap();
    let aside = Path::new(DIR).join("aside");
    disk.rename(&info.path, &aside).unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
    disk.rename(&aside, &info.path).unwrap();

    let found = dir(&disk).read_newest(SnapshotReader::verify).unwrap().0.unwrap();
    disk.crash_losing(&SimEntropy::new(1), Loss::Suffix);
    assert_eq!(dir(&disk).read_newest(SnapshotReader::verify).unwrap().0, Some(found));
}

#[test]
fn newest_complete_snapshot_survives_any_crash() {
    for seed in 0..15 {
        let disk = SimDisk::new();
        let random = SimEntropy::new(seed);
        let mut newest = 0;
        for order in 1..8u128 {
            let dir = dir(&disk);
            let (found, errors) = dir.read_newest(SnapshotReader::verify).unwrap();
            assert!(errors.is_empty(), "{errors:?}");
            assert_eq!(found.map_or(0, |info| info.order), newest);

            let count = random.number() as u32 % 2000;
            match random.number() % 3 {
                0 => {
                    let mut writer = dir.create(order, b"").unwrap();
                    for number in 0..count {
                        writer.put(&number.to_be_bytes(), &[1; 300]).unwrap();
                    }
                    // Simulate a crash by skipping the writer's destructor, which would clean up.
                    std::mem::forget(writer);
                }
                1 => drop(dir.create(order, b"").unwrap()),
                _ => {
                    write(&dir, order, count).unwrap();
                    dir.keep_newest(1).unwrap();
                    newest = order;
                }
            }
            disk.crash(&random);
        }
    }
}

#[test]
fn failed_snapshot_write_leaves_no_file() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    write(&dir, 1, 3).unwrap();

    disk.set_faults(DiskFaults { capacity: Some(10_000), ..DiskFaults::default() });
    let error = write(&dir, 2, 2000).unwrap_err();
    assert!(matches!(error, SnapshotError::Full { .. }), "{error}");
    assert_eq!(disk.files(), [dir.path(1)]);

    disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    assert!(write(&dir, 2, 3).is_err());
    assert_eq!(dir.orders().unwrap(), [1]);
}

#[test]
fn snapshot_dir_removes_old_and_unfinished_files() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    for order in [3, u128::MAX, 1, 2] {
        write(&dir, order, 1).unwrap();
    }
    std::mem::forget(dir.create(9, b"").unwrap());
    assert_eq!(dir.orders().unwrap(), [u128::MAX, 3, 2, 1]);

    dir.keep_newest(2).unwrap();
    assert_eq!(dir.orders().unwrap(), [u128::MAX, 3]);

    self::dir(&disk);
    assert_eq!(disk.files().len(), 2, "the unfinished file is removed");
}

/// Skipping the file instead would silently roll the state back.
#[test]
fn snapshot_in_newer_format_is_an_error() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    write(&dir, 1, 1).unwrap();
    let info = write(&dir, 2, 1).unwrap();

    let mut bytes = disk.read(&info.path).unwrap();
    bytes[8] = 2;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..32]), &info.meta);
    bytes[32..36].copy_from_slice(&crc.to_le_bytes());
    disk.open(&info.path, OpenMode::Write).unwrap().write_all_at(&bytes, 0).unwrap();

    let error = dir.read_newest(SnapshotReader::verify).unwrap_err();
    assert!(error.to_string().contains("format 2, but this version reads only up to 1"), "{error}");
}

/// Format 1, byte by byte: order 258, meta "meta", and one record "key" = "value".
const FORMAT_1: &str = concat!(
    "434e42534e41500001000000040000000201000000000000000000000000000014099baf6d657461",
    "434e42430000000010000000010000000ded7d5903000000050000006b657976616c7565",
    "434e42460100000001000000000000004c00000000000000",
    "bde7cb5cc67dbeeda3b58abd5303634bab4869e77e9c8ddfd2c0026236b809237dcb6050",
);

#[test]
fn snapshot_matches_format_1_fixture() {
    let disk = SimDisk::new();
    let dir = dir(&disk);
    let mut writer = dir.create(258, b"meta").unwrap();
    writer.put(b"key", b"value").unwrap();
    let info = writer.finish().unwrap();
    assert_eq!(records(dir.read(258).unwrap()).unwrap(), [("key".into(), "value".into())]);

    let bytes = disk.read(&info.path).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex, FORMAT_1,
        "the format has changed: it needs a new number and a migration, never a new fixture for an old number"
    );
    assert_eq!(info.path, Path::new(DIR).join("00000000000000000000000000000102.snap"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn snapshot_round_trips(
        written in prop::collection::vec(
            (prop::collection::vec(any::<u8>(), 0..50), prop::collection::vec(any::<u8>(), 0..2000)),
            0..300,
        ),
        meta in prop::collection::vec(any::<u8>(), 0..100),
    ) {
        let disk = SimDisk::new();
        let dir = dir(&disk);
        let mut writer = dir.create(1, &meta).unwrap();
        for (key, value) in &written {
            writer.put(key, value).unwrap();
        }
        writer.finish().unwrap();

        let reader = dir.read(1).unwrap();
        prop_assert_eq!(&reader.meta()[..], &meta[..]);
        let read: Vec<_> =
            records(reader).unwrap().into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        prop_assert_eq!(read, written);
    }
}
