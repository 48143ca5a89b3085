//! Payloads of worker commands, and the rules for merging an upload with the worker's newest version.
//!
//! An upload is a partial update. The rest comes from the version that is newest when the command is applied, so if two
//! callers each add a secret concurrently, the worker gets both.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{BindingName, DeploymentId, NameError, SecretId, SecretName, StoreId, Version, WorkerVersionId};

use super::{NewDek, SealedInput};
use crate::{
    List, Reason, Rejection,
    record::{BindingKind, VersionShare, WorkerBinding, WorkerContent, WorkerModule, WorkerTarget},
};

/// The compatibility date that enables RPC between workers. Secret bindings in `env` are implemented with RPC.
const RPC_COMPATIBILITY_DATE: &str = "2024-04-03";

/// A new version of a worker, given as its difference from the newest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerUpload {
    /// A random id for the new version, chosen by the proposer. It is unused if the upload changes nothing.
    pub version: WorkerVersionId,
    /// `None` keeps the code of the newest version.
    pub code: Option<WorkerCode>,
    pub annotations: BTreeMap<String, String>,
    pub bindings: Vec<NewBinding>,
    /// The kinds of bindings to keep from the newest version.
    pub keep: Vec<BindingKind>,
    /// Bindings to remove, regardless of their kind.
    pub removed: Vec<String>,
    /// The names of per-Worker secrets to remove. A name that is not a per-Worker secret is rejected.
    pub removed_secrets: Vec<String>,
    /// If set, the version is immediately deployed to serve all requests.
    pub deploy: Option<DeploymentId>,
    pub new_dek: Option<NewDek>,
}

/// The script of a version, and how to run it. See [`WorkerContent`] for the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCode {
    pub main_module: String,
    pub modules: Vec<WorkerModule>,
    pub compatibility_date: String,
    pub compatibility_flags: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBinding {
    pub name: String,
    pub source: BindingSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindingSource {
    Target(WorkerTarget),
    /// Copies the binding with the same name from the worker's newest version.
    Inherited,
    /// A new value for a per-Worker secret. The secret and its store are created if they are missing.
    Value {
        store: StoreId,
        secret: SecretId,
        name: SecretName,
        value: SealedInput,
    },
}

/// Changes a worker's tags, routes and visibility. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerEdit {
    pub tags: Option<Vec<String>>,
    /// Replaces the routes that have a path.
    pub path_routes: Option<Vec<String>>,
    /// Replaces the routes that are whole domains.
    pub domains: Option<Vec<String>>,
    pub private: Option<bool>,
}

impl WorkerEdit {
    /// Returns whether a route is a whole domain, which means that it has no path.
    pub fn is_domain(route: &str) -> bool {
        !route.split_once("://").map_or(route, |(_, rest)| rest).contains('/')
    }

    /// Returns the routes after this edit, or `None` if it leaves them alone.
    pub fn merge_routes(&self, existing: &[String]) -> Option<Vec<String>> {
        if self.path_routes.is_none() && self.domains.is_none() {
            return None;
        }

        let (domains, path_routes): (Vec<String>, Vec<String>) =
            existing.iter().cloned().partition(|route| Self::is_domain(route));
        let mut routes = self.path_routes.clone().unwrap_or(path_routes);
        routes.extend(self.domains.clone().unwrap_or(domains));
        Some(routes)
    }
}

