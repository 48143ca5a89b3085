//! The edge's stream to a control node: tonic's `Subscribe` call as a [`Link`].
//!
//! Each dial opens a new connection to the next address. So a renewed certificate is used at once, and a broken connection is never used
//! again. Both directions are bounded. Outgoing messages wait in a channel of [`OUT_MAX`], and incoming ones in HTTP/2's window.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures::future::BoxFuture;
use runtime::{config::HostPort, tls::ClientTls};
use seams::{Dial, DialError, Link, LinkClosed, RecvHalf, SendHalf};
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

/// Dials the control nodes in turn.
pub(crate) struct ControlDial {
    endpoints: Vec<HostPort>,
    tls: ClientTls,
    /// Set to true when a control node does not accept this edge's certificate.
    doubted: Arc<AtomicBool>,
}

impl ControlDial {
    pub(crate) fn new(endpoints: Vec<HostPort>, tls: ClientTls, doubted: Arc<AtomicBool>) -> Self {
        Self { endpoints, tls, doubted }
    }

    fn open(&self, peer: usize) -> Result<Link<SubscribeUp, SubscribeDown>, DialError> {
        // The check of the configuration makes sure that there is at least one endpoint.
        let Some(to) = self.endpoints.get(peer) else {
            return Err(DialError { peer: "nobody".to_owned(), source: "control.endpoints is empty".into() });
        };
        let mut client = FeedClient::new(self.tls.channel(to)).max_decoding_message_size(FEED_MESSAGE_BYTES_MAX);
        let (sender, outgoing) = mpsc::channel(OUT_MAX);
        // The server may answer only after the first message, and the caller sends that after this function has returned. So the first
        // receive waits for the connection, the call and the answer.
        let doubted = Arc::clone(&self.doubted);
        let opening = async move {
            let opened = client.subscribe(ReceiverStream::new(outgoing)).await.map(Response::into_inner);
            if opened.as_ref().is_err_and(|status| PublicError::from_status(status).kind == ErrorKind::Unauthenticated) {
                doubted.store(true, Ordering::Relaxed);
            }
            opened
        };
        Ok(Link { sender: Box::new(Up(sender)), receiver: Box::new(Down::Opening(Box::pin(opening))), peer: to.to_string() })
    }
}

impl Dial<SubscribeUp, SubscribeDown> for ControlDial {
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        Box::pin(std::future::ready(self.open(peer)))
    }

    fn peers(&self) -> usize {
        self.endpoints.len()
    }
}

struct Up(mpsc::Sender<SubscribeUp>);

impl SendHalf<SubscribeUp> for Up {
    fn send(&mut self, message: SubscribeUp) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move { self.0.send(message).await.map_err(|_| LinkClosed { reason: "the call has ended".to_owned() }) })
    }
}

/// The receiving half. It first waits for the answer to the call. Cancelling a receive loses nothing, because the progress is kept here.
enum Down {
    Opening(BoxFuture<'static, Result<Streaming<SubscribeDown>, Status>>),
    Open(Box<Streaming<SubscribeDown>>),
    Ended,
}

impl Down {
    /// Ends the stream after a gRPC status. A control node of the first release reports a revocation by status, without a proof. The
    /// follower then asks another control node.
    fn end(&mut self, status: &Status) -> Result<SubscribeDown, LinkClosed> {
        *self = Self::Ended;
        let error = PublicError::from_status(status);
        if error.kind != ErrorKind::Revoked {
            return Err(LinkClosed { reason: types::and_causes(error.to_string(), status) });
        }
        let refused =
            Refused { kind: RefusedKind::Revoked.into(), message: error.message, retry_after_ms: REVOKED_RETRY_MS, ..Refused::default() };
        Ok(SubscribeDown { message: Some(Message::Refused(refused)) })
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
                    Self::Ended => return Err(LinkClosed { reason: "the server ended the stream".to_owned() }),
                }
            }
        })
    }
}
