//! Reads, writes and removes a node's private key files: the encrypted (*locked*) file, and the unencrypted (*clear*)
//! ones.

use std::{
    collections::BTreeMap,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::{
    RealDisk,
    config::{ControlConfig, EdgeConfig, IDENTITY_DIR},
};
use seal::Plaintext;
use seams::{Disk, OpenMode};

use crate::{KeeperError, KeyName, LockedFile, PrivateKeys};

const LOCKED_FILE: &str = "keys.locked";
/// The size limit when reading a key file. Valid files are far smaller.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The locations of a node's private keys.
#[derive(Clone)]
pub struct KeyFiles {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) locked: PathBuf,
    clear: BTreeMap<KeyName, PathBuf>,
}

impl KeyFiles {
    pub fn control(config: &ControlConfig) -> Self {
        let data = &config.node.data_dir;
        let clear = [
            (KeyName::Identity, config.tls.key.clone()),
            (KeyName::Envelope, config.keys.node.clone()),
            (KeyName::Signing, config.keys.signing.clone()),
            (KeyName::Bootstrap, data.join(KeyName::Bootstrap.to_string())),
        ];
        Self::new(data, clear.into())
    }

    pub fn edge(config: &EdgeConfig) -> Self {
        Self::new(
            &config.node.data_dir,
            [(KeyName::Identity, config.tls.key.clone()), (KeyName::Envelope, config.keys.node.clone())].into(),
        )
    }

    fn new(data: &Path, clear: BTreeMap<KeyName, PathBuf>) -> Self {
        Self { disk: Arc::new(RealDisk), locked: data.join(IDENTITY_DIR).join(LOCKED_FILE), clear }
    }

    /// The path of the locked file, which need not exist.
    pub fn locked(&self) -> &Path {
        &self.locked
    }

    /// The path at which this key would be stored unencrypted.
    pub(crate) fn clear(&self, name: KeyName) -> &Path {
        self.clear.get(&name).unwrap_or(&self.locked)
    }

    /// Returns a required key that is missing from `keys`.
    pub(crate) fn find_missing(&self, keys: &PrivateKeys) -> Option<KeyName> {
        self.clear.keys().copied().find(|name| *name != KeyName::Bootstrap && keys.get(*name).is_none())
    }

    pub(crate) fn read_locked(&self) -> Result<Option<LockedFile>, KeeperError> {
        // The file's permissions are not checked, because the keys in it are encrypted.
        let file =
            absent_as_none(self.disk.open(&self.locked, OpenMode::Read)).map_err(failed("open", &self.locked))?;
        let bytes = file.map(|file| read_all(&*file)).transpose().map_err(failed("read", &self.locked))?;
        bytes.map(|bytes| LockedFile::decode(&self.locked, &bytes)).transpose()
    }

    /// Replaces the locked file durably, and reads it back.
    pub(crate) fn write_locked(&self, file: &LockedFile) -> Result<(), KeeperError> {
        self.replace(&self.locked, &file.encode()?)?;
        if self.read_locked()?.as_ref() != Some(file) {
            return Err(KeeperError::Corrupt {
                path: self.locked.clone(),
                detail: "it differs from what was just written",
            });
        }
        Ok(())
    }

    /// Makes the locked file's directory entry durable. A killed process may have renamed the file without syncing it.
    pub(crate) fn sync_locked(&self) -> Result<(), KeeperError> {
        self.sync_dir_of(&self.locked)
    }

    pub(crate) fn remove_locked(&self) -> Result<(), KeeperError> {
        self.remove(&self.locked)
    }

    /// Reads the keys that are stored unencrypted.
    pub(crate) fn read_clear(&self) -> Result<PrivateKeys, KeeperError> {
        let mut keys = PrivateKeys::default();
        for (name, path) in &self.clear {
            // Only `NotFound` proves that there is no key. After any other error, a new key must not replace it.
            let Some(file) = absent_as_none(self.disk.open(path, OpenMode::Read)).map_err(failed("open", path))? else {
                continue;
            };

            let bytes = match file.is_private() {
                Ok(true) => read_all(&*file).map_err(failed("read", path))?,
                // `read_secret_file` accepts a group-readable mounted file, and gives a clear error for other unsafe
                // permissions.
                _ => runtime::read_secret_file(path)?,
            };
            keys.0.insert(*name, Arc::new(Plaintext::from_vec(bytes)));
        }
        Ok(keys)
    }

