//! Per-Worker secrets ("own secrets"), since feature level 8.
//!
//! An own secret is stored in `worker-secrets` or `worker-secrets-ENVIRONMENT`, and is sealed, replicated and read like any other. It differs only by
//! an owner record: it does not count against the account's quota, and it exists as long as a kept version of its
//! worker refers to it.
//!
//! **Invariants**
//! 1. A value that a kept version refers to is never pruned.
//! 2. An own secret that also has an ordinary binding is never removed here. It becomes an ordinary secret instead.

use std::collections::{BTreeMap, BTreeSet};

use types::{Comment, ConsumerRef, ScopeSet, SecretId, StoreId, Version, WorkerName, WorkerVersionId};

use super::{Versions, WorkerRef};
use crate::{
    BindingSource, CommandBody, Feature, NewSecret, Reason, Stage, TypedKey, WorkerUpload,
    apply::{
        Halt, Verdict, View,
        keys::deks,
        places, reject,
        secrets::{self, SecretRef, cascade, stores},
    },
    key,
    limits::{OWN_SECRETS_KEPT_MAX, OWN_SECRETS_MAX, OWN_VALUES_DROPPED_MAX},
    record::{BoundTo, SecretRecord, WorkerContent, WorkerTarget, WorkerVersionRecord},
};

/// The own secrets that some worker versions refer to, each with the referenced versions of its value.
type NamedValues = BTreeMap<(StoreId, SecretId), BTreeSet<Version>>;

/// Rejects a direct write to a per-Worker secret. A worker version is pinned to one version of the secret, so it would
/// not see the new value. This check applies since feature level 9. At feature level 8, the proposer runs it instead.
pub(crate) fn reject_direct_write(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    match view.state.check_own_secret_write(body)? {
        Some(reason) if view.supports(Feature::OwnedSecretGuard)? => reject(reason),
        _ => Ok(()),
    }
}

/// Stores the new secret values of a worker upload, and records their version numbers in `content`.
pub(crate) fn store_values(
    view: &mut View<'_>,
    at: WorkerRef<'_>,
    upload: &WorkerUpload,
    content: &mut WorkerContent,
) -> Verdict<()> {
    deks::install_if_new(view, at.account, upload.new_dek.as_ref())?;
    for new in &upload.bindings {
        let BindingSource::Value { store, secret, name, value } = &new.source else { continue };
        let store = *store;
        let secret = *secret;
        prepare_store(view, at, store, content)?;

        let version = match view.read(key::SecretName { store, name: name.clone() })? {
            Some(known) if known == secret => {
                if let Some(owner) = read_owner(view, secret)?.filter(|owner| owner != at.worker) {
                    return reject(Reason::SecretOfOtherWorker {
                        secret: name.clone(),
                        worker: owner,
                        binding: new.name.clone(),
                    });
                }
                let secret_ref = SecretRef { account: at.account, store, secret };
                secrets::set_value(view, secret_ref, value, None, Stage::Current, &[])?;
                secrets::find_secret(view, secret_ref)?.current
            }
            None if !view.has(TypedKey::Secret { store, secret }) && !view.has(TypedKey::Deleted { store, secret }) => {
                let comment = Comment::new(format!("{} of the worker {}", new.name, at.worker)).unwrap_or_default();
                let item = NewSecret {
                    id: secret,
                    name: name.clone(),
                    scopes: ScopeSet::WORKERS.into(),
                    comment,
                    value: value.clone(),
                };
                view.put(key::SecretOwner { secret }, at.worker);
                secrets::insert(view, at.account, store, &item)?
            }
            // The proposer chose an outdated secret id. Reject the upload, because the value is sealed for that id and
            // cannot be stored under another.
            _ => return reject(Reason::OwnSecretChanged),
        };

        for binding in content.bindings.iter_mut().filter(|binding| binding.name == new.name) {
            binding.target = WorkerTarget::OwnSecret { store, secret, version };
        }
    }
    Ok(())
}

/// Creates the store for per-Worker secrets if it is missing. If that store already exists with an id other than
/// `store`, the proposer must seal the value again.
fn prepare_store(view: &mut View<'_>, at: WorkerRef<'_>, store: StoreId, content: &WorkerContent) -> Verdict<()> {
    let chosen = view.state.choose_own_store(at.account, at.worker, content)?.or_else(reject)?;
    match view.read(key::StoreName { account: at.account, name: chosen.name.clone() })? {
        Some(known) if known == store => Ok(()),
        None if !view.has(TypedKey::Store { store }) => {
            stores::create_store(view, at.account, store, &chosen.name, Default::default())?;
            if chosen.place.is_empty() {
                Ok(())
            } else {
                places::place_new_store(view, at.account, store, &chosen.place)
            }
        }
        _ => reject(Reason::OwnStoreChanged),
    }
}

fn read_owner(view: &View<'_>, secret: SecretId) -> Result<Option<WorkerName>, Halt> {
    view.read(key::SecretOwner { secret })
}

