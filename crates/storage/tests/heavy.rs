//! Measures sled's memory use after many writes. Each test runs in its own process, to isolate the measurement.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use seams::{Table, TableBatch};
use storage::{SledOptions, SledTable, open_or_set_aside};

/// Anonymous memory of this process in MiB.
fn resident() -> u64 {
    read_mebibytes("RssAnon")
}

fn read_mebibytes(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).expect("Linux says so");
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

#[test]
fn heavy_large_batches_do_not_accumulate_garbage_in_memory() {
    const BATCHES: u64 = 30;
    const RECORDS: u64 = 5000;
    let dir = tempfile::tempdir().unwrap();
    let mut table = SledTable::open(&dir.path().join("table"), SledOptions::default()).unwrap();
    let before = resident();

    for number in 0..BATCHES {
        let mut batch = TableBatch::default();
        for record in number * RECORDS..(number + 1) * RECORDS {
            // The keys are spread over the whole tree, so each write replaces another node.
            let key_part = record.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
            batch.put([&[7; 16][..], &key_part, &key_part].concat(), vec![record as u8; 200]);
        }
        table.write(&batch).unwrap();
        table.flush().unwrap();
    }

    // The records take 35 MB. If sled's replaced tree nodes are not freed, the process grows by 374 MiB.
    let grown = resident() - before;
    assert!(grown < 200, "the process has grown by {grown} MiB");
}

#[test]
fn heavy_table_is_scanned_and_compacted_in_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    let options = SledOptions { cache_bytes: 1 << 20, compact_bytes_min: 1, copy_bytes: u64::MAX };
    let open = || open_or_set_aside(&path, options.clone(), None, &mut |_, _| Ok(())).unwrap().table;
    let mut table = open();
    for first in (0..120_000_u32).step_by(100) {
        let writes = (first..first + 100).map(|number| (number.to_be_bytes().repeat(8), Some(vec![7; 200]))).collect();
        table.write(&TableBatch { writes }).unwrap();
    }
    drop(table);

    let before = read_mebibytes("VmHWM");
    let mut table = open();
    let scanned = read_mebibytes("VmHWM");

    // Add a file to trigger compaction: sled counts the files in `blobs` towards the table's size.
    let ballast = path.join("blobs/ballast");
    std::fs::File::create(&ballast).unwrap().set_len(1 << 30).unwrap();
    table.flush().unwrap();
    assert!(!ballast.exists(), "a copy has replaced the table");

    let scan = scanned - before;
    let compaction = read_mebibytes("VmHWM") - scanned;
    assert!(scan < 16 && compaction < 35, "the scan took {scan} MiB, and the compaction {compaction} MiB more");
}
