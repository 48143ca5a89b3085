//! The client side: connections to other control nodes.

use std::{
    collections::{BTreeSet, HashMap},
    error::Error,
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use consensus::{PeerError, PeerRpc, PeerTransport};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use parking_lot::{Mutex, MutexGuard};
use runtime::{
    config::HostPort,
    tls::{ALPN_APPENDS, ClientTls, ConnectError, Expect, PeerCertificate, ServerCheck, TlsIdentity, channel_over},
};
use seams::{Clock, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, transport::Channel};
use types::{ClusterId, NodeId};
use wire::internal::{RaftCall, RaftReply, RaftRequest, raft_client::RaftClient};

use super::{
    MESSAGE_BYTES_MAX, PeerTrust, Registry,
    frames::{self, Exchange, Spare},
    stream::{Appends, OpenStream},
};

/// For this long after forwarding a write, a node requests immediate commit notifications, because the writer waits
/// until the entry is applied here.
const RECENT_FORWARD_WINDOW: Duration = Duration::from_secs(10);
/// The timeout for probing whether the leader has exited. Waiting longer would not help, because Raft's own timeout is
/// then about to expire.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A class of calls that share one connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lane {
    Entries,
    Heartbeats,
    Forwarded,
    Files,
}

const fn choose_lane(rpc: PeerRpc) -> Lane {
    match rpc {
        PeerRpc::Append => Lane::Entries,
        PeerRpc::Heartbeat
        | PeerRpc::Vote
        | PeerRpc::PreVote
        | PeerRpc::Transfer
        | PeerRpc::Clock
        | PeerRpc::Reach
        | PeerRpc::Health
        | PeerRpc::Report => Lane::Heartbeats,
        PeerRpc::Propose | PeerRpc::ReadIndex | PeerRpc::Change | PeerRpc::Progress | PeerRpc::HasChange => {
            Lane::Forwarded
        }
        PeerRpc::Snapshot | PeerRpc::Upload => Lane::Files,
    }
}

const fn to_raft_call(rpc: PeerRpc) -> RaftCall {
    match rpc {
        PeerRpc::Append => RaftCall::Append,
        PeerRpc::Heartbeat => RaftCall::Heartbeat,
        PeerRpc::Vote => RaftCall::Vote,
        PeerRpc::PreVote => RaftCall::PreVote,
        PeerRpc::Snapshot => RaftCall::Snapshot,
        PeerRpc::Transfer => RaftCall::Transfer,
        PeerRpc::Propose => RaftCall::Propose,
        PeerRpc::ReadIndex => RaftCall::ReadIndex,
        PeerRpc::Change => RaftCall::Change,
        PeerRpc::Progress => RaftCall::Progress,
        PeerRpc::Clock => RaftCall::Clock,
        PeerRpc::Reach => RaftCall::Reach,
        PeerRpc::Report => RaftCall::Report,
        PeerRpc::Health => RaftCall::Health,
        PeerRpc::Upload => RaftCall::Upload,
        PeerRpc::HasChange => RaftCall::HasChange,
    }
}

pub(super) enum Probe {
    Responded,
    /// Nothing listens at the node's address.
    ConnectionRefused,
    Unclear,
}

/// Connections to other control nodes. Clones share them.
#[derive(Clone)]
pub(crate) struct Transport(Arc<Inner>);

struct Inner {
    cluster: ClusterId,
    identity: TlsIdentity,
    registry: Arc<Registry>,
    clock: Arc<dyn Clock>,
    peers: Mutex<HashMap<NodeId, Peer>>,
    /// The peers that do not need to be told about commits immediately, according to their last response.
    lazy_commit_peers: Mutex<BTreeSet<NodeId>>,
    /// The monotonic time at which this node last forwarded a write.
    forwarded_at: Mutex<Option<Duration>>,
}

struct Peer {
    tls: ClientTls,
    links: HashMap<Lane, Link>,
}

#[derive(Clone)]
struct Link {
    address: String,
    channel: Channel,
    tls: ClientTls,
    at: HostPort,
    spare: Spare,
}

/// Verifies that the server is the intended node.
struct ExpectedNode {
    node: NodeId,
    registry: Arc<Registry>,
}

