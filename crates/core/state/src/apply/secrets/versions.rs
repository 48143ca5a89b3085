//! The two ways in which a secret loses a version. It is *evicted* when the store's limit has no room for it, and
//! *destroyed* on purpose.
//!
//! These versions are never evicted, so a secret can exceed its limit: the current and previous version, the candidate,
//! those that a retained worker version refers to, and those of database users that a rotator has not retired yet.

use std::collections::BTreeSet;

use types::{SecretId, StoreId, Version};

use super::SecretRef;
use crate::{
    Feature, Prefix, State, TypedKey,
    apply::{Halt, View},
    key,
    limits::{DROPPED_MAX, STEP_CHANGES_MAX, VERSIONS_MAX, VERSIONS_MIN},
    record::{JobKind, SecretRecord, VersionEntry},
};

/// Until a command has written this many records, a write evicts any number of versions.
const SMALL_COMMAND_WRITES: usize = 100;

pub(super) fn put_limit(view: &mut View<'_>, store: StoreId, versions: u64) {
    if versions == VERSIONS_MAX as u64 {
        view.delete(key::VersionLimit { store });
    } else {
        view.put(key::VersionLimit { store }, &versions);
    }
}

pub(super) fn read_limit(view: &View<'_>, store: StoreId) -> Result<u64, Halt> {
    Ok(view.read(key::VersionLimit { store })?.unwrap_or(VERSIONS_MAX as u64))
}

/// Runs one step of the job that applies a store's limit to its secrets. Returns the remaining work.
pub(super) fn trim_store(
    view: &mut View<'_>,
    store: StoreId,
    after: Option<SecretId>,
) -> Result<Option<JobKind>, Halt> {
    let mut work = 0;
    for secret in list_next_secrets(view.state, store, after) {
        if let Some(mut record) = view.live_secret(store, secret)? {
            let evicted = evict_above_limit(view, secret, &mut record)?;
            if evicted > 0 {
                view.put_secret(secret, &mut record)?;
            }
            work += evicted;
        }

        work += 1 + trim_deleted(view, store, secret)?;
        if work >= STEP_CHANGES_MAX {
            return Ok(Some(JobKind::TrimVersions { store, after: Some(secret) }));
        }
    }
    Ok(None)
}

/// Lists the live and deleted secrets after `after`, at least as many as one step can visit.
fn list_next_secrets(state: &State, store: StoreId, after: Option<SecretId>) -> BTreeSet<SecretId> {
    let all_live = Prefix::secrets(store);
    let last_live = after.map(|secret| TypedKey::Secret { store, secret }.encode());
    let all_deleted = Prefix::deleted(store);
    let last_deleted = after.map(|secret| TypedKey::Deleted { store, secret }.encode());

    let live = state.scan_after(&all_live, last_live.as_ref()).take(STEP_CHANGES_MAX);
    let deleted = state.scan_control_after(&all_deleted, last_deleted.as_ref()).take(STEP_CHANGES_MAX);

    let mut secrets = BTreeSet::new();
    for (key, _) in live.chain(deleted) {
        if let Ok(TypedKey::Secret { secret, .. } | TypedKey::Deleted { secret, .. }) = key.decode() {
            secrets.insert(secret);
        }
    }
    secrets
}

/// Applies the store's limit to the copy that is kept for an undelete. Returns the number of evicted versions.
fn trim_deleted(view: &mut View<'_>, store: StoreId, secret: SecretId) -> Result<usize, Halt> {
    let Some(mut record) = view.read(key::Deleted { store, secret })? else { return Ok(0) };
    let excess = list_excess(view, secret, &record.secret, read_limit(view, store)? as usize, None)?;

    let mut freed = 0;
    for entry in &excess {
        let value = entry.value_id;
        freed += view.stored(&TypedKey::DeletedValue { secret, value }.encode()).map_or(0, <[u8]>::len) as u64;
        record.secret.inline_versions.retain(|other| other.version != entry.version);
        // A command that was sent twice, long apart, gives two versions the same value.
        if record.secret.inline_versions.iter().all(|other| other.value_id != value) {
            view.delete(key::DeletedValue { secret, value });
        }
    }

    // A reseal into another key domain may have changed the sizes since they were counted.
    let freed = freed.min(record.bytes);
    record.bytes -= freed;
    view.put(key::Deleted { store, secret }, &record);
    super::trash::count_use(view, record.secret.account, store, 0, -freed.cast_signed())?;
    Ok(excess.len())
}

/// Applies the store's limit to a secret. Returns the number of evicted versions.
pub(super) fn evict_above_limit(
    view: &mut View<'_>,
    secret: SecretId,
    record: &mut SecretRecord,
) -> Result<usize, Halt> {
    let limit = read_limit(view, record.store)? as usize;
    let excess = list_excess(view, secret, record, limit, None)?;
    Ok(remove_entries(view, secret, record, &excess))
}

