//! `History` and `Succession` receive signed evidence that this node is outdated, and the replicas of edges.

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
        Announcement, Compared, FormerAddresses, Replaced, Replacement, Replacements, ReplicaSaved, SignedPosition,
        SubscribeDown, Welcomed,
        history_server::{History, HistoryServer},
        succession_server::Succession,
    },
};

use super::Services;
use crate::{
    cluster::{hold, lost_history, succession},
    core::Core,
    error::ApiError,
};

const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A replica may be this much larger than twice the restored state.
const REPLICA_GROWTH_MAX: u64 = 2 << 30;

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
        if self.0.hold.is_some() {
            return Err(hold::reject_call().into());
        }
        lost_history::compare(&self.0, signed, sets).await?;
        Ok(Response::new(Compared {}))
    }

    async fn announce(&self, request: Request<Announcement>) -> Result<Response<Welcomed>, Status> {
        let core = &self.0;
        let sender = require_node(core, request.extensions().get())?;
        let Announcement { seal_encoded, checkpoint_ms, is_following } = request.into_inner();
        let signed = Signed::decode(&seal_encoded).map_err(reject_evidence)?;
        let said = hold::Announcement { signed, checkpoint: types::UnixMillis::new(checkpoint_ms), is_following };

        let Some(voucher) = core.voucher.clone() else { return Ok(Response::new(Welcomed::default())) };
        Ok(Response::new(Welcomed {
            signature: voucher.signature.into(),
            public_key: voucher.public_key.into(),
            expires_ms: voucher.expires.get(),
            links_encoded: feed::encode_links(&core.consensus.local_state()),
            is_on_hold: core.hold.is_some(),
            wants_replica: core
                .hold
                .as_ref()
                .is_some_and(|held| held.record_announcement(sender, said, core.clock.monotonic())),
        }))
    }

    async fn send_replica(&self, request: Request<Streaming<SubscribeDown>>) -> Result<Response<ReplicaSaved>, Status> {
        let core = &self.0;
        let sender = require_node(core, request.extensions().get())?;
        let held =
            core.hold.clone().ok_or_else(|| ApiError::new(ErrorKind::Precondition, "this node is not on hold"))?;
        let busy = |_| ApiError::new(ErrorKind::Unavailable, "other nodes are sending their replicas");
        let _permit = held.uploads.try_acquire().map_err(busy)?;

        // The signature can be verified only at the end, against the replica's own signer sets.
        let mut bytes_left = 2 * held.hold.newest().stored_bytes() + REPLICA_GROWTH_MAX;
        let mut messages = request.into_inner();
        let mut reader =
            ReplicaReader::begin(core.cluster, receive(core, &mut messages).await?).map_err(reject_evidence)?;
        loop {
            let message = receive(core, &mut messages).await?;
            let bytes = prost::Message::encoded_len(&message) as u64;
            bytes_left = bytes_left.checked_sub(bytes).ok_or_else(|| reject_evidence("the replica is too large"))?;
            held.record_progress(sender, core.clock.monotonic());
            if !reader.add(message).map_err(reject_evidence)? {
                break;
            }
        }

        let keeper = held.clone();
        crate::keys::run_blocking(move || keeper.keep_replica(sender, reader.finish().map_err(reject_evidence)?))
            .await??;
        Ok(Response::new(ReplicaSaved {}))
    }

    async fn report_former_nodes(&self, request: Request<FormerAddresses>) -> Result<Response<Replacements>, Status> {
        require_node(&self.0, request.extensions().get())?;
        if self.0.hold.is_some() {
            return Err(hold::reject_call().into());
        }
        let core = self.0.clone();
        let adding = crate::keys::run_blocking(move || {
            core.succession.add_addresses(&request.get_ref().addresses, &core.consensus.local_state())
        });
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
fn require_node(core: &Core, peer: Option<&Peer>) -> Result<types::NodeId, ApiError> {
    let unknown = || ApiError::new(ErrorKind::Unauthenticated, "only nodes of this cluster may call this method");
    let (node, _) = core.certified_node(peer).ok_or_else(unknown)?;
    match core.consensus.local_state().node_even_former(node)? {
        Some(record) if record.revoked.is_some() => Err(unknown()),
        _ => Ok(node),
    }
}

async fn receive(core: &Core, messages: &mut Streaming<SubscribeDown>) -> Result<SubscribeDown, Status> {
    let received = seams::timeout(&*core.clock, MESSAGE_TIMEOUT, messages.message()).await;
    Ok(received.transpose()?.flatten().ok_or_else(|| reject_evidence("the replica is incomplete"))?)
}

fn reject_evidence(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, format!("invalid evidence: {error}"))
}
