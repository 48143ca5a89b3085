//! The feed at a control node of an older release: tonic's `Subscribe` call as a [`Link`].
//!
//! Both directions are bounded. Outgoing messages wait in a channel of [`OUT_MAX`], and incoming ones in HTTP/2's
//! window.

use futures::future::BoxFuture;
use runtime::{
    config::HostPort,
    tls::{ClientTlsStream, channel_over},
};
use seams::{Link, LinkClosed, RecvHalf, SendHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};
use wire::{
    ErrorKind, FEED_MESSAGE_BYTES_MAX, PublicError,
    internal::{Refused, RefusedKind, SubscribeDown, SubscribeUp, feed_client::FeedClient, subscribe_down::Message},
};

/// This many outgoing messages can wait: a hello and some acknowledgements. Only the last acknowledgement matters.
const OUT_MAX: usize = 16;

/// The edge does not call a control node again for this long, if that node said that the edge is revoked.
const REVOKED_RETRY_MS: u64 = 60_000;

pub(super) fn subscribe(stream: ClientTlsStream, to: &HostPort) -> Link<SubscribeUp, SubscribeDown> {
    let mut client = FeedClient::new(channel_over(stream, to)).max_decoding_message_size(FEED_MESSAGE_BYTES_MAX);
    let (sender, outgoing) = mpsc::channel(OUT_MAX);
    // The server may answer only after the first message, and the caller sends that after this function has returned.
    // So the first receive waits for the call and the response.
    let opening = async move { client.subscribe(ReceiverStream::new(outgoing)).await.map(Response::into_inner) };
    Link { sender: Box::new(Up(sender)), receiver: Box::new(Down::Opening(Box::pin(opening))), peer: to.to_string() }
}

struct Up(mpsc::Sender<SubscribeUp>);

impl SendHalf<SubscribeUp> for Up {
    fn send(&mut self, message: SubscribeUp) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move {
            self.0.send(message).await.map_err(|_| LinkClosed { reason: "the stream is closed".to_owned() })
        })
    }
}

/// The receiving half. It first waits for the response to the call. Cancelling a receive loses nothing, because the
/// progress is kept here.
enum Down {
    Opening(BoxFuture<'static, Result<Streaming<SubscribeDown>, Status>>),
    Open(Box<Streaming<SubscribeDown>>),
    Ended,
}

impl Down {
    /// Ends the stream after a gRPC status. A control node of the first release reports a revocation by status, without
    /// a proof. The follower then asks another control node.
    fn end(&mut self, status: &Status) -> Result<SubscribeDown, LinkClosed> {
        *self = Self::Ended;
        let error = PublicError::from_status(status);
        let (kind, retry_after_ms) = match error.kind {
            ErrorKind::Revoked => (RefusedKind::Revoked, REVOKED_RETRY_MS),
            ErrorKind::Unauthenticated => (RefusedKind::Expired, 0),
            _ => return Err(LinkClosed { reason: types::and_causes(error.to_string(), status) }),
        };
        let rejected = Refused { kind: kind.into(), message: error.message, retry_after_ms, ..Refused::default() };
        Ok(SubscribeDown { message: Some(Message::Refused(rejected)) })
    }
}

impl RecvHalf<SubscribeDown> for Down {
    fn recv(&mut self) -> BoxFuture<'_, Result<SubscribeDown, LinkClosed>> {
        Box::pin(async move {
            loop {
                match self {
                    Self::Opening(opening) => match opening.await {
                        Ok(stream) => *self = Self::Open(Box::new(stream)),
                        Err(status) => return self.end(&status),
                    },
                    Self::Open(stream) => match stream.message().await {
                        Ok(Some(message)) => return Ok(message),
                        Ok(None) => *self = Self::Ended,
                        Err(status) => return self.end(&status),
                    },
                    Self::Ended => return Err(LinkClosed { reason: "the server closed the stream".to_owned() }),
                }
            }
        })
    }
}
