//! Deletions, which may be too large for one change set.
//!
//! A deletion takes effect immediately. Records that do not fit into the change set are marked as deleting, and readers
//! treat them as gone. A background job then removes them in steps. The job needs no cursor: each step starts with the
//! remaining records, whichever node proposes it.

use std::collections::BTreeSet;

use types::{AccountId, SecretId, StoreId, UnixMillis};

use super::{SecretRef, deleted, find_secret, readers, reminders, separation, trash::Trash, versions};
use crate::{
    Feature, JobId, List, Optional, Prefix, Reason, RecordError, ReplyBody, State, TypedKey,
    apply::{
        Halt, Verdict, View, reject,
        rollouts::{self, dropped},
    },
    key,
    limits::{ITEMS_MAX, PAGE_MAX, STEP_CHANGES_MAX, WORKER_DRAIN},
    record::{BoundTo, JobKind, JobRecord, RolloutEnd, SecretRecord, StoreRecord},
};

pub(crate) fn delete_store(view: &mut View<'_>, account: AccountId, store: StoreId, force: bool) -> Verdict<ReplyBody> {
    let record = view.store(account, store)?;
    if !force && view.state.has_secrets(store) {
        return reject(Reason::StoreNotEmpty { store: record.name.clone() });
    }
    if !force
        && let Some(BlockingBindings { bindings, more, draining, standing_in }) =
            find_blocking_bindings(view, BoundTo::Store(store))?
    {
        return reject(Reason::StoreInUse { store: record.name, bindings, more, draining, standing_in });
    }

    view.update(key::Usage { account }, |usage| usage.stores = usage.stores.saturating_sub(1))?;
    view.delete(key::StoreName { account, name: record.name.clone() });
    deleted::keep_store(view, store, &record)?;
    view.put(key::Store { store }, &StoreRecord { deleting: true, modified: view.time, ..record });
    rollouts::preempt_all(view, account, store, &RolloutEnd::Deleted)?;

    let job = begin_job(view, JobRecord { account, kind: JobKind::ClearStore { store } })?;
    Ok(ReplyBody::StoreDeleted { store, job })
}

pub(crate) fn delete_secrets(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    secrets: &[SecretId],
    force: bool,
) -> Verdict<ReplyBody> {
    if secrets.is_empty() || secrets.len() > ITEMS_MAX || BTreeSet::from_iter(secrets).len() != secrets.len() {
        return reject(Reason::DeletionCount { count: secrets.len(), max: ITEMS_MAX });
    }

    let mut trash = Trash::new(view, account)?;
    for &secret in secrets {
        let at = SecretRef { account, store, secret };
        let record = find_secret(view, at)?;
        if !force
            && let Some(BlockingBindings { bindings, more, draining, standing_in }) =
                find_blocking_bindings(view, BoundTo::Secret(secret))?
        {
            return reject(Reason::SecretInUse { secret: record.name, bindings, more, draining, standing_in });
        }

        release_secret(view, at, &record, Some(&mut trash))?;
        view.put_secret(secret, &mut SecretRecord { deleting: true, modified: view.time, ..record })?;
    }

    let job = begin_job(view, JobRecord { account, kind: JobKind::ClearSecrets { store, secrets: secrets.to_vec() } })?;
    Ok(ReplyBody::SecretsDeleted { job })
}

/// Deletes secrets for a command that may have deleted others of the same store. A command has only one job.
pub(crate) fn delete_more_secrets(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    secrets: &[SecretId],
) -> Verdict<()> {
    let job = key::Job { job: JobId::new(view.index) };
    let earlier = view.read(job.clone())?;

    if let ReplyBody::SecretsDeleted { job: Some(_) } = delete_secrets(view, account, store, secrets, true)?
        && let Some(JobRecord { kind: JobKind::ClearSecrets { secrets: mut remaining, .. }, .. }) = earlier
    {
        remaining.extend(secrets);
        view.put(job, &JobRecord { account, kind: JobKind::ClearSecrets { store, secrets: remaining } });
    }
    Ok(())
}

/// Permanently destroys a worker's per-Worker secrets. A background job removes their values, because this command's
/// change set may already be large.
pub(crate) fn destroy_secrets(view: &mut View<'_>, secrets: Vec<(SecretRef, SecretRecord)>) -> Result<(), Halt> {
    let Some(&(SecretRef { account, store, .. }, _)) = secrets.first() else { return Ok(()) };
    let kind = JobKind::ClearSecrets { store, secrets: secrets.iter().map(|(at, _)| at.secret).collect() };
    for (at, record) in secrets {
        release_secret(view, at, &record, None)?;
        view.put_secret(at.secret, &mut SecretRecord { deleting: true, modified: view.time, ..record })?;
    }

    let job = JobId::new(view.index);
    view.put(key::Job { job }, &JobRecord { account, kind });
    Ok(())
}

