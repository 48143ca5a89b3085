//! Edits to a secret's metadata.
//!
//! [`CommandBody::ChangeSecret`](crate::CommandBody::ChangeSecret) carries a list of edits, so a new option needs only
//! a new variant instead of a new command. Older commands have one field per option, which `apply` converts to edits.

use serde::{Deserialize, Serialize};
use types::{Comment, ScopeSet, SecretScopes, UnixMillis};

/// One change of a secret's metadata. The position of a variant is stored, so add new ones at the end. Older nodes
/// cannot decode a new variant: propose it only at the feature level that adds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretEdit {
    SetScopes(SecretScopes),
    /// Adds to the scopes that the secret has when the edit is applied. If any scope is new, the secret stops
    /// inheriting its store's scopes.
    AddScopes(ScopeSet),
    /// Removes scopes in the same way. The command is rejected if the secret lacks one of them.
    RemoveScopes(ScopeSet),
    SetComment(Comment),
    /// `None` removes the reminder, here and in the next variant.
    SetExpiry(Option<UnixMillis>),
    /// Sets the milliseconds after which the secret should get a new value.
    SetRotation(Option<u64>),
    /// Sets whether writes ignore the store's default rollout plan. Since feature level 9.
    SetPlanExempt(bool),
}

impl SecretEdit {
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
