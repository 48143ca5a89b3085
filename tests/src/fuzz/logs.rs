//! Fuzzes file formats: log segments and marks, snapshot files, and a table's index and pages.
//!
//! A `segment_log` input is a whole directory. Each file is encoded as name length (1 byte), name, content length
//! (4 bytes), content.
//!
//! The `repair` functions recompute checksums, so that a mutation reaches the decoder. The layouts are documented in
//! each format's module.

use std::{
    path::Path,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use seams::{Disk, OpenMode, sim::SimDisk};
use sha2::{Digest, Sha256};
use state::{Key, Layer, ReadMode};
use storage::{Drive, LogOptions, LogWriter, Slot, SnapshotDir, SnapshotReader, completion};
use table::{Table, TableDir, TableOptions, TableWriter};

use super::{Outcome, Target, round_trip};

pub(super) const TARGETS: &[Target] = &[
    Target::new("segment_log", log_seeds, fuzz_log).with_repair(repair_log).with_limits(40 << 10, 4 << 20),
    Target::new("snapshot_file", snapshot_seeds, fuzz_snapshot)
        .with_repair(repair_snapshot)
        .with_limits(LENGTH_MAX, 4 << 20),
    Target::new("table_pages", table_seeds, fuzz_table),
    Target::new("chain_points", chain_point_seeds, |bytes| {
        round_trip(bytes, feed::decode_chain_points, |points| feed::encode_chain_points(points).to_vec(), "marks")
    })
    .with_repair(repair_trailing_crc),
];

const LENGTH_MAX: usize = 8 << 10;
const DIR: &str = "data/log";

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 4096,
        cache_bytes_max: 300,
        queue_bytes_max: 1 << 20,
        group_bytes_max: 2048,
        ..LogOptions::new(DIR)
    }
}

/// Polls a future that must be ready immediately. With `Drive::Inline`, the log never waits.
fn expect_ready<F: Future>(future: F) -> F::Output {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("a log that is driven inline waits"),
    }
}

fn log_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let disk = SimDisk::new();
    let (log, _) = LogWriter::open(Arc::new(disk.clone()), options(), Drive::Inline).expect("a new log");
    let append = |first, entries: Vec<Bytes>| {
        let (done, durable) = completion();
        expect_ready(log.append(first, entries, done)).expect("appended");
        expect_ready(durable).expect("durable");
    };
    seeds.push(pack(&disk));

    append(0, vec!["first".into(), "second".into()]);
    expect_ready(log.write_slot(Slot::Vote, "vote".into(), Box::new(|_| {}))).expect("written");
    seeds.push(pack(&disk));

    expect_ready(log.truncate_from(1, Box::new(|_| {}))).expect("truncated");
    append(1, vec!["third".into(), Bytes::new()]);
    expect_ready(log.write_slot(Slot::Committed, "1".into(), Box::new(|_| {}))).expect("written");
    seeds.push(pack(&disk));

    append(3, vec![vec![7; 1000].into()]);
    append(4, vec!["last".into(), vec![9; 1900].into()]);
    log.close().expect("closed");
    seeds.push(pack(&disk));

    seeds
}

fn pack(disk: &SimDisk) -> Vec<u8> {
    let mut bytes = Vec::new();
    for path in disk.files() {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let content = disk.read(&path).unwrap_or_default();
        bytes.push(name.len() as u8);
        bytes.extend_from_slice(name.as_bytes());
        bytes.extend_from_slice(&(content.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&content);
    }
    bytes
}

/// Returns the byte ranges of each file's name and content.
fn file_ranges(input: &[u8]) -> Vec<(std::ops::Range<usize>, std::ops::Range<usize>)> {
    let mut file_ranges = Vec::new();
    let mut at = 0;
    while let Some(length) = input.get(at) {
        let name = at + 1..at + 1 + usize::from(*length);
        let Some(length) = input.get(name.end..).and_then(<[u8]>::first_chunk) else { break };
        let start = name.end + 4;
        let end = start + (u32::from_le_bytes(*length) as usize).min(input.len() - start);
        file_ranges.push((name, start..end));
        at = end;
    }
    file_ranges
}

/// Creates a disk with the input's files in `dir`.
fn unpack(input: &[u8], dir: &str) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new(dir)).expect("a directory");
    for (name, content) in file_ranges(input) {
        let name = String::from_utf8_lossy(&input[name]).replace(['/', '\0'], "_");
        if let Ok(file) = disk.open(&Path::new(dir).join(name), OpenMode::CreateNew) {
            file.write_all_at(&input[content], 0).expect("written");
        }
    }
    disk
}

