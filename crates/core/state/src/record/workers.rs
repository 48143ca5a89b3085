//! Workers, their versions and their deployments. Propagated, since feature level 7.
//!
//! The scripts themselves are not in the state, because the state is held in memory and a record has at most 96 KiB. A
//! version names its modules by hash and size. Control nodes keep the files, and each edge fetches those that it runs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{
    DeploymentId, Hash, PrincipalName, SecretId, SecretName, StoreId, UnixMillis, Version, WorkerName, WorkerVersionId,
};

use crate::{
    Reason, Rejection,
    format::stored,
    limits::{WORKER_DRAIN, WORKER_VERSION_BYTES_MAX},
};

/// A worker, stored under its account and name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRecord {
    /// When its first version was uploaded, in log time.
    pub created: UnixMillis,
    /// The number of its newest version.
    pub newest: u32,
    /// Labels that clients have given it.
    pub tags: Vec<String>,
    /// Patterns of the requests that it serves, such as `shop.example.com/*`.
    pub routes: Vec<String>,
    /// The recent deployments, newest first. The first deployment's versions currently serve requests.
    pub deployments: Vec<Deployment>,
}
stored!(WorkerRecord, "a worker record");

/// A worker's visibility, and which replaced versions may still serve requests. Since feature level 8. If the record is
/// missing, it is derived from the deployments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerServingRecord {
    /// If set, the worker is reachable only through routes and service bindings, not by name.
    pub private: bool,
    /// The replaced versions that can still read secrets, most recently replaced first.
    pub replaced: Vec<ReplacedVersion>,
}
stored!(WorkerServingRecord, "a Worker serving record");

/// A version that is no longer deployed, but can still read its secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedVersion {
    pub version: WorkerVersionId,
    /// When it was replaced, in log time.
    pub since: UnixMillis,
    /// A runner has reported that this version is still serving, because its successor fails to start.
    pub is_still_served: bool,
}

impl ReplacedVersion {
    /// Returns whether the version can be assumed to have served its last request.
    pub fn is_drained(&self, now: UnixMillis) -> bool {
        !self.is_still_served && self.since.plus(WORKER_DRAIN) <= now
    }
}

/// The storage used by a worker's retained versions. Control only, since feature level 8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerUsageRecord {
    pub script_bytes: u64,
    /// The total size of the sealed values of the worker's own secrets.
    pub secret_bytes: u64,
    /// The result of [`WorkerRecord::find_returned_version`] when the cluster was raised to feature level 8. This
    /// version counts as the newest until another is added.
    pub returned_to: Option<WorkerVersionId>,
}
stored!(WorkerUsageRecord, "a Worker usage record");

/// Determines which versions serve requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// The operator who deployed.
    pub author: PrincipalName,
    /// A note by the author; may be empty.
    pub message: String,
    /// The versions, with their shares of the requests.
    pub shares: Vec<VersionShare>,
}

/// The share of requests that a version serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionShare {
    pub version: WorkerVersionId,
    /// In hundredths of a percent. All shares of a deployment add up to 10,000.
    pub basis_points: u16,
}

/// An uploaded version, stored under its account, worker and id. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerVersionRecord {
    /// Numbered per worker, starting at 1.
    pub number: u32,
    /// When it was uploaded, in log time.
    pub created: UnixMillis,
    /// The operator who uploaded it.
    pub author: PrincipalName,
    pub content: WorkerContent,
}
stored!(WorkerVersionRecord, "a worker version record");

/// The content of a version, without the bytes of its modules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerContent {
    /// Notes such as a message and a tag.
    pub annotations: BTreeMap<String, String>,
    /// The name of the module that handles requests.
    pub main_module: String,
    pub modules: Vec<WorkerModule>,
    /// The runtime behaves as it did on this day, written as `2026-01-31`.
    pub compatibility_date: String,
    /// Flags that enable or disable individual runtime behaviours.
    pub compatibility_flags: Vec<String>,
    /// The names that the script finds in `env`.
    pub bindings: Vec<WorkerBinding>,
}

