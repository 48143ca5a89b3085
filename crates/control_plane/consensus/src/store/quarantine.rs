//! Keeps corrupt files for the operator, under numbered names such as `corrupt/1-log`. A voter never reads or deletes
//! them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use seams::{Disk, OpenMode};

use super::list_or_empty;

const DIR: &str = "corrupt";
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// Lists what the voter in `raft_dir` has moved aside. Blocks.
pub fn list_corrupt_files(disk: &dyn Disk, raft_dir: &Path) -> io::Result<Vec<String>> {
    list_or_empty(disk, &raft_dir.join(DIR))
}

pub(super) struct Quarantine {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Quarantine {
    pub(super) fn new(disk: Arc<dyn Disk>, raft_dir: &Path) -> Self {
        Self { disk, dir: raft_dir.join(DIR) }
    }

    /// Moves a file or a directory, durably.
    pub(super) fn move_in(&self, path: &Path) -> io::Result<()> {
        let target = self.choose_target(path)?;
        self.disk.rename(path, &target)?;

        for dir in [Some(self.dir.as_path()), self.dir.parent(), path.parent()].into_iter().flatten() {
            self.disk.sync_dir(dir)?;
        }
        tracing::warn!(from = %path.display(), to = %target.display(), "moved unusable data aside");
        Ok(())
    }

    /// Copies a file that is still in use.
    pub(super) fn copy_in(&self, path: &Path) -> io::Result<()> {
        let source = self.disk.open(path, OpenMode::Read)?;
        let len = source.len()?;
        let target = self.disk.open(&self.choose_target(path)?, OpenMode::CreateNew)?;

        for offset in (0..len).step_by(COPY_CHUNK_BYTES as usize) {
            let mut chunk = vec![0; COPY_CHUNK_BYTES.min(len - offset) as usize];
            source.read_exact_at(&mut chunk, offset)?;
            target.write_all_at(&chunk, offset)?;
        }

        target.sync_data()?;
        self.disk.sync_dir(&self.dir)
    }

    fn choose_target(&self, path: &Path) -> io::Result<PathBuf> {
        self.disk.create_dir_all(&self.dir)?;
        let names = self.disk.list(&self.dir)?;
        let highest = names.iter().filter_map(|name| name.split_once('-')?.0.parse::<u32>().ok()).max();

        let number = u64::from(highest.unwrap_or(0)) + 1;
        Ok(self.dir.join(format!("{number}-{}", path.file_name().unwrap_or_default().display())))
    }
}
