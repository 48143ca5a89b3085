//! Seals values again under current data keys, and deletes the keys that nothing needs any more.
//!
//! A reseal is a job with a cursor. The leader opens some values, seals them again, and proposes a step. Value ids and
//! secret records do not change, so readers see the same versions, timestamps and tags.
//!
//! **Invariants**
//! 1. A job misses no value. Once it has started, new values are rejected unless they are sealed as the job would seal
//!    them. Deleting or undeleting a secret does not change its position in the job's order.
//! 2. A data key is deleted only when no stored value uses it, and it can no longer seal new values.

use types::{SecretId, StoreId, ValueId};

use super::deks;
use crate::{
    Reason, ReplyBody, ResealCursor, ResealStep, ResealedValue,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::ITEMS_MAX,
    record::{ResealRecord, SecretRecord, ValueRecord},
};

/// Starts the cluster-wide reseal job. A job that is already running is left to continue. If data keys were replaced
/// since that job began, it restarts from the beginning instead.
pub(crate) fn start(view: &mut View<'_>) -> Verdict<ReplyBody> {
    let era = view.settings()?.dek_era;
    if !view.read(key::Reseal { store: None })?.is_some_and(|job| job.ended.is_none() && job.era == era) {
        let era = deks::begin_era(view)?;
        put_new_job(view, None, era);
    }
    Ok(ReplyBody::ResealStarted)
}

/// Starts the reseal job for a store whose key domain has changed. An earlier job for the store starts over.
pub(crate) fn start_for_store(view: &mut View<'_>, store: StoreId) {
    put_new_job(view, Some(store), 0);
}

fn put_new_job(view: &mut View<'_>, store: Option<StoreId>, era: u32) {
    let job = ResealRecord {
        id: view.index,
        era,
        cursor: None,
        secrets: view.state.count_secrets_even_deleted(store),
        secrets_done: 0,
        values_resealed: 0,
        values_unreadable: 0,
        began: view.time,
        ended: None,
    };
    view.put(key::Reseal { store }, &job);
}

/// Finds the reseal job, and checks that its cursor has not moved since the proposer read it.
fn find_job(view: &View<'_>, progress: ResealCursor) -> Verdict<ResealRecord> {
    match view.read(key::Reseal { store: progress.job })? {
        Some(job) if job.id == progress.id && job.cursor == progress.cursor && job.ended.is_none() => Ok(job),
        _ => reject(Reason::ResealMovedOn),
    }
}

pub(crate) fn step(view: &mut View<'_>, step: &ResealStep) -> Verdict<ReplyBody> {
    let mut job = find_job(view, step.from)?;
    if step.values.len() > ITEMS_MAX {
        return reject(Reason::SecretCount { count: step.values.len(), max: ITEMS_MAX });
    }

    deks::install_if_new(view, step.account, step.new_dek.as_ref())?;
    for resealed in &step.values {
        job.values_resealed += u64::from(replace_value(view, step, resealed)?);
    }

    job.cursor = step.last_done.map(|secret| (step.store, secret)).or(job.cursor);
    job.secrets_done += u64::from(step.secrets_done);
    job.values_unreadable += u64::from(step.values_unreadable);
    view.put(key::Reseal { store: step.from.job }, &job);
    Ok(ReplyBody::ResealStepped)
}

/// Replaces a sealed value, both in the live secret and in the copy kept for undelete. Returns false if the value no
/// longer exists or was already replaced.
fn replace_value(view: &mut View<'_>, step: &ResealStep, resealed: &ResealedValue) -> Verdict<bool> {
    let secret = resealed.secret;
    let new = &resealed.value;
    let value = resealed.value.value_id;

    let is_old = |record: &ValueRecord| record.dek == resealed.replaces;
    let live = view.read(key::Value { secret, value })?.filter(is_old);
    let deleted = view.read(key::DeletedValue { secret, value })?.filter(is_old);
    let Some(old) = live.as_ref().or(deleted.as_ref()) else { return Ok(false) };

    let owner = find_owner(view, step.store, secret, value)?.filter(|owner| owner.account == step.account);
    let Some(entry) = owner.iter().flat_map(|owner| &owner.versions).find(|entry| entry.value_id == value) else {
        return reject(Reason::NoSecret { secret });
    };
    if new.sealed.plaintext_len() != old.sealed.plaintext_len() {
        return reject(Reason::ResealChangesValue { secret });
    }
    deks::count_use(view, step.account, step.store, new)?;

    if new.domain != old.domain {
        let mut origin = view.state.origin(secret, entry, &old.domain)?;
        origin.add_domain(&new.domain, view.time);
        view.put(key::Origin { secret, value }, &origin);
    }

    let record = ValueRecord { secret, dek: new.dek, domain: new.domain.clone(), sealed: new.sealed.clone() };
    if live.is_some() {
        view.put(key::Value { secret, value }, &record);
    }
    if deleted.is_some() {
        view.put(key::DeletedValue { secret, value }, &record);
    }
    Ok(true)
}

/// Finds the secret record that has `value` among its versions: either the live secret, or the copy kept for undelete.
fn find_owner(view: &View<'_>, store: StoreId, secret: SecretId, value: ValueId) -> Result<Option<SecretRecord>, Halt> {
    let lists_value = |record: &SecretRecord| record.versions.iter().any(|entry| entry.value_id == value);
    match view.read(key::Secret { store, secret })?.filter(lists_value) {
        Some(record) => Ok(Some(record)),
        None => Ok(view.read(key::Deleted { store, secret })?.map(|deleted| deleted.secret)),
    }
}

/// Deletes a batch of the data keys that a reseal has left unused, and finishes the job once all of them are deleted.
pub(crate) fn finish(view: &mut View<'_>, progress: ResealCursor) -> Verdict<ReplyBody> {
    let job = find_job(view, progress)?;
    let deleted = delete_unused(view)?;
    // After a full batch, more unused keys may remain, so leave the job unfinished. The leader repeats this command.
    if deleted == (ReplyBody::UnusedDeksDeleted { count: ITEMS_MAX as u32 }) {
        return Ok(deleted);
    }

    if progress.job.is_none() {
        // Delete the per-store reseal jobs that ended before this job began. Their records were kept only to report
        // unreadable values, and the cluster-wide job has now counted those values again.
        for (store, other) in view.state.reseals()? {
            if other.ended.is_some_and(|ended| ended <= job.began) {
                view.delete(key::Reseal { store });
            }
        }
    }

    let key = key::Reseal { store: progress.job };
    if progress.job.is_some() && job.values_unreadable == 0 {
        view.delete(key);
    } else {
        view.put(key, &ResealRecord { ended: Some(view.time), ..job });
    }
    Ok(deleted)
}

/// Deletes a bounded number of unused data keys, and of origin records whose values no longer exist.
pub(crate) fn delete_unused(view: &mut View<'_>) -> Verdict<ReplyBody> {
    let unused = view.state.find_unused(ITEMS_MAX)?;
    for dek in &unused.deks {
        deks::delete(view, dek)?;
    }
    for &(secret, value) in &unused.origins {
        view.delete(key::Origin { secret, value });
    }
    Ok(ReplyBody::UnusedDeksDeleted { count: unused.deks.len() as u32 })
}
