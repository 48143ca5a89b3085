//! Accounts and their quotas.

use std::sync::Arc;

use state::{
    AccountEdit, CommandBody, CommandKind, GrantScope, LimitsEdit, Modifier, ReplyBody, Right, State, StorageEdit,
    limits::VAULT_MOUNT_BYTES_MAX,
};
use types::{AccountId, KeyDomain, vault_path::KvVersion};
use wire::{
    parse::{self, AccountTarget},
    v1,
};

use super::{page_token, parse_page};
use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        operation::{Need, Operation},
        show, write,
    },
    request::{call::Call, caller::Caller, resolve},
};

fn show_account(state: &State, id: AccountId) -> Result<v1::Account, ApiError> {
    show::account(state, id, &resolve::account_record(state, id)?)
}

/// Returns the quota of an account, and how much of it is used.
pub(crate) fn quota(state: &State, id: AccountId) -> Result<v1::Quota, ApiError> {
    let quota = state.quota(id)?;
    let usage = state.usage(id)?;
    let limits = state.limits(id)?;
    let holdings = state.holdings(id)?;

    Ok(v1::Quota {
        stores_max: quota.stores.into(),
        secrets_max: quota.secrets.into(),
        value_bytes_max: quota.value_bytes.into(),
        stores: usage.stores.into(),
        secrets: usage.secrets.into(),
        tokens_max: limits.tokens.into(),
        tokens: holdings.tokens.into(),
        undelete_window_ms: limits.undelete_window_ms,
        undelete_secrets_max: limits.undelete_secrets.into(),
        undelete_bytes_max: limits.undelete_bytes,
        deleted_secrets: holdings.deleted_secrets.into(),
        deleted_bytes: holdings.deleted_bytes,
        storage: Some(show_storage(state, id)?),
    })
}

fn show_storage(state: &State, id: AccountId) -> Result<v1::StorageQuota, ApiError> {
    let account = state.account_use(id)?;
    let cluster = state.cluster_use()?;

    Ok(v1::StorageQuota {
        bytes: account.bytes,
        bytes_max: account.max,
        cluster_bytes: cluster.bytes,
        cluster_bytes_max: cluster.max,
        store_versions_max: state.default_version_limit(id)?,
    })
}

pub(crate) static CREATE: Operation<v1::CreateAccountRequest, v1::CreateAccountReply> =
    Operation::change("accounts.create", Need::Everywhere(CommandKind::CreateAccount.right()), &create);

async fn create(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateAccountRequest,
) -> Result<v1::CreateAccountReply, ApiError> {
    let name: types::AccountName = parse::name("name", message.name)?;
    let requested_id: Option<AccountId> =
        if message.id.is_empty() { None } else { Some(parse::id("id", &message.id)?) };

    let account = requested_id.unwrap_or_else(|| AccountId::from_bytes(core.entropy.id()));
    let plan = |_: &State, _: &Caller| Ok(CommandBody::CreateAccount { account, name: name.clone() });
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::AccountCreated { account } = reply.body else { return Err(wrong_reply()) };

    let account = Some(show_account(&core.consensus.local_state(), account)?);
    Ok(v1::CreateAccountReply { account, receipt: Some(reply.position.into()) })
}

pub(crate) static LIST: Operation<v1::ListAccountsRequest, v1::ListAccountsReply> =
    Operation::read("accounts.list", Need::Known, &list);

/// Lists the accounts that the caller sees.
async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListAccountsRequest,
) -> Result<v1::ListAccountsReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;

    let found = state.accounts(after.as_ref(), size, |id| caller.sees_account(id))?;
    let accounts =
        found.items.iter().map(|(id, record)| show::account(state, *id, record)).collect::<Result<_, _>>()?;
    Ok(v1::ListAccountsReply { accounts, next_page: page_token(found.next) })
}

pub(crate) static SHOW: Operation<v1::ShowAccountRequest, v1::Account> =
    Operation::read("accounts.show", Need::Known, &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowAccountRequest) -> Result<v1::Account, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let id = resolve::account(state, caller, target.as_ref())?;

    let mut account = show_account(state, id)?;
    // Mounts reveal the names of stores.
    if caller.may(Right::ReadMetadata, GrantScope::Account(id)) {
        for (path, version) in state.vault_mounts(id)?.unwrap_or_default().mounts {
            account.vault_mounts.push(v1::VaultMount { path, kv_version: version.number() });
        }
    }
    Ok(account)
}

pub(crate) static SET_VAULT_MOUNT: Operation<v1::SetVaultMountRequest, v1::SetVaultMountReply> =
    Operation::change("accounts.set_vault_mount", Need::Of(CommandKind::SetVaultMount.right()), &set_vault_mount);

