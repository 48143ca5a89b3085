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
    Feature, JobId, Keyspace, RecordError, ReplyBody, State, key,
    record::{BackupInvalidationRecord, JobKind, LastBackupRecord},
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

/// Outdates backups if an operator's command, of whichever kind, has removed values or overwritten an issuer.
pub(super) fn outdate_after_removal(view: &mut View<'_>) -> Result<(), Halt> {
    let has_replaced_issuer = view.list_writes(Keyspace::Issuer).any(|(key, _)| view.state.stored(key).is_some());
    if (has_replaced_issuer || has_removed_values(view)?) && view.supports(Feature::RemovalsOutdateBackups)? {
        outdate(view)?;
    }
    Ok(())
}

/// Whether values were removed for their own sake. Making room does not count, or every write would need a backup.
fn has_removed_values(view: &View<'_>) -> Result<bool, Halt> {
    let has_put = |keyspace| view.list_writes(keyspace).any(|(_, record)| record.is_some());
    let has_deleted = |keyspace| view.list_writes(keyspace).any(|(_, record)| record.is_none());
    if has_put(Keyspace::Value) || has_put(Keyspace::WorkerVersion) {
        return Ok(false);
    }

    let has_removed = has_deleted(Keyspace::Value) || has_deleted(Keyspace::DeletedValue) || starts_removal(view)?;
    Ok(has_removed && !has_promoted(view)?)
}

/// A job may remove no value in its first step.
fn starts_removal(view: &View<'_>) -> Result<bool, Halt> {
    let job = view.read(key::Job { job: JobId::new(view.index) })?;
    Ok(job.is_some_and(|job| !matches!(job.kind, JobKind::SeparateVersions { .. })))
}

fn has_promoted(view: &View<'_>) -> Result<bool, Halt> {
    for written in view.list_written_secrets()? {
        if let Some((before, after)) = written.before.as_ref().zip(written.after.as_ref())
            && before.current != after.current
            && !before.deleting
            && !after.deleting
            && view.state.store(written.store)?.is_some()
            && view.read(key::Store { store: written.store })?.is_some_and(|store| !store.deleting)
        {
            return Ok(true);
        }
    }
    Ok(false)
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
