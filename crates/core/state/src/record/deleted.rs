//! Records that only control nodes hold: reminders and deleted secrets (since feature level 3), and deleted stores
//! (since feature level 4).

use serde::{Deserialize, Serialize};
use types::{LogIndex, UnixMillis};

use super::{SecretRecord, StoreRecord};
use crate::{Reminder, format::stored};

/// A deleted secret that can be undeleted, stored under its store and id. Copies of its sealed values are stored beside
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRecord {
    /// The secret's record at the time of deletion. It lists only the versions whose values were kept.
    pub secret: SecretRecord,
    pub reminder: Reminder,
    /// When it was deleted, in log time.
    pub deleted: UnixMillis,
    /// From this log time on, the secret cannot be undeleted.
    pub until: UnixMillis,
    /// The index of the command that deleted it.
    pub index: LogIndex,
    /// What it counts towards the account's limit.
    pub bytes: u64,
}
stored!(DeletedRecord, "a deleted secret record", optional secret.extras);

/// A deleted store, stored under its account and id. It is kept as long as one of its secrets can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedStoreRecord {
    /// The store's record at the time of deletion.
    pub store: StoreRecord,
    /// When it was deleted, in log time.
    pub deleted: UnixMillis,
}
stored!(DeletedStoreRecord, "a deleted store record", optional store.options);

/// Tells which secrets were deleted with a store: those from `deleted` up to `undone`. Since feature level 11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreDeletionRecord {
    pub deleted: LogIndex,
    pub undone: Option<LogIndex>,
    /// How many of them have not been undeleted, whether or not they are kept.
    pub secrets: u64,
}
stored!(StoreDeletionRecord, "a store's deletion");

impl StoreDeletionRecord {
    /// A provisional secret is not included, because the deletion has stopped its rollout.
    pub fn includes(&self, secret: &DeletedRecord) -> bool {
        let is_in_time = secret.index >= self.deleted && self.undone.is_none_or(|undone| secret.index < undone);
        is_in_time && !secret.secret.is_provisional()
    }
}

/// What one store has among its account's deleted secrets. Since feature level 11.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedUseRecord {
    pub secrets: u32,
    pub bytes: u64,
}
stored!(DeletedUseRecord, "a store's use of the undelete limits");

/// The reminder of a secret, stored under the secret's store and id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReminderRecord {
    pub reminder: Reminder,
    /// When the current value is due for rotation, counted from its creation.
    pub rotate_due: Option<UnixMillis>,
}
stored!(ReminderRecord, "a reminder record");

impl ReminderRecord {
    /// The earliest time at which a reminder is due.
    pub fn due(&self) -> Option<UnixMillis> {
        self.reminder.expires.into_iter().chain(self.rotate_due).min()
    }
}
