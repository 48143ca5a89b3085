//! Records the KV version of the Vault mounts that an account has imported, so that every edge serves them as Vault
//! did. Edges take the first segment of any other path for a mount of version 2.
//!
//! A client that meets another KV version than before finds no fields, and some render that without an error. So a
//! change is rejected while a consumer is bound to a store in the mount.

use std::collections::BTreeMap;

use types::{
    AccountId, StoreName,
    vault_path::{self, KvVersion},
};

use crate::{
    Prefix, Reason, ReplyBody,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{PAGE_MAX, VAULT_MOUNT_BYTES_MAX, VAULT_MOUNTS_MAX},
    read_all_pages,
};

pub(crate) fn set(
    view: &mut View<'_>,
    account: AccountId,
    path: &str,
    version: Option<KvVersion>,
    force: bool,
) -> Verdict<ReplyBody> {
    view.account(account)?;
    let is_reserved = vault_path::overlap(path, "sys") || vault_path::overlap(path, "auth");
    if path.len() > VAULT_MOUNT_BYTES_MAX || !vault_path::is_valid(path) || is_reserved {
        return reject(Reason::InvalidVaultMount { max: VAULT_MOUNT_BYTES_MAX });
    }

    let mut record = view.read(key::VaultMounts { account })?.unwrap_or_default();
    let before = match version {
        Some(version) => record.mounts.insert(path.to_owned(), version),
        None => record.mounts.remove(path),
    };
    if before == version {
        return Ok(ReplyBody::LimitsSet);
    }
    if record.mounts.len() > VAULT_MOUNTS_MAX {
        return reject(Reason::TooManyVaultMounts { max: VAULT_MOUNTS_MAX });
    }

    let default = if path.contains('/') { None } else { Some(KvVersion::Two) };
    if before.or(default) != version.or(default)
        && !force
        && let Some(store) = find_bound_store(view, account, path)?
    {
        return reject(Reason::VaultMountInUse { mount: path.to_owned(), store });
    }

    if record.mounts.is_empty() {
        view.delete(key::VaultMounts { account });
    } else {
        view.put(key::VaultMounts { account }, &record);
    }
    Ok(ReplyBody::LimitsSet)
}

/// Finds a store with paths in the mount, to which or into which a consumer is bound.
fn find_bound_store(view: &View<'_>, account: AccountId, mount: &str) -> Result<Option<StoreName>, Halt> {
    let mut stores = BTreeMap::new();
    for key::StoreName { name, .. } in view.state.keys_of(&Prefix::store_names(account)) {
        if vault_path::overlap(&vault_path::from_name(name.as_str()), mount)
            && let Some(id) = view.state.store_id(account, &name)?
        {
            stores.insert(id, name);
        }
    }
    if stores.is_empty() {
        return Ok(None);
    }

    for found in read_all_pages(|after| view.state.bindings_of_account(account, after, PAGE_MAX, |_, _| true)) {
        let (_, _, binding) = found?;
        if let Some(name) = stores.remove(&binding.target.store()) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}
