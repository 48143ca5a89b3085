//! A control node creates backups on request (`Backups.Save`), and on the schedule in `[backups]`. The `backup`
//! crate defines the file format.

mod age;
mod audit_files;
pub(crate) mod copies;
pub(crate) mod directory;
pub(crate) mod log;
pub(crate) mod own;
mod retention;
mod schedule;
mod space;

use backup::{BackupError, Draft, Identity};
use state::State;

use crate::core::Core;
pub(crate) use age::{describe, note_saved};
pub(crate) use schedule::start_jobs;

/// Prepares the backup of a state, signed by this node. Blocks.
pub(crate) fn draft_backup(core: &Core, state: State) -> Result<Draft, BackupError> {
    let signer = state.clone();
    let identity = Identity { node: core.node, now: core.clock.wall() };
    let sign = |statement| core.publisher.sign(statement, &signer);
    Draft::prepare_with_scripts(state, &|hash| read_script(core, hash), identity, &*core.entropy, &sign)
}

/// Returns `None` if no control node has the script, which the node that syncs scripts reports. Blocks.
fn read_script(core: &Core, hash: types::Hash) -> Option<bytes::Bytes> {
    tokio::runtime::Handle::current().block_on(core.script(hash)).ok()
}