fn fuzz_log(input: &[u8]) -> Outcome {
    let disk = unpack(input, DIR);
    let open = || LogWriter::open(Arc::new(disk.clone()), options(), Drive::Inline);
    let (writer, reader) = match open() {
        Ok(opened) => opened,
        Err(error) => return Outcome::Rejected(error.to_string()),
    };

    let (bounds, _) = reader.bounds();
    let read = |reader: &storage::LogReader| reader.read(bounds.clone(), 1 << 16).map_err(|error| error.to_string());
    let entries = read(&reader);
    let slots = (reader.slot(Slot::Vote), reader.slot(Slot::Committed));
    let cut = writer.torn_end().is_some();
    writer.close().expect("a log that opened closes");

    // The first open may have repaired the log. Reopening must find the same entries.
    let (_again, reader) = open().expect("a log that opened opens again");
    assert_eq!(reader.bounds().0, bounds, "a log opens with other bounds the second time");
    assert_eq!(read(&reader), entries, "a log opens with other entries the second time");
    assert_eq!(
        (reader.slot(Slot::Vote), reader.slot(Slot::Committed)),
        slots,
        "a log opens with other slots the second time"
    );

    Outcome::Read(format!("{} entries, cut {cut}, {}", bounds.end - bounds.start, entries.err().unwrap_or_default()))
}

