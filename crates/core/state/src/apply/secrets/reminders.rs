//! Reminders tell people when a secret needs attention. They are shown and counted, but never enforced.

use std::time::Duration;

use super::SecretRef;
use crate::{
    Reason, Reminder, ReminderKind,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{ROTATE_INTERVAL_MAX_MS, ROTATE_INTERVAL_MIN_MS},
    record::{ReminderRecord, SecretRecord},
};

const fn key(at: SecretRef) -> key::Reminder {
    key::Reminder { store: at.store, secret: at.secret }
}

/// Gives a reminder to a secret that has none.
pub(crate) fn put(view: &mut View<'_>, at: SecretRef, secret: &SecretRecord, reminder: Reminder) {
    if reminder == Reminder::default() {
        return;
    }
    let record = make_record(secret, reminder);
    update_index(view, at, &record, true);
    view.put(key(at), &record);
}

/// Removes the reminder of a secret, and returns it.
pub(crate) fn take(view: &mut View<'_>, at: SecretRef) -> Result<Reminder, Halt> {
    let Some(record) = view.read(key(at))? else { return Ok(Reminder::default()) };
    update_index(view, at, &record, false);
    view.delete(key(at));
    Ok(record.reminder)
}

/// Computes the due time again after the secret's current value has changed.
pub(crate) fn update_due_time(view: &mut View<'_>, at: SecretRef, secret: &SecretRecord) -> Result<(), Halt> {
    edit(view, at, secret, |_| ())
}

pub(crate) fn edit(
    view: &mut View<'_>,
    at: SecretRef,
    secret: &SecretRecord,
    change: impl FnOnce(&mut Reminder),
) -> Result<(), Halt> {
    let mut reminder = take(view, at)?;
    change(&mut reminder);
    put(view, at, secret, reminder);
    Ok(())
}

pub(crate) fn check_interval(rotate_every_ms: Option<u64>) -> Verdict<()> {
    match rotate_every_ms {
        Some(interval) if !(ROTATE_INTERVAL_MIN_MS..=ROTATE_INTERVAL_MAX_MS).contains(&interval) => {
            reject(Reason::RotationOutOfRange)
        }
        _ => Ok(()),
    }
}

fn make_record(secret: &SecretRecord, reminder: Reminder) -> ReminderRecord {
    let since = secret.current_entry().map_or(secret.created, |entry| entry.created);
    ReminderRecord {
        reminder,
        rotate_due: reminder.rotate_every_ms.map(|interval| since.plus(Duration::from_millis(interval))),
    }
}

/// Adds or removes the entries that index a reminder by due time.
fn update_index(
    view: &mut View<'_>,
    SecretRef { store, secret, .. }: SecretRef,
    record: &ReminderRecord,
    is_present: bool,
) {
    let due_times = [(ReminderKind::Expiry, record.reminder.expires), (ReminderKind::Rotation, record.rotate_due)];
    for (kind, at) in due_times.into_iter().filter_map(|(kind, at)| Some((kind, at?))) {
        let key = key::Due { at, kind, store, secret };
        if is_present { view.put(key, &()) } else { view.delete(key) }
    }
}
