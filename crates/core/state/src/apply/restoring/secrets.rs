//! Derives the records about stores and secrets from a replica.

use std::collections::BTreeMap;

use types::{ORIGINAL_USER, Position, PrincipalName, SecretId, StoreId};

use super::{clear, list_keys};
use crate::{
    Feature, Keyspace, Prefix, State,
    apply::{
        Verdict, View, byte_limits, rotators,
        secrets::{SecretRef, deleted, reminders, separation},
        workers,
    },
    key,
    record::{DeletedStoreRecord, PlanStage, ReachedStage, RolloutPlan, RolloutRecord, StagedRecord, UserState},
};

/// The author of the versions that only the replica has.
const UNKNOWN_AUTHOR: &str = "unknown";

/// Removes what is marked as deleting, and with it the jobs. Only the conversion of versions starts again.
pub(super) fn finish_deletions(view: &mut View<'_>) -> Verdict<()> {
    let state = view.state;
    for key::Job { job } in list_keys(state, Keyspace::Job) {
        view.delete(key::Job { job });
    }
    if state.supports(Feature::SeparateVersions)? {
        separation::start(view)?;
    }

    for key::Secret { store, secret } in list_keys(state, Keyspace::Secret) {
        let Some(record) = state.secret_even_deleting(store, secret)? else { continue };
        if !record.deleting && state.store(store)?.is_some() {
            continue;
        }

        for entry in state.versions(secret, &record)? {
            view.delete(key::Value { secret, slot: record.slot_of(&entry) });
        }
        if state.secret_id(store, &record.name)? == Some(secret) {
            view.delete(key::SecretName { store, name: record.name });
        }
        view.delete(key::Secret { store, secret });
        view.delete(key::Destroyed { secret });
        view.delete(key::Staged { secret });
    }

    for key::Store { store } in list_keys(state, Keyspace::Store) {
        if state.store(store)?.is_none() {
            view.delete(key::Store { store });
            view.delete(key::StoreScopes { store });
            view.delete(key::StoreReach { store });
        }
    }
    Ok(())
}

/// Drops the deleted secrets and stores that exist again, or that can no longer be decrypted.
pub(super) fn prune_trash(view: &mut View<'_>, before: &State) -> Verdict<()> {
    let state = view.state;

    // A store that was deleted in the gap keeps only the secrets that were deleted before.
    let mut stores = list_keys::<key::DeletedStore>(state, Keyspace::DeletedStore);
    for key::Store { store } in list_keys(before, Keyspace::Store) {
        if let Some(record) = before.store(store)?.filter(|_| !view.has(key::Store { store })) {
            let key = key::DeletedStore { account: record.account, store };
            if let Some(scopes) = before.store_scopes(store)? {
                view.put(key::DeletedStoreScopes { store }, &scopes);
            }
            view.put(key.clone(), &DeletedStoreRecord { store: record, deleted: view.time });
            stores.push(key);
        }
    }

    for key::Deleted { store, secret } in list_keys(state, Keyspace::Deleted) {
        let Some(record) = view.read(key::Deleted { store, secret })? else { continue };
        let at = SecretRef { account: record.secret.account, store, secret };
        let mut is_readable = true;
        for entry in &record.secret.inline_versions {
            let value = state.deleted_value(secret, entry.value_id)?;
            is_readable &= value.is_some_and(|value| view.has(key::Dek { account: at.account, dek: value.dek }));
        }

        let live = state.secret(store, secret)?;
        if live.is_some() || !is_readable {
            deleted::destroy(view, store, secret)?;
        }
        if let Some(live) = live {
            reminders::edit(view, at, &live, |reminder| *reminder = record.reminder)?;
        }
    }

    for key::DeletedStore { account, store } in stores {
        if view.has(key::Store { store }) {
            view.delete(key::DeletedStore { account, store });
            view.delete(key::DeletedStoreScopes { store });
            view.delete(key::StoreDeletion { store });
        } else {
            deleted::forget_store(view, account, store);
        }
    }
    Ok(())
}

/// Updates the reminders, authors and settings of the secrets that have changed or are gone.
pub(super) fn follow_changes(view: &mut View<'_>, before: &State) -> Verdict<()> {
    for key::Secret { store, secret } in list_keys(before, Keyspace::Secret) {
        let Some(old) = before.secret_even_deleting(store, secret)? else { continue };
        let at = SecretRef { account: old.account, store, secret };
        let Some(record) = view.state.secret(store, secret)? else {
            reminders::take(view, at)?;
            view.delete(key::Overdraft { secret });
            deleted::forget_secret(view, store, secret)?;
            continue;
        };

        if record.current != old.current {
            reminders::update_due_time(view, at, &record)?;
        }
        if let (Some(first), Ok(author)) = (old.newest.next(), UNKNOWN_AUTHOR.parse::<PrincipalName>())
            && record.newest >= first
            && view.has(key::Authors { secret })
        {
            view.update(key::Authors { secret }, |authors| authors.runs.push((first, author)))?;
        }
    }
    Ok(())
}

