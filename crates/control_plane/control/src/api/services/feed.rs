//! `Feed`: an edge subscribes to changes. This file connects its stream to the `feed` crate. The stream is a framed
//! connection, or a gRPC call for an edge that tunnels through a relay. Both have the same admission checks.

use std::{sync::Arc, time::Duration};

use feed::{FrameServer, Session, serve_subscriber};
use futures::future::BoxFuture;
use runtime::{
    RealClock,
    listen::{Peer, TlsConnection},
};
use seams::{Link, LinkClosed, SendHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use wire::{
    ErrorKind,
    internal::{RefusedKind, SubscribeDown, SubscribeUp, feed_server::Feed},
};

use super::Services;
use crate::{
    api::admission::check_open, cluster::peers::GrpcReceiver, cluster::subscribers::identify_subscriber, core::Core,
    error::ApiError,
};

/// A subscriber must send its first message within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A subscriber that leaves a frame unread for this long loses its stream. It can resume from where it was.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The send queue length for one gRPC subscriber. The sender waits when it is full, so a slow edge falls behind without
/// using more memory.
const MESSAGES_MAX: usize = 4;

/// Spawns a task to serve a connection that negotiated the framed protocol.
pub(crate) fn serve_in_frames(core: &Arc<Core>, connection: TlsConnection) {
    let stop = core.tasks.token().child_token();
    let serving = serve_connection(core.clone(), connection);
    core.spawn("feed subscriber", async move { stop.run_until_cancelled(serving).await.unwrap_or_default() });
}

async fn serve_connection(core: Arc<Core>, connection: TlsConnection) {
    let peer = connection.peer().clone();
    let server = FrameServer::new(connection, Arc::new(RealClock::new()));

    match Box::pin(admit(&core, Some(&peer))).await {
        Ok(session) => {
            peer.keep_slot();
            serve_subscriber(server.link(peer.to_string()), core.publisher.clone(), session).await;
            server.close().await;
        }
        Err(error) => {
            let kind = match error.kind {
                ErrorKind::Unauthenticated => RefusedKind::Expired,
                ErrorKind::Denied => RefusedKind::NotRegistered,
                _ => RefusedKind::Unavailable,
            };
            server.reject(kind, error.into_public().message).await;
        }
    }
}

#[async_trait]
impl Feed for Services {
    type SubscribeStream = ReceiverStream<Result<SubscribeDown, Status>>;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeUp>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let core = self.0.clone();
        let peer = request.extensions().get::<Peer>().cloned();
        let session = admit(&core, peer.as_ref()).await?;

        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        let peer = peer.map_or_else(String::new, |peer| peer.to_string());
        let link: Link<SubscribeDown, SubscribeUp> =
            Link { sender: Box::new(GrpcSender(sender)), receiver: Box::new(GrpcReceiver(request.into_inner())), peer };

        self.0.spawn("feed subscriber", async move {
            let stream = serve_subscriber(link, core.publisher.clone(), session);
            core.tasks.token().run_until_cancelled(stream).await;
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

async fn admit(core: &Arc<Core>, peer: Option<&Peer>) -> Result<Session, ApiError> {
    check_open(core)?;
    let (node, key, expires) = identify_subscriber(core, peer).await?;
    core.peer_reports.record_certificate(node, Some(expires));
    Ok(Session { node, public_key: Some(key), hello_timeout: HELLO_TIMEOUT, send_timeout: SEND_TIMEOUT })
}

struct GrpcSender(mpsc::Sender<Result<SubscribeDown, Status>>);

impl SendHalf<SubscribeDown> for GrpcSender {
    fn send(&mut self, message: SubscribeDown) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async {
            self.0.send(Ok(message)).await.map_err(|_| LinkClosed { reason: "the edge disconnected".into() })
        })
    }
}
