//! `Feed`: an edge subscribes to changes. This file connects its gRPC stream with the crate `feed`.

use std::time::Duration;

use futures::future::BoxFuture;
use runtime::{listen::Peer, sleep_until};
use seams::{Link, LinkClosed, RecvHalf, SendHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use wire::internal::{SubscribeDown, SubscribeUp, feed_server::Feed};

use super::Services;
use crate::cluster::subscribers::identify_subscriber;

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
        let session = feed::Session { hello_within: HELLO_WITHIN, send_within: SEND_WITHIN, ..feed::Session::new(node) };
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
    use seams::{Clock, sim::ManualClock};
    use types::UnixMillis;

    use super::*;

    const LOOK_EVERY: Duration = Duration::from_secs(10);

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
