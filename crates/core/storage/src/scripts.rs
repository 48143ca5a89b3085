//! Content-addressed storage for Worker scripts. Each file is named after its SHA-256.
//!
//! A script is stored once, however many Worker versions refer to it, and is verified on every read. Control nodes keep
//! the scripts of all versions, and an edge keeps those that it runs.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::Arc,
};

use seams::{Disk, OpenMode};
use types::Hash;

/// A directory of scripts. Clones share it. All methods block, so async callers use [`ScriptFiles::run`].
#[derive(Clone)]
pub struct ScriptFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

/// Returns the hash that names a script's file.
pub fn hash_of_script(bytes: &[u8]) -> Hash {
    let mut hash = crate::sha256::Sha256::new();
    hash.update(bytes);
    Hash::from_bytes(hash.hash())
}

impl ScriptFiles {
    /// The directory is created on the first write.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self { disk, dir }
    }

    /// Runs `work` on the blocking pool, and logs any error.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&files))
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        result.inspect_err(|error| tracing::error!(%error, "cannot read or write a script file"))
    }

    /// Stores a script durably.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Hash> {
        let hash = hash_of_script(bytes);
        if self.get(hash)?.is_none() {
            self.disk.create_dir_all(&self.dir)?;
            self.disk.replace(&self.path(hash), bytes)?;
        }
        Ok(hash)
    }

    /// Reads a script. A corrupt file is removed and reported as absent.
    pub fn get(&self, hash: Hash) -> io::Result<Option<Vec<u8>>> {
        let path = self.path(hash);
        let file = match self.disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };

        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        if hash_of_script(&bytes) == hash {
            return Ok(Some(bytes));
        }

        tracing::warn!(file = %path.display(), "removed a corrupt script; it will be fetched again");
        self.disk.remove_file(&path)?;
        Ok(None)
    }

    pub fn list(&self) -> io::Result<Vec<Hash>> {
        match self.disk.list(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            names => Ok(names?.iter().filter_map(|name| name.parse().ok()).collect()),
        }
    }

    /// Removes a script, if it exists.
    pub fn remove(&self, hash: Hash) -> io::Result<()> {
        match self.disk.remove_file(&self.path(hash)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes every script that is not in `referenced`.
    pub fn keep_only(&self, referenced: &BTreeSet<Hash>) -> io::Result<()> {
        self.list()?.into_iter().filter(|hash| !referenced.contains(hash)).try_for_each(|hash| self.remove(hash))
    }

    fn path(&self, hash: Hash) -> PathBuf {
        self.dir.join(hash.to_string())
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::SimDisk;

    use super::*;

    #[test]
    fn scripts_are_deduplicated_and_removed_when_corrupt() {
        let disk = Arc::new(SimDisk::new());
        let files = ScriptFiles::new(disk.clone(), "scripts".into());
        assert_eq!(files.list().unwrap(), []);

        let hash = files.put(b"export default {}").unwrap();
        assert_eq!(files.put(b"export default {}").unwrap(), hash);
        assert_eq!(
            (files.list().unwrap(), files.get(hash).unwrap().as_deref()),
            (vec![hash], Some(&b"export default {}"[..]))
        );

        disk.open(&files.path(hash), OpenMode::Write).unwrap().write_all_at(b"E", 0).unwrap();
        assert_eq!((files.get(hash).unwrap(), files.list().unwrap()), (None, Vec::new()));

        let empty = files.put(b"").unwrap();
        files.put(b"unused").unwrap();
        files.keep_only(&BTreeSet::from([hash, empty])).unwrap();
        assert_eq!(files.list().unwrap(), [empty]);
        files.remove(hash).unwrap();
    }
}
