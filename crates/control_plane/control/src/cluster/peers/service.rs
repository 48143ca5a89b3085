//! The server side: authenticates the caller before reading a message, then passes the message to consensus.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use consensus::{PeerError, PeerRpc};
use futures::{StreamExt, stream::BoxStream};
use parking_lot::Mutex;
use runtime::{
    listen::{Peer, TlsConnection},
    tls::{PeerCertificate, PeerIdentity},
};
use tokio::sync::Notify;
use tonic::{
    Request, Response, Status, Streaming, async_trait,
    service::{Interceptor, interceptor::InterceptedService},
};
use wire::internal::{
    RaftCall, RaftReply, RaftRequest,
    raft_server::{Raft, RaftServer},
};

use super::{MESSAGE_BYTES_MAX, PeerTrust, Registry, frames, leader_exit, leader_exit::NotifyOnDrop};
use crate::{cluster::enrol::node_keys, core::Core};

#[derive(Clone)]
pub(crate) struct RaftService {
    core: Arc<Core>,
    registry: Arc<Registry>,
    /// The last rejection reason for each caller. Raft retries forever, so each reason is logged only once.
    rejected: Arc<Mutex<BTreeMap<PeerIdentity, String>>>,
    stream_closed: Arc<Notify>,
}

impl RaftService {
    pub(crate) fn start(core: Arc<Core>, registry: Arc<Registry>) -> Self {
        let service = Self { core, registry, rejected: Arc::default(), stream_closed: Arc::default() };
        let Self { core, stream_closed, .. } = service.clone();
        service.core.spawn("watch for the leader's exit", async move {
            core.tasks.token().run_until_cancelled(leader_exit::watch(&core, &stream_closed)).await;
        });
        service
    }

    /// Rejects callers that are not control nodes before reading the body, because Raft messages can be large. The
    /// service checks again, because only the body identifies the RPC, and a node may be revoked while sending it.
    pub(crate) fn into_server(self) -> InterceptedService<RaftServer<Self>, impl Interceptor + Clone> {
        let server = RaftServer::new(self.clone());
        let server = server.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        InterceptedService::new(server, move |request: Request<()>| self.admit(&request, None).map(|_| request))
    }

    /// Spawns a task to serve a connection that negotiated [`frames`].
    pub(crate) fn serve_in_frames(&self, connection: TlsConnection) {
        let service = self.clone();
        let stop = self.core.tasks.token().clone();
        let serving = async move { stop.run_until_cancelled(service.serve_connection(connection)).await };
        self.core.spawn("appends", async move { serving.await.unwrap_or_default() });
    }

    async fn serve_connection(self, connection: TlsConnection) {
        let peer = connection.peer().clone();
        let clock = self.core.clock.clone();
        let mut frames = frames::frame(connection);
        let served = match self.admit_peer(Some(&peer), Some(PeerRpc::Append)) {
            Ok(certificate) => {
                peer.keep_slot();
                frames::serve(&mut frames, &AppendStream::new(self, certificate), &*clock).await
            }
            Err(status) => Err(status.message().to_owned()),
        };
        frames::close(frames, served.err(), &*clock).await;
    }

    /// Returns the caller's certificate, if the caller may make this kind of call. If the kind is not known yet, the
    /// caller must be allowed to make at least one kind.
    fn admit<M>(&self, request: &Request<M>, rpc: Option<PeerRpc>) -> Result<PeerCertificate, Status> {
        self.admit_peer(request.extensions().get::<Peer>(), rpc)
    }

    fn admit_peer(&self, peer: Option<&Peer>, rpc: Option<PeerRpc>) -> Result<PeerCertificate, Status> {
        let certificate = peer.and_then(Peer::certificate);
        let certificate = certificate.ok_or_else(|| {
            Status::unauthenticated("only control nodes may send Raft requests: connect with a node certificate")
        })?;

        self.check(certificate, rpc).inspect_err(|_| {
            node_keys::report_old_key(&self.core, certificate, &peer.map(Peer::to_string).unwrap_or_default())
        })?;
        Ok(certificate.clone())
    }

    fn check(&self, certificate: &PeerCertificate, rpc: Option<PeerRpc>) -> Result<(), Status> {
        let checked = self.registry.may_call(certificate).and_then(|(node, trust)| match trust {
            PeerTrust::CertificateOnly if rpc.is_some_and(|rpc| !is_catch_up_rpc(rpc)) => Err(format!(
                "this node has no record of node {node} yet, so it accepts only entries, votes and snapshots from it"
            )),
            PeerTrust::Witness if rpc.is_some_and(|rpc| rpc != PeerRpc::Report) => Err(format!(
                "this node has no record of node {node} yet, and is waiting for the current leader to replicate it"
            )),
            PeerTrust::Known | PeerTrust::CertificateOnly | PeerTrust::Witness => Ok(()),
        });

        checked.map_err(|reason| {
            metrics::counter!("cinnabar_peer_calls_refused_total").increment(1);

            let mut rejected = self.rejected.lock();
            if rejected.insert(certificate.identity.clone(), reason.clone()).as_ref() != Some(&reason) {
                tracing::warn!(peer = %certificate.identity, reason, "rejecting Raft requests from this peer");
            }
            Status::permission_denied(reason)
        })
    }