fn put_crc(bytes: &mut [u8], at: usize, crc: u32) {
    if let Some(field) = bytes.get_mut(at..at + 4) {
        field.copy_from_slice(&crc.to_le_bytes());
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn repair_log(input: &mut [u8]) {
    for (name, content) in file_ranges(input) {
        let is_marks = &input[name] == b"marks";
        let file = &mut input[content];
        if is_marks {
            for (index, bytes) in file.as_chunks_mut::<4096>().0.iter_mut().enumerate() {
                let crc = crc32c::crc32c_append(crc32c::crc32c(&(index as u64).to_le_bytes()), &bytes[..4092]);
                put_crc(bytes, 4092, crc);
            }
        } else {
            repair_segment(file);
        }
    }
}

/// Recomputes the segment header's checksum, then each block's checksums and its link to the previous block.
fn repair_segment(file: &mut [u8]) {
    if file.len() < 512 {
        return;
    }

    let crc = crc32c::crc32c(&file[..508]);
    put_crc(file, 508, crc);

    let segment: [u8; 8] = file[16..24].try_into().expect("eight bytes");
    let mut at = 512;
    let mut chain = crc;
    while file.get(at..at + 4) == Some(b"CNBB") {
        let length = u32_at(file, at + 4).unwrap_or_default() as usize;
        let end = (at + 24 + length).next_multiple_of(512).min(file.len());
        let payload = file.get(at + 24..end).map_or(0, crc32c::crc32c);
        put_crc(file, at + 12, chain);
        put_crc(file, at + 16, payload);

        let header = file.get(at..at + 20).unwrap_or_default();
        let seed = crc32c::crc32c_append(crc32c::crc32c(&segment), &(at as u64).to_le_bytes());
        chain = crc32c::crc32c_append(seed, header);
        put_crc(file, at + 20, chain);
        at = end;
    }
}

const SNAPSHOT: &str = "snapshots";

fn snapshot_seeds() -> Vec<Vec<u8>> {
    vec![encode_snapshot(0, 0), encode_snapshot(1, 3), encode_snapshot(20, 40)]
}

fn encode_snapshot(records: usize, length: usize) -> Vec<u8> {
    let disk = SimDisk::new();
    let dir = SnapshotDir::open(Arc::new(disk.clone()), SNAPSHOT).expect("a directory");
    let mut writer = dir.create(7, b"meta").expect("a writer");
    for number in 0..records {
        writer.put(format!("key {number}").as_bytes(), &vec![number as u8; length]).expect("put");
    }

    let info = writer.finish().expect("finished");
    disk.read(&info.path).expect("the file")
}

fn fuzz_snapshot(bytes: &[u8]) -> Outcome {
    let disk = SimDisk::new();
    let path = Path::new("file.snap");
    disk.open(path, OpenMode::CreateNew).expect("a new file").write_all_at(bytes, 0).expect("written");

    match SnapshotReader::open(&disk, path).and_then(SnapshotReader::verify) {
        Ok(info) => {
            assert_eq!(info.bytes, bytes.len() as u64);
            Outcome::Read(format!("{} records", info.records))
        }
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn repair_snapshot(input: &mut [u8]) {
    let Some(meta) = u32_at(input, 12).map(|length| length as usize) else { return };
    let Some(footer) = input.len().checked_sub(60) else { return };

    // Header.
    let chunks_at = 36 + meta.min(footer.saturating_sub(36));
    let Some(head) = input.get(..32) else { return };
    let crc = crc32c::crc32c_append(crc32c::crc32c(head), input.get(36..chunks_at).unwrap_or_default());
    put_crc(input, 32, crc);

    // Chunks.
    let mut at = chunks_at;
    let mut chunks = 0_u32;
    while at + 20 <= footer {
        let end = (at + 20 + u32_at(input, at + 8).unwrap_or_default() as usize).min(footer);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&input[at..at + 16]), &input[at + 20..end]);
        put_crc(input, at + 16, crc);
        at = end;
        chunks += 1;
    }

    // Footer.
    let hash = Sha256::digest(&input[..footer]);
    input[footer + 4..footer + 8].copy_from_slice(&chunks.to_le_bytes());
    input[footer + 16..footer + 24].copy_from_slice(&(footer as u64).to_le_bytes());
    input[footer + 24..footer + 56].copy_from_slice(&hash);
    let crc = crc32c::crc32c(&input[footer..footer + 56]);
    put_crc(input, footer + 56, crc);
}

/// Input layout: length of the index (1 byte), index, page. The hashes that would reject a mutation are skipped.
fn table_seeds() -> Vec<Vec<u8>> {
    /// The header, the MAC and the table's number.
    const INDEX_START: usize = 9 + 32 + 8;
    let disk = SimDisk::new();
    let fill = |writer: &mut TableWriter| {
        (0..4).try_for_each(|number| writer.put(&Key::from_bytes([9, number]), (number != 2).then_some(b"record")))
    };
    let tables = TableDir::new(Arc::new(disk.clone()), TableOptions::new("table"));
    tables.replace(Bytes::from_static(b"meta"), fill, |_, ()| Ok(())).expect("written");

    let [index, page] = ["table/index", "table/1"].map(|file| disk.read(Path::new(file)).expect("the file"));
    vec![[&[(index.len() - INDEX_START) as u8], &index[INDEX_START..], &page].concat()]
}

fn fuzz_table(input: &[u8]) -> Outcome {
    let parts = input.split_first().and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
    let Some(table) = parts.and_then(|(index, page)| Table::from_unverified(index, page)) else {
        return Outcome::Rejected("no index".into());
    };

    match table.read_all().try_for_each(|record| table.get(&record?.0, ReadMode::Blocking).map(drop)) {
        Ok(()) => Outcome::Read("table".into()),
        Err(_) => Outcome::Rejected(table.describe_failure().expect("a failure marks the table").into()),
    }
}

fn chain_point_seeds() -> Vec<Vec<u8>> {
    use types::{Generation, Hash, Position, Revision};
    let mark =
        |n: u8| (Position::new(Generation::new(3), Revision::new(u64::from(n) * 1024)), Hash::from_bytes([n; 32]));
    vec![
        feed::encode_chain_points(&[]).to_vec(),
        feed::encode_chain_points(&(1..4).map(mark).collect::<Vec<_>>()).to_vec(),
    ]
}

/// Corrects the CRC-32C at the end of the input, which covers everything before it.
pub(super) fn repair_trailing_crc(input: &mut [u8]) {
    if let Some((content, crc)) = input.split_last_chunk_mut::<4>() {
        *crc = crc32c::crc32c(content).to_le_bytes();
    }
}
