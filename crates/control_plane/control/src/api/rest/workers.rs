//! The routes of Cloudflare's API that `wrangler deploy` and related commands use.
//!
//! They follow what wrangler 4 sends and reads. Each calls an operation in `operations::workers`. Features that
//! Cinnabar lacks return an empty result, or an error that wrangler prints.

mod bindings;
mod parts;
mod secrets;
mod triggers;
mod upload;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::uuid_of;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, RefOr, Schema, schema::SchemaType},
};
use utoipa_axum::{router::OpenApiRouter, routes};
use wire::{ErrorKind, parse::FieldError, v1};

use self::bindings::render_bindings;
use super::{
    body,
    objects::time,
    request::RestRequest,
    response::{Envelope, Failure, Nothing, RestResponse},
};
use crate::{core::Core, error::ApiError, operations::workers};

/// Holds any JSON that Cloudflare's clients expect.
#[derive(Serialize)]
pub(super) struct Free(pub(super) Value);

impl PartialSchema for Free {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(SchemaType::AnyValue)
            .description(Some("The same result as in Cloudflare's API."))
            .into()
    }
}

impl ToSchema for Free {}

pub(super) fn build_routes() -> OpenApiRouter<Arc<Core>> {
    OpenApiRouter::new()
        .routes(routes!(show_service, delete))
        .routes(routes!(triggers::show_worker, delete_resource))
        .routes(routes!(secrets::patch_latest))
        .routes(routes!(list_scripts))
        .routes(routes!(upload::download, upload::upload, delete_by_name))
        .routes(routes!(upload::content))
        .routes(routes!(settings, secrets::edit_bindings))
        .routes(routes!(script_settings, edit_settings))
        .routes(routes!(list_versions, upload::create_version))
        .routes(routes!(show_version))
        .routes(routes!(list_deployments, deploy))
        .routes(routes!(secrets::list_secrets, secrets::put_secret))
        .routes(routes!(secrets::show_secret, secrets::delete_secret))
        .routes(routes!(secrets::change_secrets))
        .routes(routes!(triggers::show_subdomain, triggers::enable_subdomain, triggers::disable_subdomain))
        .routes(routes!(triggers::list_schedules, triggers::set_schedules))
        .routes(routes!(triggers::account_subdomain))
        .routes(routes!(triggers::routes))
        .routes(routes!(triggers::domains))
        .routes(routes!(triggers::domain_records))
        .routes(routes!(triggers::zones))
        .routes(routes!(triggers::zone_routes))
        .routes(routes!(triggers::references))
        .routes(routes!(triggers::tail))
        .routes(routes!(triggers::tails))
        .routes(routes!(triggers::namespaces))
        .routes(routes!(triggers::buckets))
}

type JsonResult = Result<RestResponse<Free>, Failure>;

fn json_response(value: Value) -> RestResponse<Free> {
    RestResponse::new(Free(value))
}

/// Responds with the page of a list that the query selects. `wrap` builds the result from the entries.
fn list_response(
    request: &RestRequest,
    all: impl IntoIterator<Item = Value>,
    wrap: impl FnOnce(Vec<Value>) -> Value,
) -> RestResponse<Free> {
    RestResponse::from_list(&request.query, all.into_iter().collect(), |items| Free(wrap(items)))
}

fn worker_in_path(request: &RestRequest) -> v1::WorkerRef {
    v1::WorkerRef { account: request.param("account_id"), name: request.param("worker") }
}

async fn read_worker(request: &RestRequest) -> Result<v1::Worker, Failure> {
    request.run(&workers::SHOW, v1::ShowWorkerRequest { worker: Some(worker_in_path(request)) }).await
}

async fn read_newest_script(request: &RestRequest) -> Result<v1::WorkerScript, Failure> {
    let message = v1::ListWorkerVersionsRequest { worker: Some(worker_in_path(request)) };
    let v1::ListWorkerVersionsReply { versions, newest_id } = request.run(&workers::VERSIONS, message).await?;
    Ok(versions
        .into_iter()
        .find(|version| version.id == newest_id)
        .and_then(|version| version.script)
        .unwrap_or_default())
}

async fn read_versions(request: &RestRequest) -> Result<Vec<v1::WorkerVersion>, Failure> {
    let message = v1::ListWorkerVersionsRequest { worker: Some(worker_in_path(request)) };
    Ok(request.run(&workers::VERSIONS, message).await?.versions)
}

/// Lists an account's Workers.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn list_scripts(request: RestRequest) -> JsonResult {
    let message = v1::ListWorkersRequest { account: request.param("account_id") };
    let workers = request.run(&workers::LIST, message).await?.workers;
    Ok(list_response(&request, workers.into_iter().map(render_worker), Value::from))
}

