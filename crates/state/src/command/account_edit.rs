//! The edits of an account's settings.
//!
//! [`CommandBody::ChangeAccount`](crate::CommandBody::ChangeAccount) carries a list of them, so a new setting is a new
//! variant and no new command.

use serde::{Deserialize, Serialize};
use types::KeyDomain;

use super::WorkerLimitsEdit;

/// One change of an account's settings. The position of a variant is stored, so add new ones at the end. Older nodes
/// cannot decode a new variant: propose it only at the feature level that adds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountEdit {
    /// Sets the most bytes of all modules of one version of a worker.
    WorkerVersionBytes(u64),
    /// Sets the most versions that are kept of one worker.
    WorkerVersions(u32),
    /// Sets the most bytes of all scripts together.
    ScriptBytes(u64),
    /// Sets the key domain of new stores. Existing stores stay where they are.
    DefaultDomain(KeyDomain),
}

impl WorkerLimitsEdit {
    /// Translates the command of feature level 7.
    pub fn to_edits(self) -> Vec<AccountEdit> {
        self.version_bytes
            .map(AccountEdit::WorkerVersionBytes)
            .into_iter()
            .chain(self.versions.map(AccountEdit::WorkerVersions))
            .collect()
    }
}
