use std::{
    future::Future,
    path::Path,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use seams::{Entropy, Table, TableRead, sim::SimEntropy};

use super::*;
use crate::log::Drive;

type Records = Vec<(Vec<u8>, Vec<u8>)>;

fn records(table: &dyn Table) -> Records {
    let mut records = Vec::new();
    table
        .scan(&mut |key, value| {
            records.push((key.to_vec(), value.to_vec()));
            Ok(())
        })
        .unwrap();
    records
}

fn batch(writes: &[(&str, Option<&str>)]) -> TableBatch {
    TableBatch {
        writes: writes
            .iter()
            .map(|(key, value)| (key.as_bytes().to_vec(), value.map(|value| value.as_bytes().to_vec())))
            .collect(),
    }
}

fn options() -> SledOptions {
    SledOptions { cache_bytes: 1 << 20, ..SledOptions::default() }
}

fn sled(dir: &Path) -> SledTable {
    // Retry, because the previously open table releases the directory only a moment after it is dropped.
    (0..1000)
        .find_map(|_| SledTable::open(dir, options()).inspect_err(|_| std::thread::yield_now()).ok())
        .unwrap_or_else(|| SledTable::open(dir, options()).unwrap())
}

/// Checks the contract that every table must meet. `reopen` simulates a process restart.
fn check_table_contract(mut table: Box<dyn Table>, reopen: &dyn Fn(Box<dyn Table>) -> Box<dyn Table>) {
    assert_eq!(records(&*table), []);
    assert_eq!(table.get(b"a").unwrap(), None);

    // Records are sorted by bytes. Keys and values may be empty. The last write of a key wins.
    table
        .write(&batch(&[
            ("b", Some("2")),
            ("a", Some("1")),
            ("b", None),
            ("", Some("")),
            ("b", Some("3")),
            ("\u{ff}", Some("4")),
        ]))
        .unwrap();
    let expected: Records =
        [("", ""), ("a", "1"), ("b", "3"), ("\u{ff}", "4")].map(|(key, value)| (key.into(), value.into())).to_vec();
    assert_eq!(records(&*table), expected);
    assert_eq!(table.get(b"b").unwrap().unwrap(), b"3");

    // A reader sees records that are written after it was created.
    let reader = table.reader();
    assert_eq!((reader.get(b"b").unwrap().as_deref(), reader.get(b"c").unwrap()), (Some(&b"3"[..]), None));
    table.write(&batch(&[("c", Some("5"))])).unwrap();
    assert_eq!(reader.get(b"c").unwrap().unwrap(), b"5");

    // Deleting a missing record is allowed, and so is an empty batch.
    table.write(&batch(&[("c", None), ("", None)])).unwrap();
    table.write(&TableBatch::default()).unwrap();
    table.flush().unwrap();
    assert_eq!(records(&*table), expected[1..]);

    // An oversized record is rejected together with its batch. A record of the maximum size is accepted.
    for (key, value) in [(vec![1; KEY_BYTES_MAX + 1], vec![]), (vec![1], vec![1; VALUE_BYTES_MAX + 1])] {
        let mut bad = batch(&[("a", Some("lost"))]);
        bad.put(key, value);
        assert!(table.write(&bad).unwrap_err().to_string().contains("write failed"));
    }
    assert_eq!(records(&*table), expected[1..]);
    let mut large = TableBatch::default();
    large.put(vec![7; KEY_BYTES_MAX], vec![9; VALUE_BYTES_MAX]);
    table.write(&large).unwrap();
    assert_eq!(table.get(&[7; KEY_BYTES_MAX]).unwrap().unwrap(), [9; VALUE_BYTES_MAX]);

    // An error from the visitor ends the scan.
    let mut seen = 0;
    let stopped = table.scan(&mut |_, _| {
        seen += 1;
        Err(failed("visit", "enough"))
    });
    assert_eq!((stopped.unwrap_err().to_string().as_str(), seen), ("table visit failed", 1));

    // Flushed records survive a restart.
    table.write(&batch(&[("last", Some("x"))])).unwrap();
    table.flush().unwrap();
    let before = records(&*table);
    let table = reopen(table);
    assert_eq!(records(&*table), before);
}

#[test]
fn mem_table_meets_contract() {
    let backing = MemTable::new();
    check_table_contract(Box::new(backing.clone()), &|table| {
        drop(table);
        backing.crash(&SimEntropy::new(1));
        Box::new(backing.clone())
    });
}

#[test]
fn sled_table_meets_contract() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    check_table_contract(Box::new(sled(&path)), &|table| {
        drop(table);
        Box::new(sled(&path))
    });
}

