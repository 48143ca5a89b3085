//! Tests that the log survives a clean shutdown and `kill -9`.

use std::{
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use bytes::Bytes;
use disk::RealDisk;
use storage::{Drive, LogOptions, LogReader, LogWriter, Slot, SnapshotDir, SnapshotReader, completion};

fn open(dir: &Path) -> (LogWriter, LogReader) {
    let options =
        LogOptions { segment_bytes: 256 << 10, cache_bytes_max: 64 << 10, ..LogOptions::new(dir.join("log")) };
    LogWriter::open(Arc::new(RealDisk), options, Drive::Thread).unwrap()
}

fn entry(index: u64) -> Bytes {
    let mut bytes = index.to_le_bytes().to_vec();
    bytes.resize(8 + (index * 37 % 900) as usize, index as u8);
    bytes.into()
}

#[tokio::test]
async fn log_on_disk_supports_concurrent_reads_and_purges() {
    let dir = tempfile::tempdir().unwrap();
    let (log, reader) = open(dir.path());
    let follower = {
        let reader = reader.clone();
        tokio::task::spawn_blocking(move || {
            let mut next = 0;
            while next < 5000 {
                for (index, bytes) in reader.read(next..u64::MAX, 64 << 10).unwrap() {
                    assert!(index >= next, "purged entries may be missing, none comes twice");
                    assert_eq!(bytes, entry(index));
                    next = index + 1;
                }
                std::thread::yield_now();
            }
        })
    };

    let mut last = None;
    for index in 0..5000 {
        let (done, durable) = completion();
        log.append(index, vec![entry(index)], done).await.unwrap();
        last = Some(durable);
        if index % 1000 == 999 {
            log.purge_before(index - 500, index.to_string().into(), Box::new(|result| result.unwrap())).await.unwrap();
            log.write_slot(Slot::Vote, index.to_string().into(), Box::new(|result| result.unwrap())).await.unwrap();
        }
    }

    last.unwrap().await.unwrap();
    follower.await.unwrap();
    log.close().unwrap();
    drop((log, reader));

    let (log, reader) = open(dir.path());
    assert_eq!(reader.bounds(), (4499..5000, "4999".into()));
    assert_eq!(reader.slot(Slot::Vote).unwrap(), "4999");
    assert_eq!(log.torn_end(), None);
    let held = reader.read(0..5000, usize::MAX).unwrap();
    assert!(held.len() == 501 && held.iter().all(|(index, bytes)| *bytes == entry(*index)));
    let files = std::fs::read_dir(dir.path().join("log")).unwrap().count();
    assert!(files < 8, "purged segments are gone: {files}");
}

#[test]
fn snapshot_on_disk_survives_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDir::open(Arc::new(RealDisk), dir.path().join("snapshots")).unwrap();
    let mut writer = snapshots.create(3, b"meta").unwrap();
    for index in 0..3000_u64 {
        writer.put(&index.to_string().into_bytes(), &entry(index)).unwrap();
    }
    let info = writer.finish().unwrap();
    assert_eq!(std::fs::metadata(&info.path).unwrap().len(), info.bytes);

    let snapshots = SnapshotDir::open(Arc::new(RealDisk), dir.path().join("snapshots")).unwrap();
    assert_eq!(snapshots.read_newest(SnapshotReader::verify).unwrap().0.unwrap(), info);
}

const CHILD: &str = "STORE_TEST_FOLDER";

/// The child process of the SIGKILL test below. When run as an ordinary test, it does nothing.
#[test]
fn child_that_writes_until_it_is_killed() {
    let Some(dir) = std::env::var_os(CHILD) else { return };
    let dir = Path::new(&dir);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let (log, reader) = open(dir);

        loop {
            let index = reader.next_index();
            let (done, durable) = completion();
            log.append(index, (index..index + 1 + index % 5).map(entry).collect(), done).await.unwrap();
            let end = reader.next_index();
            if index % 7 == 0 {
                log.write_slot(Slot::Vote, index.to_string().into(), Box::new(drop)).await.unwrap();
            }
            if index % 50 == 0 && index > 300 {
                log.purge_before(index - 300, Bytes::new(), Box::new(drop)).await.unwrap();
            }

            if index % 3 == 0 {
                durable.await.unwrap();
                writeln!(io::stdout(), "acknowledged {end}").unwrap();
            }
        }
    });
}

#[test]
fn acknowledged_log_writes_survive_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "files::child_that_writes_until_it_is_killed", "--nocapture"])
            .env(CHILD, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut acknowledged = 0;
        let mut seen = 0;
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        for line in lines.by_ref().map_while(Result::ok) {
            let Some((_, number)) = line.split_once("acknowledged ") else { continue };
            acknowledged = number.parse::<u64>().unwrap();
            seen += 1;
            if seen > 100 + round * 13 {
                break;
            }
        }

        assert!(seen > 100, "the child exited early");
        child.kill().unwrap();
        child.wait().unwrap();

        let (log, reader) = open(dir.path());
        assert!(reader.next_index() >= acknowledged);
        let held = reader.read(0..u64::MAX, usize::MAX).unwrap();
        assert!(held.iter().all(|(index, bytes)| *bytes == entry(*index)));
        log.close().unwrap();
    }
}