stored!(WorkerContent, "the content of a worker");

/// A file of a script.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerModule {
    /// The name by which other modules import it.
    pub name: String,
    pub kind: ModuleKind,
    /// SHA-256 of its bytes, without any label, so that anybody can check a file.
    pub hash: Hash,
    /// Its length in bytes.
    pub bytes: u64,
}

/// How the runtime loads a module. Kinds are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ModuleKind {
    EsModule,
    CommonJs,
    /// Text, which is imported as a string.
    Text,
    /// Bytes, which are imported as an `ArrayBuffer`.
    Data,
    Wasm,
    /// JSON, which is imported as the parsed value.
    Json,
}

impl ModuleKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 6] = [Self::EsModule, Self::CommonJs, Self::Text, Self::Data, Self::Wasm, Self::Json];

    /// The kind's name in messages between an edge and a runner.
    pub const fn name(self) -> &'static str {
        match self {
            Self::EsModule => "esm",
            Self::CommonJs => "commonjs",
            Self::Text => "text",
            Self::Data => "data",
            Self::Wasm => "wasm",
            Self::Json => "json",
        }
    }
}

/// A name in `env`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerBinding {
    pub name: String,
    pub target: WorkerTarget,
}

/// The target of a name in `env`. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerTarget {
    /// A secret in a store. The script gets an object whose `get` queries the edge on each call.
    Secret {
        store: StoreId,
        secret: SecretId,
        /// Its name when the version was uploaded.
        name: SecretName,
    },
    /// A secret of the worker itself. The script gets a string, which is read when the version starts.
    OwnSecret {
        /// The store that holds it.
        store: StoreId,
        secret: SecretId,
        /// The version of the secret that this worker version is pinned to.
        version: Version,
    },
    Text(String),
    /// A value, written as JSON.
    Json(String),
    /// Another worker of the account.
    Worker {
        name: WorkerName,
        /// The class of that worker to call. `None` means its default export.
        entrypoint: Option<String>,
    },
    /// An object that describes the script's own version.
    VersionMetadata,
    /// Another worker of the account, which receives `props` as `ctx.props`. Since feature level 8.
    WorkerWithProps {
        name: WorkerName,
        entrypoint: Option<String>,
        /// A value, written as JSON.
        props: String,
    },
    /// A per-Worker secret that is shadowed by another binding. The script cannot read it until that binding is
    /// removed. Since feature level 8.
    HiddenSecret {
        store: StoreId,
        secret: SecretId,
        version: Version,
    },
}

/// The kinds of bindings that an upload can keep. They are stored by number, so new ones are only added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindingKind {
    Secret,
    OwnSecret,
    Text,
    Json,
    Worker,
    VersionMetadata,
}

impl BindingKind {
    pub const ALL: [Self; 6] =
        [Self::Secret, Self::OwnSecret, Self::Text, Self::Json, Self::Worker, Self::VersionMetadata];

    /// The type of such a binding in Cloudflare's API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Secret => "secrets_store_secret",
            Self::OwnSecret => "secret_text",
            Self::Text => "plain_text",
            Self::Json => "json",
            Self::Worker => "service",
            Self::VersionMetadata => "version_metadata",
        }
    }
}

/// The limits of an account for workers, if they differ from the default. Control only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLimitsRecord {
    /// Maximum size of all modules of one version.
    pub version_bytes: u64,
    /// Maximum number of versions that are kept of one worker.
    pub versions: u32,
}
stored!(WorkerLimitsRecord, "a Worker limits record");

impl Default for WorkerLimitsRecord {
    /// Allows 100 versions per worker, and 32 MiB per version, which is half of the maximum.
    fn default() -> Self {
        Self { version_bytes: WORKER_VERSION_BYTES_MAX / 2, versions: 100 }
    }
}

impl WorkerTarget {
    /// The store and secret that this binding reads, if any.
    pub const fn secret(&self) -> Option<(StoreId, SecretId)> {
        match self {
            Self::Secret { store, secret, .. } | Self::OwnSecret { store, secret, .. } => Some((*store, *secret)),
            _ => None,
        }
    }

