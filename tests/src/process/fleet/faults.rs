//! Stops and freezes the nodes of a fleet, cuts their power, and breaks their disks.

use std::{fs, path::PathBuf, time::Duration};

use rustix::process::Signal;

use super::{Disks, Fleet};
use crate::process::{Lost, disk::SmallDisk, preload};

impl Fleet {
    /// Kills all nodes at the same moment, and undoes all writes that their disks had not synced.
    ///
    /// # Panics
    /// If the disks are [plain](super::Disks::Plain).
    pub fn cut_power(&mut self) -> Lost {
        let running: Vec<String> =
            self.nodes.iter().filter(|(_, node)| node.server.is_some()).map(|(name, _)| name.clone()).collect();
        running.iter().for_each(|name| self.signal(name, Signal::KILL));
        running.iter().for_each(|name| self.kill(name));
        self.power.as_ref().expect("disks that lose what is not synced").cut()
    }

    /// Sends SIGTERM to a node, and waits until it has ended.
    pub async fn stop(&mut self, name: &str) {
        let server = self.node(name).server.take().expect("the node runs");
        assert!(server.stop().await.success(), "{name} drains");
    }

    /// Sends SIGSTOP to a node. Its process stays there, but does nothing.
    pub fn freeze(&mut self, name: &str) {
        self.signal(name, Signal::STOP);
        self.node(name).frozen = true;
    }

    /// Sends SIGCONT to a frozen node, so that it goes on.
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
        let setting = fs::File::create(self.locate_sync_delay(name));
        setting.and_then(|file| file.set_len(types::to_millis(delay))).expect("the delay can be set");
    }

    pub(super) fn list_sync_variables(&self, name: &str) -> Vec<(String, String)> {
        if self.extra.disks != Disks::Delayable {
            return Vec::new();
        }
        let library = preload::library(self.dir(), "syncs", include_str!("../syncs.c"));
        let variables = [("LD_PRELOAD", library), ("TEST_SYNC_DELAY", self.locate_sync_delay(name))];
        variables.map(|(variable, path)| (variable.to_owned(), path.display().to_string())).into()
    }

    fn locate_sync_delay(&self, name: &str) -> PathBuf {
        self.dir().join(format!("{name}.sync-delay"))
    }

    /// Moves a node's data to a disk of `bytes` bytes that only this node sees. The node must be down. A `fragile` disk
    /// can [break](Self::break_disk), but needs a loop device.
    ///
    /// A node can get such a disk only once. A second one would start with the content that the directory had before
    /// the first.
    pub fn give_disk(&mut self, name: &str, bytes: u64, fragile: bool) {
        assert!(self.node(name).server.is_none(), "{name} must be down");
        assert!(self.node(name).disk.is_none(), "{name} has a disk of its own");
        self.node(name).disk = Some(SmallDisk::below(&self.data(name), bytes, fragile));
    }

    fn disk(&self, name: &str) -> &SmallDisk {
        self.nodes[name].disk.as_ref().expect("the node has a disk of its own")
    }

    /// Fills a node's own disk up.
    pub fn fill_disk(&self, name: &str) {
        self.disk(name).fill();
    }

    /// Makes room on a node's own disk again.
    pub fn clear_disk(&self, name: &str) {
        self.disk(name).clear();
    }

    /// Makes a node's own disk read-only, even for files that are open.
    pub fn break_disk(&self, name: &str) {
        self.disk(name).breaks();
    }

    /// Removes all data of a node, including its keys and certificates. The node must be down.
    pub fn lose_disk(&mut self, name: &str) {
        assert!(self.node(name).server.is_none(), "{name} must be down");
        fs::remove_dir_all(self.data(name)).expect("the folder can be removed");
    }
}
