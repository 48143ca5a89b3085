//! Routes for secrets. They accept values, but never return one.

mod fingerprint;
pub(super) mod write;

use axum::http::StatusCode;
use serde::{Deserialize, Deserializer};
use utoipa::ToSchema;
use wire::{
    parse::{FieldError, SCOPES_NONE, SCOPES_OF_STORE},
    v1,
    v1::secret_edit::Edit,
};
use zeroize::Zeroizing;

use super::{
    body,
    instant::instant,
    objects::{ScopeName, Secret},
    request::RestRequest,
    response::{Envelope, Failure, Nothing, RestResponse},
    stores::InKind,
};
use crate::{
    error::ApiError,
    operations::{self, lists, retries::Effect},
};

const NOTHING_TO_CHANGE: &str = "has none of the fields `value`, `comment`, `scopes`, `expires` and `rotate_every_ms`";

/// A secret's value, as text. It is wiped on drop and cannot be printed.
struct PlaintextValue(Zeroizing<String>);

impl PlaintextValue {
    fn into_bytes(mut self) -> Vec<u8> {
        std::mem::take(&mut *self.0).into_bytes()
    }
}

impl<'de> Deserialize<'de> for PlaintextValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self(Zeroizing::new(text)))
    }
}

/// A new secret.
#[derive(Deserialize, ToSchema)]
pub(super) struct NewSecret {
    /// Up to 255 letters, digits, `-` and `_`. Unique in the store.
    #[serde(default)]
    #[schema(required = true, max_length = 255, pattern = "^[A-Za-z0-9_-]+$")]
    name: String,
    /// At most 65,536 bytes.
    #[schema(value_type = String, format = Password, max_length = 65536)]
    value: Option<PlaintextValue>,
    /// The services that may use the secret. An empty list allows none. If omitted or null, the store's scopes apply.
    #[schema(value_type = Option<Vec<ScopeName>>)]
    scopes: Option<Vec<String>>,
    /// At most 1,024 bytes.
    #[schema(max_length = 1024, pattern = "^[^\\u0000-\\u0008\\u000b\\u000c\\u000e-\\u001f\\u007f-\\u009f]*$")]
    comment: Option<String>,
}

/// Changes to a secret. Omitted fields are unchanged.
#[derive(Deserialize, ToSchema)]
pub(super) struct Edits {
    /// A new value, which becomes the current version.
    #[schema(value_type = Option<String>, format = Password, max_length = 65536)]
    value: Option<PlaintextValue>,
    /// Sets the value only if this matches the secret's `staged_version`, or its `version` if none is staged. Otherwise
    /// the request returns 409 and changes nothing. Not in Cloudflare's API.
    pub(super) expect_version: Option<u64>,
    /// If true, the value skips the store's default rollout plan and takes effect everywhere immediately. Not in
    /// Cloudflare's API.
    now: Option<bool>,
    /// If true, the value is replaced even if another secret of the store was built from it, and keeps the old one. Not in
    /// Cloudflare's API.
    leave_outdated: Option<bool>,
    /// An expiry reminder, as a date or an RFC 3339 timestamp. An empty string removes it. Cannot be combined with
    /// `value`. Not in Cloudflare's API.
    pub(super) expires: Option<String>,
    /// The interval for rotation reminders. 0 removes it. Cannot be combined with `value`. Not in Cloudflare's API.
    pub(super) rotate_every_ms: Option<u64>,
    /// Replaces the list of services that may use the secret. An empty list allows none. If null, the store's scopes
    /// apply.
    #[serde(default, deserialize_with = "changed_scopes")]
    #[schema(value_type = Option<Vec<ScopeName>>)]
    pub(super) scopes: Option<Vec<String>>,
    /// An empty string or null removes the comment.
    #[serde(default, deserialize_with = "cleared")]
    #[schema(max_length = 1024, pattern = "^[^\\u0000-\\u0008\\u000b\\u000c\\u000e-\\u001f\\u007f-\\u009f]*$")]
    pub(super) comment: Option<String>,
    /// The same condition as `If-Match`, which takes precedence. Not in Cloudflare's API.
    etag: Option<String>,
    /// Immutable. If sent, it must match the current name.
    name: Option<String>,
    /// Immutable. If sent, it must match the current store id.
    store_id: Option<String>,
}

