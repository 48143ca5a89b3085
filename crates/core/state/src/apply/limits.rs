//! Account limits and their usage counters, since feature level 3.

use std::collections::BTreeMap;

use types::AccountId;

use super::{Halt, Verdict, View, access::operators, keys::domains, reject, secrets::stores};
use crate::{
    AccountEdit, Feature, LimitsEdit, Modifier, Reason, ReplyBody, StorageEdit, key,
    limits::{
        UNDELETE_BYTES_MAX, UNDELETE_SECRETS_MAX, UNDELETE_SECRETS_UNLIMITED, UNDELETE_WINDOW_MAX, VERSIONS_MAX,
        VERSIONS_MIN, WORKER_VERSION_BYTES_MAX, WORKER_VERSIONS_MAX,
    },
    record::{HoldingsRecord, LimitsRecord},
    state::own_account,
};

pub(crate) fn change_account(view: &mut View<'_>, account: AccountId, edits: &[AccountEdit]) -> Verdict<ReplyBody> {
    view.account(account)?;

    let mut workers = view.state.worker_limits(account)?;
    for edit in edits {
        match *edit {
            AccountEdit::WorkerVersionBytes(bytes @ ..=WORKER_VERSION_BYTES_MAX) => workers.version_bytes = bytes,
            AccountEdit::WorkerVersionBytes(_) => {
                return reject(Reason::VersionLimitTooLarge { max: WORKER_VERSION_BYTES_MAX });
            }
            AccountEdit::WorkerVersions(versions @ 2..=WORKER_VERSIONS_MAX) => workers.versions = versions,
            AccountEdit::WorkerVersions(_) => return reject(Reason::KeptVersionCount { max: WORKER_VERSIONS_MAX }),
            AccountEdit::ScriptBytes(bytes) => view.put(key::ScriptQuota { account }, &bytes),
            AccountEdit::DefaultDomain(ref domain) => {
                domains::check_not_of_environment(view, domain)?;
                domains::assign(view, key::AccountDomain { account }, domain)?;
            }
            AccountEdit::Rename(ref name) => super::secrets::stores::rename_account(view, account, name)?,
        }
    }

    view.put(key::WorkerLimits { account }, &workers);
    Ok(ReplyBody::LimitsSet)
}

pub(crate) fn edit(view: &mut View<'_>, account: Option<AccountId>, edit: &LimitsEdit) -> Verdict<ReplyBody> {
    let LimitsEdit { stores, secrets, value_bytes, tokens, undelete_window_ms, undelete_secrets, undelete_bytes } =
        *edit;
    let edits_quota = stores.or(secrets).or(value_bytes).is_some();
    let edits_limits = tokens.or(undelete_secrets).is_some() || undelete_window_ms.or(undelete_bytes).is_some();

    match account {
        Some(account) => drop(view.account(account)?),
        None if edits_quota => {
            return reject(Reason::QuotaNeedsAccount);
        }
        None => {}
    }
    let storage = view.modifiers.iter().find_map(|modifier| match modifier {
        Modifier::EditStorage(storage) => Some(storage),
        _ => None,
    });
    match storage {
        Some(storage) => edit_storage(view, account, storage)?,
        None if !edits_quota && !edits_limits => return reject(Reason::NoLimitNamed),
        None => {}
    }

    if undelete_window_ms.is_some_and(|window| u128::from(window) > UNDELETE_WINDOW_MAX.as_millis()) {
        return reject(Reason::UndeleteWindowTooLong { max_days: UNDELETE_WINDOW_MAX.as_secs() / 86_400 });
    }
    let lifts_limit = undelete_secrets == Some(UNDELETE_SECRETS_UNLIMITED) && view.supports(Feature::FairUndelete)?;
    if undelete_secrets.is_some_and(|max| max > UNDELETE_SECRETS_MAX && !lifts_limit)
        || undelete_bytes.is_some_and(|max| max > UNDELETE_BYTES_MAX)
    {
        return reject(Reason::UndeleteLimitTooLarge {
            max_secrets: UNDELETE_SECRETS_MAX,
            max_bytes: UNDELETE_BYTES_MAX,
        });
    }

    if let Some(account) = account
        && edits_quota
    {
        stores::edit_quota(view, account, edit)?;
    }
    if edits_limits {
        let current = view.state.limits_set(account)?;
        let limits = LimitsRecord {
            tokens: tokens.or(current.tokens),
            undelete_window_ms: undelete_window_ms.or(current.undelete_window_ms),
            undelete_secrets: undelete_secrets.or(current.undelete_secrets),
            undelete_bytes: undelete_bytes.or(current.undelete_bytes),
        };
        view.put(key::Limits { account }, &limits);
    }
    Ok(ReplyBody::LimitsSet)
}

