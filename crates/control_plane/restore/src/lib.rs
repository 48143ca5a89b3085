//! Disaster recovery: builds a new control node from a backup, a directory of backups or a stopped node's data. It works
//! offline, with the recovery key. A backup is older than the cluster was, so most of this crate finds the access that
//! was revoked since then, and keeps it revoked.
//!
//! | step of [`run`] | modules |
//! |---|---|
//! | read and verify the state | `source`, from `backup_file`, [`directory`] or [`stopped`] |
//! | learn what happened after it | `since` and `later`, from [`audit_export`] and later backups |
//! | decide what stays revoked | `withdrawals` |
//! | start the next generation, and write the node | `new_node` |
//! | list who has access now | `review` |
//!
//! **Invariant**: everything is decrypted and verified before anything is written.
//!
//! Every function blocks. [`run`] and [`check_destination`] call keepers, so they need a blocking thread of Tokio.

pub mod audit_export;
mod backup_file;
pub mod directory;
mod error;
mod later;
mod new_node;
mod own_log;
mod recovery_token;
mod review;
mod since;
mod source;
pub mod stopped;
mod undeleted_apps;
mod withdrawals;

use std::path::PathBuf;

use types::UnixMillis;

pub use backup_file::{choose_origin, explain_rejection, is_stdin, open_backup};
pub use error::RestoreError;
pub use new_node::{Outcome, check_destination, run};
pub use review::{Access, Review};

/// What to restore, and how. Each field is the option of `backup restore` with the same name.
pub struct Options {
    /// A backup, or a directory of backups.
    pub file: Option<PathBuf>,
    pub from_data: Option<PathBuf>,
    pub at: Option<UnixMillis>,
    pub history: Option<PathBuf>,
    pub supersede: Option<PathBuf>,
    pub signers: Option<String>,
    pub trust_archive: bool,
    pub audit: Vec<PathBuf>,
    pub audit_signer: Vec<String>,
    pub revoke: Vec<String>,
    pub revoke_token: Vec<String>,
    pub new_cluster: bool,
    pub stop_former_nodes: bool,
    pub dry_run: bool,
}

/// A line for the operator, while a restore runs.
pub enum Notice {
    Progress(String),
    Warning(String),
}
