//! The file in which a command that keeps running remembers how far it has come.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use cli_core::Failure;

pub(super) struct CursorFile<'a> {
    pub(super) path: &'a Path,
    /// Keeps a second process from using the same cursor. It is a separate file, because the cursor file is replaced.
    _lock: File,
}

impl<'a> CursorFile<'a> {
    /// `user` is what a message calls this command.
    pub(super) fn lock(path: &'a Path, user: &str) -> Result<Self, Failure> {
        let lock = File::create(path.with_added_extension("lock")).map_err(|error| explain(path, &error))?;
        lock.try_lock().map_err(|_| Failure::failed(format!("another {user} is using {}", path.display())))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns `None` if the file does not exist, and an empty string if it holds no text.
    pub(super) fn read(&self) -> Result<Option<String>, Failure> {
        match fs::read(self.path) {
            Ok(bytes) => Ok(Some(types::decode_text(&bytes).unwrap_or_default().trim().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(explain(self.path, &error)),
        }
    }

    pub(super) fn save(&self, cursor: &str) -> Result<(), Failure> {
        disk::replace_file(self.path, format!("{cursor}\n").as_bytes(), None)
            .map_err(|error| explain(self.path, &error))
    }
}

fn explain(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot use the cursor file {}: {error}", path.display()))
}