    /// Writes each key unencrypted to its own file, with the bootstrap data last. A file that already holds the right
    /// key is skipped, because a mounted file cannot be replaced.
    pub fn write_clear(&self, keys: &PrivateKeys) -> Result<(), KeeperError> {
        let existing = self.read_clear()?;
        for (name, bytes) in &keys.0 {
            let path = self
                .clear
                .get(name)
                .ok_or(KeeperError::Corrupt { path: self.locked.clone(), detail: "it belongs to a control node" })?;
            if existing.get(*name) == Some(bytes) {
                self.sync_dir_of(path)?
            } else {
                self.replace(path, bytes.expose())?
            }
        }
        Ok(())
    }

    /// Fails if an unencrypted file holds a key that is not in the locked file. Removing or replacing it would lose
    /// that key.
    pub(crate) fn check_clear_are_copies(&self, locked: &PrivateKeys) -> Result<(), KeeperError> {
        match self.read_clear()?.0.iter().find(|(name, bytes)| locked.get(**name) != Some(bytes)) {
            Some((name, _)) => {
                Err(KeeperError::Conflict { clear: self.clear(*name).to_owned(), locked: self.locked.clone() })
            }
            None => Ok(()),
        }
    }

    pub(crate) fn remove_all_clear(&self) -> Result<(), KeeperError> {
        for path in self.clear.values() {
            if let Ok(target) = std::fs::read_link(path) {
                tracing::warn!(
                    link = %path.display(),
                    target = %target.display(),
                    "removing only a link to a key: delete its target, which is still unencrypted"
                );
            }
            self.remove(path)?;
        }
        Ok(())
    }

    /// Removes a file durably, and also the copy that an interrupted write may have left beside it.
    pub(crate) fn remove(&self, path: &Path) -> Result<(), KeeperError> {
        let temporary = path.with_added_extension("new");
        for path in [&temporary, path] {
            // Check first: on a read-only file system, even removing a missing file fails.
            if absent_as_none(self.disk.open(path, OpenMode::Read)).map_err(failed("open", path))?.is_none() {
                continue;
            }

            // Rename the file before filling it with zeros. Otherwise a crash could leave a zeroed file at the path
            // from which the key is loaded.
            if path != temporary {
                self.disk.rename(path, &temporary).map_err(failed("remove", path))?;
            }
            self.sync_dir_of(path)?;

            if let Err(error) = self.overwrite(&temporary) {
                tracing::warn!(file = %path.display(), %error, "cannot overwrite a key file before removing it");
            }
            self.disk.remove_file(&temporary).map_err(failed("remove", path))?;
            self.sync_dir_of(path)?;
        }
        Ok(())
    }

    /// Overwrites a file with zeros. SSDs and copy-on-write file systems keep the old blocks anyway, so this is no
    /// substitute for replacing the key.
    fn overwrite(&self, path: &Path) -> io::Result<()> {
        if path.symlink_metadata().is_ok_and(|found| found.is_symlink() || found.nlink() > 1) {
            return Err(io::Error::other("it is a symlink or has other hard links"));
        }

        let file = self.disk.open(path, OpenMode::Write)?;
        file.write_all_at(&vec![0; file.len()?.min(FILE_BYTES_MAX) as usize], 0)?;
        file.sync_data()
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), KeeperError> {
        let dir = dir_of(path);
        self.disk.create_dir_all(dir).map_err(failed("create", dir))?;
        self.disk.replace(path, bytes).map_err(failed("write", path))
    }

    fn sync_dir_of(&self, path: &Path) -> Result<(), KeeperError> {
        match self.disk.sync_dir(dir_of(path)) {
            // A read-only file system has nothing to sync, and some report that with these errors.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::ReadOnlyFilesystem) => {
                Ok(())
            }
            synced => synced.map_err(failed("sync the directory of", path)),
        }
    }
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

fn read_all(file: &dyn seams::DiskFile) -> io::Result<Vec<u8>> {
    let length = file.len()?;
    if length > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

fn absent_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KeeperError {
    move |source| KeeperError::Io { operation, path: path.to_owned(), source }
}
