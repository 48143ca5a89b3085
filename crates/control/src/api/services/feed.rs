//! `Feed`: an edge subscribes to changes. Its certificate says which node it is, and the registry says whether it may subscribe.

use std::time::Duration;

use futures::future::BoxFuture;
use runtime::listen::Peer;
use seams::{Clock, Link, LinkClosed, RecvHalf, SendHalf};
use state::record::NodeRole;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use types::{NodeId, UnixMillis};
use wire::{
    ErrorKind, PublicError,
    internal::{SubscribeDown, SubscribeUp, feed_server::Feed},
};

use super::Services;
use crate::{api::caller::Caller, core::Core, error::damaged};

/// A subscriber must send its first message within this time.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// A subscriber that leaves a frame unread for this long loses its stream. It can resume from where it was.
const SEND_WITHIN: Duration = Duration::from_secs(30);
/// This many frames wait for the socket of one subscriber. When the queue is full the sender waits, so a slow edge falls behind but takes
/// no more memory.
const FRAMES_MAX: usize = 4;

#[async_trait]
impl Feed for Services {
    type SubscribeStream = ReceiverStream<Result<SubscribeDown, Status>>;

    async fn subscribe(&self, request: Request<Streaming<SubscribeUp>>) -> Result<Response<Self::SubscribeStream>, Status> {
        let core = self.0.clone();
        let peer = request.extensions().get::<Peer>().cloned();
        let (node, ends) = identify_subscriber(&core, peer.as_ref()).await?;
        core.standings.record_certificate(node, Some(ends));
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let peer = peer.map_or_else(String::new, |peer| peer.to_string());
        let link = Link { sender: Box::new(FrameSender(sender)), receiver: Box::new(FrameReceiver(request.into_inner())), peer };
        let session = feed::Session { node, hello_within: HELLO_WITHIN, send_within: SEND_WITHIN };
        self.0.spawn("feed subscriber", async move {
            tokio::select! {
                biased;
                () = core.tasks.token().cancelled() => {}
                // A subscriber that has renewed its certificate goes on with a new stream.
                () = sleep_until(&*core.clock, || core.now(), ends) => tracing::info!(%node, "a subscriber's certificate has expired, so its stream was closed"),
                end = feed::serve_subscriber(link, core.publisher.clone(), session) => tracing::info!(%node, ?end, "a subscriber's stream ended"),
            }
        });
        Ok(Response::new(ReceiverStream::new(frames)))
    }
}

/// Returns the node that subscribes, and the time at which its certificate expires.
async fn identify_subscriber(core: &Core, peer: Option<&Peer>) -> Result<(NodeId, UnixMillis), PublicError> {
    let Some((node, certificate)) = core.certified_node(peer) else {
        return Err(PublicError::new(ErrorKind::Unauthenticated, "the feed is for nodes: connect with a node's certificate"));
    };
    if certificate.is_expired(core.now()) {
        return Err(Caller::expired());
    }
    // The key in the registry identifies the node. The certificate is only a lease on that.
    let record = match core.consensus.local_state().node(node).map_err(damaged)? {
        // The node may have joined at another control node a moment ago.
        None => core.newest_state().await?.node(node).map_err(damaged)?,
        known => known,
    };
    let reason = match record {
        None => "this node is not registered: register it, then it connects by itself",
        Some(record) if record.public_key != certificate.public_key => "the certificate's key is not the one registered for this node",
        Some(record) if record.role == NodeRole::Control => "control nodes follow the log, not the feed",
        // A revoked node may pass: the feed tells it that it was revoked, with a proof.
        Some(_) => return Ok((node, certificate.not_after)),
    };
    Err(PublicError::new(ErrorKind::Denied, reason))
}

/// The wall clock may be set while a stream is open, so [`sleep_until`] looks at it this often.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Completes when this node's clock has reached `at`.
async fn sleep_until(clock: &dyn Clock, now: impl Fn() -> UnixMillis, at: UnixMillis) {
    while now() < at {
        clock.sleep(at.since(now()).min(LOOK_EVERY)).await;
    }
}

struct FrameSender(mpsc::Sender<Result<SubscribeDown, Status>>);

impl SendHalf<SubscribeDown> for FrameSender {
    fn send(&mut self, message: SubscribeDown) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async { self.0.send(Ok(message)).await.map_err(|_| LinkClosed { reason: "the edge went away".into() }) })
    }
}

struct FrameReceiver(Streaming<SubscribeUp>);

impl RecvHalf<SubscribeUp> for FrameReceiver {
    fn recv(&mut self) -> BoxFuture<'_, Result<SubscribeUp, LinkClosed>> {
        Box::pin(async {
            match self.0.message().await {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(LinkClosed { reason: "the edge closed the stream".into() }),
                Err(status) => Err(LinkClosed { reason: format!("the stream broke: {}", status.message()) }),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use seams::sim::ManualClock;

    use super::*;

    #[test]
    fn stream_ends_with_its_certificate_also_when_the_clock_is_set_meanwhile() {
        let clock = ManualClock::at(UnixMillis::new(0));
        let day = UnixMillis::new(24 * 3600 * 1000);
        let mut end = Box::pin(sleep_until(&clock, || clock.wall(), day));
        assert!(end.as_mut().now_or_never().is_none());
        clock.advance(LOOK_EVERY);
        assert!(end.as_mut().now_or_never().is_none(), "most of the day is left");
        clock.set_wall(day);
        clock.advance(LOOK_EVERY);
        assert!(end.as_mut().now_or_never().is_some());
    }
}