/// The bindings that keep a secret or a store from being deleted. The first few are named, and the others counted.
struct BlockingBindings {
    bindings: List,
    more: Optional<usize>,
    /// The consumers in `bindings` that are old worker versions and are shutting down. Their bindings will be removed
    /// automatically.
    draining: List,
    /// The consumers in `bindings` that are old worker versions and still serve requests, because the new version fails
    /// to start.
    standing_in: List,
}

/// Finds the bindings to `target`. A replaced worker version counts only while it may serve requests.
fn find_blocking_bindings(view: &View<'_>, target: BoundTo) -> Result<Option<BlockingBindings>, Halt> {
    const NAMED_MAX: usize = 3;

    let mut bound = Vec::new();
    let mut draining = BTreeSet::new();
    let mut standing_in = BTreeSet::new();
    let limit = if view.supports(Feature::CompleteBindingChecks)? { usize::MAX } else { PAGE_MAX };
    for (consumer, name) in view.state.bound_by_after(target, None, limit) {
        match view.state.replaced_version(&consumer)? {
            Some(replaced) if replaced.is_drained(view.time) => continue,
            Some(replaced) if bound.len() < NAMED_MAX => {
                let consumers = if replaced.is_still_served { &mut standing_in } else { &mut draining };
                consumers.insert(consumer.to_string());
            }
            _ => {}
        }
        bound.push(format!("{consumer} as {name}"));
    }

    if bound.is_empty() {
        return Ok(None);
    }
    let (bindings, more) = List::first(&bound, NAMED_MAX);
    Ok(Some(BlockingBindings { bindings, more, draining: List::new(draining), standing_in: List::new(standing_in) }))
}

impl State {
    pub fn is_bound(&self, secret: SecretId) -> bool {
        self.keys(&Prefix::bound_by(BoundTo::Secret(secret))).next().is_some()
    }

    /// If only replaced worker versions are bound to these secrets, returns when the last of them will have drained.
    pub fn find_drain_end(&self, secrets: &[SecretId]) -> Result<Option<UnixMillis>, RecordError> {
        let mut end = None;
        for (consumer, _) in secrets.iter().flat_map(|secret| self.bound_by(BoundTo::Secret(*secret))) {
            match self.replaced_version(&consumer)? {
                Some(replaced) if !replaced.is_still_served => end = end.max(Some(replaced.since.plus(WORKER_DRAIN))),
                _ => return Ok(None),
            }
        }
        Ok(end)
    }
}

/// Runs the first step of a job now, and stores the job if work remains.
pub(super) fn begin_job(view: &mut View<'_>, record: JobRecord) -> Verdict<Option<JobId>> {
    let job = JobId::new(view.index);
    let Some(rest) = clear_records(view, record)? else { return Ok(None) };
    view.put(key::Job { job }, &rest);
    Ok(Some(job))
}

pub(crate) fn step_job(view: &mut View<'_>, job: JobId) -> Verdict<ReplyBody> {
    let record: JobRecord = view.require(key::Job { job }, || Reason::NoJob { job })?;
    let rest = clear_records(view, record)?;
    match &rest {
        Some(rest) => view.put(key::Job { job }, rest),
        None => view.delete(key::Job { job }),
    }
    Ok(ReplyBody::Stepped { done: rest.is_none() })
}

