//! Wraps the machine's disk, to count and time the fdatasyncs of the nodes in this process.
//!
//! Files are classified by their directory: Raft log, audit log, edge log or other. sled opens its own files, so its
//! syncs are not counted, although they use the same disk.

use std::{io, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use runtime::{RealClock, RealDisk};
use seams::{Clock, Disk, DiskFile, OpenMode};

use crate::report::{Latencies, Measurement};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilePurpose {
    /// The control node's Raft log. Writes wait for its syncs.
    RaftLog,
    /// The control node's audit log. No request waits for its syncs.
    AuditLog,
    /// An edge's log. Acknowledgements wait for its syncs.
    EdgeLog,
    /// Any other file, such as a high-water mark, snapshot or envelope.
    Other,
}

impl FilePurpose {
    const ALL: [Self; 4] = [Self::RaftLog, Self::AuditLog, Self::EdgeLog, Self::Other];

    fn name(self) -> &'static str {
        match self {
            Self::RaftLog => "fdatasync of the Raft log",
            Self::AuditLog => "fdatasync of the audit log",
            Self::EdgeLog => "fdatasync of an edge's log",
            Self::Other => "fdatasync of marks and snapshots",
        }
    }

    /// Classifies a file by the directories in its path. A `.new` file counts as a log segment, because new segments
    /// have that extension until they are renamed.
    fn from_path(path: &Path) -> Self {
        let is_segment = path.extension().is_some_and(|extension| extension == "seg" || extension == "new");
        let is_under = |dir: &str| path.components().any(|part| part.as_os_str() == dir);

        if is_segment && is_under("audit") {
            Self::AuditLog
        } else if is_segment && is_under("raft") {
            Self::RaftLog
        } else if is_segment && is_under("feed") {
            Self::EdgeLog
        } else {
            Self::Other
        }
    }
}

/// A disk that counts syncs. Clones share the counts.
#[derive(Clone)]
pub(crate) struct CountingDisk {
    clock: RealClock,
    syncs: Arc<[Mutex<Latencies>; FilePurpose::ALL.len()]>,
}

impl CountingDisk {
    pub(crate) fn new(clock: RealClock) -> Result<Self> {
        let empty = || Latencies::new().map(Mutex::new);
        Ok(Self { clock, syncs: Arc::new([empty()?, empty()?, empty()?, empty()?]) })
    }

    /// Returns the latencies of all syncs since the last call, grouped by the purpose of the synced file.
    pub(crate) fn take(&self) -> Result<Vec<(FilePurpose, Latencies)>> {
        FilePurpose::ALL
            .into_iter()
            .map(|purpose| Ok((purpose, std::mem::replace(&mut *self.lock(purpose), Latencies::new()?))))
            .collect()
    }

    fn lock(&self, purpose: FilePurpose) -> MutexGuard<'_, Latencies> {
        self.syncs[purpose as usize].lock()
    }
}

/// Returns a report row for each kind of file that was synced at least once.
pub(crate) fn rows(syncs: &[(FilePurpose, Latencies)], elapsed: Duration) -> Vec<Measurement> {
    let non_empty = syncs.iter().filter(|(_, latencies)| latencies.count() > 0);
    non_empty.map(|(purpose, latencies)| Measurement::new(purpose.name(), 1, latencies, Some(elapsed))).collect()
}

/// Measures the latency of a small durable write on the idle disk under `dir`. Each write puts 4 KiB into a
/// preallocated file and is followed by an fdatasync.
pub(crate) fn probe(dir: &Path, clock: &RealClock) -> Result<Measurement> {
    const WRITES: u32 = 300;

    let path = dir.join("probe");
    let file = RealDisk.open(&path, OpenMode::CreateNew).context("cannot create the disk probe file")?;
    let block = [7; 4096];
    for index in 0..256 {
        file.write_all_at(&block, index * 4096)?;
    }
    file.sync_data()?;

    let mut latencies = Latencies::new()?;
    let started = clock.monotonic();
    for index in 0..u64::from(WRITES) {
        let began = clock.monotonic();
        file.write_all_at(&block, index % 256 * 4096)?;
        file.sync_data()?;
        latencies.record(clock.monotonic() - began);
    }
    let elapsed = clock.monotonic() - started;

    drop(file);
    RealDisk.remove_file(&path)?;
    Ok(Measurement::new("the disk alone: write 4 KiB, fdatasync", 1, &latencies, Some(elapsed)))
}

impl Disk for CountingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(CountingFile {
            file: RealDisk.open(path, mode)?,
            purpose: FilePurpose::from_path(path),
            disk: self.clone(),
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }
}

struct CountingFile {
    file: Box<dyn DiskFile>,
    purpose: FilePurpose,
    disk: CountingDisk,
}

impl DiskFile for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn is_private(&self) -> io::Result<bool> {
        self.file.is_private()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let began = self.disk.clock.monotonic();
        let synced = self.file.sync_data();
        let took = self.disk.clock.monotonic() - began;
        self.disk.lock(self.purpose).record(took);
        synced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_purpose_is_derived_from_path() {
        for (path, purpose) in [
            ("/d/control-1/raft/log/0000000000000001.seg", FilePurpose::RaftLog),
            ("/d/control-1/raft/log/0000000000000002.new", FilePurpose::RaftLog),
            ("/d/control-1/raft/snapshots/1.snap", FilePurpose::Other),
            ("/d/control-1/audit/from-1/0000000000000001.seg", FilePurpose::AuditLog),
            ("/d/edge-1/feed/log/0000000000000001.seg", FilePurpose::EdgeLog),
            ("/d/edge-1/feed/mark", FilePurpose::Other),
        ] {
            assert_eq!(FilePurpose::from_path(Path::new(path)), purpose, "{path}");
        }
    }

    #[test]
    fn each_fdatasync_is_counted_exactly_once() {
        let dir = tempfile::tempdir().unwrap();
        let disk = CountingDisk::new(RealClock::new()).unwrap();
        let log = dir.path().join("feed");
        disk.create_dir_all(&log).unwrap();

        let file = disk.open(&log.join("1.new"), OpenMode::CreateNew).unwrap();
        file.write_all_at(b"x", 0).unwrap();
        file.sync_data().unwrap();

        let counts =
            |disk: &CountingDisk| disk.take().unwrap().iter().map(|(_, syncs)| syncs.count()).collect::<Vec<_>>();
        assert_eq!(counts(&disk), [0, 0, 1, 0]);
        assert_eq!(counts(&disk), [0, 0, 0, 0]);
    }
}
