//! Tracks the newest backup, and the last write that made earlier backups unsafe to restore. Every control node can
//! then report how old the backup is, and whether it is outdated.
//!
//! A backup is *outdated* if restoring it would bring back revoked access, deleted values, or a replaced certificate
//! authority that edges no longer trust. A root rotation does not count, because decrypting a backup needs only the
//! recovery key. Some commands always outdate backups, as their row in the table says. Handlers that remove a scope or
//! replace a binding call [`outdate`] themselves.

use types::LogIndex;

use super::{Halt, Verdict, View};
use crate::{
    Feature, RecordError, ReplyBody, State, key,
    record::{BackupInvalidationRecord, LastBackupRecord},
};

/// Records that a backup was saved. Saves can finish out of order, so the backup with the highest log index counts as
/// the newest.
pub(crate) fn note(view: &mut View<'_>, index: LogIndex) -> Verdict<ReplyBody> {
    if view.read(key::LastBackup)?.is_none_or(|last| last.index <= index) {
        view.put(key::LastBackup, &LastBackupRecord { index: index.min(view.index), saved: view.time });
    }
    Ok(ReplyBody::BackupNoted)
}

/// Records that this command makes every earlier backup unsafe to restore.
pub(crate) fn outdate(view: &mut View<'_>) -> Result<(), Halt> {
    if view.supports(Feature::BackupTracking)? {
        view.put(key::LastOutdating, &BackupInvalidationRecord { index: view.index, time: view.time });
    }
    Ok(())
}

impl State {
    /// The last write that made earlier backups unsafe to restore; `None` if there was none at feature level 8 or
    /// later.
    pub fn last_backup_invalidation(&self) -> Result<Option<BackupInvalidationRecord>, RecordError> {
        self.read_control(key::LastOutdating)
    }

    /// The newest backup; `None` if none was saved at feature level 8 or later.
    pub fn last_backup(&self) -> Result<Option<LastBackupRecord>, RecordError> {
        self.read_control(key::LastBackup)
    }
}
