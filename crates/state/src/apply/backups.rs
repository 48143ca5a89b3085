//! Tracks the newest backup, and the last write that made earlier backups unsafe to restore. Every control node can
//! then report how old the backup is, and whether it is outdated.
//!
//! A backup is *outdated* if restoring it would bring back revoked access, deleted values, or a replaced certificate
//! authority that edges no longer trust.

use types::LogIndex;

use super::{Halt, Verdict, View};
use crate::{
    CommandKind, Feature, RecordError, ReplyBody, State, key,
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

/// Whether this kind of command always makes earlier backups unsafe to restore. Handlers that remove a scope or replace
/// a binding call [`outdate`] themselves. A root rotation does not count, because decrypting a backup needs only the
/// recovery key.
pub(crate) const fn always_outdates(kind: CommandKind) -> bool {
    use CommandKind as Kind;
    matches!(
        kind,
        Kind::RevokeNode
            | Kind::RevokeLostNode
            | Kind::RevokeOperatorToken
            | Kind::RollOperatorToken
            | Kind::RevokeConsumerToken
            | Kind::RollConsumerToken
            | Kind::RevokeReadGrant
            | Kind::DeleteConsumer
            | Kind::DeleteApp
            | Kind::Unbind
            | Kind::DeleteMember
            | Kind::RevokeRole
            | Kind::DeleteIssuer
            | Kind::EditIssuer
            | Kind::DeleteRule
            | Kind::DeleteSecrets
            | Kind::DeleteStore
            | Kind::Destroy
            | Kind::DeleteWorker
            | Kind::MoveStore
            | Kind::RotateAuthority
            | Kind::FinishAuthority
            | Kind::FinishKekRotation
            | Kind::FinishReseal
            | Kind::ResetTime
            | Kind::ReplaceNodeKeys
    )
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
