//! `Feed`: an edge subscribes to changes. This file connects its stream to the `feed` crate. The stream is a framed
//! connection, or a gRPC call for an older edge. Both have the same admission checks and expiry.

use std::{sync::Arc, time::Duration};

use feed::{FrameServer, ServeEnd, Session, serve_subscriber};
use futures::future::BoxFuture;
use runtime::{
    RealClock,
    listen::{Peer, TlsConnection},
    sleep_until,
};
use seams::{Link, LinkClosed, SendHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use types::{NodeId, UnixMillis};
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
        Ok((session, expires)) => {
            let node = session.node;
            peer.keep_slot();
            let stream = serve_subscriber(server.link(peer.to_string()), core.publisher.clone(), session);
            serve_until_expiry(&core, node, expires, stream).await;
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
        let (session, expires) = admit(&core, peer.as_ref()).await?;
        let node = session.node;

        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        let peer = peer.map_or_else(String::new, |peer| peer.to_string());
        let link: Link<SubscribeDown, SubscribeUp> =
            Link { sender: Box::new(GrpcSender(sender)), receiver: Box::new(GrpcReceiver(request.into_inner())), peer };

        self.0.spawn("feed subscriber", async move {
            let stream = serve_subscriber(link, core.publisher.clone(), session);
            core.tasks.token().run_until_cancelled(serve_until_expiry(&core, node, expires, stream)).await;
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

/// Authenticates a subscriber. Returns its session and its certificate's expiry time.
async fn admit(core: &Arc<Core>, peer: Option<&Peer>) -> Result<(Session, UnixMillis), ApiError> {
    check_open(core)?;
    let (node, key, expires) = identify_subscriber(core, peer).await?;
    core.peer_reports.record_certificate(node, Some(expires));
    Ok((Session { node, public_key: Some(key), hello_timeout: HELLO_TIMEOUT, send_timeout: SEND_TIMEOUT }, expires))
}

/// Runs the stream until the subscriber's certificate expires. The subscriber must then reconnect with a renewed
/// certificate.
async fn serve_until_expiry(core: &Core, node: NodeId, expires: UnixMillis, stream: impl Future<Output = ServeEnd>) {
    tokio::select! {
        biased;
        () = sleep_until(&*core.clock, || core.now(), expires) => tracing::info!(
            %node,
            "closed a replication stream because the subscriber's certificate has expired"
        ),
        _ = stream => {}
    }
}

struct GrpcSender(mpsc::Sender<Result<SubscribeDown, Status>>);

impl SendHalf<SubscribeDown> for GrpcSender {
    fn send(&mut self, message: SubscribeDown) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async {
            self.0.send(Ok(message)).await.map_err(|_| LinkClosed { reason: "the edge disconnected".into() })
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use seams::{Clock, sim::ManualClock};

    use super::*;

    const POLL_INTERVAL: Duration = Duration::from_secs(10);

    #[test]
    fn certificate_expiry_timer_follows_wall_clock_jump() {
        let clock = ManualClock::at(UnixMillis::new(0));
        let day = UnixMillis::new(24 * 3600 * 1000);
        let mut expiry = Box::pin(sleep_until(&clock, || clock.wall(), day));
        assert!(expiry.as_mut().now_or_never().is_none());

        clock.advance(POLL_INTERVAL);
        assert!(expiry.as_mut().now_or_never().is_none(), "most of the day is left");

        clock.set_wall(day);
        clock.advance(POLL_INTERVAL);
        assert!(expiry.as_mut().now_or_never().is_some());
    }
}
