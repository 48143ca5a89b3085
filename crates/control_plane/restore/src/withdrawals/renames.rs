//! A restored app has the name that it has in the backup. What was withdrawn under a later name applies to it too.

use anyhow::Result;
use state::{AuditEntry, AuditField, AuditValue, Keyspace, Propagated, State, TypedKey};
use types::ConsumerRef;

use super::Withdrawals;
use crate::review::{self, Names};

/// Finds the name that a saved consumer has later. Another app may have taken its former name, but not its store.
pub(super) fn find_later_name(state: &State, later: &Propagated, saved: &ConsumerRef) -> Result<ConsumerRef> {
    if let Some(app) = state.app(saved)?
        && let Some(store) = later.store(app.store)?
        && let Ok(name) = store.name.as_str().parse()
    {
        let renamed = ConsumerRef { name, ..saved.clone() };
        if later.stored_app(&renamed)?.is_some_and(|later| later.store == app.store) {
            return Ok(renamed);
        }
    }
    Ok(later.follow_rename(saved.clone())?)
}

impl Withdrawals {
    /// Returns `None` for a name that its app has left, because it now means another app.
    pub(super) fn find_saved_name(&self, consumer: &ConsumerRef) -> Option<ConsumerRef> {
        let saved = self.saved_names.get(consumer).or_else(|| self.later_names.get(consumer)).unwrap_or(consumer);
        (!self.left_names.contains(consumer)).then(|| saved.clone())
    }

    pub(super) fn add_rename(&mut self, state: &State, entry: &AuditEntry) -> Result<()> {
        let Some(old) = &entry.target.consumer else { return Ok(()) };
        let mut changes = entry.changes().iter().filter(|change| change.is_of(AuditField::RENAMED_TO));
        let Some(AuditValue::Text(name)) = changes.find_map(|change| change.after.as_ref()) else { return Ok(()) };
        let new = ConsumerRef { name: name.parse()?, ..old.clone() };
        let Some(saved) = self.find_saved_name(old) else {
            // The app is newer than the backup.
            self.left_names.insert(new);
            return Ok(());
        };
        if !self.is_forked {
            self.left_names.insert(old.clone());
        }
        self.left_names.remove(&new);
        self.note_rename(state, &saved, &new)?;
        self.saved_names.insert(new, saved);
        Ok(())
    }

    /// Finds the renames that a later state shows, in case the audit log has a gap.
    pub(super) fn add_later_names(&mut self, state: &State, later: &Propagated) -> Result<()> {
        for key in review::list_keys(state, Keyspace::Consumer) {
            if let TypedKey::Consumer { consumer } = key {
                let name = find_later_name(state, later, &consumer)?;
                self.note_rename(state, &consumer, &name)?;
                // Earlier entries mean the app that has this name in the backup.
                if state.consumer(&name)?.is_none() {
                    self.later_names.insert(name, consumer);
                }
            }
        }
        Ok(())
    }

    fn note_rename(&mut self, state: &State, saved: &ConsumerRef, later: &ConsumerRef) -> Result<()> {
        if saved != later && state.consumer(saved)?.is_some() {
            let name = Names(state).consumer(saved)?;
            self.to_check.insert(format!("{name} was renamed to {} after the backup: rename it again", later.name));
        }
        Ok(())
    }
}
