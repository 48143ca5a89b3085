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
    Prefix, Reason, ReplyBody, ResealCursor, ResealStep, ResealedValue, ValueSlot,
    apply::{Halt, Verdict, View, reject},
    key::{self, RecordKey},
    limits::ITEMS_MAX,
    propagated::decode_value,
    record::{ResealRecord, ValueRecord, VersionEntry},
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
    let mut live = Vec::new();
    for slot in find_slots(view, secret, value)? {
        live.extend(view.read(key::Value { secret, slot })?.filter(is_old).map(|record| (slot, record)));
    }
    let deleted = view.read(key::DeletedValue { secret, value })?.filter(is_old);
    let Some(old) = live.first().map(|(_, record)| record).or(deleted.as_ref()) else { return Ok(false) };

    let Some(entry) = find_entry(view, step, secret, value)? else { return reject(Reason::NoSecret { secret }) };
    if new.sealed.plaintext_len() != old.sealed.plaintext_len() {
        return reject(Reason::ResealChangesValue { secret });
    }
    deks::count_use(view, step.account, step.store, new)?;

    if new.domain != old.domain {
        let mut origin = view.state.origin(secret, &entry, &old.domain)?;
        origin.add_domain(&new.domain, view.time);
        view.put(key::Origin { secret, value }, &origin);
    }

    let replace =
        |old: ValueRecord| ValueRecord { dek: new.dek, domain: new.domain.clone(), sealed: new.sealed.clone(), ..old };
    for (slot, old) in live {
        view.put(key::Value { secret, slot }, &replace(old));
    }
    if let Some(old) = deleted {
        view.put(key::DeletedValue { secret, value }, &replace(old));
    }
    Ok(true)
}

/// Lists the slots in which a value may be.
fn find_slots(view: &View<'_>, secret: SecretId, value: ValueId) -> Result<Vec<ValueSlot>, Halt> {
    let mut slots = vec![ValueSlot::Id(value)];
    for (key, content) in view.state.scan(&Prefix::values(secret)) {
        if decode_value(key, content.as_bytes())?.details.is_some_and(|details| details.value_id == value) {
            slots.extend(key.decode().ok().and_then(key::Value::from_typed).map(|key| key.slot));
        }
    }
    Ok(slots)
}

/// Finds the version that has `value`, in the live secret or else in the copy kept for undelete. Returns `None` if the
/// secret is not in the step's account and store.
fn find_entry(
    view: &View<'_>,
    step: &ResealStep,
    secret: SecretId,
    value: ValueId,
) -> Result<Option<VersionEntry>, Halt> {
    let live = view.read(key::Secret { store: step.store, secret })?;
    let deleted = view.read(key::Deleted { store: step.store, secret })?.map(|deleted| deleted.secret);

    for record in live.iter().chain(&deleted).filter(|record| record.account == step.account) {
        if let Some(entry) = view.list_versions(secret, record)?.into_iter().find(|entry| entry.value_id == value) {
            return Ok(Some(entry));
        }
    }
    Ok(None)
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
