//! Creates and updates Secrets through the Kubernetes API.
//!
//! Each write is one request that carries the `resourceVersion` which was read. So all keys change at once, and the
//! checks before a write still hold when it happens.

use std::{collections::BTreeMap, fs, path::Path};

use base64::prelude::{BASE64_STANDARD, Engine};
use cli_core::{Failure, failed, misused};
use runtime::{kubernetes::KubernetesApi, text_variable};
use serde::Deserialize;
use serde_json::{Value, json};
use types::Position;
use zeroize::Zeroizing;

use crate::render::secret_target::{SecretTarget, is_object_name};

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const DEFAULT_TYPE: &str = "Opaque";
/// Marks a Secret that `render` created. Its value is the consumer.
const OWNER_ANNOTATION: &str = "cinnabar/consumer";
/// The position of the edge from which the keys were last changed.
const POSITION_ANNOTATION: &str = "cinnabar/position";

#[derive(Default)]
pub(super) struct Keys {
    pub(super) values: BTreeMap<String, Zeroizing<Vec<u8>>>,
    /// Variables that exist, but are binary or ambiguous. Pods may depend on them, so a Secret must not lose them.
    pub(super) unusable: Vec<String>,
}

pub(super) struct SecretWriter {
    api: KubernetesApi,
    own_namespace: String,
    consumer: String,
}

#[derive(Deserialize)]
struct StoredSecret {
    metadata: StoredMetadata,
    #[serde(rename = "type")]
    kind: String,
    /// In base64.
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredMetadata {
    resource_version: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl SecretWriter {
    /// Finds the API server and the service account in the way that every pod gets them.
    pub(super) fn new(dir: Option<&Path>, consumer: String) -> Result<Self, Failure> {
        let Some(host) = text_variable("KUBERNETES_SERVICE_HOST") else {
            return Err(Failure::usage(
                "[[kubernetes_secret]] works only in a pod: KUBERNETES_SERVICE_HOST is not set",
            ));
        };
        let port = text_variable("KUBERNETES_SERVICE_PORT").unwrap_or_else(|| "443".to_owned());
        let url =
            if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") };

        let dir = dir.unwrap_or(Path::new(SERVICE_ACCOUNT_DIR));
        let file = dir.join("namespace");
        let namespace = fs::read_to_string(&file).map_err(|error| {
            Failure::usage(format!("cannot read {}: {error}. Set automountServiceAccountToken: true", file.display()))
        })?;
        if !is_object_name(namespace.trim()) {
            return Err(Failure::usage(format!("{} does not contain a namespace's name", file.display())));
        }

        let api = KubernetesApi::new(&url, Some(&dir.join("ca.crt")), &dir.join("token")).map_err(misused)?;
        Ok(Self { api, own_namespace: namespace.trim().to_owned(), consumer })
    }

    pub(super) fn name_secret(&self, target: &SecretTarget) -> String {
        format!("the Secret {}/{}", self.namespace_of(target), target.name)
    }

    fn namespace_of<'a>(&'a self, target: &'a SecretTarget) -> &'a str {
        target.namespace.as_deref().unwrap_or(&self.own_namespace)
    }

    /// Gives the Secret exactly these keys, which were read at `position`. Returns whether that changed it.
    pub(super) async fn write(&self, target: &SecretTarget, keys: &Keys, position: Position) -> Result<bool, Failure> {
        let path = format!("/api/v1/namespaces/{}/secrets/{}", self.namespace_of(target), target.name);
        let data: BTreeMap<_, _> =
            keys.values.iter().map(|(name, value)| (name.clone(), BASE64_STANDARD.encode(value))).collect();
        let mut secret = self.build_secret(target, &data, position);

        let stored: StoredSecret = match self.api.get(&path).await {
            Err(error) if error.confirms_absence_of(&target.name) => return self.create(&path, secret).await,
            stored => stored.map_err(failed)?,
        };
        self.check_is_ours(target, &stored)?;
        if stored.data == data && has_metadata(target, &stored.metadata) {
            return Ok(false);
        }
        check_is_not_newer(&stored, position)?;
        check_loses_no_key(&stored, keys)?;

        secret["metadata"]["resourceVersion"] = stored.metadata.resource_version.into();
        for removed in stored.data.keys().filter(|name| !data.contains_key(*name)) {
            secret["data"][removed] = Value::Null;
        }
        let path = format!("{path}?fieldManager=cinnabar");
        self.api.patch(&path, "application/merge-patch+json", &secret).await.map_err(failed)?;
        Ok(true)
    }

    /// Creates the Secret by server-side apply, because a Role cannot limit a POST to one name.
    async fn create(&self, path: &str, mut secret: Value) -> Result<bool, Failure> {
        // A new object ignores this version. If someone has created the Secret meanwhile, it causes a conflict.
        secret["metadata"]["resourceVersion"] = "1".into();
        let path = format!("{path}?fieldManager=cinnabar");
        self.api.patch(&path, "application/apply-patch+yaml", &secret).await.map_err(failed)?;
        Ok(true)
    }

    fn build_secret(&self, target: &SecretTarget, data: &BTreeMap<String, String>, position: Position) -> Value {
        let mut annotations = target.annotations.clone();
        annotations.insert(OWNER_ANNOTATION.to_owned(), self.consumer.clone());
        annotations.insert(POSITION_ANNOTATION.to_owned(), position.to_string());

        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": target.name, "labels": target.labels, "annotations": annotations},
            "type": target.r#type.as_deref().unwrap_or(DEFAULT_TYPE),
            "data": data,
        })
    }

    fn check_is_ours(&self, target: &SecretTarget, stored: &StoredSecret) -> Result<(), Failure> {
        let problem = match stored.metadata.annotations.get(OWNER_ANNOTATION) {
            None => "it lacks the annotation cinnabar/consumer, so it was created or replaced by someone else",
            Some(owner) if *owner != self.consumer => "it was created for another consumer",
            Some(_) if stored.kind != target.r#type.as_deref().unwrap_or(DEFAULT_TYPE) => "it has another type",
            Some(_) => return Ok(()),
        };
        Err(Failure::with_kind(wire::ErrorKind::AlreadyExists, format!("{problem}: delete it, or choose another name")))
    }
}

fn has_metadata(target: &SecretTarget, stored: &StoredMetadata) -> bool {
    target.labels.iter().all(|(name, value)| stored.labels.get(name) == Some(value))
        && target.annotations.iter().all(|(name, value)| stored.annotations.get(name) == Some(value))
}

fn check_loses_no_key(stored: &StoredSecret, keys: &Keys) -> Result<(), Failure> {
    let is_lost = |name: &&String| stored.data.contains_key(*name) && !keys.values.contains_key(*name);
    match keys.unusable.iter().find(is_lost) {
        Some(name) => Err(Failure::failed(format!(
            "it would lose {name}, which is now binary or ambiguous: fix that, or list the keys in \
             [[kubernetes_secret.key]]"
        ))),
        None => Ok(()),
    }
}

/// A new pod may reach an edge that has lost the control plane, and must not bring back that edge's old values.
fn check_is_not_newer(stored: &StoredSecret, position: Position) -> Result<(), Failure> {
    let written = stored.metadata.annotations.get(POSITION_ANNOTATION).and_then(|text| text.parse::<Position>().ok());
    match written {
        Some(written) if written > position => Err(Failure::failed(format!(
            "it has values from position {written}, but the edge is at {position}. If you replaced the cluster, remove \
             the annotation {POSITION_ANNOTATION}"
        ))),
        _ => Ok(()),
    }
}
