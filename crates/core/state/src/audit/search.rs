//! Decides which entries a search for an action finds. Several commands can encode one event, depending on the feature
//! level and on options that the auditor knows nothing about.

use std::collections::BTreeSet;

use super::{
    AuditChange, AuditEntry, AuditValue,
    fields::{AuditField, ObjectKind},
};
use crate::{CommandKind, properties::AuditType};

impl AuditEntry {
    /// Whether the command is `action`, another form of it, or had the same effect.
    pub fn matches_action(&self, action: CommandKind) -> bool {
        self.action == action || self.action.properties().found_by.contains(&action) || self.has_effect_of(action)
    }

    fn has_effect_of(&self, action: CommandKind) -> bool {
        let has_added = |field| self.changes_of(field).any(|change| change.after.is_some());
        let has_removed = |field| self.changes_of(field).any(|change| change.before.is_some());

        match action {
            // Without its effects, a batch of values may have been either.
            CommandKind::CreateSecrets if self.lacks_effects() => {
                self.target.value_modified && !matches!(self.action, CommandKind::SetValue | CommandKind::StepRotator)
            }
            CommandKind::SetValue if self.lacks_effects() => {
                self.target.value_modified && self.action.properties().audit != AuditType::Create
            }
            CommandKind::DeleteSecrets if self.action == CommandKind::WriteSecrets && self.lacks_effects() => true,
            CommandKind::CreateSecrets => self.changes_of(AuditField::VERSION).any(|change| change.before.is_none()),
            CommandKind::SetValue => {
                has_added(AuditField::CANDIDATE)
                    || self
                        .changes_of(AuditField::VERSION)
                        .any(|change| change.before.is_some() && change.after.is_some())
            }
            CommandKind::EditSecret | CommandKind::ChangeSecret => self.has_edited_secret(),
            CommandKind::DeleteSecrets => self.changes_of(AuditField::VERSION).any(|change| change.after.is_none()),
            CommandKind::Bind => has_added(AuditField::BINDING_TARGET),
            CommandKind::Unbind => has_removed(AuditField::BINDING_TARGET),
            CommandKind::GrantRole => has_added(AuditField::ROLE),
            CommandKind::RevokeRole => has_removed(AuditField::ROLE),
            CommandKind::RevokeOperatorToken => self.has_revoked(ObjectKind::Token),
            CommandKind::RevokeConsumerToken => self.has_revoked(ObjectKind::ConsumerToken),
            CommandKind::RevokeReadGrant => self.has_revoked(ObjectKind::ReadGrant),
            CommandKind::DeleteRule => self
                .changes()
                .iter()
                .any(|change| change.object.starts_with(ObjectKind::Rule.prefix()) && change.after.is_none()),
            _ => false,
        }
    }

    fn changes_of(&self, field: AuditField) -> impl Iterator<Item = &AuditChange> {
        self.changes().iter().filter(move |change| change.is_of(field))
    }

    /// Whether a credential of this kind was removed before its expiry.
    fn has_revoked(&self, kind: ObjectKind) -> bool {
        let had_expired = |change: &AuditChange| matches!(change.before, Some(AuditValue::Time(at)) if at <= self.time);
        self.changes_of(AuditField::expiry(kind)).any(|change| change.after.is_none() && !had_expired(change))
    }

    /// Whether the entry predates feature level 10, or had no room for all changes.
    fn lacks_effects(&self) -> bool {
        self.context.as_ref().is_none_or(|context| context.changes_left_out > 0)
    }

    /// Whether the scopes or comment changed of a secret that was neither created nor deleted.
    fn has_edited_secret(&self) -> bool {
        let created_or_deleted: BTreeSet<_> = self
            .changes_of(AuditField::VERSION)
            .filter(|change| change.before.is_none() || change.after.is_none())
            .map(|change| &change.object)
            .collect();
        self.changes_of(AuditField::SCOPES)
            .chain(self.changes_of(AuditField::COMMENT))
            .any(|change| !created_or_deleted.contains(&change.object))
    }
}