impl ServerCheck for ExpectedNode {
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String> {
        match self.registry.may_call(server)? {
            (node, PeerTrust::CertificateOnly) if expired => {
                Err(format!("node {node} is not known yet, and its certificate is no longer valid"))
            }
            (node, PeerTrust::Witness) => Err(format!("this node has no record of node {node}")),
            (node, _) if node == self.node => Ok(()),
            (other, _) => Err(format!("connected to node {other}, but expected node {}", self.node)),
        }
    }
}

impl Transport {
    pub(crate) fn new(
        cluster: ClusterId,
        identity: TlsIdentity,
        registry: Arc<Registry>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self(Arc::new(Inner {
            cluster,
            identity,
            registry,
            clock,
            peers: Mutex::default(),
            lazy_commit_peers: Mutex::default(),
            forwarded_at: Mutex::default(),
        }))
    }

    pub(super) fn has_forwarded_lately(&self) -> bool {
        self.0.forwarded_at.lock().is_some_and(|at| self.0.clock.monotonic() < at + RECENT_FORWARD_WINDOW)
    }

    fn read_reply(&self, from: NodeId, reply: RaftReply) -> Bytes {
        let mut lazy_commit_peers = self.0.lazy_commit_peers.lock();
        if reply.commit_may_wait {
            lazy_commit_peers.insert(from);
        } else {
            lazy_commit_peers.remove(&from);
        }
        reply.body
    }

    /// Loads the current certificate from its files. All later connections use it.
    pub(crate) fn reload(&self) {
        for (node, peer) in self.peers().iter() {
            if let Err(error) = peer.tls.reload(&self.0.identity) {
                tracing::error!(
                    %node,
                    error = &error as &dyn Error,
                    "could not reload the client certificate for requests to another control node"
                );
            }
        }
    }

    /// Makes later calls open new connections. Used when this node replaces its key, because the existing connections
    /// were authenticated with the old key.
    pub(crate) fn reconnect(&self) {
        self.peers().clear();
    }

    fn peers(&self) -> MutexGuard<'_, HashMap<NodeId, Peer>> {
        // Map entries are always replaced whole, so the map is consistent even if an earlier lock holder panicked.
        self.0.peers.lock()
    }

    /// Returns a channel that connects only to the control node `to`, and only while that node is trusted.
    ///
    /// # Errors
    /// The address is invalid, or this node's certificate cannot be read.
    pub(crate) fn channel(&self, to: NodeId, address: &str) -> Result<Channel, PeerError> {
        Ok(self.link(to, address, Lane::Forwarded)?.channel)
    }

    /// Sends the cheapest RPC that a control node responds to.
    pub(super) async fn probe(&self, to: NodeId, address: &str) -> Probe {
        let Ok(mut client) = self.client(to, address, PeerRpc::Clock) else { return Probe::Unclear };
        let is_port_closed = |cause: &(dyn Error + 'static)| {
            matches!(
                cause.downcast_ref(),
                Some(ConnectError::Tcp { source, .. }) if source.kind() == io::ErrorKind::ConnectionRefused
            )
        };

        match timeout(&*self.0.clock, PROBE_TIMEOUT, client.call(self.request(to, PeerRpc::Clock, Bytes::new()))).await
        {
            Some(Ok(_)) => Probe::Responded,
            Some(Err(status)) if types::list_causes(&status).any(is_port_closed) => Probe::ConnectionRefused,
            _ => Probe::Unclear,
        }
    }

    fn link(&self, to: NodeId, address: &str, lane: Lane) -> Result<Link, PeerError> {
        let unusable = |error: &dyn Error| PeerError::Unreachable { to, reason: types::with_causes(error) };
        // Prefer the registry's address, because a task that started before the peer moved still passes the old one.
        let moved = self.0.registry.address(to).filter(|known| !known.is_empty());
        let address = moved.as_deref().unwrap_or(address);

        let mut peers = self.peers();
        let peer = match peers.entry(to) {
            std::collections::hash_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::hash_map::Entry::Vacant(entry) => {
                let verifier = Arc::new(ExpectedNode { node: to, registry: self.0.registry.clone() });
                let tls = ClientTls::load(&self.0.identity, Expect::AcceptedBy(verifier))
                    .map_err(|error| unusable(&error))?;
                entry.insert(Peer { tls, links: HashMap::new() })
            }
        };
        if let Some(link) = peer.links.get(&lane)
            && link.address == address
        {
            return Ok(link.clone());
        }

        let at: HostPort = address.parse().map_err(|error| unusable(&error))?;
        let channel = peer.tls.channel(&at);
        let link = Link { address: address.to_owned(), channel, tls: peer.tls.clone(), at, spare: Spare::default() };
        peer.links.insert(lane, link.clone());
        Ok(link)
    }

    fn client(&self, to: NodeId, address: &str, rpc: PeerRpc) -> Result<RaftClient<Channel>, PeerError> {
        Ok(make_client(self.link(to, address, choose_lane(rpc))?.channel))
    }

    async fn open_appends(
        &self,
        to: NodeId,
        link: Link,
        requests: ReceiverStream<RaftRequest>,
    ) -> Result<BoxStream<'static, Result<RaftReply, PeerError>>, PeerError> {
        let clock = self.0.clock.clone();
        let frames = match link.spare.take(clock.monotonic()) {
            Some(frames) => frames,
            None => {
                let connected = link.tls.connect_for_appends(&link.at).await;
                let stream =
                    connected.map_err(|error| PeerError::Unreachable { to, reason: types::with_causes(&error) })?;

                // Kept for the upgrade from 0.4.0, whose nodes know no frames.
                if stream.get_ref().1.alpn_protocol() != Some(ALPN_APPENDS) {
                    let classify = move |status| classify_failure(to, &status);
                    let replies =
                        make_client(channel_over(stream, &link.at)).append(requests).await.map_err(classify)?;
                    return Ok(replies.into_inner().map(move |reply| reply.map_err(classify)).boxed());
                }
                frames::frame(stream)
            }
        };

        let requests = requests.into_inner();
        Ok(Exchange { to, frames: Some(frames), requests, unanswered: 0, spare: link.spare, clock }.boxed())
    }

    fn request(&self, to: NodeId, rpc: PeerRpc, body: Bytes) -> RaftRequest {
        RaftRequest {
            cluster: Bytes::copy_from_slice(self.0.cluster.as_bytes()),
            to: to.get(),
            call: to_raft_call(rpc).into(),
            body,
        }
    }
}

