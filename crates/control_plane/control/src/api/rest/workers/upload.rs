//! Uploads: a `multipart/form-data` body with the part `metadata`, and one part for each module.

use std::collections::BTreeMap;

use axum::body::Body;
use http::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::v1;

use super::{
    JsonResult,
    bindings::Binding,
    json_response,
    parts::{self, Part},
    render_version, upload_version, worker_in_path,
};
use crate::{
    api::rest::{
        missing::{is_requested, reject_feature, unsupported},
        objects::time,
        request::{RestRequest, UploadRequest},
        response::{Envelope, Failure},
    },
    operations::workers,
};

/// The `metadata` part of an upload. JSON fields that are not listed here mean nothing to Cinnabar, and are ignored.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    main_module: Option<String>,
    bindings: Option<Vec<Binding>>,
    compatibility_date: Option<String>,
    compatibility_flags: Option<Vec<String>>,
    keep_bindings: Option<Vec<String>>,
    annotations: Option<BTreeMap<String, Option<String>>>,
    assets: Value,
    migrations: Value,
    containers: Value,
    tail_consumers: Value,
    streaming_tail_consumers: Value,
}

impl Metadata {
    /// Rejects a script that needs a feature that Cinnabar lacks, because it would fail later.
    fn check_features(&self) -> Result<(), Failure> {
        let features = [
            (&self.assets, "static assets (`assets`)"),
            (&self.migrations, "Durable Objects (`migrations`)"),
            (&self.containers, "Containers (`containers`)"),
            (&self.tail_consumers, "Tail Workers (`tail_consumers`)"),
            (&self.streaming_tail_consumers, "Tail Workers (`streaming_tail_consumers`)"),
        ];

        match features.into_iter().find(|(value, _)| is_requested(value)) {
            Some((_, feature)) => Err(reject_feature(feature)),
            None => Ok(()),
        }
    }
}

/// Uploads a version and routes all traffic to it. Wrangler uses this for a Worker's first deploy.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}", tag = "workers",
    request_body(
        content_type = "multipart/form-data", description = "The `metadata` part is JSON; every other part is a module"
    ),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn upload(mut large: UploadRequest) -> JsonResult {
    let (uploaded, receipt) = add_version(&mut large.request, true).await?;

    let script = uploaded.script.unwrap_or_default();
    let rendered = json!({
        "id": large.request.param("worker"),
        "etag": uploaded.id,
        "tag": uploaded.id,
        "deployment_id": uploaded.id,
        "modified_on": time(uploaded.created_ms),
        "compatibility_date": script.compatibility_date,
        "compatibility_flags": script.compatibility_flags,
        "has_modules": true,
    });
    Ok(json_response(rendered).with_receipt(receipt))
}

/// Uploads a version without deploying it.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/versions", tag = "workers",
    request_body(
        content_type = "multipart/form-data", description = "The `metadata` part is JSON; every other part is a module"
    ),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn create_version(mut large: UploadRequest) -> JsonResult {
    let (uploaded, receipt) = add_version(&mut large.request, false).await?;
    Ok(json_response(render_version(&uploaded)).with_receipt(receipt))
}

async fn add_version(
    request: &mut RestRequest,
    deploy: bool,
) -> Result<(v1::WorkerVersion, Option<v1::Receipt>), Failure> {
    let (metadata, parts): (Metadata, _) = parts::read(request, "metadata").await?;
    metadata.check_features()?;
    let Some(main_module) = metadata.main_module else {
        let message =
            "this script uses the old syntax with `addEventListener`: export a default object with `fetch` instead";
        return Err(unsupported(message.to_owned()));
    };

    let account = request.param("account_id");
    let keep_bindings = metadata.keep_bindings.unwrap_or_default();
    let script = v1::WorkerScript {
        annotations: metadata
            .annotations
            .into_iter()
            .flatten()
            .filter_map(|(name, note)| Some((name, note?)))
            .collect(),
        modules: read_modules(parts, &main_module)?,
        main_module,
        compatibility_date: metadata.compatibility_date.unwrap_or_default(),
        compatibility_flags: metadata.compatibility_flags.unwrap_or_default(),
        bindings: metadata
            .bindings
            .into_iter()
            .flatten()
            .map(|binding| binding.into_message(&account))
            .collect::<Result<_, _>>()?,
        ..Default::default()
    };

    // An upload normally keeps the per-Worker secrets, even if `keep_bindings` omits them. The exception is
    // `wrangler versions secret delete` in wrangler 4.86, which lists the remaining secrets itself. Its requests are
    // the ones whose `keep_bindings` contains `secret_key` but not `secret_text`.
    let keeps = |kind: &str| keep_bindings.iter().any(|kept| kept == kind);
    let keep_own_secrets = deploy || keeps("secret_text") || !keeps("secret_key");
    upload_version(
        request,
        v1::UploadWorkerRequest { script: Some(script), keep_own_secrets, keep_bindings, deploy, ..Default::default() },
    )
    .await
}

