//! The effects of a command, for its audit entry. Since feature level 10.
//!
//! Each record that the command wrote is described twice, as it was and as it is, and the differences become
//! [`AuditChange`]s. The log therefore says what happened rather than what was requested, whichever command did it:
//!
//! ```text
//! secret prod/DB    scopes    workers -> workers,containers
//! ```
//!
//! These texts are hashed into the audit chain. **Once a feature level is released, its wording must not change.**

mod access;
mod properties;

use types::{SecretId, StoreId};

use self::properties::{DESCRIBED_KEYSPACES, Property, describe_record, describe_secret};
use super::{Halt, View, view::WrittenSecretRecord};
use crate::{AuditChange, AuditContext, AuditEntry, Feature, TypedKey, key};

/// An entry lists changes until their objects' names reach this size. That is enough for a full batch of secrets.
const OBJECT_BYTES_MAX: usize = 128 << 10;

/// Lists what the command has changed so far. Call it before expired records are swept, which is not the caller's
/// doing.
pub(super) fn list_changes(view: &View<'_>) -> Result<Vec<AuditChange>, Halt> {
    let changed = view.list_changed_keys(&DESCRIBED_KEYSPACES);
    if changed.is_empty() || !view.supports(Feature::AuditedEffects)? {
        return Ok(Vec::new());
    }

    let unchanged = View::new(view.state, view.index, view.time);
    let mut changes = Vec::new();
    for key in changed.iter().filter_map(|key| key.decode().ok()) {
        if let TypedKey::Secret { store, secret } = key
            && let Some(written) = view.find_written_secret(store, secret)?
        {
            // Most writes only replace a value, and so need not describe the same scopes twice.
            let with_scopes = view.may_change_scopes(written);
            let before = describe_secret(&unchanged, secret, written.before.as_ref(), with_scopes)?;
            let after = describe_secret(view, secret, written.after.as_ref(), with_scopes)?;
            compare_properties(before, after, &mut changes);
        } else {
            compare_properties(describe_record(&unchanged, &key)?, describe_record(view, &key)?, &mut changes);
        }
    }
    Ok(changes)
}

fn compare_properties(mut before: Vec<Property>, mut after: Vec<Property>, changes: &mut Vec<AuditChange>) {
    before.retain(|old| after.extract_if(.., |new| new == old).count() == 0);

    for old in before {
        let new = after.iter().position(|new| new.replaces(&old)).map(|index| after.remove(index));
        let added = old.into_addition();
        changes.push(AuditChange { before: added.after, after: new.map(|new| new.value), ..added });
    }
    changes.extend(after.into_iter().map(Property::into_addition));
}

pub(super) fn build_context(
    view: &View<'_>,
    entry: &AuditEntry,
    mut changes: Vec<AuditChange>,
) -> Result<AuditContext, Halt> {
    let total = changes.len();
    let mut bytes = 0;
    changes.retain(|change| {
        bytes += change.object.len();
        bytes <= OBJECT_BYTES_MAX
    });
    let mut context =
        AuditContext { changes_left_out: (total - changes.len()) as u64, changes, ..AuditContext::default() };

    let target = &entry.target;
    if let Some(account) = target.account {
        context.account_name =
            view.read(key::Account { account })?.map(|record| record.name.into()).unwrap_or_default();
    }
    if let Some(store) = target.store {
        context.store_name = find_store_name(view, store)?;
        context.secret_names =
            target.secrets.iter().map(|secret| find_secret_name(view, store, *secret)).collect::<Result<_, _>>()?;
    }
    if let Some(sources) = entry.copied_from() {
        context.source_store_name = find_store_name(view, sources.store)?;
    }
    Ok(context)
}

/// Finds the name of a store, even if this command has deleted it.
fn find_store_name(view: &View<'_>, store: StoreId) -> Result<String, Halt> {
    let record = match view.read(key::Store { store })? {
        None => view.state.store(store)?,
        found => found,
    };
    Ok(record.map(|record| record.name.into()).unwrap_or_default())
}

/// Finds the name of a secret, even if this command has deleted or destroyed it.
fn find_secret_name(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<String, Halt> {
    if let Some(WrittenSecretRecord { after: Some(record), .. }) = view.find_written_secret(store, secret)? {
        return Ok(record.name.to_string());
    }
    if let Some(record) = view.read(key::Secret { store, secret })? {
        return Ok(record.name.into());
    }

    let deleted = view.state.deleted_secret(store, secret)?.map(|deleted| deleted.secret);
    Ok(view.state.secret(store, secret)?.or(deleted).map(|record| record.name.into()).unwrap_or_default())
}
