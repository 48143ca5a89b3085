//! Raft RPCs between control nodes, over mutual TLS. Appends travel in [`frames`], and all other calls over gRPC.
//!
//! [`Transport`] is the client and [`RaftService`] the server. On both sides, [`Registry`] checks that the peer is a
//! control node. The `consensus` crate defines the messages.
//!
//! **Invariants**
//! 1. A call is served only if the CA signed the caller's certificate, the registry has the caller's key, and the
//!    caller is not revoked. This is checked again for every message of a stream. The caller checks the same about the
//!    other node when it connects.
//! 2. Invariant 1 has one exception. A node that was off does not know which nodes were registered meanwhile. If it has
//!    had no leader for a while, it accepts entries, votes and snapshots from an unknown node, but nothing else, and
//!    only if the CA certified that node as a control node ([`PeerTrust::CertificateOnly`]). It always rejects a node
//!    that it knows as revoked. A sole voter accepts only a report from such a node ([`PeerTrust::Witness`]), which can
//!    stop it but not change its state.
//! 3. A node rejects messages for another node or cluster. So it does no harm if an address now belongs to another
//!    node.
//!
//! **Concurrency**: each peer has one connection for entries, one for heartbeats and votes, one for forwarded calls,
//! and one for snapshot files and uploads. So none of these can delay another. Each connection is opened when it is
//! first used.
//!
//! **Failure**: a failed call says whether it may have arrived ([`consensus::PeerError`]). Connections recover on their
//! own.
//!
//! **Limitation**: a control node may be registered and then revoked while this one is down. The revoked node can call
//! this one as a peer until its certificate expires, or until this node learns of the revocation.

mod frames;
mod leader_exit;
mod registry;
mod service;
mod stream;
mod transport;

pub(crate) use registry::{PeerTrust, Registry};
pub(crate) use service::RaftService;
pub(crate) use transport::{Transport, classify_failure};

/// The maximum size of a Raft message. A large entry arrives in one message if its upload in parts is rejected.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The receiving half of a gRPC stream from another node.
pub(crate) struct GrpcReceiver<M>(pub(crate) tonic::Streaming<M>);

impl<M: Send + 'static> seams::RecvHalf<M> for GrpcReceiver<M> {
    fn recv(&mut self) -> seams::BoxFuture<'_, Result<M, seams::LinkClosed>> {
        let closed = |reason| seams::LinkClosed { reason };
        Box::pin(async move {
            let message =
                self.0.message().await.map_err(|status| closed(format!("the stream failed: {}", status.message())))?;
            message.ok_or_else(|| closed("the other node closed the stream".to_owned()))
        })
    }
}
