//! Routes to list, create, show and delete stores.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use wire::v1;

use super::{
    body,
    objects::Store,
    request::RestRequest,
    response::{Envelope, Failure, Nothing, RestResponse},
};
use crate::{
    error::ApiError,
    operations::{self, lists, retries::Effect},
};

/// A new store.
#[derive(Deserialize, ToSchema)]
pub(super) struct NewStore {
    /// Up to 255 letters, digits, `-` and `_`. Unique in the account.
    #[serde(default)]
    #[schema(required = true, max_length = 255, pattern = "^[A-Za-z0-9_-]+$")]
    pub(super) name: String,
    /// The store's environment, or `*` for all. Required once the account has environments.
    #[serde(default)]
    pub(super) environment: String,
}

/// A single object or a list. The response has the same shape as the request.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum InKind<T> {
    /// One.
    One(T),
    /// A list.
    Many(Vec<T>),
}

/// Lists the account's stores that are visible to the caller.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores", tag = "stores",
    params(
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
        (
            "order" = Option<String>, Query, pattern = "^(name|created|modified)$",
            description = "Sort field: name, created or modified",
        ),
        ("direction" = Option<String>, Query, pattern = "^(asc|desc)$", description = "Sort direction: asc or desc"),
    ),
    responses((status = 200, body = Envelope<Vec<Store>>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<RestResponse<Vec<Store>>, Failure> {
    let query = lists::StoresQuery { account: request.param("account_id"), window: request.window()? };
    let page = request.run(&operations::stores::LIST_NUMBERED, query).await?;
    Ok(RestResponse::from_page(&request.query, page, Store::from))
}

/// Creates a store.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores", tag = "stores",
    request_body = InKind<NewStore>,
    responses((status = 200, body = Envelope<InKind<Store>>)),
)]
pub(super) async fn create(mut request: RestRequest) -> Result<RestResponse<InKind<Store>>, Failure> {
    let (is_list, NewStore { name, environment }) = read_new_store(&request.body)?;
    let account = request.param("account_id");
    request
        .recognise_retry(
            operations::stores::CREATE.name(),
            &[&account],
            std::slice::from_ref(&name),
            Effect::Created(None),
        )
        .await?;

    let message = v1::CreateStoreRequest { account, name, environment, ..Default::default() };
    let reply = request.run(&operations::stores::CREATE, message).await?;

    let created = Store::from(reply.store.unwrap_or_default());
    Ok(RestResponse::new(if is_list { InKind::Many(vec![created]) } else { InKind::One(created) })
        .with_receipt(reply.receipt))
}

/// Parses the store to create. The flag is true if the body is a list.
pub(super) fn read_new_store(body: &[u8]) -> Result<(bool, NewStore), ApiError> {
    if !body::is_list(body) {
        return Ok((false, body::json(body)?));
    }

    let list: Vec<NewStore> = body::list(body)?;
    let [store] = <[NewStore; 1]>::try_from(list)
        .map_err(|_| body::malformed("the list may contain only one new store: send one request per store"))?;
    Ok((true, store))
}

/// Returns a store.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores/{store_id}", tag = "stores",
    responses((status = 200, body = Envelope<Store>)),
)]
pub(super) async fn show(request: RestRequest) -> Result<RestResponse<Store>, Failure> {
    let message = v1::ShowStoreRequest { store: Some(request.store()) };
    Ok(RestResponse::new(request.run(&operations::stores::SHOW, message).await?.into()))
}

/// Deletes an empty store. With `force`, deletes a store and everything in it.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/secrets_store/stores/{store_id}", tag = "stores",
    params(
        (
            "force" = Option<bool>, Query,
            description = "Delete the store even if it contains secrets or they have bindings",
        ),
    ),
    responses((status = 200, body = Envelope<Nothing>)),
)]
pub(super) async fn delete(mut request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let store = request.store();
    let force = request.query.flag("force")?;
    request
        .recognise_retry(
            operations::stores::DELETE.name(),
            &[&store.account, &store.store, &force.to_string()],
            &[],
            Effect::StoreDeleted(store.clone()),
        )
        .await?;

    let message = v1::DeleteStoreRequest { store: Some(store), force, ..Default::default() };
    let reply = request.run(&operations::stores::DELETE, message).await?;
    Ok(RestResponse::new(Nothing).with_receipt(reply.receipt))
}
