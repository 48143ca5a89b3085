//! Edits a secret's metadata. Every change to the scopes, comment or reminder of an existing secret goes through
//! [`apply_edits`].

use types::{SecretId, SecretScopes};

use super::{SecretRef, check_scopes, find_secret, json_objects, reminders};
use crate::{
    List, Reason, Rejection, ReplyBody, SecretEdit, State,
    apply::{Halt, Verdict, View, backups, reject, verdict::split_rejection},
    key,
    record::SecretRecord,
};

pub(crate) fn edit(view: &mut View<'_>, at: SecretRef, edits: &[SecretEdit]) -> Verdict<ReplyBody> {
    let before = find_secret(view, at)?;
    let mut record = before.clone();
    apply_edits(view, at, &mut record, edits)?;

    // Edges get every record that is written, so do not write one that has not changed.
    if record != before {
        record.modified = view.time;
        view.put_secret(at.secret, &mut record)?;
    } else if has_changed_settings(view, at) {
        view.put_secret(at.secret, &mut record)?;
    }
    Ok(ReplyBody::SecretEdited)
}

/// Whether a setting has changed that is stored beside the secret's record.
fn has_changed_settings(view: &View<'_>, SecretRef { store, secret, .. }: SecretRef) -> bool {
    view.has_changed(key::Reminder { store, secret })
        || view.has_changed(key::PlanExempt { secret })
        || view.has_changed(key::JsonObject { store, secret })
}

/// Applies edits to `record`, which the caller must then store. Reminder edits are stored here, because a reminder has
/// a separate record.
pub(crate) fn apply_edits(
    view: &mut View<'_>,
    at: SecretRef,
    record: &mut SecretRecord,
    edits: &[SecretEdit],
) -> Verdict<()> {
    let scopes_before = view.scopes_of(record)?;

    for edit in edits {
        match edit {
            SecretEdit::SetScopes(scopes) => {
                check_scopes(view, *scopes)?;
                record.scopes = *scopes;
            }
            SecretEdit::AddScopes(added) => {
                // Write the scopes only if one of them is new. Writing them stops the secret from inheriting its
                // store's scopes.
                let scopes = view.scopes_of(record)?;
                if scopes.with(*added) != scopes {
                    record.scopes = scopes.with(*added).into();
                }
            }
            SecretEdit::RemoveScopes(removed) => {
                let scopes = view.scopes_of(record)?;
                if let Some(missing) = removed.without(scopes).iter().next() {
                    return reject(Reason::NoScopeToRemove {
                        secret: record.name.clone(),
                        scope: missing,
                        scopes: List::new(scopes.iter()),
                    });
                }
                record.scopes = scopes.without(*removed).into();
            }
            SecretEdit::SetComment(comment) => record.comment = comment.clone(),
            SecretEdit::SetExpiry(expires) => {
                reminders::edit(view, at, record, |reminder| reminder.expires = *expires)?
            }
            SecretEdit::SetPlanExempt(true) => view.put(key::PlanExempt { secret: at.secret }, &()),
            SecretEdit::SetPlanExempt(false) => view.delete(key::PlanExempt { secret: at.secret }),
            SecretEdit::MarkJsonObject { checked, non_objects } => {
                json_objects::mark(view, at, record, *checked, non_objects)?;
            }
            SecretEdit::UnmarkJsonObject => json_objects::unmark(view, at),
            SecretEdit::SetRotation(every_ms) => {
                reminders::check_interval(*every_ms)?;
                reminders::edit(view, at, record, |reminder| reminder.rotate_every_ms = *every_ms)?;
            }
        }
    }

    // Removing a scope outdates earlier backups, because restoring one would bring the scope back.
    if !scopes_before.without(view.scopes_of(record)?).is_empty() {
        backups::outdate(view)?;
    }
    Ok(())
}

impl State {
    /// Returns the scopes that a secret would have after these edits, or the [`Rejection`] of an edit. Changes nothing
    /// and checks no permissions.
    pub fn scopes_after(
        &self,
        secret: SecretId,
        record: &SecretRecord,
        edits: &[SecretEdit],
    ) -> Result<Result<SecretScopes, Rejection>, Halt> {
        let at = SecretRef { account: record.account, store: record.store, secret };
        let mut view = View::new(self, self.applied, self.time);
        let mut record = record.clone();
        let edits: Vec<_> = edits.iter().filter(|edit| !edit.is_about_json()).cloned().collect();
        split_rejection(apply_edits(&mut view, at, &mut record, &edits).map(|()| record.scopes))
    }
}
