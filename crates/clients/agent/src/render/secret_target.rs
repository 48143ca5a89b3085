//! The section `[[kubernetes_secret]]` of `render`'s configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use runtime::config::InvalidSetting;
use serde::{Deserialize, Serialize};

use super::contents::{Encoding, Source};

/// Kubernetes' limit on names and keys.
const NAME_BYTES_MAX: usize = 253;

/// A Kubernetes Secret to write, instead of files. Without keys, it gets all variables that `exec` would pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SecretTarget {
    /// The Secret's name.
    pub(super) name: String,
    /// Defaults to the pod's namespace.
    pub(super) namespace: Option<String>,
    /// The Secret's type, which cannot change later. Defaults to `Opaque`.
    ///
    /// Example: `"kubernetes.io/tls"`
    pub(super) r#type: Option<String>,
    /// Labels to set on the Secret.
    ///
    /// Example: `{ team = "shop" }`
    #[serde(default)]
    pub(super) labels: BTreeMap<String, String>,
    /// Annotations to set on the Secret.
    #[serde(default)]
    pub(super) annotations: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) key: Vec<SecretKey>,
}

/// A key of the Secret. It needs either `secret` or `template`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SecretKey {
    /// The key's name in the Secret.
    ///
    /// Example: `"tls.key"`
    pub(super) name: String,
    /// Use this secret's value.
    secret: Option<String>,
    /// The template to render, relative to the configuration file's directory.
    pub(super) template: Option<PathBuf>,
    /// The content is decoded before it is written.
    decode: Option<Encoding>,
}

impl SecretKey {
    pub(super) fn to_source(&self) -> Source {
        let label = self.name.clone();
        Source { label, secret: self.secret.clone(), template: self.template.clone(), decode: self.decode }
    }
}

impl SecretTarget {
    pub(super) fn check_all(targets: &[Self]) -> Result<(), InvalidSetting> {
        let mut seen = BTreeSet::new();
        for target in targets {
            if !is_object_name(&target.name) {
                return Err(("kubernetes_secret.name", "may have only lowercase letters, digits, - and .".into()));
            }
            if !target.namespace.as_deref().is_none_or(is_object_name) {
                return Err(("kubernetes_secret.namespace", "may have only lowercase letters, digits and -".into()));
            }
            if !seen.insert((&target.namespace, &target.name)) {
                return Err(("kubernetes_secret.name", format!("lists {} twice", target.name)));
            }
            target.check_keys()?;
        }
        Ok(())
    }

    fn check_keys(&self) -> Result<(), InvalidSetting> {
        let is_key_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);

        let mut seen = BTreeSet::new();
        for SecretKey { name, secret, template, .. } in &self.key {
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_key_char) {
                return Err(("kubernetes_secret.key.name", "may have only letters, digits, -, _ and .".into()));
            }
            if secret.is_some() == template.is_some() {
                return Err(("kubernetes_secret.key", format!("{name} needs either `secret` or `template`")));
            }
            if !seen.insert(name) {
                return Err(("kubernetes_secret.key.name", format!("lists {name} twice in {}", self.name)));
            }
        }
        Ok(())
    }
}

/// Whether `name` is safe in the path of a request. Kubernetes checks the rest.
pub(super) fn is_object_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c))
}
