//! Startup errors of a control node.

use std::{io, path::PathBuf};

use runtime::DataLockError;
use types::ClusterId;

use crate::cluster::bootstrap::BootstrapError;

#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// A file or port in the configuration cannot be used.
    #[error("cannot {operation} {what}")]
    Io {
        operation: &'static str,
        what: String,
        #[source]
        source: io::Error,
    },
    #[error(
        "a restore has replaced this control plane, so this node has stopped and keeps its data: disable its service. \
         If that was a mistake, stop the restored node, and delete {}",
        marker.display()
    )]
    Replaced { marker: PathBuf },
    /// The environment limits the node to a feature level that does not exist.
    #[error("cannot limit the feature level")]
    Level(#[from] runtime::LevelMaxError),
    #[error(
        "this binary is too old for the node's data, which is at feature level {level}: reinstall the newer release"
    )]
    TooOld { level: types::FeatureLevel },
    #[error("cannot use this node's keys")]
    Keeper(#[from] keeper::KeeperError),
    /// A key file is corrupt.
    #[error(
        "cannot use the key file {}: restore the file; if it is lost, revoke the node and rejoin it",
        path.display()
    )]
    Key {
        path: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The certificate and the configuration name different nodes.
    #[error("the certificate {} is for {certificate}, but the configuration is for {configured}: use the certificate \
        issued for this node", path.display())]
    Identity { path: PathBuf, certificate: String, configured: String },
    #[error("cannot set up TLS")]
    Tls(#[from] runtime::tls::TlsError),
    #[error("cannot open the audit log")]
    Audit(#[source] storage::LogError),
    #[error("cannot read the control node list saved when this node joined")]
    Peers(#[from] ::enrol::EnrolError),
    #[error("cannot start consensus")]
    Consensus(#[from] consensus::StartError),
    #[error("cannot replay the log")]
    Replay(#[from] consensus::ReadError),
    /// The data and the certificate belong to different clusters.
    #[error("the data in {} belongs to cluster {held}, but the certificate is for cluster {certificate}: set \
         `data_dir` to this node's own data", path.display())]
    OtherCluster {
        path: PathBuf,
        /// The cluster that the data belongs to.
        held: ClusterId,
        certificate: ClusterId,
    },
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] BootstrapError),
    /// Another process uses the data directory.
    #[error(transparent)]
    Lock(#[from] DataLockError),
    #[error("cannot read this node's state")]
    State(#[from] state::RecordError),
}