#[test]
fn sled_and_mem_tables_agree_on_random_batches() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let random = SimEntropy::new(5);
    let mut one = sled(&path);
    let mut other = MemTable::new();

    for _ in 0..300 {
        let mut batch = TableBatch::default();
        for _ in 0..random.number() % 20 {
            let key = (random.number() % 200).to_be_bytes();
            if random.number().is_multiple_of(4) {
                batch.delete(key);
            } else {
                batch.put(key, vec![random.number() as u8; (random.number() % 900) as usize]);
            }
        }
        one.write(&batch).unwrap();
        other.write(&batch).unwrap();
    }

    one.flush().unwrap();
    assert_eq!(records(&one), records(&other));
    drop(one);
    assert_eq!(records(&sled(&path)), records(&other));
}

#[test]
fn mem_table_crash_loses_only_the_newest_batches() {
    let mut kept = [0; 4];
    for seed in 0..60 {
        let backing = MemTable::new();
        let mut table = backing.clone();
        table.write(&batch(&[("durable", Some("1"))])).unwrap();
        table.flush().unwrap();
        for number in ["1", "2", "3"] {
            table.write(&batch(&[("a", Some(number)), ("b", Some(number))])).unwrap();
        }

        backing.crash(&SimEntropy::new(seed));
        let a = backing.get(b"a").unwrap();
        assert_eq!((&a, backing.get(b"durable").unwrap().is_some()), (&backing.get(b"b").unwrap(), true));
        kept[a.map_or(0, |value| usize::from(value[0] - b'0'))] += 1;
    }

    assert!(kept.iter().all(|count| *count > 0), "{kept:?}");
}

/// The table must not be mistaken for a corrupt one and moved aside.
#[test]
fn opening_a_table_in_use_fails() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let table = sled(&path);

    let error = open_or_set_aside(&path, options(), None, &mut |_, _| Ok(())).err().unwrap();
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("another process holds"));
    assert!(path.exists());
    drop(table);
}

/// Fills a table, and returns the number of its records.
fn fill(path: &Path) -> usize {
    let mut table = sled(path);
    for number in 0..400u32 {
        let mut batch = TableBatch::default();
        batch.put(number.to_be_bytes(), [number as u8; 500]);
        table.write(&batch).unwrap();
    }
    table.flush().unwrap();
    400
}

fn reopen(path: &Path) -> (OpenedTable, usize) {
    super::sled::wait_until_free(path).unwrap();
    let mut seen = 0;
    let opened = open_or_set_aside(path, options(), None, &mut |key, value| {
        seen += 1;
        let number = u32::from_be_bytes(key.try_into().unwrap());
        assert_eq!(value, [number as u8; 500], "never silently wrong");
        Ok(())
    });
    (opened.unwrap(), seen)
}

#[test]
fn open_scans_every_record() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let count = fill(&path);

    let (opened, seen) = reopen(&path);
    assert!(opened.set_aside.is_none());
    assert_eq!(seen, count);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no marker is left");
}

