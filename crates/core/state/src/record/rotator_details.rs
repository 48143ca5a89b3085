//! The part of a rotation group's state that exists from feature level 10: when it may act, and what its rotators have
//! seen in the database. A group without this record has the default one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{UnixMillis, Version};

use super::time_window::TimeWindow;
use crate::{format::stored, optional::optional_fields};

const QUIET_DEFAULT_MAX: Duration = Duration::from_hours(8 * 24);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatorDetails {
    /// `None` if the schedule was set by version 0.2, or below feature level 10.
    pub options: Option<RotatorOptions>,
    pub is_paused: bool,
    pub evidence: RecipeEvidence,
    /// When a rotator last reported that it was watching the database.
    pub watched_at: Option<UnixMillis>,
    /// By user name. Only issued and unmanaged users have an entry.
    pub activity: BTreeMap<String, UserActivity>,
    /// The unmanaged users that an operator has chosen to keep.
    pub kept: BTreeSet<String>,
    /// The first secret's version from the latest rotation.
    pub published: Option<Version>,
    /// When a user last became ready to be revoked.
    pub retired_at: Option<UnixMillis>,
    #[serde(skip)]
    pub notes: RotatorNotes,
}
stored!(RotatorDetails, "a rotator's details", optional notes);

optional_fields! {
    RotatorNotes {
        /// Why a rotator cannot see the sessions of one of the database's servers.
        1 => unwatched: String, level 11;
        /// What the recipe could not test about the latest user.
        2 => warnings: Vec<String>, level 11;
        /// Set when a person rolls back a rotation, until a person asks for the next one.
        3 => awaits_person: (), level 11;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatorOptions {
    /// How long an old user must be watched without a session.
    pub quiet_ms: u64,
    /// When scheduled rotations and locks may begin. `None` means at any time.
    pub window: Option<TimeWindow>,
}

impl RotatorOptions {
    /// Eight days cover a weekly job. A short interval needs less, or too many old users would wait.
    pub fn default_quiet_ms(every_ms: u64) -> u64 {
        types::to_millis(QUIET_DEFAULT_MAX).min(every_ms.saturating_mul(2))
    }
}

/// What a group's recipe tells about the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecipeEvidence {
    /// The group has only a random value, or its rotators are of version 0.2. Old users are retired in one step.
    #[default]
    None,
    /// The recipe lists users, but their sessions are not watched.
    Users,
    Sessions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserActivity {
    /// When a session was last reported. For a served user, rotators report only the first.
    pub last_seen: Option<UnixMillis>,
    /// The time for which the old user has been watched since its last session.
    pub quiet_ms: u64,
    /// When the old user was found to be unused. From then on, rotators keep it locked.
    pub unused_since: Option<UnixMillis>,
    /// Set when the user becomes unused, and cleared only when a rotator has confirmed that it can log in again.
    pub may_be_locked: bool,
    /// When an operator last chose to keep the user.
    pub kept_at: Option<UnixMillis>,
}

impl RotatorDetails {
    pub fn activity_of(&self, user: &str) -> UserActivity {
        self.activity.get(user).copied().unwrap_or_default()
    }

    pub fn window(&self) -> Option<TimeWindow> {
        self.options?.window
    }
}
