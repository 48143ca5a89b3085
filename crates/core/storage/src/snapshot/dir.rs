use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use seams::Disk;

use super::{SnapshotError, SnapshotReader, SnapshotWriter};

pub(super) fn name(order: u128) -> String {
    format!("{order:032x}.snap")
}

/// A directory of snapshot files. Clones share it. All calls block. Only one process may use it, and concurrent writers
/// must use different values of `order`.
#[derive(Clone)]
pub struct SnapshotDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl SnapshotDir {
    /// Creates the handle, and calls [`SnapshotDir::prepare`].
    pub fn open(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>) -> Result<Self, SnapshotError> {
        let opened = Self::new(disk, dir.into());
        opened.prepare()?;
        Ok(opened)
    }

    /// Creates the handle without touching the disk.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self { disk, dir }
    }

    /// Creates the directory if it is missing, and removes files that an interrupted writer left.
    pub fn prepare(&self) -> Result<(), SnapshotError> {
        let Self { disk, dir } = self;
        disk.create_dir_all(dir).map_err(SnapshotError::io("create", dir))?;

        for name in disk.list(dir).map_err(SnapshotError::io("list", dir))? {
            if name.ends_with(".new") {
                let path = dir.join(name);
                disk.remove_file(&path).map_err(SnapshotError::io("remove", &path))?;
            }
        }

        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).map_err(SnapshotError::io("sync", parent))?;
        }
        // The previous process may have crashed before a snapshot's directory entry was synced. Sync it now, because
        // the caller may purge the log entries that the snapshot covers.
        disk.sync_dir(dir).map_err(SnapshotError::io("sync", dir))
    }

    /// Starts a new file. `order` becomes its name, and `meta` (at most 1 MiB) is stored in its header.
    pub fn create(&self, order: u128, meta: &[u8]) -> Result<SnapshotWriter, SnapshotError> {
        SnapshotWriter::create(self.disk.clone(), &self.dir, order, meta)
    }

    /// Moves a complete, durable file here from another directory on the same disk. This needs no extra space.
    pub fn adopt(&self, order: u128, path: &Path) -> Result<PathBuf, SnapshotError> {
        let target = self.path(order);
        self.disk.rename(path, &target).map_err(SnapshotError::io("rename", path))?;
        self.disk.sync_dir(&self.dir).map_err(SnapshotError::io("sync", &self.dir))?;
        Ok(target)
    }

    /// Lists the sort key (`order`) of each snapshot file, newest first. The files are not checked.
    pub fn orders(&self) -> Result<Vec<u128>, SnapshotError> {
        let names = self.disk.list(&self.dir).map_err(SnapshotError::io("list", &self.dir))?;
        let order =
            |found: &String| found.strip_suffix(".snap").and_then(|digits| u128::from_str_radix(digits, 16).ok());
        let mut orders: Vec<u128> =
            names.iter().filter_map(order).filter(|order| names.contains(&name(*order))).collect();

        orders.sort_unstable_by(|a, b| b.cmp(a));
        orders.dedup();
        Ok(orders)
    }

    pub fn path(&self, order: u128) -> PathBuf {
        self.dir.join(name(order))
    }

    pub fn read(&self, order: u128) -> Result<SnapshotReader, SnapshotError> {
        SnapshotReader::open(&*self.disk, &self.path(order))
    }

    /// Calls `read` with the newest file. If that fails, tries the older ones until one succeeds. Returns the result,
    /// and the errors of the files that were skipped. `read` must read to the end of the file, because only then is the
    /// file known to be complete.
    ///
    /// # Errors
    /// [`SnapshotError::Newer`], so that an older version of Cinnabar does not silently roll back to an older state.
    /// [`SnapshotError::Io`] if the directory cannot be read.
    pub fn read_newest<T>(
        &self,
        mut read: impl FnMut(SnapshotReader) -> Result<T, SnapshotError>,
    ) -> Result<(Option<T>, Vec<SnapshotError>), SnapshotError> {
        let mut skipped = Vec::new();
        for order in self.orders()? {
            let misnamed = || SnapshotError::Corrupt {
                file: self.path(order),
                offset: 16,
                detail: "its name does not match its header",
            };
            let check_name =
                |reader: SnapshotReader| if reader.order() == order { Ok(reader) } else { Err(misnamed()) };

            match self.read(order).and_then(check_name).and_then(&mut read) {
                Ok(found) => return Ok((Some(found), skipped)),
                Err(error @ SnapshotError::Newer { .. }) => return Err(error),
                Err(error) => skipped.push(error),
            }
        }
        Ok((None, skipped))
    }

    /// Removes all snapshot files except the newest `keep`. The kept files are not checked for corruption, so call this
    /// right after writing a snapshot. Keep two to have a fallback.
    pub fn keep_newest(&self, keep: usize) -> Result<(), SnapshotError> {
        let old: Vec<u128> = self.orders()?.into_iter().skip(keep).collect();
        for order in &old {
            let path = self.path(*order);
            self.disk.remove_file(&path).map_err(SnapshotError::io("remove", &path))?;
        }

        if old.is_empty() {
            return Ok(());
        }
        self.disk.sync_dir(&self.dir).map_err(SnapshotError::io("sync", &self.dir))
    }
}