#[test]
fn corrupt_table_rolls_back_or_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    fill(&path);
    super::sled::wait_until_free(&path).unwrap();
    let is_file = |entry: &std::fs::DirEntry| entry.file_type().unwrap().is_file();
    let files = std::fs::read_dir(&path).unwrap().map(Result::unwrap).filter(is_file);
    let good: Vec<_> = files.map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap())).collect();

    let random = SimEntropy::new(3);
    let mut set_aside = 0;
    let mut older = 0;
    for _ in 0..60 {
        std::fs::remove_dir_all(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        for (name, bytes) in &good {
            let mut bytes = bytes.clone();
            if name == "db" {
                let at = random.number() as usize % bytes.len();
                bytes[at] ^= 1 << (random.number() % 8);
            }
            std::fs::write(path.join(name), bytes).unwrap();
        }

        let (opened, seen) = reopen(&path);
        match opened.set_aside {
            Some(aside) => {
                set_aside += 1;
                assert!(aside.dir.exists() && aside.dir.to_string_lossy().contains("table.damaged-"));
                assert_eq!(records(&opened.table).len(), 0, "empty, to be rebuilt");
            }
            // sled mistakes some corruption for a torn write and silently rolls back, which callers detect from the
            // position in each batch. The result must still be an earlier state of the table.
            None => {
                older += 1;
                let numbers: Vec<u32> = records(&opened.table)
                    .iter()
                    .map(|(key, _)| u32::from_be_bytes(key[..].try_into().unwrap()))
                    .collect();
                assert_eq!(numbers, (0..seen as u32).collect::<Vec<_>>());
            }
        }

        drop(opened.table);
        super::sled::wait_until_free(&path).unwrap();
    }

    assert_eq!(set_aside + older, 60);
    let left = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(left <= 3, "the table and two corrupt ones, not {left}");
}

#[test]
fn record_under_wrong_key_counts_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    fill(&path);
    super::sled::wait_until_free(&path).unwrap();

    let db = ::sled::open(&path).unwrap();
    let other = db.get(1u32.to_be_bytes()).unwrap().unwrap();
    db.insert(2u32.to_be_bytes(), other).unwrap();
    drop(db);

    let (opened, _) = reopen(&path);
    assert!(opened.set_aside.unwrap().cause.to_string().contains("fails its checksum"));
}

#[test]
fn table_is_set_aside_when_scan_callback_fails() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    fill(&path);
    super::sled::wait_until_free(&path).unwrap();
    let opened = open_or_set_aside(&path, options(), None, &mut |_, _| Err(failed("read", "unknown kind"))).unwrap();
    assert_eq!(opened.set_aside.unwrap().cause.to_string(), "table read failed");
}

#[test]
fn table_is_set_aside_after_two_crashes_while_opening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    fill(&path);
    let marker = dir.path().join("table.opening");

    std::fs::write(&marker, b"x").unwrap();
    assert!(reopen(&path).0.set_aside.is_none(), "one may have been a power loss");

    std::fs::write(&marker, b"xx").unwrap();
    assert!(reopen(&path).0.set_aside.is_some());
    assert!(!marker.exists());
}

#[test]
fn compaction_reclaims_space_of_overwritten_records() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let options = SledOptions { compact_bytes_min: 2 << 20, ..options() };
    let mut table = open_or_set_aside(&path, options, None, &mut |_, _| Ok(())).unwrap().table;
    let reader = table.reader();

    let mut highest = 0;
    for round in 0..60u8 {
        let mut batch = TableBatch::default();
        for number in 0..50u32 {
            batch.put(number.to_be_bytes(), vec![round.wrapping_mul(7) ^ number as u8; 3000]);
        }
        table.write(&batch).unwrap();
        table.flush().unwrap();
        highest = highest.max(table.disk_bytes());
        assert_eq!(
            reader.get(&3u32.to_be_bytes()).unwrap().unwrap(),
            [round.wrapping_mul(7) ^ 3; 3000],
            "readers follow the swap"
        );
    }

    table.compact().unwrap();
    assert!(highest < 8 << 20, "{highest}");
    assert_eq!(records(&table).len(), 50);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no copy is left");
}

