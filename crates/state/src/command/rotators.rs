//! The commands of automatic rotation. Variants are encoded by index, so add new ones at the end.

use serde::{Deserialize, Serialize};
use types::{SecretId, UnixMillis};

use super::{NewDek, SealedInput};
use crate::record::RotatorSchedule;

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
}

/// The differences that a rotator has found between the database's users and the rotation group's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSurvey {
    pub missing: Vec<String>,
    pub connected: Vec<String>,
    pub unknown: Vec<String>,
}

impl RotatorChange {
    /// Describes the change for the audit log. The text is hashed into the audit chain, so it must never be reworded.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Enable { schedule: RotatorSchedule { every_ms, overlap_ms, deadline_ms }, .. } => {
                let deadline =
                    deadline_ms.map(|deadline| format!(" deadline={}s", deadline / 1000)).unwrap_or_default();
                format!("enable every={}s overlap={}s{deadline}", every_ms / 1000, overlap_ms / 1000)
            }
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
            Self::Survey(_) | Self::ReportCheck { .. } => "check".to_owned(),
        }
    }
}
