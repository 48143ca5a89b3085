//! Reverts one change in a store's history: it deletes what was created, undeletes what was deleted, and makes the
//! earlier versions current again.
//!
//! No value is decrypted or sealed. So each keeps its type, its key domain and its writer, and after undoing the newest
//! change, the one before it can be undone too. No rollout plan applies.

use types::{AccountId, Position, SecretName, StoreId};

use super::{SecretRef, cascade, deleted, edits, history, move_pointer};
use crate::{
    List, PointerMove, Reason, ReplyBody, SecretEdit,
    apply::{Halt, Verdict, View, backups, reject},
    key,
    record::{ChangeCause, ChangedSecret, Served},
};

/// What it takes to bring one secret back to its state before the change.
enum Step {
    Delete,
    Undelete,
    Restore(Served),
}

/// Why a secret cannot go back, in the order in which the reasons are reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Rotated,
    ChangedSince,
    Gone,
}

pub(crate) fn revert(view: &mut View<'_>, account: AccountId, store: StoreId, change: Position) -> Verdict<ReplyBody> {
    view.store(account, store)?;
    let record = view.require(key::History { store, position: change }, || Reason::NoChange { change })?;

    // Decide everything first, because one step can end a rollout that includes other secrets.
    let mut steps = Vec::new();
    let mut obstacles = Vec::new();
    let mut dropped = Vec::new();
    for secret in &record.secrets {
        let at = SecretRef { account, store, secret: secret.id };
        match choose_step(view, at, secret, record.cause)? {
            Some(Ok(step)) => steps.push((at, step)),
            Some(Err(Obstacle::Gone)) if has_dropped_candidate(view, at, secret, record.cause)? => {
                dropped.push((Obstacle::Gone, find_name(view, at, secret)?));
            }
            Some(Err(obstacle)) => obstacles.push((obstacle, find_name(view, at, secret)?)),
            None => {}
        }
    }
    reject_obstacles(obstacles, change)?;
    if steps.is_empty() {
        reject_obstacles(dropped, change)?;
        return reject(Reason::NothingToUndo { change });
    }

    // Delete first, so that the undeleted secrets can use the quota that this frees.
    let created = steps.iter().filter(|(_, step)| matches!(step, Step::Delete));
    let created: Vec<_> = created.map(|(at, _)| at.secret).collect();
    if !created.is_empty() {
        cascade::delete_secrets(view, account, store, &created, false)?;
        backups::outdate(view)?;
    }

    for (at, step) in steps {
        match step {
            Step::Delete => {}
            Step::Undelete => drop(deleted::undelete(view, at)?),
            Step::Restore(before) => restore(view, at, before)?,
        }
    }
    Ok(ReplyBody::SecretsWritten { secrets: Vec::new(), rollout: None, modified: true })
}

/// Whether a write has only ended this secret's rollout. Its undo then leaves all secrets as before that rollout.
fn has_dropped_candidate(
    view: &View<'_>,
    at: SecretRef,
    changed: &ChangedSecret,
    cause: ChangeCause,
) -> Result<bool, Halt> {
    if matches!(cause, ChangeCause::Undo(_)) {
        return Ok(false);
    }
    if changed.after.is_none() {
        return Ok(view.state.deleted_secret(at.store, at.secret)?.is_some_and(|kept| kept.secret.is_provisional()));
    }
    Ok(changed.before.is_some_and(|before| view.has(key::Dropped { secret: changed.id, version: before.version })))
}

/// Returns `None` if the secret is already as it was before the change.
fn choose_step(
    view: &View<'_>,
    at: SecretRef,
    changed: &ChangedSecret,
    cause: ChangeCause,
) -> Result<Option<Result<Step, Obstacle>>, Halt> {
    let SecretRef { store, secret, .. } = at;
    let live = view.live_secret(store, secret)?;
    let now = live.as_ref().map(|record| history::read_served(view, secret, record)).transpose()?;
    if now == changed.before {
        return Ok(None);
    }

    if cause == ChangeCause::Rotation || view.has(key::Rotated { secret }) {
        return Ok(Some(Err(Obstacle::Rotated)));
    }
    if now != changed.after {
        return Ok(Some(Err(Obstacle::ChangedSince)));
    }

    let Some(before) = changed.before else { return Ok(Some(Ok(Step::Delete))) };
    let Some(live) = live else { return choose_undelete(view, at, before).map(Some) };

    // A dropped candidate has never been current everywhere, and may have failed its rollout.
    let version = before.version;
    let is_kept = view.has_version(secret, &live, version) && !view.has(key::Dropped { secret, version });
    Ok(Some(if is_kept { Ok(Step::Restore(before)) } else { Err(Obstacle::Gone) }))
}

fn choose_undelete(view: &View<'_>, at: SecretRef, before: Served) -> Result<Result<Step, Obstacle>, Halt> {
    let kept = view.state.deleted_secret(at.store, at.secret)?.filter(|kept| !kept.secret.is_provisional());
    let Some(kept) = kept else { return Ok(Err(Obstacle::Gone)) };
    let is_name_taken = view.has(key::SecretName { store: at.store, name: kept.secret.name });
    let is_same = Served { version: kept.secret.current, scopes: kept.secret.scopes } == before;
    Ok(if is_same && !is_name_taken { Ok(Step::Undelete) } else { Err(Obstacle::ChangedSince) })
}

fn restore(view: &mut View<'_>, at: SecretRef, before: Served) -> Verdict<()> {
    // A change of scopes alone leaves a running rollout as it is.
    let record = super::find_secret(view, at)?;
    if history::read_served(view, at.secret, &record)?.version != before.version {
        move_pointer(view, at, PointerMove::Rollback { to: before.version }, None)?;
    }
    edits::edit(view, at, &[SecretEdit::SetScopes(before.scopes)]).map(drop)
}

/// Returns `None` if the secret was destroyed by a later change.
fn find_name(view: &View<'_>, at: SecretRef, changed: &ChangedSecret) -> Result<Option<SecretName>, Halt> {
    let record = view.state.secret_even_deleted(at.store, at.secret)?;
    Ok(record.map(|record| record.name).or_else(|| changed.deleted_name.clone()))
}

fn reject_obstacles(obstacles: Vec<(Obstacle, Option<SecretName>)>, change: Position) -> Verdict<()> {
    let Some(first) = obstacles.iter().map(|(obstacle, _)| *obstacle).min() else { return Ok(()) };
    let with_first = obstacles.into_iter().filter(|(obstacle, _)| *obstacle == first);
    let mut names: Vec<_> = with_first.filter_map(|(_, name)| name).collect();
    names.sort();

    let (secrets, more) =
        if names.is_empty() { List::first(&["a destroyed secret"], 1) } else { List::fit_names(&names) };
    reject(match first {
        Obstacle::Rotated => Reason::UndoOfRotated { secrets, more, change },
        Obstacle::ChangedSince => Reason::UndoOvertaken { secrets, more, change },
        Obstacle::Gone => Reason::UndoVersionGone { secrets, more, change },
    })
}