/// Writes one batch with `count` changes to random keys, and makes the same changes to `model`.
fn write_random_changes(
    table: &mut dyn Table,
    model: &mut std::collections::BTreeMap<Vec<u8>, Vec<u8>>,
    entropy: &dyn Entropy,
    count: u64,
) {
    let mut batch = TableBatch::default();
    for _ in 0..count {
        let draw = |below: u64| entropy.number() % below;
        let key = format!("{:04}", draw(2000)).into_bytes();
        if draw(4) == 0 {
            batch.delete(key.clone());
            model.remove(&key);
        } else {
            let value = vec![draw(256) as u8; draw(900) as usize];
            batch.put(key.clone(), value.clone());
            model.insert(key, value);
        }
    }

    table.write(&batch).unwrap();
    table.flush().unwrap();
}

#[test]
fn incremental_compaction_keeps_concurrent_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let entropy = SimEntropy::new(7);
    let options = SledOptions { compact_bytes_min: 1 << 20, copy_bytes: 48 << 10, ..options() };
    let opened =
        |options: &SledOptions| open_or_set_aside(&path, options.clone(), None, &mut |_, _| Ok(())).unwrap().table;
    let mut table = opened(&options);
    let mut model = std::collections::BTreeMap::new();
    let copying = || dir.path().join("table.compact").exists();

    let mut begun = 0;
    let mut swapped = 0;
    let mut longest = 0;
    let mut flushes = 0;
    while swapped < 1 || !copying() {
        let before = copying();
        write_random_changes(&mut table, &mut model, &entropy, 300);
        begun += usize::from(!before && copying());
        swapped += usize::from(before && !copying());
        flushes = if copying() { flushes + 1 } else { 0 };
        longest = longest.max(flushes);
        assert!(begun < 100, "it ends");
        if before && !copying() {
            assert_eq!(records(&table), model.clone().into_iter().collect::<Records>(), "after copy {swapped}");
        }
    }
    assert!(longest >= 8, "a slice a flush: {longest}");

    // If the process dies while a copy is being made, the table is unchanged, and the copy is removed.
    drop(table);
    super::sled::wait_until_free(&path).unwrap();
    let table = opened(&options);
    assert_eq!(records(&table), model.into_iter().collect::<Records>());
    assert!(!copying());
}

#[test]
fn failed_compaction_leaves_table_usable() {
    let dir = tempfile::tempdir().unwrap();
    let options = SledOptions { compact_bytes_min: 1, ..options() };
    let mut table = open_or_set_aside(&dir.path().join("table"), options, None, &mut |_, _| Ok(())).unwrap().table;

    // Make compaction fail by putting a file where it needs to create its directory.
    std::fs::write(dir.path().join("table.compact"), b"").unwrap();
    table.write(&batch(&[("key", Some("value"))])).unwrap();
    table.flush().unwrap();
    assert_eq!(table.get(b"key").unwrap().unwrap(), b"value");
    assert!(dir.path().join("table.compact").is_file());
}

#[test]
fn table_survives_crash_at_end_of_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let count = fill(&path);
    super::sled::wait_until_free(&path).unwrap();

    std::fs::create_dir(dir.path().join("table.compact")).unwrap();
    std::fs::rename(&path, dir.path().join("table.old")).unwrap();

    let (opened, seen) = reopen(&path);
    assert!(opened.set_aside.is_none());
    assert_eq!((seen, std::fs::read_dir(dir.path()).unwrap().count()), (count, 1));
}

#[test]
fn sled_record_matches_format_1() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let mut table = sled(&path);
    table.write(&batch(&[("key", Some("value"))])).unwrap();
    drop(table);
    super::sled::wait_until_free(&path).unwrap();

    let stored = ::sled::open(&path).unwrap().get("key").unwrap().unwrap();
    let hex: String = stored.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "01c3f2da1c76616c7565");
}

fn now<F: Future>(future: F) -> F::Output {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the future is pending"),
    }
}

/// Counts the writes and flushes that reach a table, and fails on demand.
#[derive(Clone, Default)]
struct SpyTable {
    inner: MemTable,
    calls: Arc<Mutex<Calls>>,
    fails: Arc<Mutex<bool>>,
}

#[derive(Debug, Default, PartialEq)]
struct Calls {
    /// The number of records in each write.
    writes: Vec<usize>,
    flushes: usize,
}

