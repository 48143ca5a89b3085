//! The commands of automatic rotation. Variants are encoded by index, so add new ones at the end.

use serde::{Deserialize, Serialize};
use types::{SecretId, UnixMillis};

use super::{NewDek, SealedInput};
use crate::record::{RecipeEvidence, RotatorOptions, RotatorSchedule};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotatorChange {
    /// Enables automatic rotation for the group of this secret and `others`, or changes that group's schedule.
    Enable {
        others: Vec<SecretId>,
        schedule: RotatorSchedule,
    },
    Disable,
    Rotate {
        is_leaked: bool,
    },
    /// Retires a database user, even if consumers still hold its credentials.
    Retire {
        user: String,
    },
    /// Like `Enable`, and also replaces the group's options.
    Configure {
        others: Vec<SecretId>,
        schedule: RotatorSchedule,
        options: RotatorOptions,
    },
    Pause,
    Resume,
    /// Brings back an old user for another interval, or accepts an unmanaged one.
    Keep {
        user: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotatorStep {
    Begin {
        user: String,
    },
    /// Writes a new database user's credentials to the group's secrets. `values` must be sorted by secret id.
    Publish {
        user: String,
        values: Vec<(SecretId, SealedInput)>,
        new_dek: Option<NewDek>,
    },
    Abandon {
        user: String,
        error: String,
    },
    /// Retires an old database user, after the proposer has checked that no consumer holds its credentials. `old_since`
    /// must match the user's record. A mismatch means that the credentials were served again after that check.
    Retire {
        user: String,
        old_since: UnixMillis,
    },
    /// Stops tracking a retired user, after the rotator has revoked it in the database.
    Forget {
        user: String,
    },
    Survey(UserSurvey),
    ReportCheck {
        error: String,
    },
    Watch(UserSurvey, UserWatch),
    /// Marks an old user as unused, so that rotators lock it. It has the same preconditions as `Retire`.
    Lock {
        user: String,
        old_since: UnixMillis,
    },
    /// An empty reason means that all servers are watched.
    ReportUnwatched {
        reason: String,
    },
    ReportWarnings {
        warnings: Vec<String>,
    },
}

/// The differences that a rotator has found between the database's users and the rotation group's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSurvey {
    pub missing: Vec<String>,
    pub connected: Vec<String>,
    pub unknown: Vec<String>,
}

/// What a rotator has seen in the database since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserWatch {
    pub evidence: RecipeEvidence,
    pub watched_ms: u64,
    /// The users that had a session.
    pub seen: Vec<String>,
    /// The unused users that cannot log in.
    pub locked: Vec<String>,
    /// The users that were to be unlocked, and can log in now.
    pub unlocked: Vec<String>,
    /// The unused users that have a running holder. The proposer adds these.
    pub held: Vec<String>,
}

impl RotatorSchedule {
    fn describe(self) -> String {
        let Self { every_ms, overlap_ms, deadline_ms } = self;
        let deadline = deadline_ms.map(|deadline| format!(" deadline={}s", deadline / 1000)).unwrap_or_default();
        format!("enable every={}s overlap={}s{deadline}", every_ms / 1000, overlap_ms / 1000)
    }
}

impl RotatorChange {
    /// Describes the change for the audit log. The text is hashed into the audit chain, so it must never be reworded.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Enable { schedule, .. } => schedule.describe(),
            Self::Configure { schedule, options, .. } => {
                let window = options.window.map(|window| format!(" window={window}")).unwrap_or_default();
                format!("{} quiet={}s{window}", schedule.describe(), options.quiet_ms / 1000)
            }
            Self::Pause => "pause".to_owned(),
            Self::Resume => "resume".to_owned(),
            Self::Keep { user } => format!("keep {user}"),
            Self::Disable => "disable".to_owned(),
            Self::Rotate { is_leaked: true } => "rotate leaked".to_owned(),
            Self::Rotate { is_leaked: false } => "rotate".to_owned(),
            Self::Retire { user } => format!("retire {user}"),
        }
    }
}

impl RotatorStep {
    /// Describes the step for the audit log. The text is hashed into the audit chain, so it must never be reworded.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Begin { user } => format!("begin {user}"),
            Self::Publish { user, .. } => format!("publish {user}"),
            Self::Abandon { user, .. } => format!("abandon {user}"),
            Self::Retire { user, .. } => format!("retire {user}"),
            Self::Forget { user } => format!("revoked {user}"),
            Self::Lock { user, .. } => format!("lock {user}"),
            Self::Survey(_)
            | Self::Watch(..)
            | Self::ReportCheck { .. }
            | Self::ReportUnwatched { .. }
            | Self::ReportWarnings { .. } => "check".to_owned(),
        }
    }
}
