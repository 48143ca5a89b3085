//! The state of automatic rotation for one group of secrets, such as a database's user name and password. These records
//! contain neither the database's address nor any password.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::{Generation, NodeName, SecretId, UnixMillis, Version};

use super::SecretRecord;
use crate::format::stored;

/// How long a rotator has to publish the credentials of a new database user. After that, the rotator is assumed to have
/// crashed.
const PENDING_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatorRecord {
    /// The group's secrets, sorted by id. Their version pointers move together, so the first secret represents the
    /// group.
    pub secrets: Vec<SecretId>,
    pub schedule: RotatorSchedule,
    /// The database users that the group tracks, oldest first.
    pub users: Vec<RotatedUser>,
    /// The most recently revoked database users, remembered so that they can be revoked again if they reappear. That
    /// can happen if a `create` statement is delayed, or the database is restored.
    pub revoked: Vec<String>,
    /// Database users that can log in, but are not in `users`. They are revoked only at an operator's request.
    pub unmanaged: Vec<String>,
    pub requested: Option<Urgency>,
    /// The number of consecutive attempts, including the latest.
    pub attempts: u32,
    pub retry_at: UnixMillis,
    /// Why the last attempt failed, or empty.
    pub attempt_error: String,
    /// Why the rotator cannot list or revoke users, or empty.
    pub check_error: String,
}
stored!(RotatorRecord, "a rotator record");

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatorSchedule {
    pub every_ms: u64,
    /// The minimum time for which a replaced user stays valid.
    pub overlap_ms: u64,
    /// How long the retirement of an old user waits for uncertain holders of its credentials, and for unresponsive or
    /// removed nodes. `None` means not at all if its sessions are watched, and otherwise indefinitely.
    pub deadline_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Urgency {
    Normal,
    /// The served credentials belong to a user that is missing from the database, so the rotation skips the rollout
    /// plan.
    Repair,
    /// The credentials have leaked. The rotation skips the rollout plan, and immediately retires every database user
    /// except the new one.
    Leaked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserState {
    Pending,
    Issued,
    /// The secret versions with the user's credentials are destroyed. Only a retired user may be revoked.
    Retired,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatedUser {
    pub name: String,
    pub state: UserState,
    pub created: UnixMillis,
    /// The version of each of the group's secrets that holds this user's credentials. Empty unless the user is issued.
    pub versions: Vec<Version>,
    /// When a rotator first saw that the user's credentials are neither current nor a candidate.
    pub old_since: Option<UnixMillis>,
    pub has_sessions: bool,
    /// The user is locked or missing in the database, so it must not be served.
    pub is_missing: bool,
    /// The generation in which the user was last checked. After a restore it must be checked again, because it may have
    /// been published or revoked after the backup was taken.
    pub generation: Generation,
    /// Set if the list of consumers that hold this user's credentials may be incomplete. Records the latest cause: a
    /// node left, or a backup was restored.
    pub lost_holders: Option<LostHolders>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostHolders {
    /// The node that left or was revoked. `None` means that a backup was restored, which lacks any node that joined
    /// later.
    pub node: Option<NodeName>,
    pub at: UnixMillis,
}

impl RotatedUser {
    pub fn is_served(&self, first: &SecretRecord) -> bool {
        self.versions.first().is_some_and(|version| *version == first.current || Some(*version) == first.candidate)
    }

    pub fn is_old(&self, first: &SecretRecord) -> bool {
        self.state == UserState::Issued && !self.is_served(first)
    }

    pub fn is_being_created(&self, generation: Generation, now: UnixMillis) -> bool {
        self.state == UserState::Pending && self.generation == generation && now.since(self.created) < PENDING_MAX
    }
}

impl RotatorRecord {
    pub const WAITING_MAX: usize = 8;

    pub fn is_urgent(&self) -> bool {
        self.requested > Some(Urgency::Normal)
    }
}
