//! Routes to list, recover and destroy deleted secrets. They are not in Cloudflare's API.

use serde::Deserialize;
use utoipa::ToSchema;
use wire::{parse::FieldError, v1};

use super::{
    body,
    objects::Secret,
    request::RestRequest,
    response::{Envelope, Failure, Nothing, RestResponse},
};
use crate::operations::{self, lists, retries::Effect};

/// Selects what to destroy.
#[derive(Debug, Default, Deserialize, ToSchema)]
pub(super) struct Destruction {
    /// A non-current version of a secret that is not deleted. Omit it to permanently destroy a deleted secret.
    #[schema(minimum = 1)]
    version: Option<u64>,
}

/// Lists a store's recoverable deleted secrets.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/deleted_secrets", tag = "beyond Cloudflare",
    params(
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
    ),
    responses((status = 200, body = Envelope<Vec<Secret>>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<RestResponse<Vec<Secret>>, Failure> {
    let query = lists::DeletedQuery { store: request.store(), window: request.window()? };
    let page = request.run(&operations::secrets::deleted::LIST_NUMBERED, query).await?;
    Ok(RestResponse::from_page(&request.query, page, Secret::from))
}

/// Recovers a deleted secret with its id and versions. Its bindings work again.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/undelete",
    tag = "beyond Cloudflare",
    params(
        (
            "secret_id" = String, Path,
            description = "The deleted secret's id, or its name if no other deleted secret has that name",
        ),
    ),
    responses((status = 200, body = Envelope<Secret>)),
)]
pub(super) async fn undelete(mut request: RestRequest) -> Result<RestResponse<Secret>, Failure> {
    let etag = request.take_etag(operations::secrets::UNDELETE.name()).await?;
    request
        .recognise_secret_retry(operations::secrets::UNDELETE.name(), &[], Effect::Versions(request.secret()))
        .await?;

    let message = v1::UndeleteSecretRequest { secret: Some(request.secret()), etag, ..Default::default() };
    let reply = request.run(&operations::secrets::UNDELETE, message).await?;
    Ok(RestResponse::from_secret(reply.secret.unwrap_or_default()).with_receipt(reply.receipt))
}

/// Permanently destroys a deleted secret or an older version of a secret.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/destroy",
    tag = "beyond Cloudflare",
    params(
        (
            "secret_id" = String, Path,
            description = "The secret's id or name. Use the id if several deleted secrets share the name",
        ),
    ),
    request_body = Option<Destruction>,
    responses((status = 200, body = Envelope<Nothing>)),
)]
pub(super) async fn destroy(mut request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let version = match body::version_json(&request.body)? {
        Destruction { version: Some(0) } => return Err(FieldError::new("version", "must be 1 or higher").into()),
        Destruction { version } => version.unwrap_or_default(),
    };

    let etag = request.take_etag(operations::secrets::DESTROY.name()).await?;
    request
        .recognise_secret_retry(
            operations::secrets::DESTROY.name(),
            &[version.to_string()],
            Effect::Destroyed(request.secret(), version),
        )
        .await?;

    let message = v1::DestroySecretRequest { secret: Some(request.secret()), version, etag, ..Default::default() };
    let reply = request.run(&operations::secrets::DESTROY, message).await?;
    Ok(RestResponse::new(Nothing).with_receipt(reply.receipt))
}