pub(crate) fn holdings(view: &View<'_>, account: AccountId) -> Result<HoldingsRecord, Halt> {
    Ok(view.read(key::Holdings { account: Some(account) })?.unwrap_or_default())
}

/// Counts a new token against its account's limit. At the limit, first removes expired tokens.
pub(crate) fn reserve_token(view: &mut View<'_>, account: Option<AccountId>) -> Verdict<()> {
    let Some(account) = account else { return Ok(()) };
    if !view.supports(Feature::AccountLimits)? {
        return Ok(());
    }

    let limit = view.state.limits(account)?.tokens;
    if holdings(view, account)?.tokens >= limit {
        operators::drop_expired(view, |operator| {
            own_account(&operator.token.grants, operator.member()) == Some(account)
        })?;
    }

    let mut held = holdings(view, account)?;
    if held.tokens >= limit {
        return reject(Reason::TokenQuotaReached { count: held.tokens, max: limit });
    }
    held.tokens += 1;
    view.put(key::Holdings { account: Some(account) }, &held);
    Ok(())
}

/// Decrements an account's token count when a token is removed.
pub(crate) fn release_token(view: &mut View<'_>, account: Option<AccountId>) -> Result<(), Halt> {
    let Some(account) = account else { return Ok(()) };
    if !view.supports(Feature::AccountLimits)? {
        return Ok(());
    }
    view.update(key::Holdings { account: Some(account) }, |held| held.tokens = held.tokens.saturating_sub(1))
}

/// Counts the existing tokens when the cluster enables [`Feature::AccountLimits`].
pub(crate) fn count_existing_tokens(view: &mut View<'_>) -> Result<(), Halt> {
    let mut tokens = BTreeMap::<AccountId, u32>::new();
    operators::visit_operators(view, |operator| {
        if let Some(account) = own_account(&operator.token.grants, operator.member()) {
            *tokens.entry(account).or_default() += 1;
        }
    })?;

    for (account, tokens) in tokens {
        view.update(key::Holdings { account: Some(account) }, |held| held.tokens = tokens)?;
    }
    Ok(())
}

/// Changes the storage limits of an account, or with `None` their defaults.
fn edit_storage(view: &mut View<'_>, account: Option<AccountId>, edit: &StorageEdit) -> Verdict<()> {
    if let Some(versions) = edit.store_versions {
        check_version_limit(versions)?;
    }

    if edit.bytes.or(edit.store_versions).is_some() {
        view.update(key::StorageLimits { account }, |limits| {
            limits.bytes = edit.bytes.or(limits.bytes);
            limits.store_versions = edit.store_versions.or(limits.store_versions);
        })?;
    }
    if let Some(max) = edit.cluster_bytes {
        view.put(key::ClusterBytesMax, &max);
    }
    Ok(())
}

pub(crate) fn check_version_limit(versions: u64) -> Verdict<()> {
    if !(VERSIONS_MIN as u64..=VERSIONS_MAX as u64).contains(&versions) {
        return reject(Reason::VersionLimitInvalid { min: VERSIONS_MIN, max: VERSIONS_MAX });
    }
    Ok(())
}
