//! Records what each command does to the secrets of a store, so that people can review a change and undo it.
//!
//! Versions do not show a rollback or who deleted a secret, and the audit log is pruned and not part of the state. So a
//! change is derived from the secret records that its command wrote, whatever its kind:
//!
//! ```text
//! 1.42  ana   DB 3 -> 4,  FLAG none -> 1,  OLD 2 -> none
//! ```
//!
//! A write under a rollout plan counts when it is made. Its promotion is no change, but dropping its candidate is.

use std::collections::BTreeMap;

use types::{Position, SecretId, StoreId};

use crate::{
    CommandBody, Feature, Keyspace, Modifier, Prefix,
    apply::{Halt, View, view::WrittenSecretRecord},
    key::{self, RecordKey},
    limits::{HISTORY_BYTES_MAX, HISTORY_CHANGES_DROPPED, HISTORY_CHANGES_KEPT, HISTORY_NAME_BYTES_MAX},
    record::{ChangeCause, ChangeExtras, ChangeRecord, ChangedSecret, SecretRecord, SecretSummary, Served},
    target::{SecretEffect, Target},
};

/// Adds the change to the history of each store whose secrets the command has changed.
pub(crate) fn record(view: &mut View<'_>, body: &CommandBody, position: Position) -> Result<(), Halt> {
    if view.list_writes(Keyspace::Secret).next().is_none() || !view.state.supports(Feature::StoreHistory)? {
        return Ok(());
    }
    let Some(cause) = find_cause(view, body) else { return Ok(()) };
    // A store's deletion is not recorded. Restoring its secrets one by one must not push out the real changes either.
    if let CommandBody::Undelete { store, secret, .. } = body
        && !is_recorded_as_deleted(view, *store, *secret)?
    {
        return Ok(());
    }

    let mut by_store = BTreeMap::<StoreId, Vec<ChangedSecret>>::new();
    for written in view.list_written_secrets()? {
        if let Some(changed) = compare_secret(view, written)? {
            by_store.entry(written.store).or_default().push(changed);
        }
    }

    for (store, mut secrets) in by_store {
        // A deleted store loses its secrets in steps, which nobody can undo one by one.
        let is_live = !view.has_changed(key::Store { store }) && secrets.iter().any(|secret| secret.after.is_some());
        if is_live || view.read(key::Store { store })?.is_some_and(|record| !record.deleting) {
            drop_excess_names(&mut secrets);
            let extras = ChangeExtras { approvers: Some(view.approvers.clone()).filter(|names| !names.is_empty()) };
            let change = ChangeRecord { time: view.time, author: view.author.cloned(), cause, secrets, extras };
            append(view, key::History { store, position }, &change)?;
        }
    }
    Ok(())
}