/// Evicts the version that a promotion has made unnecessary. Only a limit of 2 has no room for it.
pub(super) fn evict_after_promotion(view: &mut View<'_>, at: SecretRef, record: &mut SecretRecord) -> Result<(), Halt> {
    if read_limit(view, at.store)? == VERSIONS_MIN as u64 {
        evict_after_write(view, at, record, None)?;
    }
    Ok(())
}

/// Makes room for the version that a write has added. `replaced` is the candidate from before the write.
pub(super) fn evict_after_write(
    view: &mut View<'_>,
    at: SecretRef,
    record: &mut SecretRecord,
    replaced: Option<Version>,
) -> Result<(), Halt> {
    let limit = read_limit(view, at.store)? as usize;
    let mut excess = list_excess(view, at.secret, record, limit, replaced)?;

    // A full batch has room for only one eviction per secret. The rest is left to the job, or to a later write.
    if excess.len() > 1 && view.count_writes() > SMALL_COMMAND_WRITES && view.supports(Feature::VersionLimits)? {
        excess.truncate(1);
    }
    remove_entries(view, at.secret, record, &excess);
    Ok(())
}

/// Lists the oldest versions beyond `limit`. Dropped candidates have a separate limit, so they never evict ordinary
/// versions, or vice versa.
fn list_excess(
    view: &View<'_>,
    secret: SecretId,
    record: &SecretRecord,
    limit: usize,
    replaced: Option<Version>,
) -> Result<Vec<VersionEntry>, Halt> {
    let mut excess = Vec::new();
    if record.count_versions() <= limit.min(DROPPED_MAX) {
        return Ok(excess);
    }

    let all = Prefix::dropped(secret);
    let mut dropped: BTreeSet<Version> = view.state.keys_of::<key::Dropped>(&all).map(|key| key.version).collect();
    // Include the candidate that this command has just dropped, because `view.state` does not list it yet.
    dropped.extend(replaced.filter(|version| view.has(key::Dropped { secret, version: *version })));

    dropped.retain(|version| view.has_version(secret, record, *version));

    let ordinary = record.count_versions() - dropped.len();
    for (is_dropped, count) in
        [(true, dropped.len().saturating_sub(DROPPED_MAX)), (false, ordinary.saturating_sub(limit))]
    {
        if count > 0 {
            let needed = list_needed(view, secret, record)?;
            let may_go = |version| dropped.contains(&version) == is_dropped && !needed.contains(&version);
            excess.append(&mut view.list_oldest_versions(secret, record, count, may_go)?);
        }
    }
    Ok(excess)
}

fn list_needed(view: &View<'_>, secret: SecretId, record: &SecretRecord) -> Result<BTreeSet<Version>, Halt> {
    let mut needed = view.state.values_needed_by_worker(record.account, secret)?;
    needed.extend([Some(record.current), record.previous, record.candidate].into_iter().flatten());

    if let Some(group) = view.state.rotator(record.store, secret)?
        && let Some(index) = group.secrets.iter().position(|member| *member == secret)
        && view.supports(Feature::VersionLimits)?
    {
        needed.extend(group.users.iter().filter_map(|user| user.versions.get(index)));
    }
    Ok(needed)
}

fn remove_entries(view: &mut View<'_>, secret: SecretId, record: &mut SecretRecord, entries: &[VersionEntry]) -> usize {
    for entry in entries {
        view.remove_version(secret, record, entry);
    }
    entries.len()
}

/// Destroys a version, if the secret has it. The caller writes `record`.
pub(crate) fn destroy(
    view: &mut View<'_>,
    secret: SecretId,
    record: &mut SecretRecord,
    version: Version,
) -> Result<(), Halt> {
    let Some(entry) = view.version(secret, record, version)? else { return Ok(()) };
    remove_entries(view, secret, record, &[entry]);

    if view.supports(Feature::VersionLimits)? {
        view.update(key::Destroyed { secret }, |destroyed| destroyed.add(version))?;
    }
    Ok(())
}

impl State {
    /// Counts the versions that a store would lose with this limit, including those of deleted secrets. It reads every
    /// secret of the store.
    pub fn count_excess_versions(&self, store: StoreId, limit: u64) -> Result<u64, Halt> {
        let view = View::new(self, self.applied, self.time);
        let mut count = 0;
        for key::Secret { secret, .. } in self.keys_of(&Prefix::secrets(store)) {
            if let Some(record) = view.live_secret(store, secret)? {
                count += list_excess(&view, secret, &record, limit as usize, None)?.len() as u64;
            }
        }
        for key in self.keys_of::<key::Deleted>(&Prefix::deleted(store)) {
            if let Some(deleted) = self.deleted_secret(store, key.secret)? {
                count += list_excess(&view, key.secret, &deleted.secret, limit as usize, None)?.len() as u64;
            }
        }
        Ok(count)
    }
}
