//! Knows when the last archive was saved, and whether it is still safe to restore.
//!
//! Some changes make every earlier archive unfit. A restore would let a revoked node or token back in, and edges would not trust a
//! certificate authority that was replaced. This node sees such changes among the audit entries that it applies.
//!
//! **Left out**: after a restart, the node knows only of those changes that it has applied again.

use std::{io, sync::Arc, time::Duration};

use consensus::{AuditLog, AuditSink};
use parking_lot::Mutex;
use state::{AuditEntry, AuditOutcome, CommandKind, record::LastArchiveRecord};
use types::{LogIndex, UnixMillis};

/// A change that calls for a new archive.
#[derive(Clone, Copy)]
pub(crate) struct Outdating {
    pub(crate) index: LogIndex,
    pub(crate) time: UnixMillis,
}

/// The facts about archives that this node has seen by itself.
pub(crate) struct Archives {
    /// The interval of the schedule, if there is one.
    pub(crate) every: Option<Duration>,
    outdating: Mutex<Option<Outdating>>,
    own: Mutex<Option<LastArchiveRecord>>,
}

impl Archives {
    pub(crate) fn new(every: Option<Duration>) -> Self {
        Self { every, outdating: Mutex::default(), own: Mutex::default() }
    }

    /// Returns the last change that calls for a new archive.
    pub(crate) fn last_outdating(&self) -> Option<Outdating> {
        *self.outdating.lock()
    }

    /// Returns the newest archive that this node has saved, or found in its folder.
    pub(crate) fn last_own(&self) -> Option<LastArchiveRecord> {
        *self.own.lock()
    }

    /// Remembers an archive of this node, unless it knows a newer one.
    pub(crate) fn remember(&self, archive: LastArchiveRecord) {
        let mut own = self.own.lock();
        if own.is_none_or(|own| own.saved <= archive.saved) {
            *own = Some(archive);
        }
    }
}

/// Lists the commands after which an older archive must not be the newest one. A new root is not among them, because the recovery key
/// alone opens an archive.
const fn outdates_archives(kind: CommandKind) -> bool {
    use CommandKind as Kind;
    matches!(
        kind,
        Kind::RevokeNode
            | Kind::RevokeLostNode
            | Kind::RevokeOperatorToken
            | Kind::RollOperatorToken
            | Kind::RevokeConsumerToken
            | Kind::RollConsumerToken
            | Kind::DeleteConsumer
            | Kind::Unbind
            | Kind::DeleteMember
            | Kind::RevokeRole
            | Kind::MoveStore
            | Kind::RotateAuthority
            | Kind::FinishAuthority
            | Kind::FinishKekRotation
            | Kind::FinishReseal
    )
}

/// Looks at the audit entries on their way to the audit log.
pub(crate) struct WatchedAudit {
    pub(crate) log: Arc<AuditLog>,
    pub(crate) archives: Arc<Archives>,
}

impl AuditSink for WatchedAudit {
    fn emit(&self, entries: Vec<AuditEntry>, now: UnixMillis) -> io::Result<bool> {
        if let Some(entry) =
            entries.iter().rfind(|entry| outdates_archives(entry.action) && matches!(entry.outcome, AuditOutcome::Done { .. }))
        {
            *self.archives.outdating.lock() = Some(Outdating { index: entry.index, time: entry.time });
        }
        self.log.emit(entries, now)
    }

    fn sync(&self) -> io::Result<()> {
        self.log.sync()
    }

    fn close(&self) -> io::Result<()> {
        self.log.close()
    }
}
