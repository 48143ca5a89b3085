//! Adapts tonic's `Subscribe` call to a [`Link`], for a stream that is tunnelled through a relay.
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

/// The capacity of the outgoing queue, which holds a hello and acknowledgements. Only the last acknowledgement matters.
const OUT_MAX: usize = 16;

pub(super) fn subscribe(stream: ClientTlsStream, to: &HostPort) -> Link<SubscribeUp, SubscribeDown> {
    let mut client = FeedClient::new(channel_over(stream, to)).max_decoding_message_size(FEED_MESSAGE_BYTES_MAX);
    let (sender, outgoing) = mpsc::channel(OUT_MAX);

    // The server may not respond until it has the first message, which the caller sends after this function returns. So
    // the call is awaited by the first receive.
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

/// The receiving half of the gRPC stream. It stores the pending `Subscribe` call, so that a cancelled receive can be
/// retried without losing the response.
enum Down {
    Opening(BoxFuture<'static, Result<Streaming<SubscribeDown>, Status>>),
    Open(Box<Streaming<SubscribeDown>>),
    Closed,
}

impl Down {
    /// Closes the stream after a gRPC error.
    fn close(&mut self, status: &Status) -> Result<SubscribeDown, LinkClosed> {
        *self = Self::Closed;

        let error = PublicError::from_status(status);
        if error.kind != ErrorKind::Unauthenticated {
            return Err(LinkClosed { reason: types::and_causes(error.to_string(), status) });
        }

        let rejected = Refused { kind: RefusedKind::Expired.into(), message: error.message, ..Refused::default() };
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
                        Err(status) => return self.close(&status),
                    },
                    Self::Open(stream) => match stream.message().await {
                        Ok(Some(message)) => return Ok(message),
                        Ok(None) => *self = Self::Closed,
                        Err(status) => return self.close(&status),
                    },
                    Self::Closed => return Err(LinkClosed { reason: "the server closed the stream".to_owned() }),
                }
            }
        })
    }
}
