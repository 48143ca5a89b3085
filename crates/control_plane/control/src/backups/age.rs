//! Reports the age of the cluster's newest backup. It is recorded in the state, so every control node knows it.

use std::{sync::Arc, time::Duration};

use state::{CommandBody, State, record::LastBackupRecord};
use types::{LogIndex, UnixMillis, to_millis};
use wire::v1;

use crate::{core::Core, error::ApiError};

/// Without a schedule, a backup is overdue at this age.
const UNSCHEDULED_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The minimum age at which a scheduled backup is overdue, however short the schedule's interval. It leaves time for a
/// slow save or an election.
const SCHEDULED_AGE_MIN: Duration = Duration::from_secs(60);

/// Records that this node has saved the state at `index`, and replicates that to the other control nodes.
pub(crate) fn note_saved(core: &Arc<Core>, index: LogIndex) {
    core.backups.remember(LastBackupRecord { index, saved: core.now() });

    let noting = core.clone();
    core.spawn("note a backup", async move {
        if let Err(error) = noting.propose_own(CommandBody::NoteBackup { index }).await {
            tracing::warn!(
                reason = error.message,
                "saved a backup, but the other control nodes may have no record of it"
            );
        }
    });
}

/// Describes the newest backup that this node knows of. It needs no quorum.
pub(crate) fn describe(core: &Core, state: &State) -> Result<v1::ArchiveStatus, ApiError> {
    let backups = &core.backups;
    let known =
        [state.last_backup()?, backups.last_own().filter(|own| own.saved <= core.now().plus(SCHEDULED_AGE_MIN))];
    let saved = known.iter().flatten().map(|backup| backup.saved).max();
    let index = known.iter().flatten().map(|backup| backup.index).max();
    let age_max = backups.every.map_or(UNSCHEDULED_AGE_MAX, |every| (2 * every).max(SCHEDULED_AGE_MIN));

    Ok(v1::ArchiveStatus {
        saved_ms: saved.map_or(0, UnixMillis::get),
        every_ms: backups.every.map_or(0, to_millis),
        overdue: saved.is_none_or(|saved| core.now().since(saved) > age_max),
        kept_ms: backups.every.map_or(0, |every| to_millis((every * backups.keep).max(super::log::AGE_MAX))),
        outdated: backups.every.is_none()
            && index.zip(state.last_backup_invalidation()?).is_some_and(|(index, change)| index < change.index),
    })
}
