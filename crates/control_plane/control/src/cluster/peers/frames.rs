//! Carries a stream of appends as frames on a TLS connection of its own. That saves each write the tasks and wake-ups of
//! HTTP/2, on both nodes.
//!
//! A frame is a length of four bytes, big-endian, and then a [`RaftRequest`] or a [`RaftReply`]. The follower responds to
//! each request, in order. If it cannot, it sends a refusal and closes the connection.
//!
//! A new leader searches each follower's log with many short streams. So a connection on which every request has had its
//! response is used again for the next stream.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use consensus::PeerError;
use futures::{FutureExt, SinkExt, Stream, StreamExt, stream::BoxStream};
use parking_lot::Mutex;
use prost::Message;
use runtime::{listen::TlsConnection, tls::ClientTlsStream};
use seams::{Clock, timeout};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use types::NodeId;
use wire::internal::{RaftReply, RaftRequest};

use super::{MESSAGE_BYTES_MAX, stream::IN_FLIGHT_MAX};

/// An older connection is not used again, because it may have broken unnoticed.
const SPARE_AGE_MAX: Duration = Duration::from_secs(1);
/// A follower closes a connection after one to two such periods without a request, because the leader may be gone.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// Closing a socket with unread bytes resets it, so a follower waits this long for the leader to read a refusal.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Frames<S> = Framed<S, LengthDelimitedCodec>;

pub(super) fn frame<S>(stream: S) -> Frames<S> {
    Framed::new(stream, LengthDelimitedCodec::builder().max_frame_length(MESSAGE_BYTES_MAX).new_codec())
}

/// Holds a leader's connection to one follower between two streams.
#[derive(Clone, Default)]
pub(super) struct Spare(Arc<Mutex<Option<SpareConnection>>>);

struct SpareConnection {
    frames: Frames<ClientTlsStream>,
    since: Duration,
}

impl Spare {
    pub(super) fn take(&self, now: Duration) -> Option<Frames<ClientTlsStream>> {
        let SpareConnection { mut frames, since } = self.0.lock().take()?;
        let is_open = frames.next().now_or_never().is_none();
        (is_open && now < since + SPARE_AGE_MAX).then_some(frames)
    }
}

/// The leader's end: sends the queued requests, and yields their responses.
pub(super) struct Exchange {
    pub(super) to: NodeId,
    /// `None` once the connection has failed.
    pub(super) frames: Option<Frames<ClientTlsStream>>,
    /// It wakes nobody, so poll the exchange after queuing a request. A task that wakes itself also wakes an idle thread.
    pub(super) requests: mpsc::Receiver<RaftRequest>,
    pub(super) unanswered: usize,
    pub(super) spare: Spare,
    pub(super) clock: Arc<dyn Clock>,
}

impl Exchange {
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<RaftReply>, std::io::Error>> {
        let Some(frames) = &mut self.frames else { return Poll::Ready(Ok(None)) };
        while let Ok(request) = self.requests.try_recv() {
            self.unanswered += 1;
            frames.start_send_unpin(Bytes::from(request.encode_to_vec()))?;
        }
        // Keep reading while the follower takes no more.
        let _ = SinkExt::<Bytes>::poll_flush_unpin(frames, cx)?;

        let reply = ready!(frames.poll_next_unpin(cx)).transpose()?;
        Poll::Ready(Ok(reply.map(|reply| RaftReply::decode(reply.freeze())).transpose()?))
    }
}

impl Stream for Exchange {
    type Item = Result<RaftReply, PeerError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let to = self.to;
        let end = match ready!(self.poll_reply(cx)) {
            Ok(Some(reply)) if reply.refusal.is_empty() => {
                self.unanswered = self.unanswered.saturating_sub(1);
                return Poll::Ready(Some(Ok(reply)));
            }
            Ok(Some(reply)) => Some(Err(PeerError::Unreachable { to, reason: reply.refusal })),
            Ok(None) => None,
            Err(error) => Some(Err(PeerError::Failed { to, reason: error.to_string() })),
        };
        self.frames = None;
        Poll::Ready(end)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if let Some(frames) = self.frames.take()
            && self.unanswered == 0
        {
            *self.spare.0.lock() = Some(SpareConnection { frames, since: self.clock.monotonic() });
        }
    }
}

/// What the follower's end needs from its node.
pub(super) trait Follower {
    /// Returns the request's body, or the reason for refusing it.
    fn accept(&self, request: RaftRequest) -> Result<Bytes, String>;

    /// The responses end after the first one that is not a success.
    fn respond(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<RaftReply, PeerError>>;
}

/// Serves a leader until it closes the connection. Returns the reason if a request must be refused.
pub(super) async fn serve(
    frames: &mut Frames<TlsConnection>,
    follower: &(impl Follower + Sync),
    clock: &dyn Clock,
) -> Result<(), String> {
    let mut idle = clock.sleep(IDLE_PERIOD);
    let mut was_used = false;
    loop {
        let (queue, requests) = mpsc::channel(IN_FLIGHT_MAX);
        let mut responses = follower.respond(ReceiverStream::new(requests).boxed());
        let mut unanswered = 0;
        let mut has_responded = false;

        loop {
            tokio::select! {
                biased;
                response = responses.next() => {
                    let Some(response) = response else { break };
                    let reply = Bytes::from(response.map_err(|error| error.to_string())?.encode_to_vec());
                    unanswered -= 1;
                    has_responded = true;
                    if frames.send(reply).await.is_err() {
                        return Ok(());
                    }
                }
                request = frames.next(), if unanswered < IN_FLIGHT_MAX => {
                    let Some(Ok(request)) = request else { return Ok(()) };
                    let request = RaftRequest::decode(request.freeze()).map_err(|error| error.to_string())?;
                    // If the queue is closed, the responses end with this request unanswered.
                    drop(queue.try_send(follower.accept(request)?));
                    unanswered += 1;
                    was_used = true;
                }
                () = &mut idle => {
                    if !std::mem::take(&mut was_used) {
                        return Ok(());
                    }
                    idle = clock.sleep(IDLE_PERIOD);
                }
            }
        }

        if unanswered > 0 || !has_responded {
            return Err("it has rejected an append".to_owned());
        }
    }
}

pub(super) async fn close(mut frames: Frames<TlsConnection>, refusal: Option<String>, clock: &dyn Clock) {
    let closing = async {
        if let Some(refusal) = refusal {
            frames.send(Bytes::from(RaftReply { refusal, ..Default::default() }.encode_to_vec())).await?;
        }
        SinkExt::<Bytes>::close(&mut frames).await?;
        tokio::io::copy(frames.get_mut(), &mut tokio::io::sink()).await
    };
    drop(timeout(clock, CLOSE_TIMEOUT, closing).await);
}
