//! The gRPC service `Peers`, for other control nodes. The certificate identifies the caller, and the registry
//! authorises it.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use state::record::NodeRole;
use tonic::{
    Request, Response, Status, async_trait,
    service::{Interceptor, interceptor::InterceptedService},
};
use types::{NodeId, to_millis};
use wire::{
    ErrorKind,
    internal::{
        HandOverReply, HandOverRequest, ReadAuditReply, ReadAuditRequest, SeenReply, SeenRequest, Sight,
        WatermarksReply, WatermarksRequest,
        peers_server::{Peers, PeersServer},
    },
};

use crate::cluster::watermarks::{Exchange, ROWS_MAX, Reporter};
use crate::{api::handed_over, audit, cluster::hand_over, core::Core, error::ApiError};

#[derive(Clone)]
pub(crate) struct PeersService {
    pub(crate) core: Arc<Core>,
    pub(crate) exchange: Arc<Exchange>,
}

#[async_trait]
impl Peers for PeersService {
    type WatermarksStream = BoxStream<'static, Result<WatermarksReply, Status>>;

    async fn watermarks(
        &self,
        request: Request<WatermarksRequest>,
    ) -> Result<Response<Self::WatermarksStream>, Status> {
        let (node, key) = self.identify_caller(&request)?;
        let message = request.get_ref();
        self.check_addressee(&message.cluster, message.from, message.to, node)?;

        let reporter = Reporter::new(self.exchange.clone());
        let initial = (self.clone(), reporter, node, key);
        Ok(Response::new(Box::pin(stream::unfold(Some(initial), |stream_state| async move {
            let (service, mut reporter, node, key) = stream_state?;
            let reply = tokio::select! {
                biased;
                () = service.core.tasks.token().cancelled() => return None,
                reply = reporter.next() => reply,
            };

            // Authorise the peer again for every message, at least once a second, so that a revocation ends the stream.
            match service.admit(node, &key) {
                Ok(()) => Some((Ok(reply), Some((service, reporter, node, key)))),
                Err(rejection) => Some((Err(rejection.into()), None)),
            }
        }))))
    }

    async fn hand_over(&self, request: Request<HandOverRequest>) -> Result<Response<HandOverReply>, Status> {
        let (node, _) = self.identify_caller(&request)?;
        let message = request.into_inner();
        self.check_addressee(&message.cluster, message.from, message.to, node)?;
        if !self.core.is_open() {
            return Err(ApiError::new(ErrorKind::Denied, "this control node is not ready yet").into());
        }

        Ok(Response::new(handed_over::take_over(&self.core, message).await?))
    }

    async fn read_audit(&self, request: Request<ReadAuditRequest>) -> Result<Response<ReadAuditReply>, Status> {
        self.identify_caller(&request)?;
        let ReadAuditRequest { start, end } = request.into_inner();
        Ok(Response::new(audit::peers::serve_entries(&self.core, start..end).await?))
    }

    async fn seen(&self, request: Request<SeenRequest>) -> Result<Response<SeenReply>, Status> {
        let (node, _) = self.identify_caller(&request)?;
        let message = request.into_inner();
        self.check_addressee(&message.cluster, message.from, message.to, node)?;

        if message.nodes.len() > ROWS_MAX {
            return Err(ApiError::new(
                ErrorKind::InvalidArgument,
                format!("a request may list at most {ROWS_MAX} nodes"),
            )
            .into());
        }
        if !self.core.is_open() {
            // Until startup completes, this node does not know which edges to expect, and would report each of them as
            // never seen.
            return Err(ApiError::new(ErrorKind::Unavailable, "this control node is not ready yet").into());
        }

        let sights = self.exchange.acks.list_last_seen(message.nodes.into_iter().map(NodeId::new));
        let sights = sights
            .into_iter()
            .map(|sighting| Sight { ms_ago: sighting.ago.map(to_millis), unsure: sighting.unsure })
            .collect();
        Ok(Response::new(SeenReply { sights }))
    }
}

impl PeersService {
    /// Rejects callers that are not control nodes before reading the body, which can be large. The service checks
    /// again.
    pub(crate) fn into_server(self) -> InterceptedService<PeersServer<Self>, impl Interceptor + Clone> {
        let server = PeersServer::new(self.clone()).max_decoding_message_size(hand_over::MESSAGE_BYTES_MAX);
        InterceptedService::new(server, move |request: Request<()>| {
            self.identify_caller(&request).map(|_| request).map_err(Status::from)
        })
    }

    /// Checks that a message is for this node, and that the certificate of the connection belongs to its sender.
    fn check_addressee(&self, cluster: &[u8], from: u64, to: u64, caller: NodeId) -> Result<(), ApiError> {
        if cluster == &self.core.cluster.as_bytes()[..] && to == self.core.node.get() && from == caller.get() {
            return Ok(());
        }

        let message = format!(
            "this is node {} of cluster {}: the address now belongs to another node",
            self.core.node, self.core.cluster
        );
        Err(ApiError::new(ErrorKind::Denied, message))
    }

    /// Returns the control node that calls, and its public key.
    fn identify_caller<M>(&self, request: &Request<M>) -> Result<(NodeId, Vec<u8>), ApiError> {
        let Some((node, certificate)) = self.core.certified_node(request.extensions().get()) else {
            return Err(ApiError::new(
                ErrorKind::Unauthenticated,
                "only control nodes may call this method: connect with a node certificate",
            ));
        };

        self.admit(node, &certificate.public_key)?;
        Ok((node, certificate.public_key.clone()))
    }

    /// Checks that the registry has this key for the node, and that it is a control node that is not revoked.
    fn admit(&self, node: NodeId, key: &[u8]) -> Result<(), ApiError> {
        match self.core.consensus.local_state().node(node)? {
            Some(record) if record.revoked.is_some() => Err(ApiError::new(ErrorKind::Revoked, "this node was revoked")),
            Some(record) if record.role == NodeRole::Control && record.public_key == key => Ok(()),
            _ => Err(ApiError::new(ErrorKind::Denied, "only registered control nodes may call this method")),
        }
    }
}