/// Converts parts to modules. A module is normally named after its part's file name, because Cloudflare's SDKs call
/// every field `files`. If a field is named after the main module, field names are used instead, because clients such
/// as curl strip directories from file names.
fn read_modules(parts: Vec<Part>, main_module: &str) -> Result<Vec<v1::WorkerModule>, Failure> {
    let by_field = parts.iter().any(|part| part.name == main_module);

    let mut modules = Vec::new();
    for Part { name, file_name, content_type, content } in parts {
        // Source maps are not used.
        if content_type == "application/source-map" {
            continue;
        }

        let name = if by_field || file_name.is_empty() { name } else { file_name };
        let kind = module_kind(&name, &content_type)?.to_owned();
        modules.push(v1::WorkerModule { kind, name, content, ..Default::default() });
    }
    Ok(modules)
}

/// Module kinds, and the content types that clients send for them. Responses use the first type of each kind.
const MODULES: [(&str, &str); 8] = [
    ("esm", "application/javascript+module"),
    ("commonjs", "application/javascript"),
    ("esm", "text/javascript+module"),
    ("commonjs", "text/javascript"),
    ("wasm", "application/wasm"),
    ("json", "application/json"),
    ("text", "text/plain"),
    ("data", "application/octet-stream"),
];

fn module_kind(name: &str, content_type: &str) -> Result<&'static str, Failure> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    let known = MODULES.into_iter().find(|(_, known)| *known == media_type);
    known
        .map(|(kind, _)| kind)
        .ok_or_else(|| unsupported(format!("the module {name} has type {media_type}, which Cinnabar cannot run")))
}

/// Returns a version's modules. Wrangler 4.86 re-uploads them when it changes secrets.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/content/v2", tag = "workers",
    params(("version" = Option<String>, Query, description = "The version id (default: the latest version)")),
    responses(
        (
            status = 200, content_type = "multipart/form-data",
            description = "Each part is a module; the `cf-entrypoint` header names the main module"
        )
    ),
)]
pub(super) async fn content(request: RestRequest) -> Result<Response<Body>, Failure> {
    let query = workers::ScriptQuery {
        worker: Some(worker_in_path(&request)),
        version_id: request.query.get("version").unwrap_or_default().to_owned(),
    };
    let script = request.run(&workers::CONTENT, query).await?;

    let modules: Vec<_> = script.modules.into_iter().map(module_to_part).collect();
    Ok(parts::build_response(&script.main_module, &modules))
}

fn module_to_part(module: v1::WorkerModule) -> Part {
    let known = MODULES.into_iter().find(|(kind, _)| *kind == module.kind);
    let content_type = known.map(|(_, content_type)| content_type.to_owned()).unwrap_or_default();
    Part { name: module.name, file_name: String::new(), content_type, content: module.content }
}

/// Returns the latest version's modules. Cloudflare's SDKs use this to download a Worker.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}", tag = "workers",
    responses(
        (
            status = 200, content_type = "multipart/form-data",
            description = "Each part is a module; the `cf-entrypoint` header names the main module"
        )
    ),
)]
pub(super) async fn download(request: RestRequest) -> Result<Response<Body>, Failure> {
    content(request).await
}
