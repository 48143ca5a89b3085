//! Seeds a new voter with an existing state, for example to restore a single-node cluster from a backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::Arc,
};

use openraft::BasicNode;
use seams::Disk;
use state::State;
use types::NodeId;

use crate::{
    log::SnapshotCoverage,
    raft::{Membership, StoredMembership, log_id},
    snapshot::{LogPosition, Snapshots},
};

/// The Raft term recorded for a restored state. The first election uses a higher term.
const TERM: u64 = 1;

/// Writes a snapshot file with `state`, from which a new voter can start in `dir`. The membership in the file has
/// `voter`, at `address`, as its only voter. The file is durable when this returns. Blocks.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] if the directory is not empty, or an error of the disk.
pub fn seed(disk: Arc<dyn Disk>, dir: &Path, voter: NodeId, address: &str, state: &State) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    if !disk.list(dir)?.is_empty() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{} is not empty", dir.display())));
    }

    let nodes = BTreeMap::from([(voter.get(), BasicNode { addr: address.to_owned() })]);
    let membership = Membership::new(vec![BTreeSet::from([voter.get()])], nodes)
        .map_err(|error| io::Error::other(error.to_string()))?;
    let id = log_id(TERM, state.applied_index().get());
    let position = LogPosition { applied: Some(id), membership: StoredMembership::new(Some(id), membership) };

    let snapshots =
        Snapshots::open(disk.clone(), &dir.join("snapshots"), dir.join("incoming"), SnapshotCoverage::new())?;
    snapshots.write(&position, state)?;
    disk.sync_dir(dir)
}

/// Reads the state that [`seed`] has written to `dir`. Blocks.
pub fn read_seed(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<State> {
    let snapshots = Snapshots::open(disk, &dir.join("snapshots"), dir.join("incoming"), SnapshotCoverage::new())?;
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{} has no intact state", dir.display()));
    Ok(snapshots.load_newest()?.ok_or_else(missing)?.1)
}
