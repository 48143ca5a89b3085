//! Creates and updates Secrets through the Kubernetes API.
//!
//! Each write is one server-side apply that carries the `resourceVersion` which was read. So all keys change at once,
//! the keys of other writers stay, and the checks before a write still hold when it happens.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use base64::prelude::{BASE64_STANDARD, Engine};
use cli_core::{Failure, failed, misused};
use runtime::{
    kubernetes::{KubernetesApi, KubernetesError},
    text_variable,
};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use types::Position;
use zeroize::Zeroizing;

use super::managed_fields::{MANAGER, ManagedFields};
use crate::render::secret_target::{SecretTarget, is_object_name};

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How often a write starts over because the Secret has changed since it was read.
const ATTEMPTS_MAX: usize = 5;
const DEFAULT_TYPE: &str = "Opaque";
/// Marks a Secret that `render` may change. Its value is the consumer.
const OWNER_ANNOTATION: &str = "cinnabar/consumer";
/// The position of the edge from which the keys were last changed.
const POSITION_ANNOTATION: &str = "cinnabar/position";

#[derive(Default)]
pub(super) struct Keys {
    pub(super) values: BTreeMap<String, Zeroizing<Vec<u8>>>,
    /// Variables that exist, but are binary or ambiguous. Pods may depend on them, so a Secret must not lose them.
    pub(super) unusable: Vec<String>,
}

impl Keys {
    /// Tells whether two renderings have the same content, without keeping the values.
    pub(super) fn hash(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        for (name, value) in &self.values {
            hasher.update(format!("{name} {} ", value.len()));
            hasher.update(value);
        }
        hasher.finalize().into()
    }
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
    #[serde(default)]
    managed_fields: ManagedFields,
}

enum WriteError {
    /// The Secret has changed since it was read.
    Outdated,
    Failed(Failure),
}

impl From<Failure> for WriteError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<KubernetesError> for WriteError {
    fn from(error: KubernetesError) -> Self {
        if error.is_conflict() { Self::Outdated } else { Self::Failed(failed(error)) }
    }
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

    /// Gives the Secret these keys, which were read at `position`, and removes its other keys from `render`. Returns the
    /// keys that changed, or `None` if nothing did.
    pub(super) async fn write(
        &self,
        target: &SecretTarget,
        keys: &Keys,
        position: Position,
    ) -> Result<Option<Vec<String>>, Failure> {
        for _ in 0..ATTEMPTS_MAX {
            match self.try_write(target, keys, position).await {
                Ok(changed) => return Ok(changed),
                Err(WriteError::Failed(failure)) => return Err(failure),
                Err(WriteError::Outdated) => {}
            }
        }
        Err(Failure::failed("another writer keeps changing it"))
    }

    async fn try_write(
        &self,
        target: &SecretTarget,
        keys: &Keys,
        position: Position,
    ) -> Result<Option<Vec<String>>, WriteError> {
        let path = format!("/api/v1/namespaces/{}/secrets/{}", self.namespace_of(target), target.name);
        let data: BTreeMap<_, _> =
            keys.values.iter().map(|(name, value)| (name.clone(), BASE64_STANDARD.encode(value))).collect();
        let secret = self.build_secret(target, &data, position);

        let stored: StoredSecret = match self.api.get(&path).await {
            // Apply creates it too, because a Role cannot limit a POST to one name. A new object ignores the version. If
            // someone has created the Secret meanwhile, it causes a conflict.
            Err(error) if error.confirms_absence_of(&target.name) => {
                self.apply(&path, secret, "1").await?;
                return Ok(Some(data.into_keys().collect()));
            }
            stored => stored?,
        };
        self.check_is_ours(target, &stored)?;

        let own = stored.metadata.managed_fields.list_own_keys();
        let changed = list_changed_keys(&stored, &own, &data);
        let is_current = changed.is_empty() && has_metadata(target, &stored.metadata);
        // A key that someone else has set to the right value must be ours too, or it could never be removed.
        let owns_all = data.keys().all(|name| own.contains(name.as_str()));
        let is_not_newer = check_is_not_newer(&stored, position);
        if is_current && (owns_all || is_not_newer.is_err()) {
            return Ok(None);
        }
        is_not_newer?;
        check_loses_no_key(&own, keys)?;

        let version = &stored.metadata.resource_version;
        let removed: Vec<_> = changed.iter().filter(|name| !data.contains_key(*name)).collect();
        if let Some(corrected) = stored.metadata.managed_fields.prepare_removal(&removed) {
            let patch = json!({"metadata": {"resourceVersion": version, "managedFields": corrected}});
            self.api.patch(&format!("{path}?fieldManager={MANAGER}"), "application/merge-patch+json", &patch).await?;
            return Err(WriteError::Outdated);
        }
        self.apply(&path, secret, version).await?;
        Ok((!is_current).then_some(changed))
    }

    /// `force` overrides the conflict with another manager that has edited one of our keys.
    async fn apply(&self, path: &str, mut secret: Value, version: &str) -> Result<(), KubernetesError> {
        secret["metadata"]["resourceVersion"] = version.into();
        let path = format!("{path}?fieldManager={MANAGER}&force=true");
        self.api.patch(&path, "application/apply-patch+yaml", &secret).await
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
            None => &format!(
                "it lacks the annotation {OWNER_ANNOTATION}, so it was created or replaced by someone else. To share \
                 it, annotate it with {OWNER_ANNOTATION}={}. Otherwise",
                self.consumer
            ),
            Some(owner) if *owner != self.consumer => "it was created for another consumer:",
            Some(_) if stored.kind != target.r#type.as_deref().unwrap_or(DEFAULT_TYPE) => "it has another type:",
            Some(_) => return Ok(()),
        };
        Err(Failure::with_kind(wire::ErrorKind::AlreadyExists, format!("{problem} delete it, or choose another name")))
    }
}

fn has_metadata(target: &SecretTarget, stored: &StoredMetadata) -> bool {
    target.labels.iter().all(|(name, value)| stored.labels.get(name) == Some(value))
        && target.annotations.iter().all(|(name, value)| stored.annotations.get(name) == Some(value))
}

fn list_changed_keys(stored: &StoredSecret, own: &BTreeSet<&str>, data: &BTreeMap<String, String>) -> Vec<String> {
    let is_changed = |name: &&String| stored.data.get(*name) != data.get(*name);
    let removed = stored.data.keys().filter(|name| own.contains(name.as_str()) && !data.contains_key(*name));
    data.keys().filter(is_changed).chain(removed).cloned().collect()
}

fn check_loses_no_key(own: &BTreeSet<&str>, keys: &Keys) -> Result<(), Failure> {
    let is_lost = |name: &&String| own.contains(name.as_str()) && !keys.values.contains_key(*name);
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
