//! The errors that stop the start of an edge.

use std::{io, path::PathBuf};

use feed::FeedError;
use runtime::tls::TlsError;
use seal::SealError;
use types::{ClusterId, NodeId};

/// An error that stops the start of an edge. Later failures do not end the edge; [`crate::EdgeStatus`] shows them.
#[derive(Debug, thiserror::Error)]
pub enum EdgeError {
    /// The certificate, its key or the CA cannot be used.
    #[error("edge: TLS cannot be set up")]
    Tls(#[from] TlsError),
    /// The files from joining the cluster cannot be used.
    #[error("edge: this node's identity cannot be used")]
    Identity(#[from] enrol::EnrolError),
    /// The environment variable for the feature level has a level that does not exist.
    #[error("edge: the feature level in the environment cannot be used")]
    Level(#[from] runtime::LevelMaxError),
    #[error("edge: the certificate at {path} does not name node {node} (node.id); issue one for it, or correct node.id")]
    Certificate { path: PathBuf, node: NodeId },
    #[error(
        "edge: node.cluster is {configured}, but the certificate is for cluster {certified}: correct node.cluster, or use the right certificate"
    )]
    OtherCluster { configured: ClusterId, certified: ClusterId },
    #[error("edge: this node has joined as a relay, so it gets no keys: give it [relay] with `listen` and `only = true`")]
    JoinedAsRelay,
    #[error(
        "edge: relay.only is true, but this node has joined as an edge, which gets keys: remove relay.only, or revoke the node, empty its data folder, and let it join with a token for a relay"
    )]
    JoinedAsEdge,
    #[error("edge: this node's keys cannot be used")]
    Keeper(#[from] keeper::KeeperError),
    /// The file was read, but has no valid key.
    #[error("edge: the node key in {path} (keys.node) cannot be used: put it back as it was, or revoke the edge and let it join again")]
    NodeKey {
        path: PathBuf,
        #[source]
        source: SealError,
    },
    #[error(
        "edge: the first signer set in {path} (keys.signers) cannot be used: {detail}; put it back as it was, or export it again on a control node"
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
    #[error("edge: the local copy cannot be opened")]
    Feed(#[from] FeedError),
    /// Another process uses the data folder.
    #[error(transparent)]
    Lock(#[from] runtime::DataLockError),
}

impl EdgeError {
    pub(crate) fn disk(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Disk { operation, path: path.into(), source }
    }
}