/// Pauses each running rollout where it is, so that every edge keeps its values.
pub(super) fn pause_rollouts(view: &mut View<'_>) -> Verdict<()> {
    let state = view.state;
    let mut running = BTreeMap::<Position, (StagedRecord, Vec<_>)>::new();
    for key::Staged { secret } in list_keys(state, Keyspace::Staged) {
        let Some(staged) = state.staged(secret)? else { continue };
        let version = staged.version;
        running.entry(staged.rollout).or_insert((staged, Vec::new())).1.push((secret, version));
    }

    for old in list_keys::<key::Rollout>(state, Keyspace::Rollout) {
        if !running.contains_key(&old.rollout) {
            state.keys(&Prefix::rollout_health(old.rollout)).for_each(|report| view.delete(report));
            view.delete(old);
        }
    }

    for (rollout, (staged, secrets)) in &running {
        let key = key::Rollout { account: staged.account, rollout: *rollout };
        let known = view.read(key.clone())?;
        let record = RolloutRecord {
            store: staged.store,
            secrets: secrets.clone(),
            plan: known.as_ref().map_or_else(|| infer_plan(staged), |known| known.plan.clone()),
            reach: staged.reach.clone(),
            began: known.as_ref().map_or(view.time, |known| known.began),
            stage_began: view.time,
            is_paused: true,
            failures: known.and_then(|known| known.failures),
            end: None,
        };
        view.put(key, &record);
    }
    Ok(())
}

/// The plan of a rollout that began in the gap. Edges know its stages so far, but not their percentages.
fn infer_plan(staged: &StagedRecord) -> RolloutPlan {
    let stages = staged.reach.stages.iter().zip(1..).map(|(stage, percent)| match stage.clone() {
        ReachedStage::Label { key, value } => PlanStage::Label { key, value },
        ReachedStage::Ranks { .. } | ReachedStage::Selected => PlanStage::Share { percent },
    });
    RolloutPlan { stages: stages.collect(), soak_ms: staged.soak_ms, failures: 1, ..RolloutPlan::default() }
}

/// Pauses the rotation groups whose secrets have changed, and drops those that have lost a secret.
pub(super) fn pause_rotators(view: &mut View<'_>, before: &State) -> Verdict<Vec<(StoreId, SecretId)>> {
    let state = view.state;
    let mut paused = Vec::new();

    for (store, first) in state.list_rotators() {
        let Some(mut group) = view.read(key::Rotator { store, secret: first })? else { continue };
        let mut current = Vec::new();
        let mut has_changed = false;
        for &secret in &group.secrets {
            let pointers = |state: &State| {
                state.secret(store, secret).map(|found| found.map(|record| (record.current, record.newest)))
            };
            has_changed |= pointers(state)? != pointers(before)?;
            current.extend(pointers(state)?.map(|(current, _)| current));
        }

        if current.len() < group.secrets.len() {
            group.secrets.iter().for_each(|&secret| view.delete(key::Rotated { secret }));
            view.delete(key::Rotator { store, secret: first });
            view.delete(key::RotatorDetails { secret: first });
        } else if has_changed {
            // The served credentials need a user, and no rotator may revoke that one by itself.
            if group.users.iter().all(|user| user.versions != current) {
                group.users.retain(|user| user.name != ORIGINAL_USER && user.state != UserState::Pending);
                group.users.push(rotators::new_user(view, ORIGINAL_USER, UserState::Issued, current));
            }
            view.put(key::Rotator { store, secret: first }, &group);
            view.update(key::RotatorDetails { secret: first }, |details| details.is_paused = true)?;
            paused.push((store, first));
        }
    }
    Ok(paused)
}

pub(super) fn count_usage(view: &mut View<'_>) -> Verdict<()> {
    let state = view.state;
    clear(view, &[Keyspace::Usage, Keyspace::SecretOwner, Keyspace::WorkerUsage, Keyspace::AccountBytes]);

    for key::StoreName { account, .. } in list_keys(state, Keyspace::StoreName) {
        view.update(key::Usage { account }, |usage| usage.stores += 1)?;
    }
    for key::SecretName { store, .. } in list_keys(state, Keyspace::SecretName) {
        let Some(record) = state.store(store)? else { continue };
        view.update(key::Usage { account: record.account }, |usage| usage.secrets += 1)?;
    }
    for key::Consumer { consumer } in list_keys(state, Keyspace::Consumer) {
        view.update(key::Usage { account: consumer.account }, |usage| usage.consumers += 1)?;
    }

    if state.supports(Feature::WorkerOwnedSecrets)? {
        workers::uploads::migrate_workers(view)?;
    }
    if state.supports(Feature::ByteLimits)? {
        byte_limits::recount(view)?;
    }
    Ok(())
}