impl WorkerUpload {
    /// The per-Worker secrets that get a new value.
    pub(crate) fn written_secrets(&self) -> impl Iterator<Item = (StoreId, SecretId)> + '_ {
        self.bindings.iter().filter_map(|binding| match binding.source {
            BindingSource::Value { store, secret, .. } => Some((store, secret)),
            BindingSource::Target(_) | BindingSource::Inherited => None,
        })
    }

    /// Returns the content of the new version. A per-Worker secret with a new value has the placeholder version 0 until
    /// that value is stored.
    pub fn build_on(&self, newest: Option<&WorkerContent>) -> Result<WorkerContent, Rejection> {
        let existing = newest.map_or(&[][..], |newest| &newest.bindings);
        let mut bindings = self.resolve_bindings(existing)?;
        let kept = self.keep_bindings(existing, &bindings)?;
        bindings.extend(kept);
        // Sort, so that the same bindings always produce the same content.
        bindings.sort_by(|one, other| one.name.cmp(&other.name));

        let annotations = self.annotations.clone();
        let content = match (self.code.clone(), newest) {
            (Some(WorkerCode { main_module, modules, compatibility_date, compatibility_flags }), _) => {
                WorkerContent { annotations, main_module, modules, compatibility_date, compatibility_flags, bindings }
            }
            (None, Some(newest)) => WorkerContent { annotations, bindings, ..newest.clone() },
            (None, None) => return Err(Reason::NothingToBuildOn.into()),
        };

        check_compatibility_date(&content)?;
        Ok(content)
    }

    /// Parses the name of a binding to a secret.
    pub fn parse_binding_name(name: &str) -> Result<BindingName, Reason> {
        BindingName::new(name).map_err(|error| {
            let binding = name.to_owned();
            match error {
                NameError::Empty { .. } => Reason::BindingNameEmpty,
                NameError::TooLong { got, max, .. } => Reason::BindingNameTooLong { binding, bytes: got, max },
                NameError::Character { found, place, .. } => {
                    Reason::BindingNameInvalid { binding, character: format!("{found:?}"), place }
                }
            }
        })
    }

    /// Returns the bindings that the upload names.
    fn resolve_bindings(&self, existing: &[WorkerBinding]) -> Result<Vec<WorkerBinding>, Rejection> {
        let mut bindings = Vec::new();
        let mut names = BTreeSet::new();
        let mut missing = Vec::new();

        for NewBinding { name, source } in &self.bindings {
            if !names.insert(name) {
                return Err(Reason::BindingNamedTwice { binding: name.escape_debug().to_string() }.into());
            }

            let target = match source {
                BindingSource::Target(target) => Some(target.clone()),
                BindingSource::Value { store, secret, .. } => {
                    Some(WorkerTarget::OwnSecret { store: *store, secret: *secret, version: Version::new(0) })
                }
                BindingSource::Inherited => find_visible(existing, name).map(|binding| binding.target.clone()),
            };
            match target {
                Some(target) => bindings.push(WorkerBinding { name: name.clone(), target }),
                None => missing.push(name.escape_debug()),
            }
        }

        if missing.is_empty() {
            Ok(bindings)
        } else {
            Err(Reason::NothingToInherit { bindings: List::new(missing) }.into())
        }
    }

    /// Returns the newest version's bindings that are kept in addition to the `named` ones.
    fn keep_bindings(
        &self,
        existing: &[WorkerBinding],
        named: &[WorkerBinding],
    ) -> Result<Vec<WorkerBinding>, Rejection> {
        let is_own_secret = |name: &String| {
            existing.iter().any(|binding| binding.name == *name && binding.target.own_value().is_some())
        };
        if let Some(name) = self.removed_secrets.iter().find(|name| !is_own_secret(name)) {
            return Err(Reason::NoOwnSecret { binding: name.escape_debug().to_string() }.into());
        }

        let mut kept = Vec::new();
        let mut own_secrets = Vec::new();
        for binding in existing.iter().filter(|binding| !self.removed.contains(&binding.name)) {
            let kind = binding.target.kind();
            // Keep only the kinds of binding that the upload requests. A per-Worker secret that is hidden by a binding
            // of the same name is exempt, because the upload cannot list it among its bindings.
            if !self.keep.contains(&kind) && !binding.target.is_hidden() {
                continue;
            }

            let replacement = find_visible(named, &binding.name).map(|named| named.target.kind());
            match (binding.target.own_value(), replacement) {
                (Some(_), Some(BindingKind::OwnSecret)) => {}
                (Some(_), _) if self.removed_secrets.contains(&binding.name) => {}
                (Some(value), _) => own_secrets.push((binding.name.clone(), value)),
                (None, Some(BindingKind::OwnSecret)) if self.code.is_none() => {
                    return Err(Reason::BindingNoOwnSecret { binding: binding.name.escape_debug().to_string() }.into());
                }
                (None, Some(_)) => {}
                (None, None) => kept.push(binding.clone()),
            }
        }

        // A per-Worker secret is hidden while another binding has its name.
        for (name, (store, secret, version)) in own_secrets {
            let target = match find_visible(named, &name).or(find_visible(&kept, &name)) {
                Some(_) => WorkerTarget::HiddenSecret { store, secret, version },
                None => WorkerTarget::OwnSecret { store, secret, version },
            };
            kept.push(WorkerBinding { name, target });
        }

        Ok(kept)
    }
}

fn find_visible<'a>(bindings: &'a [WorkerBinding], name: &str) -> Option<&'a WorkerBinding> {
    bindings.iter().find(|binding| binding.name == name && !binding.target.is_hidden())
}

fn check_compatibility_date(content: &WorkerContent) -> Result<(), Rejection> {
    let supports_rpc = content.compatibility_date.as_str() >= RPC_COMPATIBILITY_DATE
        || content.compatibility_flags.iter().any(|flag| flag == "rpc");
    if supports_rpc || content.bindings.iter().all(|binding| binding.target.kind() != BindingKind::Secret) {
        return Ok(());
    }
    Err(Reason::CompatibilityDateTooOld { earliest: RPC_COMPATIBILITY_DATE }.into())
}

/// A deployment to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDeployment {
    /// Random, chosen by the proposer.
    pub id: DeploymentId,
    /// A note; may be empty.
    pub message: String,
    /// One or two versions, each with its share of the traffic.
    pub shares: Vec<VersionShare>,
}
