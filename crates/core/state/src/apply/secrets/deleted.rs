//! Keeps deleted secrets and stores for a while, undeletes them, and destroys them.
//!
//! A deleted secret disappears from edges and consumers immediately. Control nodes keep copies of its record and its
//! sealed values, and put them back to undelete it.
//!
//! The copies stay readable after a key rotation, because their data keys are kept and reseals include them. If a
//! revoked node could decrypt the values, the undeleted secret is listed as exposed again.
//!
//! Retention is limited in log time, and by [the size of the trash](trash).
//!
//! A deleted store is remembered as long as any of its secrets is kept. The store must be undeleted first. It gets its
//! old id, so grants and bindings work again. Then each of its secrets can be undeleted.

use types::{AccountId, SecretId, StoreId, StoreName, Version};

use super::{SecretRef, find_secret, history, ingredients, readers, reminders, reserve_quota, stores, trash, versions};
use crate::{
    Feature, Keyspace, Prefix, Reason, ReplyBody, TypedKey,
    apply::{Halt, Verdict, View, reject, rollouts},
    key,
    limits::DELETED_SWEPT_MAX,
    record::{DeletedRecord, DeletedStoreRecord, RolloutEnd, SecretRecord, StoreDeletionRecord, StoreRecord},
};

/// Destroys the copy of a deleted secret. Returns how many records it had.
pub(crate) fn destroy(view: &mut View<'_>, store: StoreId, secret: SecretId) -> Result<usize, Halt> {
    let Some(record) = view.read(key::Deleted { store, secret })? else { return Ok(1) };
    for entry in &record.secret.inline_versions {
        view.delete(key::DeletedValue { secret, value: entry.value_id });
    }

    let account = record.secret.account;
    view.delete(key::Deleted { store, secret });
    view.delete(key::DeletedDestroyed { secret });
    view.delete(key::DeletedUntil { until: record.until, store, secret });
    view.delete(key::DeletedOf { account, index: record.index, store, secret });

    trash::count_use(view, account, store, -1, -record.bytes.cast_signed())?;

    forget_secret(view, store, secret)?;
    forget_store(view, account, store);
    Ok(record.secret.inline_versions.len() + 3)
}

/// Deletes a secret's settings. Does nothing while the secret exists or can still be undeleted.
pub(crate) fn forget_secret(view: &mut View<'_>, store: StoreId, secret: SecretId) -> Result<(), Halt> {
    if !view.has(key::Secret { store, secret }) && !view.has(key::Deleted { store, secret }) {
        view.delete(key::PlanExempt { secret });
        view.delete(key::Plain { secret });
        view.delete(key::JsonObject { store, secret });
        view.delete(key::Authors { secret });
        ingredients::take(view, store, secret)?;
        readers::forget(view, store, secret);
    }
    Ok(())
}

pub(crate) fn keep_store(view: &mut View<'_>, store: StoreId, record: &StoreRecord) -> Result<(), Halt> {
    if view.supports(Feature::StoreUndelete)? {
        let deleted = DeletedStoreRecord { store: record.clone(), deleted: view.time };
        view.put(key::DeletedStore { account: record.account, store }, &deleted);
    }
    if view.supports(Feature::FairUndelete)? {
        let secrets = view.state.count_lasting_secrets(store)? as u64;
        view.put(key::StoreDeletion { store }, &StoreDeletionRecord { deleted: view.index, undone: None, secrets });
    }
    Ok(())
}

/// Returns whether a store that is being removed can be undeleted. This depends on the feature level at the time of the
/// deletion, not on the current level.
pub(crate) fn is_store_kept(view: &View<'_>, account: AccountId, store: StoreId) -> bool {
    view.has(key::DeletedStore { account, store })
}

/// Permanently deletes a deleted store's records, once its data is removed and none of its secrets can be undeleted.
pub(crate) fn forget_store(view: &mut View<'_>, account: AccountId, store: StoreId) {
    let key = key::DeletedStore { account, store };
    let has_secrets = || view.has(key::DeletedUse { account, store }) || view.any(&Prefix::deleted(store));
    if view.has(key.clone()) && !view.has(key::Store { store }) && !has_secrets() {
        view.delete(key);
        view.delete(key::DeletedStoreScopes { store });
        view.delete(key::StoreDomain { store });
        view.delete(key::StorePlace { store });
        view.delete(key::DefaultPlan { store });
        view.delete(key::VersionLimit { store });
        view.delete(key::StoreDeletion { store });
        history::forget(view, store);
    }
}

/// Deletes a store's record, after all of its secrets have been removed. If the store can be undeleted, its scopes are
/// kept.
pub(crate) fn remove_store(view: &mut View<'_>, account: AccountId, store: StoreId) -> Result<(), Halt> {
    if let Some(scopes) = view.read(key::StoreScopes { store })? {
        view.delete(key::StoreScopes { store });
        view.put(key::DeletedStoreScopes { store }, &scopes);
    }
    view.delete(key::Store { store });
    forget_store(view, account, store);
    Ok(())
}

