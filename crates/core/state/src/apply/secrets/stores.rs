//! Accounts, stores and quotas.

use types::{AccountId, AccountName, ScopeSet, StoreId, StoreName, VALUE_BYTES_MAX};

use crate::{
    AuditChange, AuditValue, Feature, GrantScope, LimitsEdit, Prefix, Reason, ReplyBody, StoreEdit,
    apply::{Identity, Verdict, View, backups, keys::domains, places, reject},
    key,
    limits::{ACCOUNTS_MAX, Quota},
    record::{AccountRecord, StoreOptions, StoreRecord},
};

pub(crate) fn create_account(view: &mut View<'_>, account: AccountId, name: &AccountName) -> Verdict<ReplyBody> {
    view.settings()?;
    if view.has(key::Account { account }) {
        return reject(Reason::AccountExists { account });
    }

    if view.supports(Feature::AccountNames)? {
        check_account_name_is_free(view, name)?;
    }

    let mut totals = view.totals()?;
    if totals.accounts >= ACCOUNTS_MAX {
        return reject(Reason::TooManyAccounts { max: ACCOUNTS_MAX });
    }
    totals.accounts += 1;
    view.put(key::Totals, &totals);

    let record = AccountRecord { name: name.clone(), created: view.time, current_dek: None, previous_dek: None };
    view.put(key::Account { account }, &record);
    Ok(ReplyBody::AccountCreated { account })
}

pub(crate) fn rename_account(view: &mut View<'_>, account: AccountId, name: &AccountName) -> Verdict<()> {
    let record = view.account(account)?;
    if record.name == *name {
        return Ok(());
    }
    check_account_name_is_free(view, name)?;

    view.other_effects.push(AuditChange {
        scope: GrantScope::Account(account),
        secret: None,
        object: format!("account {account}"),
        field: "name".to_owned(),
        before: Some(AuditValue::Text(record.name.to_string())),
        after: Some(AuditValue::Text(name.to_string())),
    });
    view.put(key::Account { account }, &AccountRecord { name: name.clone(), ..record });
    Ok(())
}

fn check_account_name_is_free(view: &View<'_>, name: &AccountName) -> Verdict<()> {
    if view.state.accounts_named(name)?.is_empty() {
        return Ok(());
    }
    reject(Reason::AccountNameTaken { account: name.clone() })
}

pub(crate) fn create_store(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    name: &StoreName,
    options: StoreOptions,
) -> Verdict<ReplyBody> {
    view.account(account)?;
    // A store id is also taken while deleted secrets are kept under it for undelete.
    if view.has(key::Store { store }) || view.any(&Prefix::deleted(store)) {
        return reject(Reason::StoreIdTaken { store });
    }
    if view.has(key::StoreName { account, name: name.clone() }) {
        return reject(Reason::StoreExists { store: name.clone() });
    }

    let record =
        StoreRecord { account, name: name.clone(), created: view.time, modified: view.time, deleting: false, options };
    insert(view, store, &record)?;

    let domain = view.state.default_domain(account)?;
    domains::assign(view, key::StoreDomain { store }, &domain)?;
    super::versions::put_limit(view, store, view.state.default_version_limit(account)?);
    Ok(ReplyBody::StoreCreated { store })
}

pub(crate) fn edit(
    view: &mut View<'_>,
    identity: &Identity,
    account: AccountId,
    store: StoreId,
    edits: &[StoreEdit],
) -> Verdict<ReplyBody> {
    let before = view.store(account, store)?;
    let mut record = before.clone();
    let mut place = places::read_place(view, store)?;
    for edit in edits {
        match edit {
            StoreEdit::SetScopes(scopes) => set_scopes(view, store, &mut record, *scopes)?,
            StoreEdit::SetProject(project) => place.project.clone_from(project),
            StoreEdit::SetEnvironment(environment) => place.environment.clone_from(environment),
        }
    }

    if record != before {
        view.put(key::Store { store }, &StoreRecord { modified: view.time, ..record });
    }
    places::move_store(view, identity, account, store, &place)?;
    Ok(ReplyBody::StoreEdited)
}

fn set_scopes(view: &mut View<'_>, store: StoreId, record: &mut StoreRecord, scopes: ScopeSet) -> Verdict<()> {
    let key = key::StoreScopes { store };
    let before = view.read(key.clone())?.unwrap_or(ScopeSet::WORKERS);
    if !before.without(scopes).is_empty() {
        backups::outdate(view)?;
    }

    if before != scopes {
        if scopes == ScopeSet::WORKERS {
            view.delete(key)
        } else {
            view.put(key, &scopes)
        }
        record.modified = view.time;
    }
    Ok(())
}

/// Writes a store's record and name index, if the quota allows another store.
pub(crate) fn insert(view: &mut View<'_>, store: StoreId, record: &StoreRecord) -> Verdict<()> {
    let account = record.account;
    crate::apply::apps::renaming::check_store_name(view, account, &record.name)?;
    let mut usage = view.usage(account)?;
    let quota = view.state.quota(account)?;
    if usage.stores >= quota.stores {
        return reject(Reason::StoreQuotaReached { count: usage.stores, max: quota.stores });
    }

    usage.stores += 1;
    view.put(key::Usage { account }, &usage);
    view.put(key::StoreName { account, name: record.name.clone() }, &store);
    view.put(key::Store { store }, record);
    Ok(())
}

pub(crate) fn set_quota(view: &mut View<'_>, account: AccountId, quota: Option<Quota>) -> Verdict<ReplyBody> {
    view.account(account)?;
    match quota {
        None => view.delete(key::Quota { account }),
        Some(quota) if quota.value_bytes as usize <= VALUE_BYTES_MAX => view.put(key::Quota { account }, &quota),
        Some(quota) => {
            return reject(Reason::ValueQuotaTooLarge { bytes: quota.value_bytes, max: VALUE_BYTES_MAX });
        }
    }
    Ok(ReplyBody::QuotaSet)
}

/// Changes only the given limits of a quota, so that concurrent edits of different limits do not undo each other.
pub(crate) fn edit_quota(view: &mut View<'_>, account: AccountId, edit: &LimitsEdit) -> Verdict<ReplyBody> {
    let LimitsEdit { stores, secrets, value_bytes, .. } = *edit;
    view.account(account)?;
    if stores.or(secrets).or(value_bytes).is_none() {
        return reject(Reason::NoQuotaNamed);
    }

    let current = view.state.quota(account)?;
    let quota = Quota {
        stores: stores.unwrap_or(current.stores),
        secrets: secrets.unwrap_or(current.secrets),
        value_bytes: value_bytes.unwrap_or(current.value_bytes),
    };
    set_quota(view, account, Some(quota))
}
