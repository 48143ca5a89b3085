//! Copies secrets. The node that proposes the command has already re-encrypted each value for the new secret.
//!
//! In another store, other operators may bind the copy, and other edges may decrypt it. Copying across stores therefore
//! requires the permission to bind the source, and to manage key domains if the domains differ.

use std::collections::BTreeMap;

use types::{AccountId, ConsumerKind, Scope, SecretId, SecretName, StoreId, Version};

use super::{SecretRef, find_secret, json_objects, variables};
use crate::{
    AuditChange, AuditValue, CopiedSecret, Feature, GrantScope, Modifier, NewDek, NewSecret, Reason, ReplyBody, Right,
    SealedInput, StoreWrite,
    apply::{Identity, Verdict, View, gate, keys::domains, places, reject, secrets},
    audit::fields::ObjectKind,
    key,
    record::{SecretRecord, VersionRef},
};

pub(crate) fn duplicate(
    view: &mut View<'_>,
    source: SecretRef,
    version: Version,
    copy: &NewSecret,
    new_dek: Option<&NewDek>,
) -> Verdict<ReplyBody> {
    inherit(view, source, version, source.store, copy)?;
    secrets::create(view, source.account, source.store, std::slice::from_ref(copy), new_dek)
}

pub(crate) fn copy_across(
    view: &mut View<'_>,
    identity: &Identity,
    account: AccountId,
    from: StoreId,
    store: StoreId,
    items: &[CopiedSecret],
    new_dek: Option<&NewDek>,
) -> Verdict<ReplyBody> {
    check_domains(view, identity, account, from, store)?;
    for item in items {
        let source = SecretRef { account, store: from, secret: item.source };
        let source = inherit(view, source, item.version, store, &item.copy)?;
        check_source_scopes(view, identity, source)?;
    }

    let copies: Vec<_> = items.iter().map(|item| item.copy.clone()).collect();
    secrets::create(view, account, store, &copies, new_dek)
}

/// The roles in two stores suffice to copy between environments, but not in or out of a domain that was chosen by hand.
fn check_domains(view: &View<'_>, identity: &Identity, account: AccountId, from: StoreId, to: StoreId) -> Verdict<()> {
    if places::follows_its_place(view, account, from)? && places::follows_its_place(view, account, to)? {
        return Ok(());
    }

    let from = domains::read_store_domain(view, from)?;
    let to = domains::read_store_domain(view, to)?;
    if from != to && gate::permit(view, identity, Right::ManageDomains, GrantScope::Cluster).is_err() {
        return reject(Reason::CopyChangesDomain { from, to });
    }
    Ok(())
}

fn check_source_scopes(view: &View<'_>, identity: &Identity, source: SecretRecord) -> Verdict<()> {
    let scopes = view.scopes_of(&source)?;
    if scopes.is_empty() {
        return reject(Reason::CopyNeedsScope { secret: source.name });
    }

    // If a secret has only the gateway scope, the permission to bind it does not reveal its value. But an Admin of the
    // target store could reveal a copy by adding another scope. So also require the permission to manage the source.
    if scopes.iter().eq([Scope::of_kind(ConsumerKind::Gateway)])
        && gate::permit(view, identity, Right::ManageSecrets, GrantScope::Store(source.account, source.store)).is_err()
    {
        return reject(Reason::CopyExposesKey { secret: source.name });
    }
    Ok(())
}

/// Applies the rules of a copy to each value that an atomic write has taken from another app.
pub(super) fn check_promotion(view: &mut View<'_>, identity: &Identity, write: &StoreWrite) -> Verdict<()> {
    for modifier in view.modifiers {
        let Modifier::PromotedFrom(_, sources) = modifier else { continue };

        for new in &write.values {
            let name =
                find_secret(view, SecretRef { account: write.account, store: write.store, secret: new.secret })?.name;
            let copy = PromotedValue { id: new.secret, name: &name, value: &new.value };
            check_promoted_value(view, identity, write, sources, &copy)?;
        }
        for new in &write.create {
            let copy = PromotedValue { id: new.id, name: &new.name, value: &new.value };
            check_promoted_value(view, identity, write, sources, &copy)?;
        }
    }
    Ok(())
}