fn make_client(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl PeerTransport for Transport {
    fn call(
        &self,
        to: NodeId,
        address: &str,
        rpc: PeerRpc,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        if rpc == PeerRpc::Propose {
            *self.0.forwarded_at.lock() = Some(self.0.clock.monotonic());
        }

        let client = self.client(to, address, rpc);
        let request = self.request(to, rpc, request);
        let clock = self.0.clock.clone();
        Box::pin(async move {
            let mut client = client?;
            let timed_out = || PeerError::Failed { to, reason: format!("no response within {deadline:?}") };
            let response = timeout(&*clock, deadline, client.call(request)).await.ok_or_else(timed_out)?;
            response.map(|reply| reply.into_inner().body).map_err(|status| match status.code() {
                Code::InvalidArgument => PeerError::Malformed { rpc, detail: status.message().to_owned() },
                _ => classify_failure(to, &status),
            })
        })
    }

    fn pipelines(&self) -> bool {
        true
    }

    fn commit_may_wait(&self, to: NodeId) -> bool {
        self.0.lazy_commit_peers.lock().contains(&to)
    }

    fn appends(
        &self,
        to: NodeId,
        address: &str,
        requests: BoxStream<'static, Bytes>,
        deadline: Duration,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let link = match self.link(to, address, Lane::Entries) {
            Ok(link) => link,
            Err(error) => return stream::once(ready(Err(error))).boxed(),
        };

        let transport = self.clone();
        let requests = requests.map(move |body| transport.request(to, PeerRpc::Append, body)).boxed();

        let transport = self.clone();
        let open: OpenStream = Box::new(move |sent| {
            async move {
                let replies = transport.open_appends(to, link, sent).await?;
                Ok(replies.map(move |reply| reply.map(|reply| transport.read_reply(to, reply))).boxed())
            }
            .boxed()
        });
        Appends::new(to, requests, open, self.0.clock.clone(), deadline).into_stream()
    }
}

/// Decides whether the peer may have executed a failed call. Only two failures rule that out: no connection was made,
/// or the peer rejected the caller.
pub(crate) fn classify_failure(to: NodeId, status: &Status) -> PeerError {
    if let Some(error) = types::list_causes(status).find(|cause| cause.is::<ConnectError>()) {
        return PeerError::Unreachable { to, reason: types::with_causes(error) };
    }

    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition => {
            PeerError::Unreachable { to, reason: status.message().to_owned() }
        }
        code => PeerError::Failed { to, reason: format!("{code:?}: {}", status.message()) },
    }
}
