//! Edits to a secret's metadata.
//!
//! [`CommandBody::ChangeSecret`](crate::CommandBody::ChangeSecret) carries a list of edits, so a new option needs only
//! a new variant instead of a new command. Older commands have one field per option, which `apply` converts to edits.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{Comment, ScopeSet, SecretScopes, UnixMillis, Version};

/// One change to a secret's metadata. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretEdit {
    SetScopes(SecretScopes),
    /// Adds to the scopes that the secret has when the edit is applied. If any scope is new, the secret stops
    /// inheriting its store's scopes.
    AddScopes(ScopeSet),
    /// Removes scopes from those that the secret has when the edit is applied. The secret then stops inheriting its
    /// store's scopes. The command is rejected if the secret lacks one of the scopes.
    RemoveScopes(ScopeSet),
    SetComment(Comment),
    /// Sets the time of the expiry reminder. `None` removes the reminder.
    SetExpiry(Option<UnixMillis>),
    /// Sets the interval of the rotation reminder, in milliseconds. `None` removes the reminder.
    SetRotation(Option<u64>),
    /// Sets whether writes ignore the store's default rollout plan. Since feature level 9.
    SetPlanExempt(bool),
    /// Marks the secret as a JSON object. The proposer has decrypted all versions up to `checked`, and lists those that
    /// are something else. Since feature level 10.
    MarkJsonObject {
        checked: Version,
        non_objects: BTreeSet<Version>,
    },
    UnmarkJsonObject,
}

impl SecretEdit {
    pub const fn is_about_json(&self) -> bool {
        matches!(self, Self::MarkJsonObject { .. } | Self::UnmarkJsonObject)
    }

    /// Converts an older command's optional fields to edits. `None` leaves a field unchanged.
    pub fn from_fields(scopes: Option<SecretScopes>, comment: Option<&Comment>) -> Vec<Self> {
        scopes.map(Self::SetScopes).into_iter().chain(comment.cloned().map(Self::SetComment)).collect()
    }
}

/// A change of a reminder. `None` leaves a field unchanged, and `Some(None)` removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReminderEdit {
    pub expires: Option<Option<UnixMillis>>,
    pub rotate_every_ms: Option<Option<u64>>,
}

impl ReminderEdit {
    pub(crate) fn to_edits(self) -> Vec<SecretEdit> {
        self.expires
            .map(SecretEdit::SetExpiry)
            .into_iter()
            .chain(self.rotate_every_ms.map(SecretEdit::SetRotation))
            .collect()
    }
}
