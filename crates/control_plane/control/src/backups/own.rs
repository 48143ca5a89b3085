//! Tracks this node's own backups. The state records the cluster's newest backup, but only with a quorum.

use std::{
    path::PathBuf,
    sync::{OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use parking_lot::Mutex;
use runtime::config::ControlConfig;
use state::record::LastBackupRecord;

pub(crate) struct Backups {
    /// The interval of the schedule, if there is one.
    pub(crate) every: Option<Duration>,
    pub(crate) keep: u32,
    pub(crate) dir: PathBuf,
    /// Set when the log may no longer lead from the newest backup to the present.
    pub(crate) is_log_unchecked: AtomicBool,
    /// The monotonic time at which the log last had every change.
    pub(crate) logged_at: Mutex<Option<Duration>>,
    /// The monotonic time at which a file was last deleted for space.
    pub(crate) shortened_at: Mutex<Option<Duration>>,
    pub(super) log: OnceLock<Weak<Mutex<super::log::Writer>>>,
    own: Mutex<Option<LastBackupRecord>>,
}

impl Backups {
    pub(crate) fn new(config: &ControlConfig) -> Self {
        Self {
            every: config.backups.every.duration(),
            keep: config.backups.keep,
            dir: config.backup_directory(),
            is_log_unchecked: true.into(),
            logged_at: Mutex::default(),
            shortened_at: Mutex::default(),
            log: OnceLock::new(),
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