/// Deserializes `null` as an empty string. This is not called for an omitted field, which leaves the text unchanged.
fn cleared<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

/// Converts scopes to their gRPC form. If they are omitted or `null`, the secret inherits its store's scopes. With an
/// empty list no service may use it.
pub(super) fn scope_names(scopes: Option<Vec<String>>) -> Vec<String> {
    match scopes {
        None => vec![SCOPES_OF_STORE.to_owned()],
        Some(none) if none.is_empty() => vec![SCOPES_NONE.to_owned()],
        Some(some) => some,
    }
}

/// Deserializes the scopes of an edit. Serde skips this function if the field is omitted, so the scopes then stay
/// unchanged.
fn changed_scopes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    Ok(Some(scope_names(Option::deserialize(deserializer)?)))
}

/// The new copy of a secret.
#[derive(Deserialize, ToSchema)]
#[schema(as = Copy)]
pub(super) struct DuplicateBody {
    /// Unique in the store.
    #[serde(default)]
    #[schema(required = true, max_length = 255, pattern = "^[A-Za-z0-9_-]+$")]
    pub(super) name: String,
    /// As for a new secret. Scopes are not copied from the source.
    #[schema(value_type = Option<Vec<ScopeName>>)]
    pub(super) scopes: Option<Vec<String>>,
    /// If omitted, the copy has no comment.
    #[schema(max_length = 1024, pattern = "^[^\\u0000-\\u0008\\u000b\\u000c\\u000e-\\u001f\\u007f-\\u009f]*$")]
    pub(super) comment: Option<String>,
}

/// Lists the secrets in a store, without their values.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", tag = "secrets",
    params(
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
        (
            "order" = Option<String>, Query, pattern = "^(name|comment|created|modified|status)$",
            description = "Sort field: name, comment, created, modified or status",
        ),
        ("direction" = Option<String>, Query, pattern = "^(asc|desc)$", description = "Sort direction: asc or desc"),
        (
            "search" = Option<String>, Query,
            description = "Text to find in the name or comment; an exact name match is listed first",
        ),
        (
            "scopes" = Option<Vec<ScopeName>>, Query,
            description = "Only secrets with one of these scopes; repeat the parameter or separate values with commas",
        ),
    ),
    responses((status = 200, body = Envelope<Vec<Secret>>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<RestResponse<Vec<Secret>>, Failure> {
    let query = lists::SecretsQuery {
        store: request.store(),
        window: request.window()?,
        search: request.query.get("search").unwrap_or_default().to_owned(),
        scopes: request.query.all("scopes"),
    };
    let page = request.run(&operations::secrets::LIST_NUMBERED, query).await?;
    Ok(RestResponse::from_page(&request.query, page, Secret::from))
}

/// Creates secrets atomically.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", tag = "secrets",
    request_body = InKind<NewSecret>,
    responses((status = 200, body = Envelope<InKind<Secret>>)),
)]
pub(super) async fn create(mut request: RestRequest) -> Result<RestResponse<InKind<Secret>>, Failure> {
    let (is_list, wanted) = read_new_secrets(&request.body)?;

    let names: Vec<String> = wanted.iter().map(|secret| secret.name.clone()).collect();
    let account = request.param("account_id");
    let store = request.param("store_id");
    request.recognise_retry(write::CREATE, &[&account, &store], &names, Effect::Created(Some(request.store()))).await?;

    let (created, receipt) = write::create(&mut request, new_secrets(wanted)?).await?;

    let mut created = created.into_iter().map(Secret::from);
    let created = match is_list {
        true => InKind::Many(created.collect()),
        false => InKind::One(created.next().unwrap_or_else(|| v1::Secret::default().into())),
    };
    Ok(RestResponse::new(created).with_receipt(receipt))
}

/// Parses the secrets to create. The flag is true if the body is a list.
pub(super) fn read_new_secrets(body: &[u8]) -> Result<(bool, Vec<NewSecret>), ApiError> {
    if !body::is_list(body) {
        return Ok((false, vec![body::secret_json(body)?]));
    }
    body::check_list_length(body)?;
    Ok((true, body::secret_json(body)?))
}

