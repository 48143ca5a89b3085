//! Fault injection for a fleet: stopped and frozen nodes, power loss, and disk failures.

use std::{fs, path::PathBuf, time::Duration};

use rustix::process::Signal;

use super::{Disks, Fleet};
use crate::process::{Lost, disk::SmallDisk, preload};

impl Fleet {
    /// Kills all nodes simultaneously, and rolls back all unsynced writes.
    ///
    /// # Panics
    /// If the disks are [plain](super::Disks::Plain).
    pub fn cut_power(&mut self) -> Lost {
        let running: Vec<String> =
            self.nodes.iter().filter(|(_, node)| node.server.is_some()).map(|(name, _)| name.clone()).collect();

        // Signal every node before waiting for any of them.
        for name in &running {
            self.signal(name, Signal::KILL);
        }
        for name in &running {
            self.kill(name);
        }

        self.power.as_ref().expect("disks that lose what is not synced").cut()
    }

    /// Sends SIGTERM to a node, and waits for it to exit.
    pub async fn stop(&mut self, name: &str) {
        let server = self.node(name).server.take().expect("the node runs");
        assert!(server.stop().await.success(), "{name} drains");
    }

    /// Suspends a node with SIGSTOP.
    pub fn freeze(&mut self, name: &str) {
        self.signal(name, Signal::STOP);
        self.node(name).frozen = true;
    }

    /// Resumes a frozen node with SIGCONT.
    pub fn thaw(&mut self, name: &str) {
        self.signal(name, Signal::CONT);
        self.node(name).frozen = false;
    }

    fn signal(&mut self, name: &str, signal: Signal) {
        self.server(name).send(signal);
    }

    /// Makes each sync of a node take this long, including those that are already waiting.
    pub fn delay_syncs(&self, name: &str, delay: Duration) {
        assert_eq!(self.extra.disks, Disks::Delayable);
        let setting = fs::File::create(self.sync_delay_file(name));
        setting.and_then(|file| file.set_len(types::to_millis(delay))).expect("the delay can be set");
    }

    pub(super) fn list_sync_variables(&self, name: &str) -> Vec<(String, String)> {
        if self.extra.disks != Disks::Delayable {
            return Vec::new();
        }

        let library = preload::library(self.dir(), "syncs", include_str!("../syncs.c"));
        let variables = [("LD_PRELOAD", library), ("TEST_SYNC_DELAY", self.sync_delay_file(name))];
        variables.map(|(variable, path)| (variable.to_owned(), path.display().to_string())).into()
    }

    fn sync_delay_file(&self, name: &str) -> PathBuf {
        self.dir().join(format!("{name}.sync-delay"))
    }

    /// Moves a stopped node's data to a private disk of `bytes` bytes. With `can_fail`, the disk supports
    /// [`break_disk`](Self::break_disk) but needs a loop device.
    ///
    /// Call this at most once per node. A second disk would start with the data from before the first.
    pub fn attach_disk(&mut self, name: &str, bytes: u64, can_fail: bool) {
        assert!(self.node(name).server.is_none(), "{name} must be down");
        assert!(self.node(name).disk.is_none(), "{name} has a disk of its own");
        self.node(name).disk = Some(SmallDisk::mount_over(&self.data(name), bytes, can_fail));
    }

    fn disk(&self, name: &str) -> &SmallDisk {
        self.nodes[name].disk.as_ref().expect("the node has a disk of its own")
    }

    /// Uses up all free space on a node's private disk.
    pub fn fill_disk(&self, name: &str) {
        self.disk(name).fill();
    }

    /// Undoes [`fill_disk`](Self::fill_disk).
    pub fn clear_disk(&self, name: &str) {
        self.disk(name).clear();
    }

    /// Makes a node's private disk read-only, even for open files.
    pub fn break_disk(&self, name: &str) {
        self.disk(name).fail();
    }

    /// Removes all data of a node, including its keys and certificates. The node must be down.
    pub fn lose_disk(&mut self, name: &str) {
        assert!(self.node(name).server.is_none(), "{name} must be down");
        fs::remove_dir_all(self.data(name)).expect("the directory can be removed");
    }
}
