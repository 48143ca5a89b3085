//! Simulates power loss, which discards everything that was not synced.
//!
//! `kill -9` is not enough, because the page cache outlives the process. Instead, a preloaded library (`power.c`)
//! writes an undo log of every mutating file operation and sync. Once all processes are dead, [`Power::cut`] replays
//! the log backwards and reverts whatever is not durable: file contents, lengths and directory entries.
//!
//! **Invariants**
//! 1. Exactly the synced changes survive. A real disk may keep more, in any order; the simulation covers that case.
//! 2. Syncing a file persists its contents, and syncing a directory persists its entries. Neither implies the other.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use super::preload;

const SOURCE: &str = include_str!("power.c");
/// A record's header is five 8-byte integers.
const HEADER_BYTES: usize = 40;

/// The disks of all processes that run with this [`environment`](Self::environment).
#[derive(Debug)]
pub struct Power {
    library: PathBuf,
    root: PathBuf,
    log_dir: PathBuf,
    ignore_syncs: bool,
}

/// How many changes a power cut has reverted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Changes to the bytes and lengths of files.
    pub writes: usize,
    /// Changes to directory entries.
    pub names: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct UndoPosition {
    /// The writing process's sequence number.
    process: usize,
    /// The offset in that process's log.
    offset: u64,
}

/// One mutating file operation or sync in the undo log. `power.c` documents the fields.
struct UndoRecord {
    position: UndoPosition,
    kind: u8,
    inode: u64,
    at: u64,
    size: u64,
    bytes: Vec<u8>,
}

impl Power {
    /// Tracks the files under `root`. With `ignore_syncs`, syncs have no effect. Requires a C compiler.
    pub fn new(root: &Path, ignore_syncs: bool) -> Self {
        let log_dir = root.join("power");
        fs::create_dir(&log_dir).expect("a directory for the undo log");
        Self { library: preload::library(root, "power", SOURCE), root: root.to_owned(), log_dir, ignore_syncs }
    }

    /// The environment variables that enable the undo log in a process.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: &Path| path.display().to_string();
        let paths =
            [("LD_PRELOAD", &self.library), ("TEST_POWER_BELOW", &self.root), ("TEST_POWER_NOTES", &self.log_dir)];

        let mut variables: Vec<_> = paths.into_iter().map(|(name, path)| (name.to_owned(), text(path))).collect();
        if self.ignore_syncs {
            variables.push(("TEST_POWER_LIES".to_owned(), "1".to_owned()));
        }
        variables
    }

    /// Simulates a power cut by reverting all unsynced file operations since the previous one. All processes must have
    /// exited.
    pub fn cut(&self) -> Lost {
        let mut lost = Lost::default();
        // For each inode, the log position up to which it was synced.
        let mut durable = BTreeMap::<u64, UndoPosition>::new();

        for record in self.read().iter().rev() {
            let covered = durable.entry(record.inode).or_default();
            match record.kind {
                b'S' => *covered = UndoPosition { offset: record.at, ..record.position }.max(*covered),
                _ if record.position < *covered => {}
                b'W' => {
                    self.restore_content(record);
                    lost.writes += 1;
                }
                b'N' => {
                    self.restore_name(record);
                    lost.names += 1;
                }
                kind => panic!("unknown record kind {kind}"),
            }
        }

        fs::remove_dir_all(&self.log_dir)
            .and_then(|()| fs::create_dir(&self.log_dir))
            .expect("the undo log can be removed");
        lost
    }

    /// Reads the undo log in order. A killed process may leave a partial last record. That record is skipped: logging
    /// precedes the change, so the change never happened.
    fn read(&self) -> Vec<UndoRecord> {
        let mut records = Vec::new();
        for process in 0.. {
            let Ok(bytes) = fs::read(self.log_dir.join(format!("{process:06}"))) else { break };
            let mut at = 0;
            while let Some(header) = bytes.get(at..at + HEADER_BYTES) {
                let mut numbers =
                    header.chunks(8).map(|number| u64::from_ne_bytes(number.try_into().expect("eight bytes")));
                let [kind, inode, offset, size, length] = [(); 5].map(|()| numbers.next().expect("five numbers"));
                let length = usize::try_from(length).expect("a length");
                let Some(content) = bytes.get(at + HEADER_BYTES..at + HEADER_BYTES + length) else { break };

                let kind = u8::try_from(kind).expect("a letter");
                records.push(UndoRecord {
                    position: UndoPosition { process, offset: at as u64 },
                    kind,
                    inode,
                    at: offset,
                    size,
                    bytes: content.to_vec(),
                });
                at += HEADER_BYTES + length;
            }
        }
        records
    }

    fn saved_path(&self, inode: u64) -> PathBuf {
        self.log_dir.join(format!("kept.{inode}"))
    }

    fn restore_content(&self, record: &UndoRecord) {
        let file = OpenOptions::new()
            .write(true)
            .open(self.saved_path(record.inode))
            .expect("what was written has a second name");
        file.write_all_at(&record.bytes, record.at)
            .and_then(|()| file.set_len(record.size))
            .expect("old bytes can be written");
    }

    fn restore_name(&self, record: &UndoRecord) {
        // If a test has removed the whole disk, this directory is gone too.
        let Some(dir) = find_dir(&self.root, record.inode) else { return };
        let path = dir.join(std::str::from_utf8(&record.bytes).expect("names are text"));
        let current = fs::symlink_metadata(&path).ok();
        if current.as_ref().map_or(0, MetadataExt::ino) == record.at {
            return;
        }

        // Remove the current entry, then restore the previous one.
        if let Some(current) = current {
            let aside = self.saved_path(current.ino());
            let removed = if aside.exists() { fs::remove_file(&path) } else { fs::rename(&path, &aside) };
            removed.expect("a name can be taken away");
        }

        let before = self.saved_path(record.at);
        if before.is_dir() {
            fs::rename(&before, &path).expect("a directory can be put back");
        } else if before.exists() {
            fs::hard_link(&before, &path).expect("a file can be put back");
        }
    }
}

/// Finds the directory with this inode, at or below `within`.
fn find_dir(within: &Path, inode: u64) -> Option<PathBuf> {
    if fs::metadata(within).ok()?.ino() == inode {
        return Some(within.to_owned());
    }

    let entries = fs::read_dir(within).ok()?.flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .find_map(|entry| find_dir(&entry.path(), inode))
}
