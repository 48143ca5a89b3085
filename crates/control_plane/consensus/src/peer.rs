//! The byte transport between voters. The simulation implements it with delays, losses and partitions.

use std::time::Duration;

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use types::NodeId;

use crate::Runtime;

/// The kinds of call between nodes. A transport treats all of them alike. It should use separate connections for
/// [`PeerRpc::Append`], [`PeerRpc::Snapshot`] and forwarded calls, so that a large transfer does not delay heartbeats
/// and votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerRpc {
    /// Log entries.
    Append,
    /// An append without entries, which renews the leader's lease.
    Heartbeat,
    /// A request for a vote.
    Vote,
    /// Checks whether a vote would be granted.
    PreVote,
    /// A chunk of a snapshot file.
    Snapshot,
    /// An offer of leadership.
    Transfer,
    /// A command for the leader to propose.
    Propose,
    /// Requests the index that the caller must apply before a linearizable read.
    ReadIndex,
    /// A change of the membership, or of the leader.
    Change,
    /// Requests the leader's view of each member's replication progress.
    Progress,
    /// Reads the node's wall clock.
    Clock,
    /// Checks whether the node's own calls reach a quorum.
    Reach,
    /// An exchange of log lengths and state hashes.
    Report,
    /// Fetches the node's health, so that an unhealthy voter can decide whether the others can take over.
    Health,
    /// A part of a large request.
    Upload,
    /// Asks whether the node's audit chain includes an entry.
    HasChange,
}

impl PeerRpc {
    /// Returns the name that metrics and messages use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Heartbeat => "heartbeat",
            Self::Vote => "vote",
            Self::PreVote => "pre_vote",
            Self::Snapshot => "snapshot",
            Self::Transfer => "transfer",
            Self::Propose => "propose",
            Self::ReadIndex => "read_index",
            Self::Change => "change",
            Self::Progress => "progress",
            Self::Clock => "clock",
            Self::Reach => "reach",
            Self::Report => "report",
            Self::Health => "health",
            Self::Upload => "upload",
            Self::HasChange => "has_change",
        }
    }
}

/// Why a call failed. A failure never counts as a granted vote or an acknowledgement.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PeerError {
    /// There was no connection, so the call did not arrive. The caller backs off before retrying.
    #[error("node {to} is unreachable: {reason}")]
    Unreachable { to: NodeId, reason: String },
    /// The call may have arrived, but no response came back.
    #[error("request to node {to} failed: {reason}")]
    Failed { to: NodeId, reason: String },
    /// The bytes are not a request of this protocol.
    #[error("malformed {rpc:?} request: {detail}")]
    Malformed { rpc: PeerRpc, detail: String },
    /// The voter that was called has stopped.
    #[error("the voter has stopped")]
    Stopped,
    /// The message was dropped, because its sender or receiver is not known to have intact data.
    #[error("the node takes no part in Raft until its data is checked or repaired")]
    Fenced,
}

/// Calls other voters. The receiving side authenticates the connection as a control node of this cluster, passes the
/// bytes to [`Engine::handle`](crate::Engine::handle), and returns the result.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends `request` and waits for the response, but no longer than `deadline`. A call that hangs would hold up
    /// replication, so this crate enforces the deadline too. Dropping the future cancels the call.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`] or [`PeerError::Failed`], or [`PeerError::Malformed`] if the peer cannot read the
    /// request.
    fn call(
        &self,
        to: NodeId,
        address: &str,
        rpc: PeerRpc,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Returns the maximum size of a snapshot chunk, at least one byte. A slow link gets smaller chunks.
    fn snapshot_chunk_bytes(&self) -> usize {
        512 << 10
    }

    /// Whether [`PeerTransport::appends`] is supported. Without it, only one append is in flight at a time.
    fn pipelines(&self) -> bool {
        false
    }

    /// Whether the peer has reported that none of its tasks is waiting for a commit. If so, the leader briefly delays
    /// the new commit index and sends it with the next entries, which saves a round trip.
    fn commit_may_wait(&self, _to: NodeId) -> bool {
        false
    }

    /// Pipelines [`PeerRpc::Append`] requests, and returns the responses in the same order. The receiving side is
    /// [`Engine::handle_appends`](crate::Engine::handle_appends). The stream closes at the first error. A response
    /// slower than `deadline` is an error, because a lost response must not block later ones. Dropping the stream
    /// cancels the requests in flight.
    fn appends(
        &self,
        to: NodeId,
        _address: &str,
        _requests: BoxStream<'static, Bytes>,
        _deadline: Duration,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let error = PeerError::Unreachable { to, reason: "this transport does not support streams".to_owned() };
        Box::pin(futures::stream::once(async move { Err(error) }))
    }
}

/// The transport of a single-node cluster, which has no peers to call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unconnected;

impl PeerTransport for Unconnected {
    fn call(
        &self,
        to: NodeId,
        _address: &str,
        _rpc: PeerRpc,
        _request: Bytes,
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        Box::pin(async move {
            Err(PeerError::Unreachable { to, reason: "this voter has no transport to peers".to_owned() })
        })
    }
}

/// Calls a peer. The deadline holds even if the transport ignores it, because a call that hangs would block replication
/// forever.
pub(crate) async fn call_within<R: Runtime>(
    transport: &dyn PeerTransport,
    to: NodeId,
    address: &str,
    rpc: PeerRpc,
    request: Bytes,
    within: Duration,
) -> Result<Bytes, PeerError> {
    let response = R::timeout(within, transport.call(to, address, rpc, request, within)).await;
    response.unwrap_or_else(|_| Err(PeerError::Failed { to, reason: format!("no response within {within:?}") }))
}
