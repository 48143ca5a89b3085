//! A control node makes archives on request (`Snapshots.Save`), and by the schedule in `[snapshots]`. Crate `archive` defines their file.

mod age;
mod schedule;

use archive::{ArchiveError, Draft, Identity};
use state::State;

use crate::core::Core;
pub(crate) use age::{describe, note_saved};
pub use schedule::find_newer_archive;
pub(crate) use schedule::start_jobs;

/// Prepares the archive of a state, signed by this node. Blocks.
pub(crate) fn draft_archive(core: &Core, state: State) -> Result<Draft, ArchiveError> {
    let signer = state.clone();
    let identity = Identity { node: core.node, now: core.clock.wall() };
    Draft::prepare(state, identity, &*core.entropy, &|statement| core.publisher.sign(statement, &signer))
}
