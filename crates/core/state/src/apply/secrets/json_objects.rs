//! A secret can be marked as a JSON object, whose fields its readers depend on. `apply` sees only ciphertext, so the
//! proposer checks the plaintext, and declares that with [`Modifier::JsonObjects`].
//!
//! **Invariants**
//! 1. The current version and the candidate of a marked secret are JSON objects.
//! 2. A value in which one field was changed replaces only the version that it was merged from, so no concurrent
//!    change is lost.
//!
//! If the secret has changed since the proposer read it, the rejection makes the proposer plan the command again.

use std::collections::BTreeSet;

use types::{OWN_SECRETS_STORE, SecretId, SecretName, StoreId, Version};

use super::secret_ref::SecretRef;
use crate::{
    Modifier, Reason, SealedInput, State,
    apply::{Halt, Verdict, View, reject},
    key::{self, RecordKey},
    record::{JsonObjectRecord, RolloutPlan, SecretRecord},
};

const fn mark_key(at: SecretRef) -> key::JsonObject {
    key::JsonObject { store: at.store, secret: at.secret }
}

fn is_declared(view: &View<'_>, secret: SecretId) -> bool {
    view.modifiers.iter().any(|modifier| matches!(modifier, Modifier::JsonObjects(ids) if ids.contains(&secret)))
}

pub(crate) fn mark_if_declared(view: &mut View<'_>, at: SecretRef, name: &SecretName) -> Verdict<()> {
    if is_declared(view, at.secret) {
        check_markable(view, at, name)?;
        view.put(mark_key(at), &JsonObjectRecord::default());
    }
    Ok(())
}

pub(crate) fn mark(
    view: &mut View<'_>,
    at: SecretRef,
    record: &SecretRecord,
    checked: Version,
    non_objects: &BTreeSet<Version>,
) -> Verdict<()> {
    check_markable(view, at, &record.name)?;
    if checked != record.newest {
        return reject(Reason::SecretChangedMeanwhile { secret: record.name.clone() });
    }

    view.put(mark_key(at), &JsonObjectRecord { non_objects: non_objects.clone() });
    check_served_versions(view, at, record)
}

pub(crate) fn unmark(view: &mut View<'_>, at: SecretRef) {
    view.delete(mark_key(at));
}

fn check_markable(view: &View<'_>, at: SecretRef, name: &SecretName) -> Verdict<()> {
    let cause = if view.has(key::Plain { secret: at.secret }) {
        "it is a plain variable"
    } else if view.store(at.account, at.store)?.name.as_str() == OWN_SECRETS_STORE
        || view.state.holds_own_secrets(at.store)?
    {
        "its store holds the Workers' own secrets"
    } else {
        return Ok(());
    };
    reject(Reason::SecretNotMarkable { secret: name.clone(), cause })
}

/// Marks the copy of a marked secret.
pub(crate) fn inherit(view: &mut View<'_>, source: SecretRef, version: Version, copy: SecretRef) -> Verdict<()> {
    if view.read(mark_key(source))?.is_some_and(|mark| !mark.non_objects.contains(&version)) {
        view.put(mark_key(copy), &JsonObjectRecord::default());
    }
    Ok(())
}

/// Rejects an unchecked value for a marked secret. Its proposer had not seen the mark yet.
pub(crate) fn check_declaration(view: &View<'_>, at: SecretRef, record: &SecretRecord) -> Verdict<()> {
    if view.has(mark_key(at)) && !is_declared(view, at.secret) {
        return reject(Reason::SecretChangedMeanwhile { secret: record.name.clone() });
    }
    Ok(())
}

/// Checks invariant 1 for a record whose pointers have moved.
pub(crate) fn check_served_versions(view: &View<'_>, at: SecretRef, record: &SecretRecord) -> Verdict<()> {
    let Some(mark) = view.read(mark_key(at))? else { return Ok(()) };
    for version in std::iter::once(record.current).chain(record.candidate) {
        if mark.non_objects.contains(&version) {
            return reject(Reason::VersionNotJsonObject { secret: record.name.clone(), version });
        }
    }
    Ok(())
}

fn find_base(view: &View<'_>) -> Option<Version> {
    view.modifiers.iter().find_map(|modifier| match modifier {
        Modifier::MergedFrom(base) => Some(*base),
        _ => None,
    })
}

/// Checks invariant 2. During a rollout, a field is merged into the candidate. `plan` is the plan by which the merged
/// value will be rolled out.
pub(crate) fn check_merge(
    view: &View<'_>,
    at: SecretRef,
    expect: Option<Version>,
    plan: Option<&RolloutPlan>,
) -> Verdict<()> {
    let Some(base) = find_base(view) else { return Ok(()) };
    // The write itself rejects a missing secret.
    let Some(record) = view.live_secret(at.store, at.secret)? else { return Ok(()) };

    let staged = view.read(key::Staged { secret: at.secret })?;
    if base != staged.as_ref().map_or(record.current, |staged| staged.version) {
        return reject(Reason::SecretChangedMeanwhile { secret: record.name });
    }

    // A caller who names the version to replace has seen the candidate.
    let (Some(candidate), None) = (record.candidate, expect) else { return Ok(()) };
    let Some(staged) = staged else {
        return reject(Reason::FieldWriteBesideCandidate { secret: record.name, candidate, current: record.current });
    };

    // The merged value includes the candidate's untried changes, so they must go through an equal rollout.
    let rollout = view.read(key::Rollout { account: at.account, rollout: staged.rollout })?;
    let is_equal = rollout.is_some_and(|rollout| {
        Some(&rollout.plan) == plan && rollout.secrets.len() == 1 && !rollout.is_paused && rollout.failures.is_none()
    });
    if !is_equal {
        return reject(Reason::FieldWriteEndsRollout { secret: record.name, staged: candidate });
    }
    Ok(())
}

/// Gives a merged value the origin of its base. A revoked node that could decrypt the base knows the other fields, so
/// the new version must count as exposed too.
pub(crate) fn inherit_origin(
    view: &mut View<'_>,
    at: SecretRef,
    record: &SecretRecord,
    merged: &SealedInput,
) -> Result<(), Halt> {
    let Some(base) = find_base(view) else { return Ok(()) };
    let Some(base) = view.version(at.secret, record, base)? else { return Ok(()) };
    let sealed = view.value(at.secret, record, &base)?;

    let mut origin = view.state.origin(at.secret, &base, &sealed.domain)?;
    origin.add_domain(&merged.domain, view.time);
    view.put(key::Origin { secret: at.secret, value: merged.value_id }, &origin);
    Ok(())
}

impl State {
    pub fn is_json_object(&self, store: StoreId, secret: SecretId) -> bool {
        self.stored(&key::JsonObject { store, secret }.encode()).is_some()
    }
}