async fn set_vault_mount(
    core: Arc<Core>,
    call: Call,
    message: v1::SetVaultMountRequest,
) -> Result<v1::SetVaultMountReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let v1::VaultMount { path, kv_version } = parse::required("mount", message.mount)?;
    let version = KvVersion::from_number(kv_version);
    if version.is_none() && kv_version != 0 {
        return Err(parse::FieldError::new("mount.kv_version", "must be 1 or 2, or 0 to remove the mount").into());
    }
    if path.len() > VAULT_MOUNT_BYTES_MAX {
        let problem = format_args!("has more than {VAULT_MOUNT_BYTES_MAX} bytes");
        return Err(parse::FieldError::too_large("mount.path", problem).into());
    }

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target.as_ref())?;
        caller.require(GrantScope::Account(account))?;
        Ok(CommandBody::SetVaultMount { account, path: path.clone(), version, force: message.force })
    };

    if message.dry_run {
        core.read(&call, |state, caller| write::rehearse_command(&core, state, caller, &plan(state, caller)?)).await?;
        return Ok(v1::SetVaultMountReply { receipt: None });
    }
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::SetVaultMountReply { receipt: Some(reply.position.into()) })
}

pub(crate) static EDIT: Operation<v1::EditAccountRequest, v1::EditAccountReply> =
    Operation::change("accounts.edit", Need::Everywhere(CommandKind::ChangeAccount.right()), &edit);

async fn edit(core: Arc<Core>, call: Call, message: v1::EditAccountRequest) -> Result<v1::EditAccountReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let domain = message.default_domain.map(|domain| parse::name::<KeyDomain>("default_domain", domain)).transpose()?;
    let name = message.name.map(|name| parse::name("name", name)).transpose()?;

    let edits = [domain.map(AccountEdit::DefaultDomain), name.map(AccountEdit::Rename)];
    let edits: Vec<_> = edits.into_iter().flatten().collect();
    if edits.is_empty() {
        return Err(parse::FieldError::new("default_domain", "is missing, and so is `name`").into());
    }

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target.as_ref())?;
        Ok(CommandBody::ChangeAccount { account, edits: edits.clone() })
    };

    let account = match write::commit_command(&core, &call, plan).await? {
        (Some(CommandBody::ChangeAccount { account, .. }), _) => {
            Some(show_account(&core.consensus.local_state(), account)?)
        }
        _ => None,
    };
    Ok(v1::EditAccountReply { account })
}

pub(crate) static SHOW_QUOTA: Operation<v1::ShowQuotaRequest, v1::Quota> =
    Operation::read("accounts.show_quota", Need::Of(Right::ReadMetadata), &show_quota);

async fn show_quota(core: Arc<Core>, call: Call, message: v1::ShowQuotaRequest) -> Result<v1::Quota, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, target.as_ref())?;
    caller.require(GrantScope::Account(account))?;
    quota(state, account)
}

pub(crate) static SET_QUOTA: Operation<v1::SetQuotaRequest, v1::SetQuotaReply> =
    Operation::change("accounts.set_quota", Need::Everywhere(CommandKind::EditLimits.right()), &set_quota);

async fn set_quota(core: Arc<Core>, call: Call, message: v1::SetQuotaRequest) -> Result<v1::SetQuotaReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let to_u32 = |field: &str, number: Option<u64>| {
        let fits = |number| u32::try_from(number).map_err(|_| parse::FieldError::new(field, "is above 4294967295"));
        number.map(fits).transpose()
    };
    let stores = to_u32("stores_max", message.stores_max)?;
    let secrets = to_u32("secrets_max", message.secrets_max)?;
    let value_bytes = to_u32("value_bytes_max", message.value_bytes_max)?;
    let edit = LimitsEdit {
        stores,
        secrets,
        value_bytes,
        tokens: to_u32("tokens_max", message.tokens_max)?,
        undelete_window_ms: message.undelete_window_ms,
        undelete_secrets: to_u32("undelete_secrets_max", message.undelete_secrets_max)?,
        undelete_bytes: message.undelete_bytes_max,
    };

    let storage = StorageEdit {
        bytes: message.bytes_max,
        store_versions: message.store_versions_max,
        cluster_bytes: message.cluster_bytes_max,
    };
    let edits_storage = storage != StorageEdit::default();
    let call = if edits_storage { call.with_modifier(Modifier::EditStorage(storage)) } else { call };

    // The limits on stores, secrets and value size have a command, and so an audit action, of their own.
    let is_quota_only = !edits_storage && edit == LimitsEdit { stores, secrets, value_bytes, ..LimitsEdit::default() };
    if message.all_accounts && target.is_some() {
        return Err(parse::FieldError::new("account", "cannot be combined with all_accounts").into());
    }

    let plan = |state: &State, caller: &Caller| {
        if message.all_accounts {
            return Ok(CommandBody::EditLimits { account: None, edit });
        }

        let account = resolve::account(state, caller, target.as_ref())?;
        if !is_quota_only {
            return Ok(CommandBody::EditLimits { account: Some(account), edit });
        }
        Ok(CommandBody::EditQuota { account, stores, secrets, value_bytes })
    };
    let (body, _) = write::commit_command(&core, &call, plan).await?;

    let account = match body {
        Some(CommandBody::EditQuota { account, .. }) => account,
        Some(CommandBody::EditLimits { account: Some(account), .. }) => account,
        _ => return Ok(v1::SetQuotaReply { quota: None }),
    };
    Ok(v1::SetQuotaReply { quota: Some(quota(&core.consensus.local_state(), account)?) })
}
