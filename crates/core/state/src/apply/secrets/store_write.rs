//! The atomic write for a store. It is a deletion and a batch of values in one change set, with the rules of each.

use types::{SecretId, Version};

use super::{SecretRef, cascade, check_count, copies, find_secret, set_values};
use crate::{
    AuditChange, AuditValue, GrantScope, Halt, List, Modifier, Reason, ReplyBody, StoreWrite, WrittenSecret,
    apply::{
        Identity, backups, rollouts,
        verdict::{Verdict, reject},
        view::View,
    },
    audit::fields::ObjectKind,
    key,
};

/// Checks that each of the caller's names still means what it meant to the proposer.
pub(super) fn check_names_unchanged(view: &View<'_>, write: &StoreWrite) -> Verdict<()> {
    let store = write.store;
    view.store(write.account, store)?;

    for secret in write.delete.iter().copied().chain(write.values.iter().map(|new| new.secret)) {
        if view.live_secret(store, secret)?.is_none() {
            return reject(Reason::NamesChangedMeanwhile);
        }
    }
    if write.create.iter().any(|item| view.has(key::SecretName { store, name: item.name.clone() })) {
        return reject(Reason::NamesChangedMeanwhile);
    }
    Ok(())
}

pub(crate) fn write(view: &mut View<'_>, identity: &Identity, write: &StoreWrite) -> Verdict<ReplyBody> {
    let StoreWrite { account, store, values, create, delete, force, new_dek, plan } = write;
    // The proposer may have left out every value as unchanged.
    let relies_on_others = view.modifiers.iter().any(|modifier| matches!(modifier, Modifier::ExpectUnchanged(_)));
    check_count((values.len() + create.len() + delete.len()).max(relies_on_others.into()))?;
    copies::check_promotion(view, identity, write)?;

    // Delete first, so that the new secrets can use the quota that this frees.
    if !delete.is_empty() {
        check_nothing_is_staged(view, write)?;
        cascade::delete_secrets(view, *account, *store, delete, *force)?;
        backups::outdate(view)?;
    }
    if values.is_empty() && create.is_empty() {
        return Ok(ReplyBody::SecretsWritten { secrets: Vec::new(), rollout: None, modified: false });
    }

    let (values, created, rollout, modified) =
        match set_values(view, *account, *store, values, create, new_dek.as_ref(), plan.as_ref())? {
            ReplyBody::ValuesSet { values, created, modified } => (values, created, None, modified),
            ReplyBody::RolloutStarted { rollout, values, created, modified } => {
                (values, created, Some(rollout), modified)
            }
            _ => return Err(Halt::Broken { what: "a batch of values has another command's reply" }.into()),
        };
    record_recovery(view, write)?;
    Ok(ReplyBody::SecretsWritten { secrets: describe_secrets(view, write, &values, &created)?, rollout, modified })
}

/// A node that could decrypt a value in the backup knows its new version too.
fn record_recovery(view: &mut View<'_>, write: &StoreWrite) -> Verdict<()> {
    for modifier in view.modifiers {
        let Modifier::RecoveredFrom(position, origins) = modifier else { continue };

        let updated = write.values.iter().map(|new| (new.secret, &new.value));
        for (secret, value) in updated.chain(write.create.iter().map(|new| (new.id, &new.value))) {
            if let Some(mut origin) = origins.get(&secret).cloned() {
                origin.add_domain(&value.domain, view.time);
                view.put(key::Origin { secret, value: value.value_id }, &origin);
            }
        }

        let name = view.store(write.account, write.store)?.name;
        view.other_effects.push(AuditChange {
            scope: GrantScope::Store(write.account, write.store),
            secret: None,
            object: ObjectKind::Store.name_object(name),
            field: "recovered_from".to_owned(),
            before: None,
            after: Some(AuditValue::Text(format!("backup at {position}"))),
        });
    }
    Ok(())
}

/// Edges outside a rollout's stages would see the deletions without the new values. An unchanged value counts too, or
/// the result would tell whether a guess is right.
fn check_nothing_is_staged(view: &View<'_>, write: &StoreWrite) -> Verdict<()> {
    if rollouts::choose_plan(view, write.store, write.plan.as_ref())?.is_none() {
        return Ok(());
    }

    let mut staged = Vec::new();
    for new in write.values.iter().filter(|new| write.plan.is_some() || !view.state.is_plan_exempt(new.secret)) {
        staged.extend(view.live_secret(write.store, new.secret)?.map(|record| record.name));
    }
    if staged.is_empty() {
        return Ok(());
    }

    let (secrets, more) = List::fit_names(&staged);
    reject(Reason::DeletionBesideRollout { secrets, more })
}

fn describe_secrets(
    view: &View<'_>,
    write: &StoreWrite,
    updated: &[(SecretId, Version)],
    created: &[(SecretId, Version)],
) -> Verdict<Vec<WrittenSecret>> {
    let mut by_name = std::collections::BTreeMap::new();
    for (index, &(id, version)) in updated.iter().chain(created).enumerate() {
        let record = find_secret(view, SecretRef { account: write.account, store: write.store, secret: id })?;
        let is_created = index >= updated.len();
        let is_staged = version != record.current || record.is_provisional();
        let written = WrittenSecret { id, version, stamp: record.stamp(), is_created, is_staged };
        by_name.insert(record.name, written);
    }
    Ok(by_name.into_values().collect())
}
