//! Per-Worker secrets: `wrangler secret` and `wrangler versions secret`.
//!
//! Each is a secret in the store `worker-secrets`, encrypted like any other. A Worker version refers to a specific
//! version of the value, so rolling back the Worker also rolls back its secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};
use state::{Reason, record::BindingKind};
use types::uuid_of;
use utoipa::ToSchema;
use wire::v1::{self, worker_binding::Target};

use super::{
    JsonResult,
    bindings::{Binding, render_bindings, render_own_secret},
    json_response, list_response, parts, read_newest_script, upload_version,
};
use crate::api::rest::{
    body,
    request::RestRequest,
    response::{Envelope, Failure},
};

/// A Worker secret.
#[derive(Deserialize, ToSchema)]
pub(super) struct OwnSecret {
    /// The name in `env`. In a bulk update, the map key is the name.
    #[serde(default)]
    name: String,
    /// The value.
    #[schema(format = Password)]
    text: String,
}

/// Secrets to set. A null value removes the secret.
#[derive(Deserialize, ToSchema)]
pub(super) struct Changes {
    #[serde(alias = "env")]
    #[schema(value_type = Object)]
    secrets: BTreeMap<String, Option<OwnSecret>>,
    /// Annotations for the new version.
    #[serde(default)]
    #[schema(value_type = Object)]
    annotations: BTreeMap<String, Option<String>>,
}

/// The `settings` part of a multipart request that edits a Worker.
#[derive(Deserialize)]
struct Settings {
    bindings: Vec<Binding>,
}

/// Lists the names of a Worker's own secrets.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn list_secrets(request: RestRequest) -> JsonResult {
    Ok(list_response(
        &request,
        read_secret_names(&request).await?.iter().map(|name| render_own_secret(name)),
        Value::from,
    ))
}

/// Returns the name and type of a Worker's own secret.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", tag = "workers",
    params(("name" = String, Path, description = "The name of the secret in `env`")),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn show_secret(request: RestRequest) -> JsonResult {
    let name = request.param("name");
    if read_secret_names(&request).await?.contains(&name) {
        return Ok(json_response(render_own_secret(&name)));
    }

    let rejection = Reason::NoOwnSecret { binding: name.escape_debug().to_string() };
    Err(Failure::for_operation(
        crate::operations::workers::VERSIONS.name(),
        crate::error::from_rejection(rejection.into()),
    ))
}

/// Returns the names of the newest version's own secrets, including those that another binding hides.
async fn read_secret_names(request: &RestRequest) -> Result<BTreeSet<String>, Failure> {
    let script = read_newest_script(request).await?;
    let own = script.bindings.into_iter().filter(|binding| matches!(binding.target, Some(Target::OwnSecret(_))));
    Ok(own.map(|binding| binding.name).chain(script.hidden_own_secrets).collect())
}

/// Sets a secret and deploys a Worker version that includes it.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets", tag = "workers",
    request_body = OwnSecret,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn put_secret(request: RestRequest) -> JsonResult {
    let secret: OwnSecret = body::json(&request.body)?;
    let rendered = render_own_secret(&secret.name);
    let changes = Changes { secrets: [(secret.name.clone(), Some(secret))].into(), annotations: BTreeMap::new() };
    let (_, receipt) = apply_changes(&request, changes, true).await?;
    Ok(json_response(rendered).with_receipt(receipt))
}

/// Removes a secret and deploys a Worker version without it.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", tag = "workers",
    params(("name" = String, Path, description = "The name of the secret in `env`")),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn delete_secret(request: RestRequest) -> JsonResult {
    let changes = Changes { secrets: [(request.param("name"), None)].into(), annotations: BTreeMap::new() };
    let (_, receipt) = apply_changes(&request, changes, true).await?;
    Ok(json_response(Value::Null).with_receipt(receipt))
}

/// Sets and removes secrets in bulk, and deploys a Worker version with these changes.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk", tag = "workers",
    request_body = Changes,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn change_secrets(request: RestRequest) -> JsonResult {
    let changes = body::json(&request.body)?;
    let (_, receipt) = apply_changes(&request, changes, true).await?;
    Ok(json_response(json!({})).with_receipt(receipt))
}

/// Creates a version with updated secrets, without deploying it.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/workers/{worker}/versions/latest", tag = "workers",
    request_body = Changes,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn patch_latest(request: RestRequest) -> JsonResult {
    let changes = body::json(&request.body)?;
    let (changed, _) = apply_changes(&request, changes, false).await?;
    Ok(json_response(json!({ "id": uuid_of(&changed.id), "number": changed.number })))
}

/// Replaces a Worker's bindings and deploys a new version. A binding with only a name and a type is unchanged. The
/// Worker's own secrets are kept even if omitted.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/scripts/{worker}/settings", tag = "workers",
    request_body(
        content_type = "multipart/form-data", description = "The `settings` part is JSON with a `bindings` list"
    ),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn edit_bindings(mut request: RestRequest) -> JsonResult {
    let (Settings { bindings }, _) = parts::read(&mut request, "settings").await?;
    let account = request.param("account_id");
    let edits = bindings.into_iter().filter_map(|binding| binding.into_edit(&account));
    let script = Some(v1::WorkerScript { bindings: edits.collect::<Result<_, _>>()?, ..Default::default() });

    // Keep all per-Worker secrets, because one may have been set since the client read its list of bindings.
    let keep_bindings = vec![BindingKind::OwnSecret.name().to_owned()];
    let message = v1::UploadWorkerRequest { script, patch: true, keep_bindings, deploy: true, ..Default::default() };
    let (version, receipt) = upload_version(&request, message).await?;
    Ok(json_response(json!({ "bindings": render_bindings(&version.script.unwrap_or_default()) })).with_receipt(receipt))
}

/// Creates a Worker version with changed secrets, and optionally deploys it.
async fn apply_changes(
    request: &RestRequest,
    Changes { secrets, annotations }: Changes,
    deploy: bool,
) -> Result<(v1::WorkerVersion, Option<v1::Receipt>), Failure> {
    let mut bindings = Vec::new();
    let mut removed_own_secrets = Vec::new();
    for (name, secret) in secrets {
        match secret {
            Some(OwnSecret { text, .. }) => {
                bindings.push(v1::WorkerBinding {
                    name,
                    target: Some(Target::OwnValue(v1::WorkerValue { value: text.into_bytes() })),
                });
            }
            None => removed_own_secrets.push(name),
        }
    }

    let annotations = annotations.into_iter().filter_map(|(name, note)| Some((name, note?))).collect();
    let script = Some(v1::WorkerScript { annotations, bindings, ..Default::default() });
    upload_version(
        request,
        v1::UploadWorkerRequest { script, patch: true, removed_own_secrets, deploy, ..Default::default() },
    )
    .await
}
