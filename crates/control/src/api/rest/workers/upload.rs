//! Uploads: a `multipart/form-data` body with the part `metadata`, and one part for each module.

use std::collections::BTreeMap;

use axum::body::Body;
use http::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::{
    ErrorKind, PublicError,
    v1::{self, worker_binding::Target},
};

use super::{
    JsonResult, answer, deploy_alone,
    parts::{self, Part},
    render_version,
    secrets::store_value,
    upload_version, worker_in_path,
};
use crate::{
    api::rest::{
        answer::{Envelope, Failure},
        ask::Ask,
        body,
    },
    operations::workers,
};

/// Cinnabar does not have these. A script that asks for one is refused, because it would fail later.
const MISSING: [&str; 5] = ["assets", "migrations", "containers", "tail_consumers", "streaming_tail_consumers"];

/// The part `metadata`. Other fields have no meaning at a Cinnabar edge.
#[derive(Deserialize)]
struct Metadata {
    main_module: Option<String>,
    #[serde(default)]
    bindings: Vec<Binding>,
    #[serde(default)]
    compatibility_date: String,
    #[serde(default)]
    compatibility_flags: Vec<String>,
    #[serde(default)]
    keep_bindings: Vec<String>,
    #[serde(default)]
    annotations: BTreeMap<String, Option<String>>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// A binding, whatever its type.
#[derive(Deserialize)]
struct Binding {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(flatten)]
    fields: BTreeMap<String, Value>,
}

impl Binding {
    fn text(&self, field: &str) -> String {
        self.fields.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    }
}

/// Uploads a version and lets it answer all requests. Wrangler uses this for the first deploy of a worker.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}", tag = "workers",
    request_body(content_type = "multipart/form-data", description = "The part `metadata` is JSON; each other part is a module"),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn upload(mut ask: Ask) -> JsonResult {
    let uploaded = add_version(&mut ask).await?;
    let deployed = deploy_alone(&mut ask, &uploaded).await?;
    let shown = json!({ "id": worker_in_path(&ask).name, "etag": uploaded.id, "tag": uploaded.id, "deployment_id": uploaded.id });
    Ok(answer(shown).with_receipt(deployed.receipt))
}

/// Uploads a version that answers no requests before it is deployed.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/versions", tag = "workers",
    request_body(content_type = "multipart/form-data", description = "The part `metadata` is JSON; each other part is a module"),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn create_version(mut ask: Ask) -> JsonResult {
    let uploaded = add_version(&mut ask).await?;
    Ok(answer(render_version(&uploaded)))
}

fn unsupported(message: String) -> Failure {
    Failure::for_operation("workers.upload", PublicError::new(ErrorKind::Unsupported, message))
}

async fn add_version(ask: &mut Ask) -> Result<v1::WorkerVersion, Failure> {
    let (metadata, modules) = read_parts(ask).await?;
    if let Some(missing) = MISSING.into_iter().find(|name| metadata.others.get(*name).is_some_and(is_requested)) {
        return Err(unsupported(format!(
            "Cinnabar does not support `{missing}`: take it out of the configuration, or deploy this worker elsewhere"
        )));
    }
    let Some(main_module) = metadata.main_module else {
        let message = "this script uses the old syntax with `addEventListener`: export a default object with `fetch` instead";
        return Err(unsupported(message.to_owned()));
    };
    let mut bindings = Vec::new();
    for binding in metadata.bindings {
        let target = match binding.kind.as_str() {
            "plain_text" => Target::Text(binding.text("text")),
            "json" => Target::Json(binding.fields.get("json").map(Value::to_string).unwrap_or_default()),
            "secrets_store_secret" => {
                let (store, secret) = (binding.text("store_id"), binding.text("secret_name"));
                Target::Secret(v1::SecretRef { account: ask.param("account_id"), store, secret })
            }
            "secret_text" => Target::OwnSecret(store_value(ask, &binding.name, binding.text("text")).await?),
            "service" => Target::Worker(v1::WorkerTarget { name: binding.text("service"), entrypoint: binding.text("entrypoint") }),
            "version_metadata" => Target::VersionMetadata(true),
            "inherit" => Target::Inherited(true),
            other => {
                return Err(unsupported(format!("the binding {} has type {other}, which Cinnabar does not support", binding.name)));
            }
        };
        bindings.push(v1::WorkerBinding { name: binding.name, target: Some(target) });
    }
    let script = v1::WorkerScript {
        annotations: metadata.annotations.into_iter().filter_map(|(name, note)| Some((name, note?))).collect(),
        main_module,
        modules,
        compatibility_date: metadata.compatibility_date,
        compatibility_flags: metadata.compatibility_flags,
        bindings,
    };
    let keep_own_secrets = metadata.keep_bindings.iter().any(|kind| kind == "secret_text");
    let message =
        v1::UploadWorkerRequest { worker: Some(worker_in_path(ask)), script: Some(script), keep_own_secrets, ..Default::default() };
    upload_version(ask, message).await
}

/// Says if a field of the metadata asks for anything.
fn is_requested(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}

async fn read_parts(ask: &Ask) -> Result<(Metadata, Vec<v1::WorkerModule>), Failure> {
    let (mut metadata, mut modules) = (None, Vec::new());
    for Part { name, content_type, content } in parts::read(ask).await? {
        // Nobody reads source maps here.
        if name == "metadata" {
            metadata = Some(body::json(&content)?);
        } else if content_type != "application/source-map" {
            modules.push(v1::WorkerModule { kind: module_kind(&name, &content_type)?.to_owned(), name, content, ..Default::default() });
        }
    }
    let metadata = metadata.ok_or_else(|| body::malformed("the part `metadata` is missing"))?;
    Ok((metadata, modules))
}

/// The kinds of modules, and the content types in which wrangler sends them.
const MODULES: [(&str, &str); 6] = [
    ("esm", "application/javascript+module"),
    ("commonjs", "application/javascript"),
    ("wasm", "application/wasm"),
    ("json", "application/json"),
    ("text", "text/plain"),
    ("data", "application/octet-stream"),
];

fn module_kind(name: &str, content_type: &str) -> Result<&'static str, Failure> {
    let plain = content_type.split(';').next().unwrap_or_default().trim();
    let known = MODULES.into_iter().find(|(_, known)| *known == plain);
    known.map(|(kind, _)| kind).ok_or_else(|| unsupported(format!("the module {name} has type {plain}, which Cinnabar cannot run")))
}

/// Returns the modules of a version. Wrangler 4.86 uploads them again with other secrets.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/content/v2", tag = "workers",
    params(("version" = Option<String>, Query, description = "The id of the version; the newest if this is left out")),
    responses((status = 200, content_type = "multipart/form-data", description = "Each part is a module; the header `cf-entrypoint` names the main one")),
)]
pub(super) async fn content(ask: Ask) -> Result<Response<Body>, Failure> {
    let wanted = (Some(worker_in_path(&ask)), ask.query.get("version").unwrap_or_default().to_owned());
    let script = ask.read("workers.content", wanted, workers::script).await?;
    let part = |module: v1::WorkerModule| {
        let content_type =
            MODULES.into_iter().find(|(kind, _)| *kind == module.kind).map(|(_, known)| known.to_owned()).unwrap_or_default();
        Part { name: module.name, content_type, content: module.content }
    };
    Ok(parts::answer(&script.main_module, &script.modules.into_iter().map(part).collect::<Vec<_>>()))
}
