//! The plan says which workers to run. An edge sends it as JSON to `cinnabar worker run`.

use serde::{Deserialize, Serialize};

/// All workers that the caller may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub accounts: Vec<AccountPlan>,
}

/// The workers of an account. They share a process, so that they can call each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountPlan {
    pub id: String,
    /// The workers, sorted by name.
    pub workers: Vec<WorkerPlan>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPlan {
    pub name: String,
    /// Patterns of the requests that it answers.
    pub routes: Vec<String>,
    /// The versions that answer requests, with their shares.
    pub shares: Vec<SharePlan>,
    /// Those versions, and the ones that answered before, so that a rollback needs no restart.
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
    /// The module that answers requests.
    pub main_module: String,
    pub modules: Vec<ModulePlan>,
    /// The runtime behaves as it did on this day.
    pub compatibility_date: String,
    /// Changes of behaviour by name.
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
    /// SHA-256 of its bytes. They are at `/v1/workers/modules/HASH`.
    pub hash: String,
}

/// A name in `env` with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum BindingPlan {
    /// A secret of a store: an object with `get`.
    Secret {
        name: String,
        store_id: String,
        secret_name: String,
        /// The edge answers at this path with the value.
        path: String,
    },
    /// A secret of the worker itself: its value, as text.
    OwnSecret {
        name: String,
        /// The edge answers at this path with the value.
        path: String,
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
        /// Its class; none for the default export.
        entrypoint: Option<String>,
    },
}

impl WorkerPlan {
    /// The version that answers most requests.
    pub fn main_version(&self) -> Option<&VersionPlan> {
        let most = self.shares.iter().max_by_key(|share| share.basis_points)?;
        self.versions.iter().find(|version| version.id == most.version)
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
