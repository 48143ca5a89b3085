//! Disks that lose everything that was not synced when a test cuts the power.
//!
//! `kill -9` cannot show this, because the page cache outlives the process, with all that was written. So a small
//! library (`power.c`) is loaded into each process. It notes how to undo each change, and what was synced. When all
//! processes are dead, [`Power::cut`] reads the notes backwards, and undoes everything that is not durable: bytes,
//! lengths, and names of files and directories.
//!
//! **Invariants**
//! 1. A cut keeps what a sync covered, and nothing else. A real disk may keep more, in any order. The simulation covers
//!    that.
//! 2. A sync of a file makes its content durable, and a sync of a directory makes the names in it durable. Neither
//!    replaces the other.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use super::preload;

const SOURCE: &str = include_str!("power.c");
/// A note begins with five numbers of eight bytes each.
const HEAD_BYTES: usize = 40;

/// The disks of all processes that run with this [`environment`](Self::environment).
#[derive(Debug)]
pub struct Power {
    library: PathBuf,
    below: PathBuf,
    notes: PathBuf,
    lies: bool,
}

/// The numbers of changes that a power cut has undone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Changes to the bytes and lengths of files.
    pub writes: usize,
    /// Changes to names in directories.
    pub names: usize,
}

/// One change or one sync, as `power.c` has noted it. The numbers are explained there.
struct Note {
    /// The number of the process that wrote this note, and the note's offset in its file.
    place: (usize, u64),
    kind: u8,
    inode: u64,
    at: u64,
    size: u64,
    bytes: Vec<u8>,
}

impl Power {
    /// Prepares the disks below a directory, which needs a C compiler. With `lies`, they only pretend to sync.
    pub fn new(below: &Path, lies: bool) -> Self {
        let notes = below.join("power");
        fs::create_dir(&notes).expect("a folder for the notes");
        Self { library: preload::library(below, "power", SOURCE), below: below.to_owned(), notes, lies }
    }

    /// The environment variables that a process needs to be on these disks.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: &Path| path.display().to_string();
        let named =
            [("LD_PRELOAD", &self.library), ("TEST_POWER_BELOW", &self.below), ("TEST_POWER_NOTES", &self.notes)];
        let lies = self.lies.then(|| ("TEST_POWER_LIES".to_owned(), "1".to_owned()));
        named.into_iter().map(|(name, path)| (name.to_owned(), text(path))).chain(lies).collect()
    }

    /// Undoes all changes since the last cut that were not synced. None of the processes may run.
    pub fn cut(&self) -> Lost {
        let mut lost = Lost::default();
        let mut durable = BTreeMap::new();
        for note in self.read().iter().rev() {
            let covered = durable.entry(note.inode).or_insert((0, 0));
            match note.kind {
                b'S' => *covered = (note.place.0, note.at).max(*covered),
                _ if note.place < *covered => {}
                b'W' => {
                    self.restore_content(note);
                    lost.writes += 1;
                }
                b'N' => {
                    self.restore_name(note);
                    lost.names += 1;
                }
                kind => panic!("no note is of the kind {kind}"),
            }
        }
        fs::remove_dir_all(&self.notes).and_then(|()| fs::create_dir(&self.notes)).expect("the notes can be removed");
        lost
    }

    /// Reads all notes in order. The last note of a killed process may be incomplete. It is left out, because a note is
    /// written before its change, so that change was never made.
    fn read(&self) -> Vec<Note> {
        let mut notes = Vec::new();
        for process in 0.. {
            let Ok(bytes) = fs::read(self.notes.join(format!("{process:06}"))) else { break };
            let mut at = 0;
            while let Some(head) = bytes.get(at..at + HEAD_BYTES) {
                let mut numbers =
                    head.chunks(8).map(|number| u64::from_ne_bytes(number.try_into().expect("eight bytes")));
                let [kind, inode, offset, size, length] = [(); 5].map(|()| numbers.next().expect("five numbers"));
                let length = usize::try_from(length).expect("a length");
                let Some(content) = bytes.get(at + HEAD_BYTES..at + HEAD_BYTES + length) else { break };
                let kind = u8::try_from(kind).expect("a letter");
                notes.push(Note {
                    place: (process, at as u64),
                    kind,
                    inode,
                    at: offset,
                    size,
                    bytes: content.to_vec(),
                });
                at += HEAD_BYTES + length;
            }
        }
        notes
    }

    fn kept(&self, inode: u64) -> PathBuf {
        self.notes.join(format!("kept.{inode}"))
    }

    fn restore_content(&self, note: &Note) {
        let file =
            OpenOptions::new().write(true).open(self.kept(note.inode)).expect("what was written has a second name");
        file.write_all_at(&note.bytes, note.at)
            .and_then(|()| file.set_len(note.size))
            .expect("old bytes can be written");
    }

    fn restore_name(&self, note: &Note) {
        // If a test has removed the whole disk, this directory is gone too.
        let Some(dir) = dir_of(&self.below, note.inode) else { return };
        let path = dir.join(std::str::from_utf8(&note.bytes).expect("names are text"));
        let now = fs::symlink_metadata(&path).ok();
        if now.as_ref().map_or(0, MetadataExt::ino) == note.at {
            return;
        }
        if let Some(now) = now {
            let aside = self.kept(now.ino());
            let taken = if aside.exists() { fs::remove_file(&path) } else { fs::rename(&path, &aside) };
            taken.expect("a name can be taken away");
        }
        let before = self.kept(note.at);
        if before.is_dir() {
            fs::rename(&before, &path).expect("a folder can be put back");
        } else if before.exists() {
            fs::hard_link(&before, &path).expect("a file can be put back");
        }
    }
}

/// Finds the directory with this inode, at or below `within`.
fn dir_of(within: &Path, inode: u64) -> Option<PathBuf> {
    if fs::metadata(within).ok()?.ino() == inode {
        return Some(within.to_owned());
    }
    let entries = fs::read_dir(within).ok()?.flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .find_map(|entry| dir_of(&entry.path(), inode))
}