pub(super) fn new_secrets(secrets: Vec<NewSecret>) -> Result<Vec<v1::NewSecret>, FieldError> {
    let to_message = |(index, secret): (usize, NewSecret)| -> Result<v1::NewSecret, FieldError> {
        let value = secret.value.ok_or_else(|| FieldError::missing(format!("secrets[{index}].value")))?;
        let name = secret.name;
        let scopes = scope_names(secret.scopes);
        Ok(v1::NewSecret {
            name,
            value: value.into_bytes(),
            scopes,
            comment: secret.comment.unwrap_or_default(),
            ..Default::default()
        })
    };
    secrets.into_iter().enumerate().map(to_message).collect()
}

/// Deletes secrets atomically.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", tag = "secrets",
    params(("force" = Option<bool>, Query, description = "Delete the secrets even if they have bindings")),
    request_body = body::IdsInAnyForm,
    responses((status = 202, body = Envelope<Nothing>)),
)]
pub(super) async fn delete_many(mut request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let body::Ids { ids } = body::ids(&request.body)?;
    let receipt = delete_secrets(&mut request, ids, Vec::new()).await?;
    Ok(RestResponse::new(Nothing).with_status(StatusCode::ACCEPTED).with_receipt(receipt))
}

/// Deletes secrets, and returns the receipt. Only a single secret can have an etag.
async fn delete_secrets(
    request: &mut RestRequest,
    secrets: Vec<String>,
    etags: Vec<String>,
) -> Result<Option<v1::Receipt>, Failure> {
    let store = request.store();
    let force = request.query.flag("force")?;
    request
        .recognise_retry(
            write::DELETE,
            &[&store.account, &store.store, &force.to_string()],
            &secrets,
            Effect::Deleted(store.clone(), secrets.clone()),
        )
        .await?;

    write::delete(request, secrets, etags, force).await
}

/// Returns a secret, without its value.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", tag = "secrets",
    responses((status = 200, body = Envelope<Secret>)),
)]
pub(super) async fn show(request: RestRequest) -> Result<RestResponse<Secret>, Failure> {
    let message = v1::ShowSecretRequest { secret: Some(request.secret()) };
    Ok(RestResponse::from_secret(request.run(&operations::secrets::SHOW, message).await?))
}

/// Updates a secret.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", tag = "secrets",
    request_body = Edits,
    responses((status = 200, body = Envelope<Secret>)),
)]
pub(super) async fn edit(mut request: RestRequest) -> Result<RestResponse<Secret>, Failure> {
    let Edits {
        value,
        expect_version,
        now,
        leave_outdated,
        expires,
        rotate_every_ms,
        scopes,
        comment,
        etag,
        name,
        store_id,
    } = body::secret_json(&request.body)?;
    request.default_to_etag(etag);
    let etag = request.take_etag(write::EDIT).await?;
    reject_moves(&request, name, store_id).await?;

    let expires_ms = expires.as_deref().map(parse_expiry).transpose()?;
    let secret = Some(request.secret());
    let scopes = scopes.map(|scopes| v1::ScopeList { scopes });

    let (changed, receipt) = match value {
        // Reject a value combined with a reminder. They would need two commands, so the edit could be half applied.
        Some(_) if expires_ms.is_some() || rotate_every_ms.is_some() => {
            let field = if expires_ms.is_some() { "expires" } else { "rotate_every_ms" };
            return Err(FieldError::new(
                field,
                "cannot be changed together with the value: send it in a separate request",
            )
            .into());
        }
        Some(value) => {
            if let Some(version) = expect_version {
                request
                    .recognise_secret_retry(
                        write::SET_VALUE,
                        &[version.to_string()],
                        Effect::Versions(request.secret()),
                    )
                    .await?;
            }

            let plan = (now == Some(true)).then(v1::RolloutPlan::default);
            let value = value.into_bytes();
            let wanted = fingerprint::SetValue { secret, value, expect_version, comment, scopes, plan, etag };
            write::set_value(&mut request, wanted, leave_outdated == Some(true)).await?
        }
        None if expect_version.is_some() => {
            return Err(FieldError::new("expect_version", "can only be sent with a new value").into());
        }
        None => {
            let wanted = fingerprint::Edit { secret, scopes, comment, expires_ms, rotate_every_ms, etag };
            request.identify_by(write::EDIT, &wanted);
            let fingerprint::Edit { secret, scopes, comment, etag, .. } = wanted;

            let edits = [
                scopes.map(Edit::Scopes),
                comment.map(Edit::Comment),
                expires_ms.map(Edit::ExpiresMs),
                rotate_every_ms.map(Edit::RotateEveryMs),
            ];
            let edits: Vec<_> = edits.into_iter().flatten().map(Into::into).collect();
            if edits.is_empty() {
                return Err(FieldError::new("body", NOTHING_TO_CHANGE).into());
            }

            let message = v1::ChangeSecretRequest { secret, edits, etag, ..Default::default() };
            let reply = request.run(&operations::secrets::CHANGE, message).await?;
            (reply.secret, reply.receipt)
        }
    };

    Ok(RestResponse::from_secret(changed.unwrap_or_default()).with_receipt(receipt))
}