fn render_worker(worker: v1::Worker) -> Value {
    let modified_ms = worker.deployments.first().map_or(worker.created_ms, |deployment| deployment.created_ms);
    let routes = worker.routes.iter().map(|route| json!({ "id": route, "pattern": route, "script": worker.name }));
    json!({
        "id": worker.name,
        "tag": worker.name,
        "tags": worker.tags,
        "created_on": time(worker.created_ms),
        "modified_on": time(modified_ms),
        "has_modules": true,
        "routes": routes.collect::<Vec<_>>(),
    })
}

/// Checks whether a Worker exists. Wrangler calls this before each deploy.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/services/{worker}", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn show_service(request: RestRequest) -> JsonResult {
    let worker = read_worker(&request).await?;
    let script = json!({ "tag": worker.name, "tags": worker.tags, "last_deployed_from": "wrangler" });
    Ok(json_response(json!({ "default_environment": { "environment": "production", "script": script } })))
}

/// Deletes a Worker with all its versions and its own secrets.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/services/{worker}", tag = "workers",
    params(("force" = Option<bool>, Query, description = "Delete the Worker even if other Workers call it")),
    responses((status = 200, body = Envelope<Nothing>)),
)]
async fn delete(request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    let message = v1::DeleteWorkerRequest {
        worker: Some(worker_in_path(&request)),
        force: request.query.flag("force")?,
        ..Default::default()
    };
    let reply = request.run(&workers::DELETE, message).await?;
    Ok(RestResponse::new(Nothing).with_receipt(reply.receipt))
}

/// Deletes a Worker with all its versions and its own secrets. Newer versions of wrangler use this path.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/workers/{worker}", tag = "workers",
    params(("force" = Option<bool>, Query, description = "Delete the Worker even if other Workers call it")),
    responses((status = 200, body = Envelope<Nothing>)),
)]
async fn delete_resource(request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    delete(request).await
}

/// Deletes a Worker with all its versions and its own secrets. Cloudflare's SDKs use this path.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/scripts/{worker}", tag = "workers",
    params(("force" = Option<bool>, Query, description = "Delete the Worker even if other Workers call it")),
    responses((status = 200, body = Envelope<Nothing>)),
)]
async fn delete_by_name(request: RestRequest) -> Result<RestResponse<Nothing>, Failure> {
    delete(request).await
}

/// Returns the latest version's bindings.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/settings", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn settings(request: RestRequest) -> JsonResult {
    let worker = read_worker(&request).await?;
    let script = read_newest_script(&request).await?;
    Ok(json_response(json!({
        "bindings": render_bindings(&script),
        "compatibility_date": script.compatibility_date,
        "compatibility_flags": script.compatibility_flags,
        "tags": worker.tags,
    })))
}

/// Returns a Worker's tags.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/script-settings", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn script_settings(request: RestRequest) -> JsonResult {
    Ok(json_response(json!({ "logpush": false, "tags": read_worker(&request).await?.tags, "tail_consumers": null })))
}

#[derive(Default, Deserialize, ToSchema)]
pub(super) struct ScriptSettings {
    /// Replaces the Worker's tags. If omitted, they are unchanged.
    tags: Option<Vec<String>>,
}

/// Updates a Worker's tags.
#[utoipa::path(
    patch, path = "/accounts/{account_id}/workers/scripts/{worker}/script-settings", tag = "workers",
    request_body = ScriptSettings,
    responses((status = 200, body = Envelope<Free>)),
)]
async fn edit_settings(request: RestRequest) -> JsonResult {
    let ScriptSettings { tags } = body::json_if_any(&request.body)?;
    let Some(labels) = tags else { return Ok(json_response(json!({}))) };

    let message = v1::EditWorkerRequest {
        worker: Some(worker_in_path(&request)),
        tags: Some(v1::WorkerLabels { labels }),
        ..Default::default()
    };
    let reply = request.run(&workers::EDIT, message).await?;
    Ok(json_response(json!({ "tags": reply.worker.unwrap_or_default().tags })).with_receipt(reply.receipt))
}

/// Lists a Worker's versions.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/versions", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn list_versions(request: RestRequest) -> JsonResult {
    let versions = read_versions(&request).await?;
    Ok(list_response(&request, versions.iter().map(render_version), |items| json!({ "items": items })))
}

/// Returns a Worker version.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/versions/{version}", tag = "workers",
    params(("version" = String, Path, description = "The version id")),
    responses((status = 200, body = Envelope<Free>)),
)]
async fn show_version(request: RestRequest) -> JsonResult {
    let id = request.param("version").replace('-', "");
    let found = read_versions(&request).await?.into_iter().find(|version| version.id == id);
    let found = found.ok_or_else(|| {
        let error = ApiError::new(
            ErrorKind::NotFound,
            "this Worker has no such version: `wrangler versions list` shows the retained versions",
        );
        Failure::for_operation(workers::VERSIONS.name(), error.with_subject("worker"))
    })?;
    Ok(json_response(render_version(&found)))
}