struct PromotedValue<'a> {
    id: SecretId,
    name: &'a SecretName,
    value: &'a SealedInput,
}

fn check_promoted_value(
    view: &mut View<'_>,
    identity: &Identity,
    write: &StoreWrite,
    sources: &BTreeMap<SecretId, VersionRef>,
    copy: &PromotedValue<'_>,
) -> Verdict<()> {
    let Some(&VersionRef { store, secret, version }) = sources.get(&copy.id) else { return Ok(()) };
    let account = write.account;
    gate::permit(view, identity, Right::Bind, GrantScope::Store(account, store))?;
    check_domains(view, identity, account, store, write.store)?;

    let source = find_secret(view, SecretRef { account, store, secret })?;
    if view.has(key::Rotated { secret }) {
        return reject(Reason::SecretIsRotated { secret: source.name });
    }
    let becomes_plain = view.has(key::Plain { secret: copy.id }) || variables::is_declared_plain(view, copy.name);
    if becomes_plain && !view.has(key::Plain { secret }) {
        return reject(Reason::SecretIntoVariable { secret: copy.name.clone() });
    }

    // The auditors of both stores must learn of the copy.
    let source_path = format!("{}/{}", view.store(account, store)?.name, source.name);
    let copy_path = format!("{}/{}", view.store(account, write.store)?.name, copy.name);
    let describe = |store, path: &str, field: &str, other: &str| AuditChange {
        scope: GrantScope::Store(account, store),
        secret: None,
        object: ObjectKind::Secret.name_object(path),
        field: field.to_owned(),
        before: None,
        after: Some(AuditValue::Text(other.to_owned())),
    };
    view.other_effects.push(describe(store, &source_path, "promoted_to", &copy_path));
    view.other_effects.push(describe(write.store, &copy_path, "promoted_from", &source_path));

    inherit_origin(view, secret, &source, version, copy.id, copy.value)?;
    check_source_scopes(view, identity, source)
}

/// Gives a copied secret the properties of its source: whether it is a plain variable or a JSON object, and the key
/// domains in which its value was ever sealed. Returns the source's record.
fn inherit(
    view: &mut View<'_>,
    source: SecretRef,
    source_version: Version,
    store: StoreId,
    item: &NewSecret,
) -> Verdict<SecretRecord> {
    let record = find_secret(view, source)?;
    inherit_origin(view, source.secret, &record, source_version, item.id, &item.value)?;

    if view.has(key::Plain { secret: source.secret }) {
        view.put(key::Plain { secret: item.id }, &());
    }
    json_objects::inherit(view, source, source_version, SecretRef { store, secret: item.id, ..source })?;
    Ok(record)
}

/// Records the source's key domains for the copy, because a node that could decrypt the source knows its value.
fn inherit_origin(
    view: &mut View<'_>,
    source: SecretId,
    record: &SecretRecord,
    version: Version,
    copy: SecretId,
    value: &SealedInput,
) -> Verdict<()> {
    let Some(entry) = view.version(source, record, version)? else {
        return reject(Reason::CopiedVersionGone { version, secret: record.name.clone() });
    };

    view.copied.push((record.store, source));

    // The source has two values, and the caller cannot have meant both.
    if view.has(key::Staged { secret: source }) && view.supports(Feature::WholeRollouts)? {
        return reject(Reason::SecretInRollout { secret: record.name.clone() });
    }

    if view.supports(Feature::KekRotation)? {
        let sealed = view.value(source, record, &entry)?;
        let mut origin = view.state.origin(source, &entry, &sealed.domain)?;
        origin.add_domain(&value.domain, view.time);
        view.put(key::Origin { secret: copy, value: value.value_id }, &origin);
    }
    Ok(())
}
