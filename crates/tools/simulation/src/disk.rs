//! A node's disk, which can lose power mid-write or only pretend to sync.
//!
//! The simulated disk in `seams` loses power only between polls, so never during a sequence of operations. [`NodeDisk`]
//! can also fail a chosen operation and all later ones, which is how a process sees a power loss mid-write. The caller
//! that waits for [`NodeDisk::power_lost`] then crashes the process.
//!
//! The seed selects how a disk loses unsynced data. It keeps a prefix of the writes with the last one torn, any subset
//! of the writes, or any subset of their 512- or 4,096-byte pages, with old data or zeros in the gaps. File creations,
//! renames and deletions in an unsynced directory may be undone.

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
    /// The number of mutating operations and syncs that succeed before the power fails. `None` means no limit.
    operations_left: Option<u64>,
    /// Makes syncs of the log's files do nothing and report success.
    ignores_log_syncs: bool,
    /// Keeps every file from growing.
    is_full: bool,
    is_hung: bool,
}

impl NodeDisk {
    /// Schedules a power loss after `operations` more mutating operations and syncs.
    pub(super) fn lose_power_after(&self, operations: u64) {
        lock(&self.power.state).operations_left = Some(operations);
    }

    /// Waits until an operation has failed because the power is gone.
    pub(super) async fn power_lost(&self) {
        self.power.lost.notified().await;
    }

    /// Makes all later syncs of the log's files do nothing and report success, so that acknowledged data is not
    /// durable.
    pub(super) fn ignore_log_syncs(&self) {
        lock(&self.power.state).ignores_log_syncs = true;
    }

    /// Cuts the power and turns it on again. Data that was not synced may be lost or kept, in any order.
    pub(super) fn crash(&self, entropy: &dyn Entropy) -> Survived {
        lock(&self.power.state).operations_left = None;
        self.disk.crash(entropy)
    }

    /// Makes the disk work again without losing data, as if only the process had been killed. Unsynced writes stay
    /// visible, and can still be synced later.
    pub(super) fn recover_without_loss(&self) {
        lock(&self.power.state).operations_left = None;
    }

    /// Fills the disk so that no file can grow, or frees the space again.
    pub(super) fn set_full(&self, is_full: bool) {
        lock(&self.power.state).is_full = is_full;
        self.disk.set_faults(DiskFaults { capacity: is_full.then_some(0), ..DiskFaults::default() });
    }

    /// Stalls a voter's Raft log or an edge's follower, or resumes it.
    pub(super) fn set_hung(&self, is_hung: bool) {
        lock(&self.power.state).is_hung = is_hung;
    }

    /// Whether the disk is full or a power loss is scheduled.
    pub(super) fn is_failing(&self) -> bool {
        let state = lock(&self.power.state);
        state.is_full || state.operations_left.is_some()
    }

    /// Removes all files under any directory with this name.
    pub(super) fn remove_dirs_named(&self, dir: &str) {
        for path in self.disk.files() {
            if path.components().any(|part| part.as_os_str() == dir) {
                self.disk.remove_file(&path).expect("a file that is there");
            }
        }
        self.disk.sync_dir(Path::new("")).expect("a disk that works");
    }

    /// Copies the current contents of the disk, like a backup of a running node.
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

    /// Lists the complete, non-empty files under a directory.
    pub(super) fn list_files(&self, dir: &str) -> Vec<PathBuf> {
        let files = self.disk.files().into_iter().filter(|path| path.starts_with(dir));
        files
            .filter(|path| {
                path.extension().is_none_or(|extension| extension != "new") && self.count_used_bytes(path) > 0
            })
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

    /// Counts down to a scheduled power loss, and fails once it is reached.
    fn count_operation(&self) -> io::Result<()> {
        let mut state = lock(&self.power.state);
        match &mut state.operations_left {
            None => Ok(()),
            Some(0) => {
                drop(state);
                self.power.lost.notify_one();
                Err(io::Error::other("simulated: the power is gone"))
            }
            Some(operations_left) => {
                *operations_left -= 1;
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
            self.count_operation()?;
        }
        let is_log = path.components().any(|part| part.as_os_str() == "log");
        Ok(Box::new(NodeFile { file: self.disk.open(path, mode)?, disk: self.clone(), is_log }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.count_operation()?;
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.count_operation()?;
        self.disk.remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.count_operation()?;
        self.disk.sync_dir(dir)
    }

    fn is_hung(&self) -> bool {
        lock(&self.power.state).is_hung
    }
}

struct NodeFile {
    file: Box<dyn DiskFile>,
    disk: NodeDisk,
    /// Whether the file is in a `log` directory. Syncing such a file does nothing while the simulated fault
    /// `ignores_log_syncs` is on.
    is_log: bool,
}

impl DiskFile for NodeFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.count_operation()?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.count_operation()?;
        self.file.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.count_operation()?;
        if self.is_log && lock(&self.disk.power.state).ignores_log_syncs {
            return Ok(());
        }
        self.file.sync_data()
    }
}
