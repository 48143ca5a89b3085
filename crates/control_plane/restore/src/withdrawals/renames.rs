//! A restored app has the name that it has in the backup. What was withdrawn under a later name applies to it too.

use anyhow::Result;
use state::{AuditEntry, AuditField, AuditValue, Keyspace, Propagated, State, TypedKey};
use types::ConsumerRef;

use super::Withdrawals;
use crate::review::{self, Names};

impl Withdrawals {
    pub(super) fn find_saved_name(&self, consumer: &ConsumerRef) -> ConsumerRef {
        self.saved_names.get(consumer).unwrap_or(consumer).clone()
    }

    pub(super) fn add_rename(&mut self, state: &State, entry: &AuditEntry) -> Result<()> {
        let Some(old) = &entry.target.consumer else { return Ok(()) };
        let mut changes = entry.changes().iter().filter(|change| change.is_of(AuditField::RENAMED_TO));
        let Some(AuditValue::Text(name)) = changes.find_map(|change| change.after.as_ref()) else { return Ok(()) };
        self.add_name(state, self.find_saved_name(old), ConsumerRef { name: name.parse()?, ..old.clone() })
    }

    /// Finds the renames that a later state shows, in case the audit log has a gap.
    pub(super) fn add_later_names(&mut self, state: &State, later: &Propagated) -> Result<()> {
        for key in review::list_keys(state, Keyspace::Consumer) {
            if let TypedKey::Consumer { consumer } = key {
                self.add_name(state, consumer.clone(), later.follow_rename(consumer)?)?;
            }
        }
        Ok(())
    }

    fn add_name(&mut self, state: &State, saved: ConsumerRef, later: ConsumerRef) -> Result<()> {
        if saved != later && state.consumer(&saved)?.is_some() {
            let name = Names(state).consumer(&saved)?;
            self.to_check.insert(format!("{name} was renamed to {} after the backup: rename it again", later.name));
            self.saved_names.insert(later, saved);
        }
        Ok(())
    }
}
