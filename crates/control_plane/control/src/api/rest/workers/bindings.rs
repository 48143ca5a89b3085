//! Converts a Worker's bindings to and from Cloudflare's API format.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use wire::v1::{self, worker_binding::Target};

use crate::api::rest::{
    missing::{is_requested, reject_feature, unsupported},
    response::Failure,
};

/// A binding, whatever its type.
#[derive(Deserialize)]
pub(super) struct Binding {
    name: String,
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(flatten)]
    fields: BTreeMap<String, Value>,
}

impl Binding {
    /// Converts a binding in a request that edits a Worker's settings. A binding with only a name and a type is
    /// inherited from the newest version. If it is a per-Worker secret, this returns `None`, because those are always
    /// kept. A binding with `text` but no type is treated as a secret.
    pub(super) fn into_edit(mut self, account: &str) -> Option<Result<v1::WorkerBinding, Failure>> {
        if self.fields.values().all(Value::is_null) {
            if self.kind == "secret_text" {
                return None;
            }
            return Some(Ok(v1::WorkerBinding { name: self.name, target: Some(Target::Inherited(true)) }));
        }

        if self.kind.is_empty() {
            self.kind = "secret_text".to_owned();
        }
        Some(self.into_message(account))
    }

    /// Converts the binding. Unsupported types and fields are rejected, because the script would fail without them
    /// later.
    pub(super) fn into_message(mut self, account: &str) -> Result<v1::WorkerBinding, Failure> {
        let target = match self.kind.clone().as_str() {
            "plain_text" => Target::Text(self.take_text("text")?.unwrap_or_default()),
            "json" => Target::Json(self.fields.remove("json").unwrap_or_default().to_string()),
            "secrets_store_secret" => {
                let store = self.take_text("store_id")?.unwrap_or_default();
                let secret = self.take_text("secret_name")?.unwrap_or_default();
                Target::Secret(v1::SecretRef { account: account.to_owned(), store, secret })
            }
            // The API returns a secret binding without `text`. If a client sends that binding back, the secret keeps
            // its value.
            "secret_text" => match self.take_text("text")? {
                Some(text) => Target::OwnValue(v1::WorkerValue { value: text.into_bytes() }),
                None => Target::Inherited(true),
            },
            "service" => {
                self.skip_if("environment", "production");
                let props =
                    self.fields.remove("props").filter(is_requested).map(|props| props.to_string()).unwrap_or_default();
                let name = self.take_text("service")?.unwrap_or_default();
                let entrypoint = self.take_text("entrypoint")?.unwrap_or_default();
                Target::Worker(v1::WorkerTarget { name, entrypoint, props })
            }
            "version_metadata" => Target::VersionMetadata(true),
            "inherit" => {
                self.skip_if("version_id", "latest");
                Target::Inherited(true)
            }
            "federated_credential" => {
                return Err(unsupported(format!(
                    "Cinnabar does not support `federated_credentials`, which the binding {} uses. Store a key, and \
                     bind it under `secrets_store_secrets`",
                    self.name.escape_debug()
                )));
            }
            other => {
                return Err(reject_feature(&format!(
                    "the type {} of the binding {}",
                    other.escape_debug(),
                    self.name.escape_debug()
                )));
            }
        };

        if let Some((field, _)) = self.fields.iter().find(|(_, value)| is_requested(value)) {
            return Err(self.reject_field(field, "is not supported by Cinnabar: remove it"));
        }
        Ok(v1::WorkerBinding { name: self.name, target: Some(target) })
    }

    fn take_text(&mut self, field: &str) -> Result<Option<String>, Failure> {
        match self.fields.remove(field) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(self.reject_field(field, "must be a string")),
        }
    }

    /// Drops a field if it has the only value that Cinnabar supports.
    fn skip_if(&mut self, field: &str, supported: &str) {
        self.fields.retain(|name, value| name != field || value != supported);
    }

    fn reject_field(&self, field: &str, reason: &str) -> Failure {
        unsupported(format!(
            "the field `{}` of the binding {} {reason}",
            field.escape_debug(),
            self.name.escape_debug()
        ))
    }
}

/// Lists the bindings in `env`, as wrangler shows them. This never includes values of secrets.
pub(super) fn render_bindings(script: &v1::WorkerScript) -> Vec<Value> {
    script.bindings.iter().map(render_binding).collect()
}

fn render_binding(binding: &v1::WorkerBinding) -> Value {
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
    let name = &binding.name;

    match &binding.target {
        Some(Target::Secret(secret)) => {
            json!({
                "name": name,
                "type": "secrets_store_secret",
                "store_id": secret.store,
                "secret_name": secret.secret
            })
        }
        Some(Target::OwnSecret(_) | Target::OwnValue(_)) => render_own_secret(name),
        Some(Target::Text(text)) => json!({ "name": name, "type": "plain_text", "text": text }),
        Some(Target::Json(text)) => json!({ "name": name, "type": "json", "json": parse(text) }),
        Some(Target::Worker(other)) => {
            let mut rendered =
                json!({ "name": name, "type": "service", "service": other.name, "environment": "production" });
            if !other.entrypoint.is_empty() {
                rendered["entrypoint"] = other.entrypoint.as_str().into();
            }
            if !other.props.is_empty() {
                rendered["props"] = parse(&other.props);
            }
            rendered
        }
        Some(Target::VersionMetadata(_)) => json!({ "name": name, "type": "version_metadata" }),
        Some(Target::Inherited(_)) | None => json!({ "name": name, "type": "inherit" }),
    }
}

pub(super) fn render_own_secret(name: &str) -> Value {
    json!({ "name": name, "type": "secret_text" })
}
