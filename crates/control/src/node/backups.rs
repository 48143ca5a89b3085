//! Remembers the backups of this node. The state has the cluster's newest one, but only from feature level 8 on.

use std::time::Duration;

use parking_lot::Mutex;
use state::record::LastBackupRecord;

/// The facts about backups that this node has seen by itself.
pub(crate) struct Backups {
    /// The interval of the schedule, if there is one.
    pub(crate) every: Option<Duration>,
    own: Mutex<Option<LastBackupRecord>>,
}

impl Backups {
    pub(crate) fn new(every: Option<Duration>) -> Self {
        Self { every, own: Mutex::default() }
    }

    /// Returns the newest backup that this node has saved, or found in its directory.
    pub(crate) fn last_own(&self) -> Option<LastBackupRecord> {
        *self.own.lock()
    }

    /// Remembers a backup of this node, unless it knows a newer one.
    pub(crate) fn remember(&self, backup: LastBackupRecord) {
        let mut own = self.own.lock();
        if own.is_none_or(|own| (own.index, own.saved) <= (backup.index, backup.saved)) {
            *own = Some(backup);
        }
    }
}
