//! Bindings let a consumer read a secret. These routes are not in Cloudflare's API, where bindings come with the upload
//! of a Worker.

use serde::{Deserialize, Serialize};
use types::ConsumerKind;
use utoipa::ToSchema;
use wire::{parse::FieldError, v1};

use super::{
    body,
    objects::time,
    request::RestRequest,
    response::{Envelope, Failure, Nothing, RestResponse},
};
use crate::{
    error::ApiError,
    operations::{self, lists, retries::Effect},
};

/// A service that reads secrets.
#[derive(Serialize, Deserialize, ToSchema)]
pub(super) struct Consumer {
    /// `worker`, `gateway`, `dex`, `access`, `container` or `websearch`.
    #[schema(pattern = "^(worker|gateway|dex|access|container|websearch)$")]
    kind: String,
    #[serde(default)]
    #[schema(required = true, max_length = 255, pattern = "^[A-Za-z0-9_-][A-Za-z0-9_.-]*$")]
    name: String,
}

/// A new binding.
#[derive(Deserialize, ToSchema)]
pub(super) struct NewBinding {
    consumer: Consumer,
    /// The name by which the consumer reads the secret. Unique among its bindings.
    #[serde(default)]
    #[schema(required = true, max_length = 255, pattern = "^[A-Za-z_$][A-Za-z0-9_$]*$")]
    name: String,
    /// The store's id or name.
    #[serde(default)]
    #[schema(required = true, min_length = 1)]
    store_id: String,
    /// The secret's name or id. If omitted, the binding covers the whole store.
    #[schema(min_length = 1)]
    secret_name: Option<String>,
}

/// A binding.
#[derive(Serialize, ToSchema)]
pub(super) struct Binding {
    consumer: Consumer,
    name: String,
    store_id: String,
    store_name: String,
    /// Empty for a store binding.
    secret_id: String,
    /// Empty for a store binding.
    secret_name: String,
    /// RFC 3339, UTC.
    created: String,
    /// True if the secret or store was deleted. Lookups through the binding then fail.
    target_deleted: bool,
    /// For a store binding, the number of secrets that lack the consumer's scope.
    excluded_secrets: u64,
}

impl Consumer {
    fn parse(self, account: String) -> Result<v1::ConsumerRef, FieldError> {
        let kind: ConsumerKind = self.kind.parse().map_err(|error| FieldError::malformed("consumer.kind", error))?;
        Ok(v1::ConsumerRef { account, kind: v1::ConsumerKind::from(kind).into(), name: self.name })
    }
}

impl From<v1::Binding> for Binding {
    fn from(binding: v1::Binding) -> Self {
        let kind = wire::parse::consumer_kind("kind", binding.consumer_kind)
            .map(|kind| kind.name().to_owned())
            .unwrap_or_default();
        Self {
            consumer: Consumer { kind, name: binding.consumer_name },
            name: binding.name,
            store_id: binding.store_id,
            store_name: binding.store_name,
            secret_id: binding.secret_id,
            secret_name: binding.secret_name,
            created: time(binding.created_ms),
            target_deleted: binding.target_deleted,
            excluded_secrets: binding.exclusion.map_or(0, |exclusion| exclusion.inheriting + exclusion.own),
        }
    }
}

/// Lists the bindings of an account, or of one consumer.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/bindings", tag = "beyond Cloudflare",
    params(
        (
            "consumer" = Option<String>, Query,
            pattern = "^(worker|gateway|dex|access|container|websearch)/[A-Za-z0-9_-][A-Za-z0-9_.-]*$",
            description = "KIND/NAME, such as worker/shop",
        ),
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
    ),
    responses((status = 200, body = Envelope<Vec<Binding>>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<RestResponse<Vec<Binding>>, Failure> {
    let account = request.param("account_id");
    let consumer = request.query.get("consumer").map(|text| parse_consumer(text, account.clone())).transpose()?;
    let query = lists::BindingsQuery { account, consumer, window: request.window()? };
    let page = request.run(&operations::bindings::LIST_NUMBERED, query).await?;
    Ok(RestResponse::from_page(&request.query, page, Binding::from))
}

/// Parses a consumer from a query parameter, such as `worker/shop`.
pub(super) fn parse_consumer(text: &str, account: String) -> Result<v1::ConsumerRef, FieldError> {
    let (kind, name) = text.split_once('/').ok_or_else(|| FieldError::new("consumer", "must be KIND/NAME"))?;
    Consumer { kind: kind.to_owned(), name: name.to_owned() }.parse(account)
}

/// Binds a consumer to a secret, or to all secrets in a store that have the consumer's scope.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/bindings", tag = "beyond Cloudflare",
    request_body = NewBinding,
    responses((status = 200, body = Envelope<Binding>)),
)]
pub(super) async fn create(request: RestRequest) -> Result<RestResponse<Binding>, Failure> {
    let message = read_binding(request.param("account_id"), &request.body)?;
    let reply = request.run(&operations::bindings::BIND, message).await?;
    Ok(RestResponse::new(reply.binding.unwrap_or_default().into()).with_receipt(reply.receipt))
}

pub(super) fn read_binding(account: String, body: &[u8]) -> Result<v1::BindRequest, ApiError> {
    let NewBinding { consumer, name, store_id: store, secret_name } = body::json(body)?;
    let target = match secret_name {
        Some(secret) => v1::bind_request::Target::Secret(v1::SecretRef { account: account.clone(), store, secret }),
        None => v1::bind_request::Target::Store(v1::StoreRef { account: account.clone(), store }),
    };
    Ok(v1::BindRequest { consumer: Some(consumer.parse(account)?), name, target: Some(target), ..Default::default() })
}

/// Deletes a binding.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/secrets_store/bindings/{kind}/{consumer}/{name}", tag = "beyond Cloudflare",
    params(
        ("kind" = String, Path, description = "The consumer's kind"),
        ("consumer" = String, Path, description = "The consumer's name"),
        ("name" = String, Path, description = "The binding's name"),
    ),
    responses((status = 200, body = Envelope<Nothing>)),
)]
pub(super) async fn delete(mut request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let account = request.param("account_id");
    let kind = request.param("kind");
    let name = request.param("name");
    let consumer = Consumer { kind, name: request.param("consumer") };
    let names = [consumer.kind.clone(), consumer.name.clone(), name.clone()];
    let consumer = consumer
        .parse(account.clone())
        .map_err(|error| Failure::for_operation(operations::bindings::UNBIND.name(), error))?;

    request
        .recognise_retry(
            operations::bindings::UNBIND.name(),
            &[&account],
            &names,
            Effect::Unbound(consumer.clone(), name.clone()),
        )
        .await?;

    let message = v1::UnbindRequest { consumer: Some(consumer), name, ..Default::default() };
    let reply = request.run(&operations::bindings::UNBIND, message).await?;
    Ok(RestResponse::new(Nothing).with_receipt(reply.receipt))
}