/// A version, as wrangler reads it.
fn render_version(version: &v1::WorkerVersion) -> Value {
    let script = version.script.clone().unwrap_or_default();
    json!({
        "id": uuid_of(&version.id),
        "number": version.number,
        "metadata": {
            "created_on": time(version.created_ms),
            "modified_on": time(version.created_ms),
            "source": "wrangler",
            "author_email": version.author,
            "author_id": "",
            "has_preview": false,
        },
        "annotations": script.annotations,
        "resources": {
            "script": { "etag": version.id, "handlers": ["fetch"], "last_deployed_from": "wrangler" },
            "bindings": render_bindings(&script),
            "script_runtime": {
                "compatibility_date": script.compatibility_date,
                "compatibility_flags": script.compatibility_flags,
                "usage_model": "standard",
            },
        },
    })
}

/// Lists a Worker's deployments, newest first. The newest determines which versions serve requests.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/deployments", tag = "workers",
    responses((status = 200, body = Envelope<Free>)),
)]
async fn list_deployments(request: RestRequest) -> JsonResult {
    let worker = read_worker(&request).await?;
    Ok(list_response(
        &request,
        worker.deployments.iter().map(render_deployment),
        |items| json!({ "deployments": items }),
    ))
}

fn render_deployment(deployment: &v1::WorkerDeployment) -> Value {
    let share = |share: &v1::WorkerShare| {
        json!({
            "version_id": uuid_of(&share.version_id),
            "percentage": f64::from(share.basis_points) / 100.0
        })
    };
    let annotations =
        if deployment.message.is_empty() { json!({}) } else { json!({ "workers/message": deployment.message }) };

    json!({
        "id": uuid_of(&deployment.id),
        "source": "wrangler",
        "strategy": "percentage",
        "author_email": deployment.author,
        "created_on": time(deployment.created_ms),
        "annotations": annotations,
        "versions": deployment.shares.iter().map(share).collect::<Vec<_>>(),
    })
}

/// A new deployment.
#[derive(Deserialize, ToSchema)]
pub(super) struct NewDeployment {
    /// One or two versions. Their percentages must add up to 100.
    versions: Vec<NewShare>,
    /// `workers/message` is stored as a note.
    #[serde(default)]
    #[schema(value_type = Object)]
    annotations: std::collections::BTreeMap<String, Option<String>>,
}

/// A version's share of traffic.
#[derive(Deserialize, ToSchema)]
pub(super) struct NewShare {
    /// The version id.
    version_id: String,
    /// The percentage of traffic, with at most two decimal places.
    percentage: f64,
}

impl NewShare {
    fn into_message(self) -> Result<v1::WorkerShare, FieldError> {
        let hundredths = (self.percentage * 100.0).round();
        let is_valid = (0.0..=10_000.0).contains(&hundredths) && (hundredths - self.percentage * 100.0).abs() < 1e-6;
        if !is_valid {
            return Err(FieldError::new("percentage", "must be 0 to 100, with at most two decimals"));
        }

        // The range check above makes the cast lossless.
        Ok(v1::WorkerShare { version_id: self.version_id, basis_points: hundredths as u32 })
    }
}

/// Creates a deployment, which sets the versions that serve requests.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/deployments", tag = "workers",
    params(
        (
            "force" = Option<bool>, Query,
            description = "Deploy an older version even if the Worker's own secrets have changed since",
        ),
    ),
    request_body = NewDeployment,
    responses((status = 200, body = Envelope<Free>)),
)]
async fn deploy(request: RestRequest) -> JsonResult {
    let NewDeployment { versions, annotations } = body::json(&request.body)?;
    let shares = versions.into_iter().map(NewShare::into_message).collect::<Result<Vec<_>, _>>()?;
    let message = annotations.get("workers/message").cloned().flatten().unwrap_or_default();
    let worker = Some(worker_in_path(&request));
    let force = request.query.flag("force")?;

    let message = v1::DeployWorkerRequest { worker, shares, message, force, ..Default::default() };
    let deployed = request.run(&workers::DEPLOY, message).await?;
    Ok(json_response(render_deployment(&deployed.deployment.unwrap_or_default())).with_receipt(deployed.receipt))
}

/// Uploads a version, and returns it with the receipt.
async fn upload_version(
    request: &RestRequest,
    message: v1::UploadWorkerRequest,
) -> Result<(v1::WorkerVersion, Option<v1::Receipt>), Failure> {
    let message = v1::UploadWorkerRequest { worker: Some(worker_in_path(request)), ..message };
    let reply = request.run(&workers::UPLOAD, message).await?;
    Ok((reply.version.unwrap_or_default(), reply.receipt))
}
