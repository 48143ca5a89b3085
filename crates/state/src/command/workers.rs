//! The parts of commands that change a worker, and the rule by which an upload builds on the worker's newest version.
//!
//! An upload names only what its sender knows. The rest comes from the version that is newest when the command is
//! applied. So two callers who each add a secret at the same time both end up in the worker.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{DeploymentId, SecretId, SecretName, StoreId, Version, WorkerVersionId};

use super::{NewDek, SealedInput};
use crate::{
    List, Reason, Rejection,
    record::{BindingKind, VersionShare, WorkerBinding, WorkerContent, WorkerModule, WorkerTarget},
};

/// Since this day scripts can call the methods of other workers, and a secret in `env` is such a worker.
const CALLS_SINCE: &str = "2024-04-03";

/// A new version of a worker, given as its difference from the newest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerUpload {
    /// Random, chosen by the proposer. It stays unused if the result equals the newest version.
    pub version: WorkerVersionId,
    /// `None` keeps the code of the newest version.
    pub code: Option<WorkerCode>,
    pub annotations: BTreeMap<String, String>,
    pub bindings: Vec<NewBinding>,
    /// The newest version's bindings of these kinds stay.
    pub keep: Vec<BindingKind>,
    /// These bindings do not stay, whatever their kind.
    pub removed: Vec<String>,
    /// These own secrets do not stay. Any other name here is rejected.
    pub removed_secrets: Vec<String>,
    /// If this is set, the version answers all requests at once.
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
    /// The newest version's binding of the same name.
    Inherited,
    /// A new value for an own secret. The secret and its store are created if they are missing.
    Value {
        store: StoreId,
        secret: SecretId,
        name: SecretName,
        value: SealedInput,
    },
}

/// Changes how a worker is labelled and reached. `None` leaves a field as it is.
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
    pub fn merge_routes(&self, known: &[String]) -> Option<Vec<String>> {
        self.path_routes.as_ref().or(self.domains.as_ref())?;
        let choose = |new: &Option<Vec<String>>, domains: bool| {
            new.clone()
                .unwrap_or_else(|| known.iter().filter(|route| Self::is_domain(route) == domains).cloned().collect())
        };
        Some([choose(&self.path_routes, false), choose(&self.domains, true)].concat())
    }
}

impl WorkerUpload {
    /// The own secrets that get a new value.
    pub(crate) fn written_secrets(&self) -> impl Iterator<Item = (StoreId, SecretId)> + '_ {
        self.bindings.iter().filter_map(|binding| match binding.source {
            BindingSource::Value { store, secret, .. } => Some((store, secret)),
            BindingSource::Target(_) | BindingSource::Inherited => None,
        })
    }

    /// Returns the content of the new version. An own secret that gets a new value has the version 0 in it, until that
    /// value is stored.
    pub fn build_on(&self, newest: Option<&WorkerContent>) -> Result<WorkerContent, Rejection> {
        let known = newest.map_or(&[][..], |newest| &newest.bindings);
        let mut bindings = self.resolve_bindings(known)?;
        let kept = self.keep_bindings(known, &bindings)?;
        bindings.extend(kept);
        // With one order for all, the same bindings always make the same content.
        bindings.sort_by(|one, other| one.name.cmp(&other.name));
        let annotations = self.annotations.clone();
        let content = match (self.code.clone(), newest) {
            (Some(WorkerCode { main_module, modules, compatibility_date, compatibility_flags }), _) => {
                WorkerContent { annotations, main_module, modules, compatibility_date, compatibility_flags, bindings }
            }
            (None, Some(newest)) => WorkerContent { annotations, bindings, ..newest.clone() },
            (None, None) => return Err(Reason::NothingToBuildOn.into()),
        };
        check_date(&content)?;
        Ok(content)
    }

    /// Returns the bindings that the upload names.
    fn resolve_bindings(&self, known: &[WorkerBinding]) -> Result<Vec<WorkerBinding>, Rejection> {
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
                BindingSource::Inherited => find_visible(known, name).map(|binding| binding.target.clone()),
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

    /// Returns the bindings of the newest version that stay beside the `named` ones.
    fn keep_bindings(&self, known: &[WorkerBinding], named: &[WorkerBinding]) -> Result<Vec<WorkerBinding>, Rejection> {
        let is_own_secret =
            |name: &String| known.iter().any(|binding| binding.name == *name && binding.target.own_value().is_some());
        if let Some(name) = self.removed_secrets.iter().find(|name| !is_own_secret(name)) {
            return Err(Reason::NoOwnSecret { binding: name.escape_debug().to_string() }.into());
        }
        let mut kept = Vec::new();
        let mut own_secrets = Vec::new();
        for binding in known.iter().filter(|binding| !self.removed.contains(&binding.name)) {
            let kind = binding.target.kind();
            // An upload cannot name a hidden secret, so leaving it out does not remove it.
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

fn check_date(content: &WorkerContent) -> Result<(), Rejection> {
    let calls = content.compatibility_date.as_str() >= CALLS_SINCE
        || content.compatibility_flags.iter().any(|flag| flag == "rpc");
    if calls || content.bindings.iter().all(|binding| binding.target.kind() != BindingKind::Secret) {
        return Ok(());
    }
    Err(Reason::CompatibilityDateTooOld { earliest: CALLS_SINCE }.into())
}

/// A deployment to be made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDeployment {
    /// Random, chosen by the proposer.
    pub id: DeploymentId,
    /// A note; may be empty.
    pub message: String,
    /// One or two versions with their shares.
    pub shares: Vec<VersionShare>,
}
