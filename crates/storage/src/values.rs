//! Stores a table's large values in separate files, so that they are cached only by the OS page cache and not by sled.
//!
//! [`ValueFiles`] is a directory with one file for each value, named by the value's key. [`SplitTable`] combines it
//! with a table for the small records. The caller decides which values are large, by giving their keys a first byte
//! that no other key has. Keys are hashes of their content, so the value under a key never changes.
//!
//! ```text
//! DIR/ab/abcd...        the key without its first byte, in hex; ab are its first two digits
//! DIR/ab/abcd....new    a file that is being written, or was left by a crash
//!
//! 0   1   format, 1
//! 1   4   length of the value, little-endian
//! 5   4   CRC32C of key length (4), key and value; little-endian
//! 9   n   value
//! ```
//!
//! **Invariants**
//! 1. A read returns the value that was written under that key, or an error.
//! 2. Files are removed only by a flush, after the records that referred to them are durably deleted. So no record that
//!    survives a crash refers to a deliberately removed value.
//!
//! **Failure**: files are not synced, because a value always exists elsewhere too, and thousands of syncs would slow
//! down filling a table. A power loss may therefore lose or tear a value that a durable record refers to. A scan visits
//! only complete values, so the caller can detect the missing ones. It also removes torn and temporary files.

mod split;

#[cfg(test)]
mod tests;

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};

use seams::{Disk, DiskFile, OpenMode, TableError};
use types::{from_hex, to_hex};

pub use self::split::SplitTable;
use crate::table::{VALUE_BYTES_MAX, Visit, crc, failed, io_failed};

const FORMAT: u8 = 1;
const PREFIX_BYTES: usize = 9;

/// The maximum key length, excluding the first byte. Limited, because the key in hex is used as a file name.
const NAME_BYTES_MAX: usize = 100;

/// A directory of values. Clones share it. One thread may write while others read.
#[derive(Clone)]
pub struct ValueFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    first: u8,
}

impl ValueFiles {
    /// Creates a handle for the values whose keys begin with the byte `first`. The directory is created on the first
    /// write.
    pub fn new(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>, first: u8) -> Self {
        Self { disk, dir: dir.into(), first }
    }

    /// True if the value under `key` belongs in this directory.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        key.first() == Some(&self.first)
    }

    fn path(&self, operation: &'static str, key: &[u8]) -> Result<PathBuf, TableError> {
        match key {
            [_, rest @ ..] if (1..=NAME_BYTES_MAX).contains(&rest.len()) => {
                let name = to_hex(rest);
                Ok(self.dir.join(&name[..2]).join(name))
            }
            _ => Err(failed(
                operation,
                format!("a value's key has {} bytes, but must have 2 to {}", key.len(), NAME_BYTES_MAX + 1),
            )),
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.read("get", &self.path("get", key)?, key)
    }

    fn read(&self, operation: &'static str, path: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let file = match self.disk.open(path, OpenMode::Read) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(io_failed(operation))?,
        };
        decode(operation, &*file, key).map(Some)
    }

    /// Writes the value to a temporary file, then renames it. So a file with its final name is complete, unless there
    /// was a power loss.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), TableError> {
        let path = self.path("write", key)?;
        let temp_path = path.with_extension("new");
        let written = self.create(&temp_path).and_then(|file| file.write_all_at(&encode(key, value), 0));
        written.and_then(|()| self.disk.rename(&temp_path, &path)).map_err(io_failed("write"))
    }

    fn create(&self, temp_path: &Path) -> io::Result<Box<dyn DiskFile>> {
        match self.disk.open(temp_path, OpenMode::CreateNew) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.disk.create_dir_all(temp_path.parent().unwrap_or(&self.dir))?
            }
            // An earlier write failed and left this file.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.disk.remove_file(temp_path)?,
            opened => return opened,
        }
        self.disk.open(temp_path, OpenMode::CreateNew)
    }

    fn remove(&self, key: &[u8]) -> Result<(), TableError> {
        self.remove_file(&self.path("remove", key)?)
    }

    fn remove_file(&self, path: &Path) -> Result<(), TableError> {
        match self.disk.remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", error)),
            _ => Ok(()),
        }
    }

    /// Visits every value in the order of keys, with one value in memory at a time. Removes incomplete files.
    pub(crate) fn scan(&self, visit: &mut Visit<'_>) -> Result<(), TableError> {
        for shard in self.list(&self.dir)?.into_iter().filter(|shard| shard.len() == 2 && unhex(shard).is_some()) {
            let dir = self.dir.join(&shard);
            for name in self.list(&dir)? {
                let path = dir.join(&name);
                let rest = match unhex(&name) {
                    Some(rest) if name.starts_with(&shard) => rest,
                    _ if name.ends_with(".new") => {
                        self.remove_file(&path)?;
                        continue;
                    }
                    _ => continue,
                };

                let key = [&[self.first], &rest[..]].concat();
                match self.read("scan", &path, &key) {
                    Ok(Some(value)) => visit(&key, &value)?,
                    Ok(None) => {}
                    Err(error @ TableError::Corrupt { .. }) => {
                        tracing::warn!(
                            error = &error as &dyn std::error::Error,
                            file = %path.display(),
                            "removed an incomplete value file; the value will be fetched again"
                        );
                        self.remove_file(&path)?;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, TableError> {
        match self.disk.list(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed.map_err(io_failed("scan")),
        }
    }

    /// Moves all values into the directory of a table that was moved aside. If a crash prevents this, the values stay
    /// behind unreferenced, and the next scan finds them.
    pub(crate) fn set_aside(&self, aside: &Path) -> Result<(), TableError> {
        if self.list(&self.dir)?.is_empty() {
            return Ok(());
        }
        let moved = self.disk.create_dir_all(aside).and_then(|()| self.disk.rename(&self.dir, &aside.join("values")));
        moved.map_err(io_failed("move aside"))
    }
}

fn encode(key: &[u8], value: &[u8]) -> Vec<u8> {
    [&[FORMAT][..], &(value.len() as u32).to_le_bytes(), &crc(key, value).to_le_bytes(), value].concat()
}

fn decode(operation: &'static str, file: &dyn DiskFile, key: &[u8]) -> Result<Vec<u8>, TableError> {
    let corrupt = |detail: &str| TableError::Corrupt { operation, detail: detail.to_owned() };
    let unreadable = |error: io::Error| match error.kind() {
        ErrorKind::UnexpectedEof => corrupt("a value is truncated"),
        _ => failed(operation, error),
    };

    let mut prefix = [0; PREFIX_BYTES];
    file.read_exact_at(&mut prefix, 0).map_err(unreadable)?;
    let [format, len @ .., c0, c1, c2, c3] = prefix;
    if format != FORMAT {
        return Err(corrupt("a value has an unknown format"));
    }
    let len = u32::from_le_bytes(len) as usize;
    if len > VALUE_BYTES_MAX || file.len().map_err(unreadable)? != (PREFIX_BYTES + len) as u64 {
        return Err(corrupt("a value's length does not match its header"));
    }

    let mut value = vec![0; len];
    file.read_exact_at(&mut value, PREFIX_BYTES as u64).map_err(unreadable)?;
    if crc(key, &value) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return Err(corrupt("a value fails its checksum"));
    }
    Ok(value)
}

/// Decodes hex, accepting only the canonical form that [`to_hex`] produces.
fn unhex(text: &str) -> Option<Vec<u8>> {
    from_hex::<Vec<u8>>(text).filter(|bytes| to_hex(bytes) == text)
}
