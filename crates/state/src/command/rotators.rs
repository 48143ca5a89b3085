//! The commands of automatic rotation. Variants are stored by their position, so add new ones at the end.

use serde::{Deserialize, Serialize};
use types::{SecretId, UnixMillis};

use super::{NewDek, SealedInput};
use crate::record::RotatorSchedule;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotatorChange {
    /// Forms a group with these other secrets, or changes that group's schedule.
    Enable {
        others: Vec<SecretId>,
        schedule: RotatorSchedule,
    },
    Disable,
    Rotate {
        is_leaked: bool,
    },
    /// Retires a user, even if it still has holders.
    Retire {
        user: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotatorStep {
    Begin {
        user: String,
    },
    /// The values are sorted by secret.
    Publish {
        user: String,
        values: Vec<(SecretId, SealedInput)>,
        new_dek: Option<NewDek>,
    },
    Abandon {
        user: String,
        error: String,
    },
    /// The proposer has found no holder. `old_since` proves that the user was not served again in between.
    Retire {
        user: String,
        old_since: UnixMillis,
    },
    /// The user is revoked.
    Forget {
        user: String,
    },
    Survey(UserSurvey),
    ReportCheck {
        error: String,
    },
}

/// How the database differs from the record that the rotator read before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSurvey {
    pub missing: Vec<String>,
    pub connected: Vec<String>,
    pub unknown: Vec<String>,
}

impl RotatorChange {
    /// The audit chain hashes this text, so it never changes.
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
    /// The audit chain hashes this text, so it never changes.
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
