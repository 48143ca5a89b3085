//! This node's own keys, and everything that it needs to enrol other nodes.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use parking_lot::Mutex;
use seal::{FileRoot, NodeKeyPair, SealError};
use seams::Disk;
use types::RootKeyId;

use super::{JoinLimiter, RenewalLimiter};

pub(crate) struct Enrolment {
    /// Decrypts the KEKs and the CA key that are wrapped for this node.
    pub(crate) envelope_key: Mutex<Arc<NodeKeyPair>>,
    /// The path of the root key. The file need not exist.
    pub(crate) root_file: PathBuf,
    /// The id of the root key, if the file existed at startup.
    pub(crate) root_id: Option<RootKeyId>,
    pub(crate) disk: Arc<dyn Disk>,
    /// The lifetime of the certificates that this node issues.
    pub(crate) lifetime: Duration,
    /// The host names in this node's certificate. Edges and relays never get certificates for these names.
    pub(crate) names: Vec<String>,
    /// The TOML that `Describe` returns to new control nodes.
    pub(crate) shared_settings: String,
    /// The number of the CA that issued this node's certificate, if the registry has not recorded it yet. Otherwise 0.
    pub(crate) certified_by: AtomicU32,
    pub(crate) join_limiter: JoinLimiter,
    pub(crate) renewals: RenewalLimiter,
    /// Held while recording that someone used a node's replaced key, so that a flood of such requests produces only one
    /// log entry.
    pub(crate) noting_old_key: Arc<tokio::sync::Mutex<()>>,
}

impl Enrolment {
    pub(crate) fn envelope_key(&self) -> Arc<NodeKeyPair> {
        self.envelope_key.lock().clone()
    }

    /// Opens the root key for one use. Returns none if this node has no root key, or cannot use it.
    pub(crate) fn root(&self) -> Option<FileRoot> {
        let root = open_root(&*self.disk, &self.root_file);
        root.inspect_err(|error| {
            tracing::error!(error = error as &dyn std::error::Error, "cannot use the root key file")
        })
        .ok()?
    }
}

/// Opens a root key file, if it exists.
pub(crate) fn open_root(disk: &dyn Disk, path: &Path) -> Result<Option<FileRoot>, SealError> {
    match FileRoot::open(disk, path) {
        Err(SealError::RootFile { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}