impl Table for SpyTable {
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError> {
        self.inner.scan(visit)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.inner.get(key)
    }

    fn reader(&self) -> Arc<dyn TableRead> {
        self.inner.reader()
    }

    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError> {
        self.calls.lock().unwrap().writes.push(batch.writes.len());
        self.inner.write(batch)
    }

    fn flush(&mut self) -> Result<(), TableError> {
        if *self.fails.lock().unwrap() {
            return Err(failed("flush", "told to"));
        }
        self.calls.lock().unwrap().flushes += 1;
        self.inner.flush()
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

#[test]
fn write_behind_merges_batches_into_one_flush() {
    let spy = SpyTable::default();
    let behind = WriteBehind::start(Box::new(spy.clone()), WriteBehindOptions::default(), Drive::Manual).unwrap();
    for mark in 1..=10u64 {
        let value = mark.to_string();
        now(behind.push(mark, batch(&[("a", Some(&value)), (&value, Some("x"))]))).unwrap();
    }
    assert_eq!(behind.durable().mark, 0);

    assert!(behind.run_pending());
    assert!(!behind.run_pending());
    assert_eq!(behind.durable().mark, 10);
    assert_eq!(*spy.calls.lock().unwrap(), Calls { writes: vec![11], flushes: 1 });
    assert_eq!(spy.get(b"a").unwrap().unwrap(), b"10", "the last one wins");
}

#[test]
fn write_behind_applies_backpressure_when_full() {
    let options = WriteBehindOptions { queue_bytes_max: 1000, merge_bytes_max: 500, ..WriteBehindOptions::default() };
    let behind = WriteBehind::start(Box::new(MemTable::new()), options, Drive::Manual).unwrap();
    let large = || batch(&[("a", Some(&"x".repeat(800)))]);
    now(behind.push(1, large())).unwrap();

    let mut second = pin!(behind.push(2, large()));
    let mut context = Context::from_waker(Waker::noop());
    assert!(second.as_mut().poll(&mut context).is_pending());

    assert!(behind.run_pending());
    assert!(matches!(second.as_mut().poll(&mut context), Poll::Ready(Ok(()))));

    behind.close().unwrap();
    assert_eq!(behind.durable().mark, 2);
    assert!(matches!(now(behind.push(3, large())), Err(WriteBehindError::Closed)));
}

#[test]
fn write_behind_stops_after_first_failure() {
    let spy = SpyTable::default();
    let behind = WriteBehind::start(Box::new(spy.clone()), WriteBehindOptions::default(), Drive::Inline).unwrap();
    let watch = behind.watch();
    now(behind.push(1, batch(&[("a", Some("1"))]))).unwrap();

    *spy.fails.lock().unwrap() = true;
    now(behind.push(2, batch(&[("a", Some("2"))]))).unwrap();
    *spy.fails.lock().unwrap() = false;

    let durable = watch.borrow().clone();
    assert_eq!((durable.mark, durable.error.unwrap().to_string().as_str()), (1, "table flush failed"));
    assert!(matches!(now(behind.push(3, TableBatch::default())), Err(WriteBehindError::Failed(_))));
    assert!(matches!(behind.close(), Err(WriteBehindError::Failed(_))));
    assert_eq!(spy.calls.lock().unwrap().writes.len(), 2);
}

#[test]
fn write_behind_thread_persists_all_batches() {
    let backing = MemTable::new();
    let options = WriteBehindOptions { linger: Duration::from_millis(1), ..WriteBehindOptions::default() };
    let behind = WriteBehind::start(Box::new(backing.clone()), options, Drive::Thread).unwrap();
    for mark in 1..=200u64 {
        now(behind.push(mark, batch(&[(&mark.to_string(), Some("x")), ("mark", Some(&mark.to_string()))]))).unwrap();
    }

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut watch = behind.watch();
    runtime.block_on(watch.wait_for(|durable| durable.mark == 200)).unwrap();
    behind.close().unwrap();

    backing.crash(&SimEntropy::new(1));
    assert_eq!(records(&backing).len(), 201);
}

#[test]
fn background_writer_splits_large_writes_between_batches() {
    let spy = SpyTable::default();
    let behind = WriteBehind::start(Box::new(spy.clone()), WriteBehindOptions::default(), Drive::Manual).unwrap();
    for (mark, records) in (1..).zip([60, 60, 60, 300, 1]) {
        let encode = Box::new(move |batch: &mut TableBatch| {
            for number in 0..records {
                batch.put(format!("{mark}/{number}"), *b"x");
            }
        });
        now(behind.push_with(mark, TableBatch::default(), Some(super::Deferred { records, bytes: 0, encode })))
            .unwrap();
    }

    assert!(behind.run_pending());
    assert_eq!(*spy.calls.lock().unwrap(), Calls { writes: vec![120, 60, 300, 1], flushes: 1 });
    assert_eq!(behind.durable().mark, 5);
}

#[test]
fn background_writer_collects_batches_before_writing() {
    // The linger time outlasts any test run, so a write proves that the thread stopped waiting early.
    let options = WriteBehindOptions {
        merge_bytes_max: 20_000,
        linger: Duration::from_secs(86_400),
        ..WriteBehindOptions::default()
    };
    let spy = SpyTable::default();
    let behind = WriteBehind::start(Box::new(spy.clone()), options, Drive::Thread).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();

    for mark in 1..=100u64 {
        let text = mark.to_string();
        now(behind.push(mark, batch(&[(&text, Some(&"x".repeat(100))), ("mark", Some(&text))]))).unwrap();
    }
    let mut watch = behind.watch();
    let written = runtime.block_on(watch.wait_for(|durable| durable.mark > 0)).unwrap().mark;
    assert!(written > 30, "they were merged: {written}");

    now(behind.push(101, batch(&[("a", Some("1"))]))).unwrap();
    behind.close().unwrap();
    assert_eq!(behind.durable().mark, 101);
    assert!(spy.calls.lock().unwrap().writes.len() < 10);
}

#[test]
fn lazily_encoded_records_are_written_in_order() {
    let backing = MemTable::new();
    let options = WriteBehindOptions { queue_bytes_max: 1000, ..WriteBehindOptions::default() };
    let behind = WriteBehind::start(Box::new(backing.clone()), options, Drive::Manual).unwrap();
    let encode = |batch: &mut TableBatch| {
        for key in 0..2000_u32 {
            batch.put(key.to_string(), *b"old");
        }
    };
    let deferred = super::Deferred { records: 2000, bytes: 0, encode: Box::new(encode) };
    now(behind.push_with(1, TableBatch::default(), Some(deferred))).unwrap();
    now(behind.push(2, batch(&[("7", Some("new"))]))).unwrap();

    assert!(behind.run_pending());
    assert_eq!((behind.durable().mark, records(&backing).len()), (1, 2000));

    behind.close().unwrap();
    assert_eq!(backing.get(b"7").unwrap().as_deref(), Some(&b"new"[..]));
}

#[test]
fn background_writes_are_atomic_across_crashes() {
    for seed in 0..100 {
        let random = SimEntropy::new(seed);
        let backing = MemTable::new();
        let options = WriteBehindOptions { merge_bytes_max: 600, ..WriteBehindOptions::default() };
        let behind = WriteBehind::start(Box::new(backing.clone()), options, Drive::Manual).unwrap();

        for mark in 1..=50u64 {
            let text = mark.to_string();
            now(behind.push(mark, batch(&[("mark", Some(&text)), ("a", Some(&text))]))).unwrap();
            if random.number().is_multiple_of(5) {
                behind.run_pending();
            }
        }

        let durable = behind.durable().mark;
        backing.crash(&random);
        assert_eq!(backing.get(b"mark").unwrap(), backing.get(b"a").unwrap());
        let found = backing.get(b"mark").unwrap().map_or(0, |mark| String::from_utf8(mark).unwrap().parse().unwrap());
        assert!(durable <= found && found <= 50);
    }
}