fn is_recorded_as_deleted(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<bool, Halt> {
    for position in view.state.list_changes(store).into_iter().rev() {
        let change = view.read(key::History { store, position })?;
        if let Some(changed) = change.into_iter().flat_map(|change| change.secrets).find(|changed| changed.id == secret)
        {
            return Ok(changed.after.is_none());
        }
    }
    Ok(false)
}

/// Returns `None` for the secrets of a Worker, which has a history of its own.
fn find_cause(view: &View<'_>, body: &CommandBody) -> Option<ChangeCause> {
    if let CommandBody::UndoChange { change, .. } = body {
        return Some(ChangeCause::Undo(*change));
    }
    for modifier in view.modifiers {
        if let Modifier::PromotedFrom(store, _) = modifier {
            return Some(ChangeCause::Promotion(*store));
        }
    }

    match body.target() {
        Target::Worker(..) => None,
        Target::Secrets(secrets) if secrets.effect == SecretEffect::Rotate => Some(ChangeCause::Rotation),
        Target::Rollout(..) | Target::Node(_) => Some(ChangeCause::Rollout),
        _ => Some(ChangeCause::Write),
    }
}

fn compare_secret(view: &View<'_>, written: &WrittenSecretRecord) -> Result<Option<ChangedSecret>, Halt> {
    let id = written.secret;
    let unchanged = View::new(view.state, view.index, view.time);
    let old = written.before.as_ref().filter(|record| !record.deleting);
    let new = written.after.as_ref().filter(|record| !record.deleting);
    let mut before = old.map(|record| find_served(&unchanged, id, record)).transpose()?;
    let after = new.map(|record| find_served(view, id, record)).transpose()?;
    if before == after {
        return Ok(None);
    }

    // If the command replaces a candidate, an undo must return to the current version, and not to the untried one.
    if let (Some(before), Some(old)) = (&mut before, old)
        && after.is_none_or(|after| after.version != old.current && after.version != before.version)
    {
        before.version = old.current;
    }

    // A provisional secret has no such version, so an undo deletes it.
    let is_provisional = |view: &View<'_>, record: &SecretSummary| {
        record.candidate == Some(record.current) && view.has(key::Staged { secret: id })
    };
    if old.zip(new).is_some_and(|(old, new)| is_provisional(&unchanged, old) && old.current != new.current) {
        before = None;
    }

    let is_staged =
        after.zip(new).is_some_and(|(after, new)| after.version != new.current || is_provisional(view, new));
    let deleted_name = if after.is_none() { old.map(|record| record.name.clone()) } else { None };
    Ok(Some(ChangedSecret { id, before, after, is_staged, deleted_name }))
}

pub(super) fn read_served(view: &View<'_>, secret: SecretId, record: &SecretRecord) -> Result<Served, Halt> {
    find_served(view, secret, &record.clone().into())
}

fn find_served(view: &View<'_>, secret: SecretId, record: &SecretSummary) -> Result<Served, Halt> {
    let staged = if record.candidate.is_some() { view.read(key::Staged { secret })? } else { None };
    Ok(Served { version: staged.map_or(record.current, |staged| staged.version), scopes: record.scopes })
}

/// Such names stay known for as long as their secrets can be undeleted.
fn drop_excess_names(secrets: &mut [ChangedSecret]) {
    let mut bytes = 0;
    for secret in secrets {
        bytes += secret.deleted_name.as_ref().map_or(0, |name| name.as_str().len());
        if bytes > HISTORY_NAME_BYTES_MAX {
            secret.deleted_name = None;
        }
    }
}

/// Stores a change, and drops the oldest ones beyond the limits.
fn append(view: &mut View<'_>, at: key::History, change: &ChangeRecord) -> Result<(), Halt> {
    let store = at.store;
    let measure = |view: &View<'_>, at: key::History| view.stored(&at.encode()).map_or(0, <[u8]>::len) as u64;
    view.put(at.clone(), change);

    let mut size = view.read(key::HistorySize { store })?.unwrap_or_default();
    size.changes += 1;
    size.bytes += measure(view, at);

    if size.changes >= HISTORY_CHANGES_KEPT + HISTORY_CHANGES_DROPPED || size.bytes > HISTORY_BYTES_MAX {
        let state = view.state;
        let prefix = Prefix::history(store);
        let mut stored = state.keys_of::<key::History>(&prefix);
        while (size.changes > HISTORY_CHANGES_KEPT || size.bytes > HISTORY_BYTES_MAX)
            && let Some(oldest) = stored.next()
        {
            size.changes -= 1;
            // A reset of log time may have changed the record's size since it was counted.
            size.bytes = size.bytes.saturating_sub(measure(view, oldest.clone()));
            size.is_cut = true;
            view.delete(oldest);
        }
    }

    view.put(key::HistorySize { store }, &size);
    Ok(())
}

/// Deletes the history of a store that can no longer be undeleted.
pub(super) fn forget(view: &mut View<'_>, store: StoreId) {
    let state = view.state;
    for change in state.keys(&Prefix::history(store)) {
        view.delete(change);
    }
    view.delete(key::HistorySize { store });
}
