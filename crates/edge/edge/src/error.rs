//! Startup errors.

use std::{io, path::PathBuf};

use feed::FeedError;
use runtime::tls::TlsError;
use seal::SealError;
use types::{ClusterId, NodeId};

/// An error that prevents an edge from starting. Later failures are not fatal; [`crate::EdgeStatus`] reports them.
#[derive(Debug, thiserror::Error)]
pub enum EdgeError {
    /// The certificate, its key or the CA cannot be used.
    #[error("edge: cannot set up TLS")]
    Tls(#[from] TlsError),
    /// The files from joining the cluster cannot be used.
    #[error("edge: cannot use this node's identity")]
    Identity(#[from] enrol::EnrolError),
    /// The environment specifies a feature level that does not exist.
    #[error("edge: invalid feature level in the environment")]
    Level(#[from] runtime::LevelMaxError),
    #[error(
        "edge: the certificate at {path} is not for node {node} (node.id); issue a matching certificate, or \
         correct node.id"
    )]
    Certificate { path: PathBuf, node: NodeId },
    #[error(
        "edge: node.cluster is {configured}, but the certificate is for cluster {certified}: correct \
         node.cluster, or use the right certificate"
    )]
    OtherCluster { configured: ClusterId, certified: ClusterId },
    #[error(
        "edge: this node joined as a relay and receives no keys: add a [relay] section with `listen` and `only = true`"
    )]
    JoinedAsRelay,
    #[error(
        "edge: relay.only is true, but this node joined as an edge and receives keys: remove relay.only, or \
         revoke the node, empty its data directory and rejoin with a relay token"
    )]
    JoinedAsEdge,
    #[error("edge: cannot use this node's keys")]
    Keeper(#[from] keeper::KeeperError),
    /// The file was read, but has no valid key.
    #[error("edge: cannot use the node key in {path} (keys.node): restore the file, or revoke the edge and rejoin")]
    NodeKey {
        path: PathBuf,
        #[source]
        source: SealError,
    },
    #[error(
        "edge: cannot use the initial signer set in {path} (keys.signers): {detail}; restore the file, or export \
         it again on a control node"
    )]
    Signers { path: PathBuf, detail: String },
    #[error("edge: cannot {operation} {path}")]
    Disk {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Listen(#[from] runtime::listen::BindError),
    /// The follower could not open its log and snapshot files.
    #[error("edge: cannot open the local replica")]
    Feed(#[from] FeedError),
    /// Another process uses the data directory.
    #[error(transparent)]
    Lock(#[from] runtime::DataLockError),
}

impl EdgeError {
    pub(crate) fn disk(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Disk { operation, path: path.into(), source }
    }
}
