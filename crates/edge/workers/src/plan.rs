//! The plan lists the workers to run. An edge sends it as JSON to `cinnabar worker run`, which sends back a [`Report`]
//! of what is running.

use serde::{Deserialize, Serialize};

/// All workers that the caller may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub accounts: Vec<AccountPlan>,
}

/// The workers of an account. They can call each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountPlan {
    pub id: String,
    /// The workers, sorted by name.
    pub workers: Vec<WorkerPlan>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPlan {
    pub name: String,
    /// The URL patterns that the worker serves.
    pub routes: Vec<String>,
    /// If set, the worker is reachable only by routes and service bindings, not by name (`workers_dev = false`).
    #[serde(default)]
    pub private: bool,
    /// The deployed versions, with their traffic shares.
    pub shares: Vec<SharePlan>,
    /// The deployed versions, followed by the fallbacks to use if a deployed version fails to start. A fallback is an
    /// earlier version that still has access to its secrets. The most recently replaced fallback comes first.
    pub versions: Vec<VersionPlan>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharePlan {
    /// The version's id.
    pub version: String,
    /// The share in hundredths of a percent.
    pub basis_points: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPlan {
    pub id: String,
    /// The module that handles requests.
    pub main_module: String,
    pub modules: Vec<ModulePlan>,
    /// The date whose Workers runtime behaviour this version expects, as in `wrangler.toml`.
    pub compatibility_date: String,
    /// Named changes to the runtime's behaviour.
    pub compatibility_flags: Vec<String>,
    /// The names in `env`, with their values.
    pub bindings: Vec<BindingPlan>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModulePlan {
    /// Other modules import it by this name.
    pub name: String,
    /// `esm`, `commonjs`, `text`, `data`, `wasm` or `json`.
    pub kind: String,
    /// The SHA-256 of the content, which is served at `/v1/workers/modules/HASH`.
    pub hash: String,
}

/// A name in `env` with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum BindingPlan {
    /// A secret in a store. The script sees an object whose `get()` reads the value.
    Secret {
        name: String,
        store_id: String,
        secret_name: String,
        /// The path at which the edge serves the value.
        path: String,
    },
    /// A per-Worker secret. The script sees its value as a string.
    OwnSecret {
        name: String,
        /// The path at which the edge serves the value.
        path: String,
        /// True if the secret was deleted, or if Workers have lost access to it. A version that uses the secret must
        /// then stop.
        #[serde(default)]
        withdrawn: bool,
    },
    Text {
        name: String,
        text: String,
    },
    Json {
        name: String,
        json: String,
    },
    /// Another worker of the account.
    Worker {
        name: String,
        worker: String,
        /// The entrypoint class, or `None` for the default export.
        entrypoint: Option<String>,
        /// JSON that the other worker finds in `ctx.props`.
        #[serde(default)]
        props: Option<String>,
    },
}

/// The state of the versions on one runner. Posted to `/v1/workers/report` after each change, and at least every
/// [`Report::INTERVAL`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Each deployed version with a traffic share, and each replaced version that still serves new requests.
    pub versions: Vec<VersionReport>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionReport {
    pub account: String,
    pub worker: String,
    pub version: String,
    #[serde(flatten)]
    pub state: VersionState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum VersionState {
    Starting,
    /// The version is listening, and the front sends requests to it.
    Running,
    /// The version fails to start. Anyone who may list workers sees the reason, so it must not contain a secret value.
    Failed {
        reason: String,
    },
}

impl Report {
    /// The longest time between two reports. If a runner sends nothing for three intervals, the edge discards its last
    /// report.
    pub const INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
}

impl WorkerPlan {
    pub(crate) fn version(&self, id: &str) -> Option<&VersionPlan> {
        self.versions.iter().find(|version| version.id == id)
    }

    pub(crate) fn is_deployed(&self, id: &str) -> bool {
        self.shares.iter().any(|share| share.version == id)
    }
}

impl VersionPlan {
    /// The names of the workers that this version calls through service bindings.
    pub(crate) fn called_workers(&self) -> impl Iterator<Item = &str> {
        self.bindings.iter().filter_map(|binding| match binding {
            BindingPlan::Worker { worker, .. } => Some(worker.as_str()),
            _ => None,
        })
    }

    /// The name of each per-Worker secret, and whether it is withdrawn.
    pub(crate) fn own_secrets(&self) -> impl Iterator<Item = (&str, bool)> {
        self.bindings.iter().filter_map(|binding| match binding {
            BindingPlan::OwnSecret { name, withdrawn, .. } => Some((name.as_str(), *withdrawn)),
            _ => None,
        })
    }

    pub(crate) fn withdrawn_secret(&self) -> Option<&str> {
        self.own_secrets().find_map(|(name, withdrawn)| withdrawn.then_some(name))
    }
}

impl BindingPlan {
    /// The name in `env`.
    pub fn name(&self) -> &str {
        match self {
            Self::Secret { name, .. }
            | Self::OwnSecret { name, .. }
            | Self::Text { name, .. }
            | Self::Json { name, .. }
            | Self::Worker { name, .. } => name,
        }
    }
}