/// Rejects a change of a secret's name or store. Some clients send the whole object back, so the current values are
/// accepted.
async fn reject_moves(request: &RestRequest, name: Option<String>, store_id: Option<String>) -> Result<(), Failure> {
    // Skip the check for a retry: the first attempt passed it, and the secret may have been deleted since.
    if name.is_none() && store_id.is_none() || request.is_remembered().await? {
        return Ok(());
    }

    let current =
        request.run(&operations::secrets::SHOW, v1::ShowSecretRequest { secret: Some(request.secret()) }).await?;
    if name.is_some_and(|name| name != current.name) {
        let reason =
            "cannot be changed: copy the secret under the new name with `POST …/duplicate`, and delete this one";
        return Err(FieldError::new("name", reason).into());
    }
    if store_id.is_some_and(|store| store != current.store_id) {
        return Err(FieldError::new(
            "store_id",
            "cannot be changed: create the secret in the other store, and delete this one",
        )
        .into());
    }
    Ok(())
}

/// Parses an expiry time into Unix milliseconds. An empty string gives 0, which means "remove the reminder". Because 0
/// is reserved, the date 1970-01-01 gives 1.
pub(super) fn parse_expiry(text: &str) -> Result<u64, FieldError> {
    if text.is_empty() { Ok(0) } else { instant("expires", text).map(|expiry| expiry.get().max(1)) }
}

/// Deletes a secret.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", tag = "secrets",
    params(("force" = Option<bool>, Query, description = "Delete the secret even if it has bindings")),
    responses((status = 200, body = Envelope<Nothing>)),
)]
pub(super) async fn delete(mut request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let secrets = vec![request.param("secret_id")];
    let etag = request.take_etag(write::DELETE).await?;
    let etags = if etag.is_empty() { Vec::new() } else { vec![etag] };
    Ok(RestResponse::new(Nothing).with_receipt(delete_secrets(&mut request, secrets, etags).await?))
}

/// Copies a secret, with its value, under a new name in the same store.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/duplicate",
    tag = "secrets",
    params(("secret_id" = String, Path, description = "The source secret's id or name")),
    request_body = DuplicateBody,
    responses((status = 200, body = Envelope<Secret>)),
)]
pub(super) async fn duplicate(mut request: RestRequest) -> Result<RestResponse<Secret>, Failure> {
    let DuplicateBody { name, scopes, comment } = body::secret_json(&request.body)?;
    let scopes = scope_names(scopes);
    let comment = comment.unwrap_or_default();

    let effect = Effect::Copied(request.secret());
    request.recognise_secret_retry(operations::secrets::DUPLICATE.name(), std::slice::from_ref(&name), effect).await?;

    let message =
        v1::DuplicateSecretRequest { source: Some(request.secret()), name, scopes, comment, ..Default::default() };
    let reply = request.run(&operations::secrets::DUPLICATE, message).await?;
    Ok(RestResponse::from_secret(reply.secret.unwrap_or_default()).with_receipt(reply.receipt))
}
