//! Routes for the caller's identity and its visible accounts.

use serde::Serialize;
use utoipa::ToSchema;
use wire::v1;

use super::{
    objects::time,
    request::RestRequest,
    response::{Envelope, Failure, RestResponse},
};
use crate::operations::{
    self,
    identity::{self, AccountsQuery, Identity, VisibleAccount},
};

/// The caller.
#[derive(Serialize, ToSchema)]
pub(super) struct User {
    /// The token's public id. Each token is represented as a user.
    id: String,
    /// The name of the token's holder.
    email: String,
    /// The same as `email`.
    username: String,
}

/// The token that was sent with the request.
#[derive(Serialize, ToSchema)]
pub(super) struct Verified {
    id: String,
    /// Always `active`, because other tokens are rejected.
    status: String,
    /// RFC 3339, UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires_on: Option<String>,
}

/// An account.
#[derive(Serialize, ToSchema)]
pub(super) struct Account {
    id: String,
    name: String,
    #[serde(rename = "type")]
    kind: String,
    created_on: String,
    /// Quotas and usage, if the token may read them. Not in Cloudflare's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    quota: Option<Quota>,
}

/// The caller's membership in an account.
#[derive(Serialize, ToSchema)]
pub(super) struct Membership {
    /// The account id.
    id: String,
    status: String,
    account: Account,
    /// The names of the caller's roles.
    roles: Vec<String>,
}

/// An account's quotas and usage. Only `secrets` is in Cloudflare's API.
#[derive(Serialize, ToSchema)]
pub(super) struct Quota {
    secrets: Use,
    stores: Use,
    /// Tokens limited to this account.
    tokens: Use,
    /// Recoverable deleted secrets.
    deleted_secrets: Use,
    /// Total size of deleted secrets' encrypted values, in bytes.
    deleted_bytes: Use,
    /// Total size of all versions of all secrets, consumers, bindings and Worker settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<Use>,
    /// Maximum value size, in bytes.
    value_bytes_max: u64,
    /// How long a deleted secret remains recoverable.
    undelete_window_ms: u64,
}

/// A quota and its usage.
#[derive(Serialize, ToSchema)]
pub(super) struct Use {
    quota: u64,
    usage: u64,
}

impl From<v1::Quota> for Quota {
    fn from(quota: v1::Quota) -> Self {
        Self {
            secrets: Use { quota: quota.secrets_max, usage: quota.secrets },
            stores: Use { quota: quota.stores_max, usage: quota.stores },
            tokens: Use { quota: quota.tokens_max, usage: quota.tokens },
            deleted_secrets: Use { quota: quota.undelete_secrets_max, usage: quota.deleted_secrets },
            deleted_bytes: Use { quota: quota.undelete_bytes_max, usage: quota.deleted_bytes },
            bytes: quota.storage.map(|storage| Use { quota: storage.bytes_max, usage: storage.bytes }),
            value_bytes_max: quota.value_bytes_max,
            undelete_window_ms: quota.undelete_window_ms,
        }
    }
}

impl Account {
    fn new(account: v1::Account, quota: Option<v1::Quota>) -> Self {
        let created_on = time(account.created_ms);
        Self {
            id: account.id,
            name: account.name,
            kind: "standard".to_owned(),
            created_on,
            quota: quota.map(Quota::from),
        }
    }
}

/// Returns the authenticated caller.
#[utoipa::path(get, path = "/user", tag = "identity", responses((status = 200, body = Envelope<User>)))]
pub(super) async fn user(request: RestRequest) -> Result<RestResponse<User>, Failure> {
    let Identity { id, name, .. } = request.run(&identity::USER, ()).await?;
    Ok(RestResponse::new(User { id, email: name.clone(), username: name }))
}

/// Checks whether the token is valid.
#[utoipa::path(
    get, path = "/user/tokens/verify", tag = "identity",
    responses((status = 200, body = Envelope<Verified>)),
)]
pub(super) async fn verify(request: RestRequest) -> Result<RestResponse<Verified>, Failure> {
    let Identity { id, expires, .. } = request.run(&identity::VERIFY_TOKEN, ()).await?;
    Ok(RestResponse::new(Verified { id, status: "active".to_owned(), expires_on: expires.map(|at| time(at.get())) }))
}

/// Checks whether the token is valid, and has access to the account.
#[utoipa::path(
    get, path = "/accounts/{account_id}/tokens/verify", tag = "identity",
    responses((status = 200, body = Envelope<Verified>)),
)]
pub(super) async fn verify_in_account(request: RestRequest) -> Result<RestResponse<Verified>, Failure> {
    request.run(&identity::ACCOUNT, request.param("account_id")).await?;
    verify(request).await
}

/// Lists the accounts visible to the caller.
#[utoipa::path(
    get, path = "/accounts", tag = "identity",
    params(
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
        (
            "direction" = Option<String>, Query, pattern = "^(asc|desc)$",
            description = "Sort direction, by name: asc or desc",
        ),
        ("name" = Option<String>, Query, description = "Only the account with this name"),
    ),
    responses((status = 200, body = Envelope<Vec<Account>>)),
)]
pub(super) async fn accounts(request: RestRequest) -> Result<RestResponse<Vec<Account>>, Failure> {
    let query = AccountsQuery { name: request.query.get("name").map(str::to_owned), window: request.window()? };
    let page = request.run(&identity::ACCOUNTS, query).await?;
    Ok(RestResponse::from_page(&request.query, page, |visible| Account::new(visible.account, visible.quota)))
}

/// Returns an account.
#[utoipa::path(
    get, path = "/accounts/{account_id}", tag = "identity",
    responses((status = 200, body = Envelope<Account>)),
)]
pub(super) async fn account(request: RestRequest) -> Result<RestResponse<Account>, Failure> {
    let visible = request.run(&identity::ACCOUNT, request.param("account_id")).await?;
    Ok(RestResponse::new(Account::new(visible.account, visible.quota)))
}

/// Lists the caller's account memberships.
#[utoipa::path(
    get, path = "/memberships", tag = "identity",
    params(
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
        (
            "direction" = Option<String>, Query, pattern = "^(asc|desc)$",
            description = "Sort direction, by account name: asc or desc",
        ),
    ),
    responses((status = 200, body = Envelope<Vec<Membership>>)),
)]
pub(super) async fn memberships(request: RestRequest) -> Result<RestResponse<Vec<Membership>>, Failure> {
    let query = AccountsQuery { name: None, window: request.window()? };
    let page = request.run(&identity::ACCOUNTS, query).await?;

    let membership = |VisibleAccount { account, roles, .. }: VisibleAccount| Membership {
        id: account.id.clone(),
        status: "accepted".to_owned(),
        account: Account::new(account, None),
        roles,
    };
    Ok(RestResponse::from_page(&request.query, page, membership))
}

/// Returns an account's quotas and usage.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/quota", tag = "stores",
    responses((status = 200, body = Envelope<Quota>)),
)]
pub(super) async fn quota(request: RestRequest) -> Result<RestResponse<Quota>, Failure> {
    let query = v1::ShowQuotaRequest { account: request.param("account_id") };
    Ok(RestResponse::new(request.run(&operations::accounts::SHOW_QUOTA, query).await?.into()))
}
