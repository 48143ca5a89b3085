//! An edge that joined with its pod's token rejoins automatically after it is removed, as happens to a machine that is
//! off overnight. The process exits, Kubernetes restarts it, and that start deletes the old identity. The control plane
//! rejects the machine if its edge was revoked. Two marker files record the state:
//!
//! ```text
//! joins-by-pod    this edge joins by its pod's token, so the control plane knows its machine
//! starting-over   the next start deletes the identity and the replica
//! ```
//!
//! **Invariants**
//! 1. An edge that joined with a join token never rejoins automatically. The control plane cannot recognise its
//!    machine, so a revoked edge would get back in. For the same reason, an edge that has used its pod's token does
//!    not fall back to a join token.
//! 2. `starting-over` is deleted last, so a partly deleted identity is never used after a crash.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cli_core::Failure;
use enrol::{Layout, Proof};
use keeper::KeyFiles;
use runtime::{RealDisk, config::EdgeConfig};
use seams::Disk;

const JOINS_BY_POD: &str = "joins-by-pod";
const STARTING_OVER: &str = "starting-over";

fn pod_marker_path(config: &EdgeConfig) -> PathBuf {
    config.node.data_dir.join(JOINS_BY_POD)
}

/// Records how the edge is about to join. The caller holds the lock of the data directory.
pub(crate) fn record_proof(config: &EdgeConfig, proof: Proof<'_>) -> Result<(), Failure> {
    let marker = pod_marker_path(config);
    match proof {
        Proof::Pod { .. } => write_marker(&marker),
        Proof::JoinToken(_) => erase_durably(&marker).map_err(|error| describe_failure("delete", &marker, &error)),
    }
}

/// Whether this edge should rejoin after it is removed or revoked.
pub fn is_possible(config: &EdgeConfig) -> bool {
    config.join.pod_token_file.is_some() && pod_marker_path(config).exists()
}

/// Makes the next start delete this edge's identity and replica.
pub fn schedule_for_next_start(config: &EdgeConfig) -> Result<(), Failure> {
    write_marker(&config.node.data_dir.join(STARTING_OVER))
}

pub(crate) fn is_scheduled(config: &EdgeConfig) -> bool {
    config.node.data_dir.join(STARTING_OVER).exists()
}

/// Deletes the identity and the replica, and leaves other files. The caller holds the data directory lock.
pub(crate) fn erase_former_node(config: &EdgeConfig) -> Result<(), Failure> {
    let data = &config.node.data_dir;
    let marker = data.join(STARTING_OVER);
    let names = RealDisk.list(data).map_err(|error| describe_failure("list", data, &error))?;
    let replica_files = names.iter().filter(|name| edge::is_replica_entry(name)).map(|name| data.join(name));
    let Layout { tls, envelope_key, signers, peers, .. } = Layout::edge(config);
    let locked_keys = KeyFiles::edge(config).locked().to_owned();

    for path in replica_files.chain([
        runtime::tls::serving_certificate_path(&tls),
        tls.cert,
        tls.key,
        tls.ca,
        envelope_key,
        signers,
        peers,
        locked_keys,
        marker,
    ]) {
        erase_durably(&path).map_err(|error| describe_failure("delete", &path, &error))?;
    }

    tracing::info!("this edge was removed or revoked; deleted its identity and replica, and rejoining");
    Ok(())
}

fn erase_durably(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        erased => erased.and_then(|()| path.parent().map_or(Ok(()), |dir| RealDisk.sync_dir(dir))),
    }
}

fn write_marker(path: &Path) -> Result<(), Failure> {
    RealDisk.replace(path, b"").map_err(|error| describe_failure("write", path, &error))
}

fn describe_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot {action} {}: {error}", path.display()))
}