    /// The store, id and pinned version of a per-Worker secret, even if another binding hides it.
    pub const fn own_value(&self) -> Option<(StoreId, SecretId, Version)> {
        match self {
            Self::OwnSecret { store, secret, version } | Self::HiddenSecret { store, secret, version } => {
                Some((*store, *secret, *version))
            }
            _ => None,
        }
    }

    pub const fn is_hidden(&self) -> bool {
        matches!(self, Self::HiddenSecret { .. })
    }

    pub const fn kind(&self) -> BindingKind {
        match self {
            Self::Secret { .. } => BindingKind::Secret,
            Self::OwnSecret { .. } | Self::HiddenSecret { .. } => BindingKind::OwnSecret,
            Self::Text(_) => BindingKind::Text,
            Self::Json(_) => BindingKind::Json,
            Self::Worker { .. } | Self::WorkerWithProps { .. } => BindingKind::Worker,
            Self::VersionMetadata => BindingKind::VersionMetadata,
        }
    }
}

impl WorkerContent {
    /// The per-Worker secrets by their names in `env`, with their values.
    pub fn own_values(&self) -> impl Iterator<Item = (&str, (StoreId, SecretId, Version))> {
        self.bindings.iter().filter_map(|binding| Some((binding.name.as_str(), binding.target.own_value()?)))
    }

    /// The stores whose secrets this version binds. Deploying it requires permission to bind in each. Per-Worker
    /// secrets need no such permission.
    pub(crate) fn bound_stores(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.bindings.iter().filter_map(|binding| match binding.target {
            WorkerTarget::Secret { store, .. } => Some(store),
            _ => None,
        })
    }
}

impl WorkerRecord {
    /// The versions of the newest deployment.
    pub fn deployed(&self) -> impl Iterator<Item = WorkerVersionId> + '_ {
        self.deployments.iter().take(1).flat_map(|deployment| &deployment.shares).map(|share| share.version)
    }

    /// The worker versions that can read their secrets, sorted by id: the deployed ones, and replaced ones that are not
    /// yet retired.
    pub(crate) fn running(&self, serving: &WorkerServingRecord) -> BTreeSet<WorkerVersionId> {
        self.deployed().chain(serving.replaced.iter().map(|replaced| replaced.version)).collect()
    }

    /// Derives the serving record by the rules below feature level 8: the worker is reachable by name, and the previous
    /// deployment is still running.
    pub(crate) fn implied_serving(&self) -> WorkerServingRecord {
        let [newest, before, ..] = &self.deployments[..] else { return WorkerServingRecord::default() };
        let replaced = before.shares.iter().filter(|share| self.deployed().all(|version| version != share.version));
        let replaced = replaced.map(|share| ReplacedVersion {
            version: share.version,
            since: newest.created,
            is_still_served: false,
        });
        WorkerServingRecord { private: false, replaced: replaced.collect() }
    }

    /// Finds the version that is effectively the newest, whatever its number.
    ///
    /// Below feature level 8, uploading the same content as an old version redeployed that version under its old
    /// number. So if the latest deployment has a single version and is newer than every upload, that version counts as
    /// the newest. Basing the next upload on the highest number instead would bring back deleted secrets.
    pub fn find_returned_version(
        &self,
        versions: &[(WorkerVersionId, WorkerVersionRecord)],
    ) -> Option<WorkerVersionId> {
        let deployment = self.deployments.first()?;
        let [share] = deployment.shares[..] else { return None };
        versions.iter().all(|(_, version)| version.created < deployment.created).then_some(share.version)
    }

    /// Checks that no version other than `newest` is deployed. Changing a binding deploys a modified copy of `newest`.
    /// If an older version were serving, that would release the newer code unexpectedly. The check also passes if
    /// nothing is deployed.
    pub fn check_deployed_alone(&self, newest: WorkerVersionId) -> Result<(), Rejection> {
        if self.deployed().all(|version| version == newest) {
            return Ok(());
        }
        Err(Reason::NewestNotDeployed.into())
    }
}