    fn check_addressee(&self, request: &RaftRequest) -> Result<(), Status> {
        if request.cluster == self.core.cluster.as_bytes()[..] && request.to == self.core.node.get() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "this is node {} of cluster {}, not node {}",
            self.core.node, self.core.cluster, request.to
        )))
    }
}

/// The appends from one leader.
struct AppendStream {
    service: RaftService,
    certificate: PeerCertificate,
    _closed: NotifyOnDrop,
}

impl AppendStream {
    fn new(service: RaftService, certificate: PeerCertificate) -> Self {
        Self { _closed: NotifyOnDrop(service.stream_closed.clone()), service, certificate }
    }
}

impl frames::Follower for AppendStream {
    /// The caller may have been revoked meanwhile.
    fn accept(&self, request: RaftRequest) -> Result<Bytes, String> {
        let checked = self.service.check(&self.certificate, Some(PeerRpc::Append));
        checked.and_then(|()| self.service.check_addressee(&request)).map_err(|status| status.message().to_owned())?;
        Ok(request.body)
    }

    fn respond(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<RaftReply, PeerError>> {
        respond_to_appends(self.service.core.clone(), requests)
    }
}

fn respond_to_appends(
    core: Arc<Core>,
    requests: BoxStream<'static, Bytes>,
) -> BoxStream<'static, Result<RaftReply, PeerError>> {
    let responses = core.consensus.handle_appends(requests);
    let reply = move |body| RaftReply { body, commit_may_wait: !is_waiting_for_commits(&core), ..Default::default() };
    responses.map(move |response| response.map(&reply)).boxed()
}

/// Whether this node needs immediate commit notifications from the leader, because it serves edges or lookups, or
/// recently forwarded a write. Metadata reads need none: the leader confirms each read with a heartbeat, which carries
/// the commit index.
fn is_waiting_for_commits(core: &Core) -> bool {
    core.publisher.subscribers() > 0 || core.lookups.is_some() || core.transport.has_forwarded_lately()
}

/// Whether an RPC serves only to replicate the log to this node, or to find or elect a leader.
const fn is_catch_up_rpc(rpc: PeerRpc) -> bool {
    match rpc {
        PeerRpc::Append
        | PeerRpc::Heartbeat
        | PeerRpc::Vote
        | PeerRpc::PreVote
        | PeerRpc::Snapshot
        | PeerRpc::Upload => true,
        PeerRpc::Transfer
        | PeerRpc::Propose
        | PeerRpc::ReadIndex
        | PeerRpc::Change
        | PeerRpc::Progress
        | PeerRpc::Clock
        | PeerRpc::Reach
        | PeerRpc::Health
        | PeerRpc::HasChange
        | PeerRpc::Report => false,
    }
}

fn parse_rpc(call: RaftCall) -> Result<PeerRpc, Status> {
    Ok(match call {
        RaftCall::Unspecified => return Err(Status::invalid_argument("unknown request type: upgrade this node")),
        RaftCall::Append => PeerRpc::Append,
        RaftCall::Heartbeat => PeerRpc::Heartbeat,
        RaftCall::Vote => PeerRpc::Vote,
        RaftCall::PreVote => PeerRpc::PreVote,
        RaftCall::Snapshot => PeerRpc::Snapshot,
        RaftCall::Transfer => PeerRpc::Transfer,
        RaftCall::Propose => PeerRpc::Propose,
        RaftCall::ReadIndex => PeerRpc::ReadIndex,
        RaftCall::Change => PeerRpc::Change,
        RaftCall::Progress => PeerRpc::Progress,
        RaftCall::Clock => PeerRpc::Clock,
        RaftCall::Reach => PeerRpc::Reach,
        RaftCall::Report => PeerRpc::Report,
        RaftCall::Health => PeerRpc::Health,
        RaftCall::Upload => PeerRpc::Upload,
        RaftCall::HasChange => PeerRpc::HasChange,
    })
}

fn to_status(error: PeerError) -> Status {
    match error {
        PeerError::Malformed { .. } => Status::invalid_argument(error.to_string()),
        // `FAILED_PRECONDITION` makes the leader back off.
        PeerError::Fenced => Status::failed_precondition(error.to_string()),
        PeerError::Stopped | PeerError::Unreachable { .. } | PeerError::Failed { .. } => {
            Status::unavailable(error.to_string())
        }
    }
}

#[async_trait]
impl Raft for RaftService {
    type AppendStream = BoxStream<'static, Result<RaftReply, Status>>;

    /// Kept for the upgrade from 0.4.0, whose leader sends no frames.
    async fn append(&self, request: Request<Streaming<RaftRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let certificate = self.admit(&request, Some(PeerRpc::Append))?;

        let stream = AppendStream::new(self.clone(), certificate);
        let accept = move |request: Result<RaftRequest, Status>| frames::Follower::accept(&stream, request.ok()?).ok();
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), accept).boxed();

        let responses = respond_to_appends(self.core.clone(), requests).map(|response| response.map_err(to_status));
        Ok(Response::new(responses.take_until(self.core.tasks.token().clone().cancelled_owned()).boxed()))
    }

    async fn call(&self, request: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        let rpc = parse_rpc(request.get_ref().call())?;
        self.admit(&request, Some(rpc))?;
        let request = request.into_inner();
        self.check_addressee(&request)?;

        let body = self.core.consensus.handle(rpc, request.body).await.map_err(to_status)?;
        Ok(Response::new(RaftReply { body, ..Default::default() }))
    }
}
