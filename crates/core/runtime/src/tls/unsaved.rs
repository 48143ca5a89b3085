//! Renewed certificates take effect from memory, so that a full or hung disk cannot make them expire.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::{SecretFileError, read_checked_file, write_checked_file};

/// New contents of a node's public identity files. Clones share them.
#[derive(Clone, Default)]
pub struct UnsavedFiles(Arc<Mutex<Vec<UnsavedFile>>>);

#[derive(Clone, PartialEq)]
struct UnsavedFile {
    path: PathBuf,
    content: Vec<u8>,
}

impl UnsavedFiles {
    /// Replaces a file's content for [`UnsavedFiles::read`]. Files are saved in the order of these calls.
    pub fn put(&self, path: &Path, content: Vec<u8>) {
        let mut files = self.0.lock();
        files.retain(|file| file.path != path);
        files.push(UnsavedFile { path: path.to_owned(), content });
    }

    /// Returns the newest content of a file, from memory or from the disk.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let unsaved = self.0.lock().iter().find(|file| file.path == path).map(|file| file.content.clone());
        unsaved.map_or_else(|| read_checked_file(path), Ok)
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Writes the files durably, and stops at the first error. It blocks, and only one thread may call it at a time.
    pub fn save(&self) -> Result<(), SecretFileError> {
        loop {
            let Some(first) = self.0.lock().first().cloned() else { return Ok(()) };
            write_checked_file(&first.path, &first.content)?;
            self.0.lock().retain(|file| *file != first);
        }
    }
}
