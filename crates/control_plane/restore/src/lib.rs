//! Disaster recovery: rebuilds a lost control plane from its backups and its edges. `docs/internals/restore.md` has
//! the protocol and its invariants.
//!
//! | step | modules |
//! |---|---|
//! | [`run`] reads a state, offline | `source`, from `backup_file`, [`directory`] or [`stopped`] |
//! | and writes a node that is on hold | `new_node`, [`hold`] |
//! | the node plans the [`take_over`] | `evidence`, `withdrawals`, `additions` |
//! | both begin a generation | `generation` |
//!
//! Every function blocks. [`run`] and [`check_destination`] call keepers, so they need a blocking thread of Tokio.

mod additions;
mod backup_file;
pub mod directory;
mod error;
mod evidence;
mod generation;
pub mod hold;
mod names;
mod new_node;
mod recovery_key;
mod source;
pub mod stopped;
pub mod take_over;
mod withdrawals;

use std::path::PathBuf;

use types::UnixMillis;

pub use backup_file::{choose_origins, explain_rejection, is_stdin, open_backup};
pub use error::RestoreError;
pub use evidence::Witnessed;
pub use new_node::{Outcome, check_destination, run};
pub use recovery_key::sign_link;

/// What to restore, and how. Each field is the option of `backup restore` with the same name.
pub struct Options {
    /// A backup, or a directory of backups.
    pub file: Option<PathBuf>,
    pub from_data: Option<PathBuf>,
    pub at: Option<UnixMillis>,
    pub signers: Option<String>,
    pub trust_archive: bool,
    pub new_cluster: bool,
}