/// Removes as many records as one step allows, and returns the remaining work.
fn clear_records(view: &mut View<'_>, record: JobRecord) -> Result<Option<JobRecord>, Halt> {
    let mut budget = STEP_CHANGES_MAX;
    let kind = match record.kind {
        JobKind::ClearStore { store } => {
            let is_kept = deleted::is_store_kept(view, record.account, store);
            let mut trash = if is_kept { Some(Trash::new(view, record.account)?) } else { None };
            for secret in first_secrets(view, &Prefix::secrets(store)) {
                if !remove_secret(view, store, secret, trash.as_mut(), &mut budget)? {
                    return Ok(Some(record));
                }
            }

            // If the store cannot be undeleted, also destroy the copies that were kept of its previously deleted
            // secrets.
            if !is_kept {
                for secret in first_secrets(view, &Prefix::deleted(store)) {
                    let changes = deleted::destroy(view, store, secret)?;
                    if budget < changes {
                        return Ok(Some(record));
                    }
                    budget -= changes;
                }
            }

            deleted::remove_store(view, record.account, store)?;
            None
        }
        JobKind::ClearSecrets { store, mut secrets } => {
            let mut done = 0;
            // Skip a secret that is no longer marked as deleting. That happens if the deletion of its store removed the
            // secret first, and an operator then undeleted it.
            while let Some(secret) = secrets.get(done)
                && (!is_marked(view, store, *secret)? || remove_secret(view, store, *secret, None, &mut budget)?)
            {
                done += 1;
            }
            secrets.drain(..done);
            (!secrets.is_empty()).then_some(JobKind::ClearSecrets { store, secrets })
        }
        JobKind::TrimVersions { store, after } => versions::trim_store(view, store, after)?,
        JobKind::SeparateVersions { after } => separation::step(view, after)?,
    };
    Ok(kind.map(|kind| JobRecord { account: record.account, kind }))
}

/// Lists the first secrets under a prefix, whether live or deleted. The list is capped, because one step of a deletion
/// job can remove only a limited number of secrets.
fn first_secrets(view: &View<'_>, prefix: &Prefix) -> Vec<SecretId> {
    let secrets = view.state.keys(prefix).filter_map(|key| match key {
        TypedKey::Secret { secret, .. } | TypedKey::Deleted { secret, .. } => Some(secret),
        _ => None,
    });
    secrets.take(STEP_CHANGES_MAX).collect()
}

/// Returns whether a secret exists and is marked as deleting.
fn is_marked(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<bool, Halt> {
    Ok(view.read(key::Secret { store, secret })?.is_some_and(|record| record.deleting))
}

/// Removes a secret with all its versions, if `budget` has enough changes left. Returns whether the secret is gone. A
/// secret that was not yet marked as deleting is copied to `trash`, so that it can be undeleted.
fn remove_secret(
    view: &mut View<'_>,
    store: StoreId,
    secret: SecretId,
    trash: Option<&mut Trash>,
    budget: &mut usize,
) -> Result<bool, Halt> {
    let key = key::Secret { store, secret };
    let Some(record) = view.read(key.clone())? else { return Ok(true) };

    let changes = record.count_versions() + 2 + usize::from(view.has(key::Destroyed { secret }));
    // A per-Worker secret with many versions can slightly exceed the budget of a whole step, so always allow the first
    // secret of a step.
    if changes > *budget && *budget < STEP_CHANGES_MAX {
        return Ok(false);
    }
    *budget = budget.saturating_sub(changes);

    if !record.deleting {
        release_secret(view, SecretRef { account: record.account, store, secret }, &record, trash)?;
    }
    for entry in view.list_versions(secret, &record)? {
        view.delete(key::Value { secret, slot: record.slot_of(&entry) });
    }
    view.delete(key);
    view.delete(key::Destroyed { secret });
    view.delete(key::Overdraft { secret });
    deleted::forget_secret(view, store, secret)?;
    Ok(true)
}

/// Frees a secret's name and quota, ends its rollout, and removes its reminder. If `trash` is
/// given, a copy is kept there for undelete.
fn release_secret(
    view: &mut View<'_>,
    at: SecretRef,
    record: &SecretRecord,
    trash: Option<&mut Trash>,
) -> Result<(), Halt> {
    let owner = key::SecretOwner { secret: at.secret };
    let usage = key::Usage { account: record.account };
    // Per-Worker secrets do not count against the quota.
    if view.has(owner.clone()) {
        view.delete(owner);
    } else {
        view.update(usage, |usage| usage.secrets = usage.secrets.saturating_sub(1))?;
    }

    view.delete(key::SecretName { store: at.store, name: record.name.clone() });
    let reminder = reminders::take(view, at)?;
    if !view.supports(Feature::ReadersKept)? {
        readers::forget(view, at.store, at.secret);
    }

    let mut copy = view.inline_all_versions(at.secret, record)?;
    copy.extras.changed = view.make_stamp()?;
    if rollouts::preempt(view, at, RolloutEnd::Deleted)?
        && let Some(candidate) = copy.candidate.take()
        && !dropped::retain(view, at, candidate)?
        && !copy.is_provisional()
    {
        copy.inline_versions.retain(|entry| entry.version != candidate);
    }

    if let Some(trash) = trash {
        trash.keep_secret(view, at, &copy, reminder)?;
    }
    Ok(())
}
