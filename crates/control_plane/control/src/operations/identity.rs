//! The caller's identity, and the accounts that it can see.

use std::sync::Arc;

use state::{GrantScope, Right, State, record::AccountRecord};
use types::{AccountId, UnixMillis};

use super::{
    accounts,
    lists::{CountedPage, Window},
};
use crate::{
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        show,
    },
    request::{
        call::Call,
        caller::{Caller, CallerIdentity},
        resolve,
    },
};

pub(crate) struct Identity {
    /// The public id of the caller's token, or the number of its node.
    pub(crate) id: String,
    pub(crate) name: String,
    /// The time at which the token expires; none if it never does.
    pub(crate) expires: Option<UnixMillis>,
}

pub(crate) static USER: Operation<(), Identity> = Operation::read("identity.user", Need::Known, &identity);
pub(crate) static VERIFY_TOKEN: Operation<(), Identity> = Operation::read("tokens.verify", Need::Known, &identity);

async fn identity(core: Arc<Core>, call: Call, (): ()) -> Result<Identity, ApiError> {
    let (caller, _) = core.identify_on_newest(&call).await?;
    Ok(match caller.identity() {
        CallerIdentity::Operator { token, expires, .. } => {
            Identity { id: token.to_string(), name: caller.name(), expires: *expires }
        }
        CallerIdentity::Node(node) => Identity { id: node.to_string(), name: caller.name(), expires: None },
    })
}

/// An account that the caller sees, with the caller's roles there.
pub(crate) struct VisibleAccount {
    pub(crate) account: wire::v1::Account,
    pub(crate) roles: Vec<String>,
    /// The account's quota and usage. This is `None` if the caller may not read them.
    pub(crate) quota: Option<wire::v1::Quota>,
}

pub(crate) struct AccountsQuery {
    /// If this is set, only the account with this name is listed.
    pub(crate) name: Option<String>,
    pub(crate) window: Window,
}

pub(crate) static ACCOUNTS: Operation<AccountsQuery, CountedPage<VisibleAccount>> =
    super::accounts::LIST.variant(&accounts);

/// Lists the accounts that the caller sees, sorted by name.
async fn accounts(
    core: Arc<Core>,
    call: Call,
    AccountsQuery { name, window }: AccountsQuery,
) -> Result<CountedPage<VisibleAccount>, ApiError> {
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let mut all = resolve::visible_accounts(state, caller)?;
    all.retain(|(_, record)| name.as_ref().is_none_or(|name| record.name.as_str() == name));

    all.sort_by(|(left, one), (right, other)| one.name.cmp(&other.name).then(left.cmp(right)));
    if window.descending {
        all.reverse();
    }

    window.select(all.into_iter().map(Ok), |(id, record)| show_account(state, caller, id, &record))
}

pub(crate) static ACCOUNT: Operation<String, VisibleAccount> = super::accounts::SHOW.variant(&account);

async fn account(core: Arc<Core>, call: Call, account: String) -> Result<VisibleAccount, ApiError> {
    let target = wire::parse::AccountTarget::parse_optional("account", account)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let id = resolve::account(state, caller, target.as_ref())?;
    show_account(state, caller, id, &resolve::account_record(state, id)?)
}

fn show_account(
    state: &State,
    caller: &Caller,
    id: AccountId,
    record: &AccountRecord,
) -> Result<VisibleAccount, ApiError> {
    let mut roles: Vec<String> = caller
        .grants()
        .iter()
        .filter(|grant| grant.scope.account().is_none_or(|account| account == id))
        .map(|grant| grant.role.name().to_owned())
        .collect();
    roles.sort_unstable();
    roles.dedup();

    let may_read_quota = caller.may(Right::ReadMetadata, GrantScope::Account(id));
    let quota = if may_read_quota { Some(accounts::quota(state, id)?) } else { None };
    Ok(VisibleAccount { account: show::account(state, id, record)?, roles, quota })
}
