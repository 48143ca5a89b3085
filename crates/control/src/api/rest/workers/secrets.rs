//! The own secrets of a worker: `wrangler secret` and `wrangler versions secret`.
//!
//! Each of them is a secret in the store `worker-secrets`, sealed like any other. A version of the worker names a version of the value, so going back
//! to an older version of the worker brings back its secrets, too.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use types::uuid_of;
use utoipa::ToSchema;
use wire::v1::{self, worker_binding::Target};

use super::{JsonResult, answer, deploy_alone, parts, read_versions, read_worker, render_bindings, upload_version, worker_in_path};
use crate::{
    api::rest::{
        answer::{Envelope, Failure},
        ask::Ask,
        body,
    },
    operations::workers,
};

/// A secret of a worker.
#[derive(Deserialize, ToSchema)]
pub(super) struct OwnSecret {
    /// The name in `env`. In a list it stands before the secret.
    #[serde(default)]
    name: String,
    /// The value.
    #[serde(default)]
    #[schema(format = Password)]
    text: String,
}

/// Secrets to be set, or removed with null.
#[derive(Deserialize, ToSchema)]
pub(super) struct Changes {
    #[serde(alias = "env")]
    #[schema(value_type = Object)]
    secrets: BTreeMap<String, Option<OwnSecret>>,
    /// Notes for the new version.
    #[serde(default)]
    #[schema(value_type = Object)]
    annotations: BTreeMap<String, Option<String>>,
}

/// The part `settings` of an edit.
#[derive(Deserialize)]
struct Settings {
    bindings: Vec<KnownBinding>,
}

/// A binding that stays, or a secret with its new value.
#[derive(Deserialize)]
struct KnownBinding {
    name: String,
    #[serde(default)]
    text: Option<String>,
}

/// Lists the names of a worker's own secrets.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn list_secrets(ask: Ask) -> JsonResult {
    let newest = read_versions(&ask).await?.into_iter().next().and_then(|version| version.script).unwrap_or_default();
    let own = render_bindings(&newest).into_iter().filter(|binding| binding["type"] == "secret_text");
    Ok(answer(own.collect::<Vec<_>>().into()))
}

/// Sets a secret, and deploys a version of the worker that has it.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets", tag = "workers",
    request_body = OwnSecret,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn put_secret(mut ask: Ask) -> JsonResult {
    let secret: OwnSecret = body::json(&ask.body)?;
    let shown = json!({ "name": secret.name, "type": "secret_text" });
    let changes = Changes { secrets: [(secret.name.clone(), Some(secret))].into(), annotations: BTreeMap::new() };
    change_and_deploy(&mut ask, changes).await?;
    Ok(answer(shown))
}

/// Removes a secret, and deploys a version of the worker without it.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", tag = "workers",
    params(("name" = String, Path, description = "The name of the secret in `env`")),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn delete_secret(mut ask: Ask) -> JsonResult {
    let changes = Changes { secrets: [(ask.param("name"), None)].into(), annotations: BTreeMap::new() };
    change_and_deploy(&mut ask, changes).await?;
    Ok(answer(serde_json::Value::Null))
}

/// Sets and removes several secrets, and deploys a version of the worker with these changes.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk", tag = "workers",
    request_body = Changes,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn change_secrets(mut ask: Ask) -> JsonResult {
    let changes = body::json(&ask.body)?;
    change_and_deploy(&mut ask, changes).await?;
    Ok(answer(json!({})))
}

/// Adds a version with other secrets. It answers no requests before it is deployed.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/workers/{worker}/versions/latest", tag = "workers",
    request_body = Changes,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn patch_latest(mut ask: Ask) -> JsonResult {
    let changes = body::json(&ask.body)?;
    let changed = upload_changed_secrets(&mut ask, changes).await?;
    Ok(answer(json!({ "id": uuid_of(&changed.id), "number": changed.number })))
}

/// Replaces the own secrets of a worker, and deploys a version with the new ones.
/// Wrangler 4.86 sends a secret with its value, or without one if it stays.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/scripts/{worker}/settings", tag = "workers",
    request_body(content_type = "multipart/form-data", description = "The part `settings` is JSON with the list `bindings`"),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn edit_bindings(mut ask: Ask) -> JsonResult {
    let parts = parts::read(&ask).await?;
    let settings = parts.iter().find(|part| part.name == "settings");
    let Settings { bindings: wanted } = body::json(settings.map(|part| &part.content[..]).unwrap_or_default())?;
    let newest = read_versions(&ask).await?.into_iter().next().and_then(|version| version.script).unwrap_or_default();
    let gone = newest.bindings.iter().filter(|known| wanted.iter().all(|binding| binding.name != known.name));
    let gone = gone.map(|known| (known.name.clone(), None)).collect::<Vec<_>>();
    let set =
        wanted.into_iter().filter_map(|binding| Some((binding.name.clone(), Some(OwnSecret { name: binding.name, text: binding.text? }))));
    let changes = Changes { secrets: set.chain(gone).collect(), annotations: BTreeMap::new() };
    change_and_deploy(&mut ask, changes).await?;
    Ok(answer(json!({})))
}

async fn change_and_deploy(ask: &mut Ask, changes: Changes) -> Result<(), Failure> {
    let (worker, versions) = (read_worker(ask).await?, read_versions(ask).await?);
    workers::check_newest_deployed(&worker, &versions).map_err(|error| Failure::for_operation("workers.secret", error))?;
    let changed = upload_changed_secrets(ask, changes).await?;
    deploy_alone(ask, &changed).await.map(drop)
}

/// Adds a version of the worker with other secrets.
async fn upload_changed_secrets(ask: &mut Ask, Changes { secrets, annotations }: Changes) -> Result<v1::WorkerVersion, Failure> {
    let (mut bindings, mut removed_bindings) = (Vec::new(), Vec::new());
    for (name, secret) in secrets {
        match secret {
            Some(secret) => {
                let version = store_value(ask, &name, secret.text).await?;
                bindings.push(v1::WorkerBinding { name, target: Some(Target::OwnSecret(version)) });
            }
            None => removed_bindings.push(name),
        }
    }
    let annotations = annotations.into_iter().filter_map(|(name, note)| Some((name, note?))).collect();
    let script = v1::WorkerScript { annotations, bindings, ..Default::default() };
    let message = v1::UploadWorkerRequest {
        worker: Some(worker_in_path(ask)),
        script: Some(script),
        patch: true,
        removed_bindings,
        ..Default::default()
    };
    upload_version(ask, message).await
}

/// Stores the value of a worker's own secret, and returns its version.
pub(super) async fn store_value(ask: &Ask, binding: &str, text: String) -> Result<u64, Failure> {
    workers::set_own_secret(&ask.core, &ask.call, worker_in_path(ask), binding, text)
        .await
        .map_err(|error| Failure::for_operation("workers.secret", error))
}