/// Records the worker as the owner of each per-Worker secret in `content` that has no owner yet. Such secrets date from
/// an older feature level, or were created or undeleted manually.
pub(crate) fn adopt(view: &mut View<'_>, at: WorkerRef<'_>, content: &WorkerContent) -> Result<(), Halt> {
    for (_, (store, secret, _)) in content.own_values() {
        if read_owner(view, secret)?.is_none() && view.live_secret(store, secret)?.is_some() {
            view.put(key::SecretOwner { secret }, at.worker);
            view.update(key::Usage { account: at.account }, |usage| usage.secrets = usage.secrets.saturating_sub(1))?;
        }
    }
    Ok(())
}

fn list_named_values(versions: &[(WorkerVersionId, WorkerVersionRecord)]) -> NamedValues {
    let mut named = NamedValues::new();
    for (_, (store, secret, version)) in versions.iter().flat_map(|(_, version)| version.content.own_values()) {
        named.entry((store, secret)).or_default().insert(version);
    }
    named
}

/// Checks the limits on the number of per-Worker secrets for a new worker version, which is the last in `kept`. A
/// worker that already exceeded a limit may stay above it.
pub(crate) fn check_counts(kept: &Versions) -> Verdict<()> {
    let Some(((_, new), older)) = kept.split_last() else { return Ok(()) };
    let count = new.content.own_values().count();
    let before = older.last().map_or(0, |(_, last)| last.content.own_values().count());
    if count > OWN_SECRETS_MAX.max(before) {
        return reject(Reason::TooManyOwnSecrets { count, max: OWN_SECRETS_MAX });
    }
    if list_named_values(kept).len() > OWN_SECRETS_KEPT_MAX.max(list_named_values(older).len()) {
        return reject(Reason::TooManyKeptSecrets { max: OWN_SECRETS_KEPT_MAX });
    }
    Ok(())
}

/// Removes the per-Worker secrets that only the `dropped` worker versions use. Also removes old secret values that none
/// of the `kept` worker versions uses.
pub(crate) fn remove_unused(
    view: &mut View<'_>,
    at: WorkerRef<'_>,
    kept: &Versions,
    dropped: &Versions,
) -> Result<(), Halt> {
    let named = list_named_values(kept);
    let mut unused = Vec::new();
    let mut budget = OWN_VALUES_DROPPED_MAX;

    for (store, secret) in list_named_values(dropped).into_keys() {
        let is_owned = read_owner(view, secret)?.as_ref() == Some(at.worker);
        let Some(record) = view.live_secret(store, secret)? else { continue };
        if !is_owned {
            continue;
        }
        let secret_ref = SecretRef { account: at.account, store, secret };

        let is_bound_as_stored =
            |target: &WorkerTarget| matches!(target, WorkerTarget::Secret { secret: bound, .. } if *bound == secret);
        let is_shared = is_bound_by_others(view, at, secret)
            || kept
                .iter()
                .flat_map(|(_, version)| &version.content.bindings)
                .any(|binding| is_bound_as_stored(&binding.target));

        match (named.get(&(store, secret)), is_shared) {
            (Some(_), true) => {}
            (Some(versions), false) => drop_values(view, secret_ref, record, versions, &mut budget)?,
            (None, true) => {
                view.delete(key::SecretOwner { secret });
                view.update(key::Usage { account: at.account }, |usage| usage.secrets += 1)?;
            }
            (None, false) => unused.push((secret_ref, record)),
        }
    }
    cascade::destroy_secrets(view, unused)
}

fn is_bound_by_others(view: &View<'_>, at: WorkerRef<'_>, secret: SecretId) -> bool {
    let is_own_version =
        |consumer: &ConsumerRef| consumer.split_worker_version().is_some_and(|(worker, _)| worker == *at.worker);
    view.state.bound_by(BoundTo::Secret(secret)).iter().any(|(consumer, _)| !is_own_version(consumer))
}

/// Deletes up to `budget` unused versions of a per-Worker secret. `named` lists the versions in use, and anything newer
/// than all of those is kept.
fn drop_values(
    view: &mut View<'_>,
    at: SecretRef,
    mut record: SecretRecord,
    named: &BTreeSet<Version>,
    budget: &mut usize,
) -> Result<(), Halt> {
    let pointed = [Some(record.current), record.previous, record.candidate];
    let is_unused = |version: Version| {
        Some(&version) < named.last() && !named.contains(&version) && !pointed.contains(&Some(version))
    };
    let unused = view.list_oldest_versions(at.secret, &record, *budget, is_unused)?;
    if unused.is_empty() {
        return Ok(());
    }
    *budget -= unused.len();

    for entry in &unused {
        view.remove_version(at.secret, &mut record, entry);
    }
    view.put_secret(at.secret, &mut record)
}

/// Sums the stored bytes of the per-Worker secret values that the worker versions in `kept` use.
pub(crate) fn measure_values(view: &View<'_>, kept: &Versions) -> Result<u64, Halt> {
    let mut bytes = 0;
    for ((store, secret), named) in list_named_values(kept) {
        let Some(record) = view.live_secret(store, secret)? else { continue };
        for version in named {
            if let Some(entry) = view.version(secret, &record, version)? {
                bytes += view.stored_value(secret, &entry)?.map_or(0, |value| value.len() as u64);
            }
        }
    }
    Ok(bytes)
}