/// Undeletes a store, under its own name or another one. Its secrets stay deleted.
pub(crate) fn undelete_store(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    name: Option<&StoreName>,
) -> Verdict<ReplyBody> {
    view.account(account)?;
    let key = key::DeletedStore { account, store };
    let record = match view.read(key.clone())? {
        Some(record) if view.state.keeps_any(store, view.time)? => record,
        _ => return reject(Reason::NoDeletedStore { store }),
    };

    let name = name.unwrap_or(&record.store.name).clone();
    if view.has(key::Store { store }) {
        return reject(Reason::StoreBeingCleared { store: name.clone() });
    }
    if view.has(key::StoreName { account, name: name.clone() }) {
        return reject(Reason::DeletedStoreNameTaken { store: name.clone() });
    }

    stores::insert(view, store, &StoreRecord { name, modified: view.time, ..record.store })?;
    view.delete(key);
    if let Some(scopes) = view.read(key::DeletedStoreScopes { store })? {
        view.delete(key::DeletedStoreScopes { store });
        view.put(key::StoreScopes { store }, &scopes);
    }
    if let Some(deletion) = view.read(key::StoreDeletion { store })? {
        view.put(key::StoreDeletion { store }, &StoreDeletionRecord { undone: Some(view.index), ..deletion });
    }
    Ok(ReplyBody::StoreUndeleted { store })
}

/// Destroys a bounded number of deleted secrets whose undelete window has expired.
pub(crate) fn sweep(view: &mut View<'_>) -> Result<(), Halt> {
    let mut changes = 0;
    for key in view.state.keys(&Prefix::keyspace(Keyspace::DeletedUntil)) {
        let TypedKey::DeletedUntil { until, store, secret } = key else { continue };
        if view.time < until || changes >= DELETED_SWEPT_MAX {
            break;
        }
        changes += destroy(view, store, secret)?;
    }
    Ok(())
}

/// Finds a deleted secret of this account and store that can be undeleted.
fn find_deleted(view: &View<'_>, SecretRef { account, store, secret }: SecretRef) -> Verdict<DeletedRecord> {
    match view.read(key::Deleted { store, secret })? {
        Some(record) if record.secret.account == account && view.time < record.until => Ok(record),
        _ => reject(Reason::NoDeletedSecret { secret }),
    }
}

pub(crate) fn undelete(view: &mut View<'_>, at: SecretRef) -> Verdict<ReplyBody> {
    view.store(at.account, at.store)?;
    let record = find_deleted(view, at)?;
    let SecretRef { account, store, secret } = at;
    let name = record.secret.name.clone();

    if view.has(at.key()) {
        return reject(Reason::SecretBeingCleared { secret: name.clone() });
    }
    let by_name = key::SecretName { store, name: name.clone() };
    if view.has(by_name.clone()) {
        return reject(Reason::DeletedSecretNameTaken { secret: name.clone() });
    }
    reserve_quota(view, account, 1)?;
    if let Some(mut deletion) = view.read(key::StoreDeletion { store })?.filter(|deletion| deletion.includes(&record)) {
        deletion.secrets = deletion.secrets.saturating_sub(1);
        view.put(key::StoreDeletion { store }, &deletion);
    }

    let mut restored = SecretRecord { modified: view.time, ..record.secret };
    super::choose_form(view, secret, &mut restored)?;
    for entry in &restored.inline_versions {
        view.copy_value(&TypedKey::DeletedValue { secret, value: entry.value_id }.encode(), secret, &restored, entry);
    }
    view.copy_record(key::DeletedDestroyed { secret }, key::Destroyed { secret });

    if restored.extras.provisional.take().is_some() {
        view.delete(key::Dropped { secret, version: restored.current });
    }
    if view.supports(Feature::VersionLimits)? {
        versions::evict_above_limit(view, secret, &mut restored)?;
    }
    view.put(by_name, &secret);
    view.put_secret(secret, &mut restored)?;
    destroy(view, store, secret)?;
    reminders::put(view, at, &restored, record.reminder);
    Ok(ReplyBody::SecretUndeleted { current: restored.current })
}

/// Destroys a deleted secret, or one version of a secret that exists.
pub(crate) fn destroy_secret_or_version(
    view: &mut View<'_>,
    at: SecretRef,
    version: Option<Version>,
) -> Verdict<ReplyBody> {
    let Some(version) = version else {
        // A full account may have no room to undelete the store first.
        if !(is_store_kept(view, at.account, at.store) && view.supports(Feature::FairUndelete)?) {
            view.store(at.account, at.store)?;
        }
        if let Err(missing) = find_deleted(view, at) {
            // Reject destroying a live secret. As a safeguard, the operator must delete it first, because destruction
            // cannot be undone.
            let record = find_secret(view, at).map_err(|_| missing)?;
            return reject(Reason::SecretNotDeleted { secret: record.name.clone() });
        }
        destroy(view, at.store, at.secret)?;
        return Ok(ReplyBody::SecretDestroyed);
    };

    let mut record = find_secret(view, at)?;
    if version == record.current {
        return reject(Reason::VersionIsCurrent { version, secret: record.name.clone() });
    }
    if !view.has_version(at.secret, &record, version) {
        return reject(Reason::NoVersion { secret: record.name.clone(), version });
    }

    if record.candidate == Some(version) {
        rollouts::preempt(view, at, RolloutEnd::Deleted)?;
    }

    versions::destroy(view, at.secret, &mut record, version)?;
    record.previous = record.previous.filter(|previous| *previous != version);
    record.candidate = record.candidate.filter(|candidate| *candidate != version);
    record.modified = view.time;
    view.put_secret(at.secret, &mut record)?;
    Ok(ReplyBody::SecretDestroyed)
}
