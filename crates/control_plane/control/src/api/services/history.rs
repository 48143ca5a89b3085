//! `History` and `Succession` receive signed evidence that this node is outdated.

use std::time::Duration;

use feed::ReplicaReader;
use runtime::listen::Peer;
use state::Signed;
use tonic::{
    Request, Response, Status, Streaming, async_trait,
    service::{Interceptor, interceptor::InterceptedService},
};
use wire::{
    ErrorKind, FEED_MESSAGE_BYTES_MAX,
    internal::{
        Compared, FormerAddresses, Replaced, Replacement, Replacements, ReplicaSaved, SignedPosition, SubscribeDown,
        history_server::{History, HistoryServer},
        succession_server::Succession,
    },
};

use super::Services;
use crate::{
    cluster::{lost_history, succession},
    core::Core,
    error::ApiError,
};

const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Rejects callers that are not nodes before reading the body, which can be large. Unary methods check again,
/// because a node may be revoked while it sends its message.
pub(crate) fn build_server(
    services: Services,
) -> InterceptedService<HistoryServer<Services>, impl Interceptor + Clone> {
    let server = HistoryServer::new(services.clone()).max_decoding_message_size(FEED_MESSAGE_BYTES_MAX);
    InterceptedService::new(server, move |request: Request<()>| {
        require_node(&services.0, request.extensions().get())?;
        Ok(request)
    })
}

#[async_trait]
impl History for Services {
    async fn compare(&self, request: Request<SignedPosition>) -> Result<Response<Compared>, Status> {
        require_node(&self.0, request.extensions().get())?;
        let signed = Signed::decode(&request.get_ref().seal_encoded).map_err(reject_evidence)?;
        let sets = request.into_inner().signer_sets_encoded;
        Ok(Response::new(Compared { wants_replica: lost_history::compare(&self.0, signed, sets).await? }))
    }

    async fn send_replica(&self, request: Request<Streaming<SubscribeDown>>) -> Result<Response<ReplicaSaved>, Status> {
        let core = &self.0;
        let mut messages = request.into_inner();

        let mut reader =
            ReplicaReader::begin(core.cluster, receive(core, &mut messages).await?).map_err(reject_evidence)?;
        if lost_history::compare(core, reader.signed, core.history.list_signer_sets()).await? {
            let busy = |_| ApiError::new(ErrorKind::Unavailable, "other nodes are sending their replicas");
            let _permit = core.history.uploads.try_acquire().map_err(busy)?;
            while reader.add(receive(core, &mut messages).await?).map_err(reject_evidence)? {}

            let replica = crate::keys::run_blocking(|| reader.finish()).await?.map_err(reject_evidence)?;
            lost_history::keep_replica(core, replica).await?;
        }
        Ok(Response::new(ReplicaSaved {}))
    }

    async fn report_former_nodes(&self, request: Request<FormerAddresses>) -> Result<Response<Replacements>, Status> {
        require_node(&self.0, request.extensions().get())?;
        let core = self.0.clone();
        let adding = crate::keys::run_blocking(move || core.succession.add_addresses(&request.get_ref().addresses));
        let failed = |error| ApiError::new(ErrorKind::Unavailable, format!("cannot update the former nodes: {error}"));
        Ok(Response::new(Replacements { replacements: adding.await?.map_err(failed)? }))
    }
}

#[async_trait]
impl Succession for Services {
    async fn replace(&self, request: Request<Replacement>) -> Result<Response<Replaced>, Status> {
        succession::stop_if_replaced(&self.0, request.into_inner())?;
        Ok(Response::new(Replaced {}))
    }
}

/// The node need not be in the registry, because its join may be among the lost changes.
fn require_node(core: &Core, peer: Option<&Peer>) -> Result<(), ApiError> {
    let unknown = || ApiError::new(ErrorKind::Unauthenticated, "only nodes of this cluster may call this method");
    let (node, _) = core.certified_node(peer).ok_or_else(unknown)?;
    match core.consensus.local_state().node_even_former(node)? {
        Some(record) if record.revoked.is_some() => Err(unknown()),
        _ => Ok(()),
    }
}

async fn receive(core: &Core, messages: &mut Streaming<SubscribeDown>) -> Result<SubscribeDown, Status> {
    let received = seams::timeout(&*core.clock, MESSAGE_TIMEOUT, messages.message()).await;
    Ok(received.transpose()?.flatten().ok_or_else(|| reject_evidence("the replica is incomplete"))?)
}

fn reject_evidence(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, format!("invalid evidence: {error}"))
}
