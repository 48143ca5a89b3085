//! The flag that a revoked edge leaves on its own disk. Because of it, the edge does not serve again after a restart,
//! even if it cannot reach the control plane.
//!
//! ```text
//! revoked   in the data directory; only its existence matters, and its text is for people
//! ```

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use enrol::REVOKED_FILE;
use seams::{Disk, OpenMode};

use crate::EdgeError;

const TEXT: &[u8] = b"The control plane has revoked this edge, with a signature that this edge verified. It serves \
    nothing while this file is here.\n";

/// Whether an entry of the data directory belongs to the replica, the envelopes or the revocation flag. An edge that
/// rejoins starts without these.
pub fn is_replica_entry(name: &str) -> bool {
    // The prefix matches corrupt tables that an older release set aside as `table.damaged-N`.
    matches!(name, "feed" | "keks" | "scripts" | "table" | "values" | REVOKED_FILE) || name.starts_with("table.")
}

pub(crate) struct RevocationFlag {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl RevocationFlag {
    pub(crate) fn new(disk: Arc<dyn Disk>, data: &Path) -> Self {
        Self { disk, dir: data.to_owned() }
    }

    fn path(&self) -> PathBuf {
        self.dir.join(REVOKED_FILE)
    }

    pub(crate) fn is_set(&self) -> Result<bool, EdgeError> {
        match self.disk.open(&self.path(), OpenMode::Read) {
            Ok(_) => {
                // Sync the flag, because the process that set it may have died before it was durable. The edge counts
                // as revoked even if this sync fails.
                let _ = self.disk.sync_dir(&self.dir);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => {
                Err(EdgeError::Disk { operation: "check for the revocation marker", path: self.path(), source })
            }
        }
    }

    /// Sets the flag and makes it durable.
    pub(crate) fn set(&self) -> io::Result<()> {
        match self.disk.open(&self.path(), OpenMode::CreateNew) {
            Ok(file) => {
                // Only the file's existence matters, so ignore a full disk here.
                let _ = file.write_all_at(TEXT, 0).and_then(|()| file.sync_data());
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        self.disk.sync_dir(&self.dir)
    }

    /// Returns recovery instructions for the operator.
    pub(crate) fn remedy(&self) -> String {
        format!(
            "an edge that joined with a pod token tries to rejoin automatically. Otherwise, run `cinnabar node \
             token create` and rejoin with an empty data directory. If `cinnabar node list` does not show this \
             node as revoked, even with --former, remove {} and restart the edge",
            self.path().display()
        )
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::{Loss, SimDisk, SimEntropy};

    use super::*;

    #[test]
    fn revocation_flag_survives_a_crash() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("data")).unwrap();
        let flag = RevocationFlag::new(Arc::new(disk.clone()), Path::new("data"));
        assert!(!flag.is_set().unwrap());

        flag.set().unwrap();
        flag.set().unwrap();
        disk.crash(&SimEntropy::new(1));
        assert!(flag.is_set().unwrap() && flag.remedy().contains("data/revoked"));
    }

    #[test]
    fn reading_unsynced_revocation_flag_makes_it_durable() {
        let disk = SimDisk::new();
        let flag = RevocationFlag::new(Arc::new(disk.clone()), Path::new("data"));

        // This is the flag of a process that died before it synced the directory.
        disk.open(Path::new("data/revoked"), OpenMode::CreateNew).unwrap();
        assert!(flag.is_set().unwrap());

        disk.crash_losing(&SimEntropy::new(1), Loss::Suffix);
        assert!(flag.is_set().unwrap());
    }
}
