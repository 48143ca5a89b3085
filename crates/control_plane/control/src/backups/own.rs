//! Tracks this node's own backups. The state records the cluster's newest backup, but only with a quorum.

use std::{path::PathBuf, time::Duration};

use parking_lot::Mutex;
use runtime::config::BackupsConfig;
use state::record::LastBackupRecord;

pub(crate) struct Backups {
    /// The interval of the schedule, if there is one.
    pub(crate) every: Option<Duration>,
    pub(crate) dir: PathBuf,
    /// The monotonic time at which a file was last deleted for space.
    pub(crate) shortened_at: Mutex<Option<Duration>>,
    own: Mutex<Option<LastBackupRecord>>,
}

impl Backups {
    pub(crate) fn new(config: &BackupsConfig) -> Self {
        Self {
            every: config.every.duration(),
            dir: config.folder.clone(),
            shortened_at: Mutex::default(),
            own: Mutex::default(),
        }
    }

    /// Returns the newest backup that this node has saved, or found in its directory.
    pub(crate) fn last_own(&self) -> Option<LastBackupRecord> {
        *self.own.lock()
    }

    /// Records a backup by this node, unless a newer one is known.
    pub(crate) fn remember(&self, backup: LastBackupRecord) {
        let mut own = self.own.lock();
        if own.is_none_or(|own| (own.index, own.saved) <= (backup.index, backup.saved)) {
            *own = Some(backup);
        }
    }
}
