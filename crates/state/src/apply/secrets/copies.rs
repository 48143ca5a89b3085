//! Copies secrets. The node that proposes the command has already re-encrypted each value for the new secret.
//!
//! In another store, other operators may bind the copy, and other edges may decrypt it. Copying across stores therefore
//! requires the permission to bind the source, and to manage key domains if the domains differ.

use types::{AccountId, ConsumerKind, Scope, StoreId, Version};

use super::{SecretRef, find_secret, json_objects};
use crate::{
    CopiedSecret, Feature, GrantScope, NewDek, NewSecret, Reason, ReplyBody, Right,
    apply::{Halt, Identity, Verdict, View, gate, keys::domains, reject, secrets},
    key,
    record::SecretRecord,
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
    let source_domain = domains::read_store_domain(view, from)?;
    let target_domain = domains::read_store_domain(view, store)?;
    if source_domain != target_domain && gate::permit(identity, Right::ManageDomains, GrantScope::Cluster).is_err() {
        return reject(Reason::CopyChangesDomain { from: source_domain, to: target_domain });
    }

    for item in items {
        let source = SecretRef { account, store: from, secret: item.source };
        let source = inherit(view, source, item.version, store, &item.copy)?;
        let scopes = view.scopes_of(&source)?;
        if scopes.is_empty() {
            return reject(Reason::CopyNeedsScope { secret: source.name });
        }

        // If a secret has only the gateway scope, the permission to bind it does not reveal its value. But an Admin of
        // the target store could reveal a copy by adding another scope. So also require the permission to manage the
        // source.
        if scopes.iter().eq([Scope::of_kind(ConsumerKind::Gateway)])
            && gate::permit(identity, Right::ManageSecrets, GrantScope::Store(account, from)).is_err()
        {
            return reject(Reason::CopyExposesKey { secret: source.name });
        }
    }

    let copies: Vec<_> = items.iter().map(|item| item.copy.clone()).collect();
    secrets::create(view, account, store, &copies, new_dek)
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
    let Some(entry) = record.version(source_version) else {
        return reject(Reason::CopiedVersionGone { version: source_version, secret: record.name.clone() });
    };

    if view.has(key::Plain { secret: source.secret }) {
        view.put(key::Plain { secret: item.id }, &());
    }
    json_objects::inherit(view, source, source_version, SecretRef { store, secret: item.id, ..source })?;

    // Record the source's key domains for the copy, because a node that could decrypt the source knows the copy's value
    // too.
    if view.supports(Feature::KekRotation)? {
        let sealed = view.read(key::Value { secret: source.secret, value: entry.value_id })?;
        let sealed = sealed.ok_or(Halt::Broken { what: "a version refers to a missing value" })?;
        let mut origin = view.state.origin(source.secret, entry, &sealed.domain)?;
        origin.add_domain(&item.value.domain, view.time);
        view.put(key::Origin { secret: item.id, value: item.value.value_id }, &origin);
    }
    Ok(record)
}
