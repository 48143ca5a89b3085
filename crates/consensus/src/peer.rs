//! The network between voters, which carries only bytes. The simulation delays, drops and cuts its calls.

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
    /// An append without entries, which keeps the leader in office.
    Heartbeat,
    /// A request for a vote.
    Vote,
    /// A question whether a vote would be granted.
    PreVote,
    /// A chunk of a snapshot file.
    Snapshot,
    /// An offer of leadership.
    Transfer,
    /// A command for the leader to propose.
    Propose,
    /// The question how far the caller must have applied the log before it reads.
    ReadIndex,
    /// A change of the membership, or of the leader.
    Change,
    /// The question how far the members have come, as the leader sees it.
    Progress,
    /// The question which time the wall clock shows.
    Clock,
    /// The question whether the node's own calls reach a quorum. Releases before 0.2 reject it.
    Reach,
    /// An exchange of log lengths and state hashes. Releases up to 0.2.0 reject it.
    Report,
    /// The question whether the node could do without the leader. Releases up to 0.2.0 reject it.
    Health,
    /// A part of a large request. Releases up to 0.2.0 reject it.
    Upload,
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
        }
    }
}

/// The reason why a call brought no response. It never counts as a grant or as an acknowledgement.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PeerError {
    /// There was no connection, so the call did not arrive. The next call waits longer.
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
    /// The message was dropped, because one of the two nodes must not count in a quorum.
    #[error("the node has lost data or has diverged, and takes no part in Raft")]
    Fenced,
}

/// Calls other voters. The receiving side checks by the connection that the caller is a control node of this cluster.
/// Then it gives the bytes to [`Engine::handle`](crate::Engine::handle), and sends back the result.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends `request` and waits for the response, but no longer than `deadline`. A call that hangs would hold up
    /// replication, so this crate also enforces the deadline from outside. Dropping the future gives the call up.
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

    /// Returns the most bytes of a snapshot file that go into one call, at least one. A slow link gets fewer.
    fn snapshot_chunk_bytes(&self) -> usize {
        512 << 10
    }

    /// Tells whether [`PeerTransport::appends`] is supported. Without it, only one append is under way at a time.
    fn pipelines(&self) -> bool {
        false
    }

    /// Tells whether the peer has said that nobody waits there for commits. In a stream of appends, a commit then waits
    /// a moment for the next entries, which saves a message and its response, and lets the peer apply them together.
    fn commit_may_wait(&self, _to: NodeId) -> bool {
        false
    }

    /// Sends requests of [`PeerRpc::Append`] one after the other without waiting for answers, and returns the responses
    /// in the same order. The receiving side is [`Engine::handle_appends`](crate::Engine::handle_appends). The stream
    /// ends with the first error. A response that takes longer than `deadline` is an error, because a lost answer must
    /// not hold up what follows it. Dropping the stream gives up what is under way.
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

/// The transport of a voter that is alone, and therefore never calls anybody.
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
