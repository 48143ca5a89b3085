//! Edits to an account's settings.
//!
//! [`CommandBody::ChangeAccount`](crate::CommandBody::ChangeAccount) carries a list of edits, so a new setting needs
//! only a new variant instead of a new command.

use serde::{Deserialize, Serialize};
use types::{AccountName, KeyDomain};

/// One change to an account's settings. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountEdit {
    /// Sets the maximum size of all modules of one version of a worker.
    WorkerVersionBytes(u64),
    /// Sets the maximum number of versions that are kept of one worker.
    WorkerVersions(u32),
    /// Sets the maximum size of all scripts together.
    ScriptBytes(u64),
    /// Sets the key domain of new stores. Existing stores stay where they are.
    DefaultDomain(KeyDomain),
    Rename(AccountName),
}

/// Limits to change. `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsEdit {
    /// Maximum number of stores. `stores`, `secrets` and `value_bytes` can only be set per account, not as a default.
    pub stores: Option<u32>,
    /// Maximum number of secrets in all stores together.
    pub secrets: Option<u32>,
    /// Maximum size of one value.
    pub value_bytes: Option<u32>,
    /// Maximum number of operator tokens that reach only this account.
    pub tokens: Option<u32>,
    /// How long deleted secrets can be undeleted. 0 disables undelete.
    pub undelete_window_ms: Option<u64>,
    /// Maximum number of deleted secrets that are kept.
    pub undelete_secrets: Option<u32>,
    /// Maximum total size of the sealed values kept for deleted secrets.
    pub undelete_bytes: Option<u64>,
}

/// Limits on stored data to change, since feature level 10. `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageEdit {
    /// An account's byte quota.
    pub bytes: Option<u64>,
    /// The version limit of an account's new stores.
    pub store_versions: Option<u64>,
    /// Maximum size of the cluster, whichever account the command names.
    pub cluster_bytes: Option<u64>,
}

/// Limits of workers to change. `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLimitsEdit {
    /// Maximum size of all modules of one version.
    pub version_bytes: Option<u64>,
    /// Maximum number of versions that are kept of one worker.
    pub versions: Option<u32>,
}

impl WorkerLimitsEdit {
    /// Converts this edit, which is the form used at feature level 7, to a list of account edits.
    pub fn to_edits(self) -> Vec<AccountEdit> {
        self.version_bytes
            .map(AccountEdit::WorkerVersionBytes)
            .into_iter()
            .chain(self.versions.map(AccountEdit::WorkerVersions))
            .collect()
    }
}
