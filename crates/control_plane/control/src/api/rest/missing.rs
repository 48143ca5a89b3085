//! Rejects Cloudflare features that Cinnabar lacks. Each error names the feature and a workaround.

use serde_json::Value;
use wire::ErrorKind;

use super::response::Failure;
use crate::error::ApiError;

/// Maps the paths that wrangler requests to the unsupported feature that they belong to. Paths are relative to
/// `/accounts/ID/`, and `*` matches a Worker's name.
const PATHS: [(&str, &str); 13] = [
    ("storage/kv", "Workers KV"),
    ("d1", "D1"),
    ("r2", "R2"),
    ("queues", "Queues"),
    ("vectorize", "Vectorize"),
    ("hyperdrive", "Hyperdrive"),
    ("workflows", "Workflows"),
    ("containers", "Containers"),
    ("ai", "Workers AI"),
    ("workers/dispatch", "dispatch namespaces"),
    ("workers/durable_objects", "Durable Objects"),
    ("workers/assets", "static assets"),
    ("workers/scripts/*/assets-upload-session", "static assets"),
];

pub(super) const WORKAROUND: &str =
    "run this Worker in your own workerd, and connect it to your secrets with `cinnabar worker config`";

const PREVIEWS: &str = "Cinnabar does not support `wrangler preview`. Deploy a separate Worker with `wrangler deploy \
    --env NAME`, or try a version at 0% with `wrangler versions upload` and `wrangler versions deploy`";
const WORKER_RESOURCES: &str = "Cinnabar does not support this /workers/workers route. Deploy with `wrangler deploy`, \
    Terraform's `cloudflare_workers_script`, or a multipart PUT to /workers/scripts/NAME";

pub(super) fn unsupported(message: String) -> Failure {
    Failure::for_operation(crate::operations::workers::UPLOAD.name(), ApiError::new(ErrorKind::Unsupported, message))
}

pub(super) fn reject_feature(feature: &str) -> Failure {
    unsupported(format!(
        "Cinnabar does not support {feature}. Remove it from the configuration. For KV and D1, you can instead \
         use Miniflare (docs/reference/workers.md#kv-and-d1); for other features, {WORKAROUND}"
    ))
}

/// Returns the rejection for a path that belongs to a missing feature.
pub(super) fn reject_path(path: &str) -> Option<Failure> {
    let below_account = path.split_once("/accounts/")?.1.split('/').skip(1);
    let begins_with = |start: &str| {
        let mut parts = below_account.clone();
        start.split('/').all(|wanted| parts.next().is_some_and(|part| wanted == "*" || part == wanted))
    };
    if begins_with("workers/workers/*/previews") {
        return Some(unsupported(PREVIEWS.to_owned()));
    }
    if begins_with("workers/workers") {
        return Some(unsupported(WORKER_RESOURCES.to_owned()));
    }
    PATHS.into_iter().find(|(start, _)| begins_with(start)).map(|(_, feature)| reject_feature(feature))
}

/// Whether a field's value turns a feature on. Clients also send the fields of unused features, with empty values.
pub(super) fn is_requested(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::Bool(true) | Value::Number(_) => true,
    }
}
