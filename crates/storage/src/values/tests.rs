use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use seams::{
    Entropy, Table, TableBatch,
    sim::{DiskFaults, SimDisk, SimEntropy},
};

use super::*;
use crate::MemTable;

const FIRST: u8 = 2;
const DIR: &str = "data/values";

fn key(number: u8) -> Vec<u8> {
    vec![FIRST, number, number ^ 0x5a]
}

fn value(number: u8) -> Vec<u8> {
    vec![number; 3000]
}

fn files(disk: &SimDisk) -> ValueFiles {
    ValueFiles::new(Arc::new(disk.clone()), DIR, FIRST)
}

fn scanned(table: &dyn Table) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut all = Vec::new();
    table
        .scan(&mut |key, value| {
            all.push((key.to_vec(), value.to_vec()));
            Ok(())
        })
        .unwrap();
    assert!(all.is_sorted(), "by rising key");
    all.into_iter().collect()
}

/// Creates a table with the small records 1 and 0, and the large values 7 and 200.
fn fixture() -> (SimDisk, SplitTable) {
    let disk = SimDisk::new();
    let mut table = SplitTable::new(Box::new(MemTable::new()), files(&disk));

    let mut batch = TableBatch::default();
    for number in [200, 7] {
        batch.put(key(number), value(number));
    }
    batch.put([1], *b"one");
    batch.put([0], *b"zero");
    table.write(&batch).unwrap();
    (disk, table)
}

#[test]
fn split_table_merges_records_and_value_files() {
    let (disk, table) = fixture();
    let all = scanned(&table);
    assert_eq!(all.keys().cloned().collect::<Vec<_>>(), [vec![0], vec![1], key(7), key(200)]);
    assert_eq!(all[&key(200)], value(200));

    let reader = table.reader();
    assert_eq!(reader.get(&key(7)).unwrap(), Some(value(7)));
    assert_eq!((reader.get(&[1]).unwrap().as_deref(), reader.get(&key(8)).unwrap()), (Some(&b"one"[..]), None));
    assert_eq!(disk.files(), [PathBuf::from("data/values/07/075d"), PathBuf::from("data/values/c8/c892")]);
}

#[test]
fn flush_removes_files_of_deleted_values() {
    let (disk, mut table) = fixture();
    let mut batch = TableBatch::default();
    batch.delete(key(7));
    batch.delete(key(200));
    batch.delete(key(99));
    table.write(&batch).unwrap();
    assert_eq!(disk.files().len(), 2, "a crash may bring back the records that name them");

    let mut batch = TableBatch::default();
    batch.put(key(200), value(200));
    table.write(&batch).unwrap();
    table.flush().unwrap();
    assert_eq!((table.get(&key(7)).unwrap(), table.get(&key(200)).unwrap()), (None, Some(value(200))));
    assert_eq!(disk.files().len(), 1);
}

#[test]
fn split_table_rejects_invalid_value_keys() {
    let (_, mut table) = fixture();
    for key in [vec![FIRST], vec![FIRST; NAME_BYTES_MAX + 2], vec![FIRST + 1]] {
        let mut batch = TableBatch::default();
        batch.put(key, *b"x");
        assert!(table.write(&batch).unwrap_err().to_string().contains("write failed"));
    }
    assert_eq!(scanned(&table).len(), 4);
}

#[test]
fn value_file_matches_format_1() {
    let (disk, _) = fixture();
    let stored = disk.read(Path::new("data/values/07/075d")).unwrap();
    assert_eq!(stored[..5], [1, 0xb8, 0x0b, 0, 0]);
    assert_eq!(stored[5..9], crc(&key(7), &value(7)).to_le_bytes());
    assert_eq!(stored[9..], value(7));
}

#[test]
fn corrupt_value_file_is_detected_and_removed() {
    let path = Path::new("data/values/07/075d");
    for offset in [0, 1, 4, 5, 8, 9, 3008] {
        let (disk, table) = fixture();
        disk.corrupt(path, offset, 0x10).unwrap();
        assert!(matches!(table.get(&key(7)), Err(TableError::Corrupt { .. })), "byte {offset}");
        assert_eq!(scanned(&table).len(), 3);
        assert_eq!((disk.read(path), table.get(&key(7)).unwrap()), (None, None));
    }

    for len in [0, 8, 9, 3008] {
        let (disk, table) = fixture();
        disk.open(path, OpenMode::Write).unwrap().set_len(len).unwrap();
        assert!(matches!(table.get(&key(7)), Err(TableError::Corrupt { .. })), "{len} bytes");
        assert_eq!(scanned(&table).len(), 3);
    }

    // A complete file under another key's name is corrupt too.
    let (disk, table) = fixture();
    disk.rename(path, Path::new("data/values/07/0700")).unwrap();
    assert!(matches!(table.get(&[FIRST, 7, 0]), Err(TableError::Corrupt { .. })));
}

#[test]
fn value_write_can_be_retried_after_full_disk() {
    let (disk, mut table) = fixture();
    disk.set_faults(DiskFaults { capacity: Some(6100), ..DiskFaults::default() });
    let mut batch = TableBatch::default();
    batch.put(key(9), value(9));
    assert!(table.write(&batch).is_err());
    assert_eq!(table.get(&key(9)).unwrap(), None);

    disk.set_faults(DiskFaults::default());
    // The unfinished file does no harm, and the next scan removes it.
    assert!(disk.files().contains(&PathBuf::from("data/values/09/0953.new")));
    assert_eq!(scanned(&table).len(), 4);
    assert_eq!(disk.files().len(), 2);

    table.write(&batch).unwrap();
    assert_eq!(table.get(&key(9)).unwrap(), Some(value(9)));
}

#[test]
fn values_are_set_aside_with_their_table() {
    let (disk, table) = fixture();
    files(&disk).set_aside(Path::new("data/table.damaged-1")).unwrap();
    assert!(disk.files().iter().all(|path| path.starts_with("data/table.damaged-1/values")));
    assert_eq!(scanned(&table).len(), 2);

    // Setting aside also succeeds for a table without large values.
    files(&disk).set_aside(Path::new("data/table.damaged-2")).unwrap();
}

#[test]
fn values_are_intact_or_missing_after_crash() {
    let mut whole = 0;
    let mut missing = 0;
    for seed in 0..50 {
        let disk = SimDisk::new();
        let entropy = SimEntropy::new(seed);
        let records = MemTable::new();
        let mut table = SplitTable::new(Box::new(records.clone()), files(&disk));
        for number in 0..20 {
            let mut batch = TableBatch::default();
            batch.put(key(number), value(number));
            table.write(&batch).unwrap();
            table.flush().unwrap();
            if entropy.number().is_multiple_of(8) {
                // Simulate background writeback: the names become durable, but the contents only in part.
                disk.sync_dir(Path::new("data")).unwrap();
            }
        }

        drop(table);
        records.crash(&entropy);
        disk.crash(&entropy);

        let table = SplitTable::new(Box::new(records), files(&disk));
        for (key, found) in scanned(&table) {
            assert_eq!(found, value(key[1]));
            whole += 1;
        }
        missing += (0..20).filter(|number| table.get(&key(*number)).unwrap().is_none()).count();
    }

    assert!(whole > 0 && missing > 0, "{whole} whole, {missing} missing");
}
