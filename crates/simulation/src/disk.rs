//! A node's disk, which can lose power in the middle of the work, and can lie about what it has made durable.
//!
//! A simulated disk of `seams` loses power only between polls, when no task is in the middle of anything. [`NodeDisk`]
//! can also make a chosen operation fail, and all operations after it. That is what a process sees when the power goes
//! while it writes. The caller that waits for [`NodeDisk::power_lost`] then crashes the process.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use seams::{
    Disk, DiskFile, Entropy, OpenMode,
    sim::{DiskFaults, SimDisk, Survived},
};
use tokio::sync::Notify;

use super::runtime::lock;

/// The disk of one node, which outlives the node's processes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct NodeDisk {
    disk: SimDisk,
    power: Arc<Power>,
}

#[derive(Default)]
struct Power {
    state: Mutex<PowerState>,
    lost: Notify,
}

#[derive(Default)]
struct PowerState {
    /// The number of changes and syncs that still succeed. There is no limit if this is none.
    left: Option<u64>,
    /// Makes syncs of the log's files do nothing and report success.
    lying: bool,
    /// Keeps every file from growing.
    full: bool,
    is_hung: bool,
}

impl NodeDisk {
    /// Cuts the power after `operations` more changes and syncs.
    pub(super) fn lose_power_after(&self, operations: u64) {
        lock(&self.power.state).left = Some(operations);
    }

    /// Waits until an operation has failed because the power is gone.
    pub(super) async fn power_lost(&self) {
        self.power.lost.notified().await;
    }

    /// Makes all later syncs of the log's files do nothing and report success, so that acknowledged data is not
    /// durable.
    pub(super) fn lie(&self) {
        lock(&self.power.state).lying = true;
    }

    /// Cuts the power and turns it on again. Data that was not synced may be lost or kept, in any order.
    pub(super) fn crash(&self, entropy: &dyn Entropy) -> Survived {
        lock(&self.power.state).left = None;
        self.disk.crash(entropy)
    }

    /// Ends a loss of power that hit only the process. The disk keeps everything that was written, and may sync any of
    /// it later.
    pub(super) fn outlive(&self) {
        lock(&self.power.state).left = None;
    }

    /// Fills the disk, so that no file can grow, or makes room again.
    pub(super) fn full(&self, full: bool) {
        lock(&self.power.state).full = full;
        self.disk.set_faults(DiskFaults { capacity: full.then_some(0), ..DiskFaults::default() });
    }

    /// Holds back all writes to a voter's Raft log.
    pub(super) fn set_hung(&self, is_hung: bool) {
        lock(&self.power.state).is_hung = is_hung;
    }

    /// Returns true if the disk was made to fail.
    pub(super) fn is_failing(&self) -> bool {
        let state = lock(&self.power.state);
        state.full || state.left.is_some()
    }

    /// Removes all files below directories of this name, as if somebody had deleted them.
    pub(super) fn lose(&self, dir: &str) {
        for path in self.disk.files() {
            if path.components().any(|part| part.as_os_str() == dir) {
                self.disk.remove_file(&path).expect("a file that is there");
            }
        }
        self.disk.sync_dir(Path::new("")).expect("a disk that works");
    }

    /// Copies the present content of the disk, like a backup of a running node.
    pub(super) fn image(&self) -> Self {
        let copy = SimDisk::new();
        copy_files(&self.disk, &copy);
        Self { disk: copy, ..Self::default() }
    }

    /// Replaces all files with those of an [`image`](Self::image).
    pub(super) fn restore(&self, image: &Self) {
        for path in self.disk.files() {
            self.disk.remove_file(&path).expect("a file that is there");
        }
        copy_files(&image.disk, &self.disk);
    }

    /// Lists the finished files below a directory that are not empty.
    pub(super) fn list_files(&self, dir: &str) -> Vec<PathBuf> {
        let files = self.disk.files().into_iter().filter(|path| path.starts_with(dir));
        files
            .filter(|path| path.extension().is_none_or(|end| end != "new") && self.count_used_bytes(path) > 0)
            .collect()
    }

    /// Returns the length of a file without the preallocated zeros at its end.
    pub(super) fn count_used_bytes(&self, path: &Path) -> u64 {
        self.disk.read(path).unwrap_or_default().iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
    }

    pub(super) fn flip_bit(&self, path: &Path, offset: u64, bit: u8) {
        self.disk.corrupt(path, offset, 1 << bit).expect("an offset within the file");
    }

    pub(super) fn truncate(&self, path: &Path, len: u64) {
        let file = self.disk.open(path, OpenMode::Write).expect("a file that is there");
        file.set_len(len).and_then(|()| file.sync_data()).expect("a disk that works");
    }

    fn spend(&self) -> io::Result<()> {
        let mut state = lock(&self.power.state);
        match &mut state.left {
            None => Ok(()),
            Some(0) => {
                drop(state);
                self.power.lost.notify_one();
                Err(io::Error::other("simulated: the power is gone"))
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

fn copy_files(from: &SimDisk, to: &SimDisk) {
    for path in from.files() {
        let bytes = from.read(&path).unwrap_or_default();
        let file = to.open(&path, OpenMode::CreateNew).expect("an empty disk");
        file.write_all_at(&bytes, 0).and_then(|()| file.sync_data()).expect("an empty disk");
    }
    to.sync_dir(Path::new("")).expect("a disk that works");
}

impl Disk for NodeDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            self.spend()?;
        }
        let log = path.components().any(|part| part.as_os_str() == "log");
        Ok(Box::new(NodeFile { file: self.disk.open(path, mode)?, disk: self.clone(), log }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.spend()?;
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.spend()?;
        self.disk.remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.spend()?;
        self.disk.sync_dir(dir)
    }

    fn is_hung(&self) -> bool {
        lock(&self.power.state).is_hung
    }
}

struct NodeFile {
    file: Box<dyn DiskFile>,
    disk: NodeDisk,
    /// True for files of the log. The disk may lie about their syncs.
    log: bool,
}

impl DiskFile for NodeFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.spend()?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.spend()?;
        self.file.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.spend()?;
        if self.log && lock(&self.disk.power.state).lying {
            return Ok(());
        }
        self.file.sync_data()
    }
}
