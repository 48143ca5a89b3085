//! The feed's lightweight transport: the messages of `Feed.Subscribe` as frames on a byte stream, without HTTP/2.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the body, big-endian |
//! | that many | one encoded `SubscribeUp` or `SubscribeDown` |
//!
//! A frame without a body is a heartbeat. A subscriber sends one every few seconds, so that the server notices if the
//! subscriber is frozen or partitioned. In the other direction, checkpoints serve as heartbeats.
//!
//! **Invariants**
//! 1. A send writes straight to the stream, and does not copy the body. So all streams share the bytes of a batch.
//! 2. No buffer is retained between messages. A received message has an allocation of its own size, so keeping its
//!    bytes pins nothing else.
//! 3. Cancelling a send or a receive never tears a frame. The next call finishes it.
//!
//! **Concurrency**: no task is spawned. One task must drive both halves of a link, because heartbeats are sent and
//! awaited while it receives.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use seams::{BoxFuture, Clock, Link, LinkClosed, RecvHalf, SendHalf, timeout};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use wire::{
    FEED_MESSAGE_BYTES_MAX,
    frames::{FrameError, LENGTH_BYTES, decode_shared},
    internal::{Refused, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down},
};

use crate::Frame;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// The server closes a stream after this many consecutive heartbeat intervals without a byte from the subscriber.
const SILENT_PERIODS_MAX: u32 = 3;
/// The size limit for a message from a subscriber. It is this large because a relay's hello lists all nodes below it.
const UP_BYTES_MAX: usize = 2 << 20;
/// The server waits this long for the subscriber to read the last message and hang up.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that can carry frames, such as TLS on TCP.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for S {}

/// Returns the subscriber's end of a connection. `peer` names the server.
pub fn subscribe_in_frames(
    stream: impl ByteStream,
    peer: String,
    clock: Arc<dyn Clock>,
) -> Link<SubscribeUp, SubscribeDown> {
    let socket = Socket::share(stream);
    let receiver = FrameReader::new(socket.clone(), FEED_MESSAGE_BYTES_MAX, Heartbeats::Send { is_due: false }, clock);
    Link { sender: Box::new(FrameWriter(socket)), receiver: Box::new(receiver), peer }
}

/// The server's end of a connection.
pub struct FrameServer<S> {
    socket: Shared<S>,
    clock: Arc<dyn Clock>,
}

impl<S: ByteStream> FrameServer<S> {
    pub fn new(stream: S, clock: Arc<dyn Clock>) -> Self {
        Self { socket: Socket::share(stream), clock }
    }

    /// Returns the link to the subscriber named `peer`. Call this only once, and [close](Self::close) the connection
    /// afterwards.
    pub fn link(&self, peer: String) -> Link<Frame, SubscribeUp> {
        let receiver =
            FrameReader::new(self.socket.clone(), UP_BYTES_MAX, Heartbeats::Expect { silent: 0 }, self.clock.clone());
        Link { sender: Box::new(FrameWriter(self.socket.clone())), receiver: Box::new(receiver), peer }
    }

    /// Sends a rejection and closes the connection.
    pub async fn reject(self, kind: RefusedKind, message: String) {
        metrics::counter!("cinnabar_feed_subscribers_refused_total", "kind" => kind.as_str_name()).increment(1);
        let rejected = subscribe_down::Message::Refused(Refused { kind: kind.into(), message, ..Refused::default() });
        self.socket.lock().begin_frame(SubscribeDown { message: Some(rejected) }.encode_to_vec().into());
        self.close().await;
    }

    /// Waits briefly for the subscriber to disconnect. Closing a socket with unread bytes resets the connection, and
    /// the subscriber could then lose the last message, which explains why the stream was closed.
    pub async fn close(self) {
        let closing = async {
            poll_fn(|cx| self.socket.lock().poll_close(cx)).await?;
            let mut unread = [0; 1024];
            loop {
                poll_fn(|cx| self.socket.lock().poll_read(cx, &mut unread)).await?;
            }
        };
        let _: Option<io::Result<()>> = timeout(&*self.clock, CLOSE_TIMEOUT, closing).await;
    }
}

/// The socket that both halves of a link share. They run in one task, so the lock is never contended.
type Shared<S> = Arc<Mutex<Socket<S>>>;

/// The byte stream, and the rest of the frame that is being written to it.
struct Socket<S> {
    stream: S,
    length: [u8; LENGTH_BYTES],
    /// How many bytes of `length` have been written.
    length_written: usize,
    body: Bytes,
}

impl<S: ByteStream> Socket<S> {
    fn share(stream: S) -> Shared<S> {
        Arc::new(Mutex::new(Self {
            stream,
            length: [0; LENGTH_BYTES],
            length_written: LENGTH_BYTES,
            body: Bytes::new(),
        }))
    }

    fn is_writing(&self) -> bool {
        self.length_written < LENGTH_BYTES || !self.body.is_empty()
    }

    /// Sets the next frame to write. The previous frame must be completely written.
    fn begin_frame(&mut self, body: Bytes) {
        // Saturating is safe: no body reaches 4 GiB, and the peer would reject that length.
        self.length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.length_written = 0;
        self.body = body;
    }

    /// Writes the rest of the frame, and flushes.
    fn poll_finish_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.is_writing() {
            let length = &self.length[self.length_written..];
            let written = ready!(
                Pin::new(&mut self.stream).poll_write_vectored(cx, &[IoSlice::new(length), IoSlice::new(&self.body)])
            )?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            let prefix_bytes = written.min(length.len());
            self.length_written += prefix_bytes;
            // Drop the bytes that were written. Once none remain, this also releases the body's buffer.
            self.body = self.body.slice(written - prefix_bytes..);
        }

        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Shuts down the write half. Reading is still possible.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_writing() {
            ready!(self.poll_finish_frame(cx))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Reads at least one byte. The end of the stream is an error.
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(into);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
        Poll::Ready(if buffer.filled().is_empty() {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(buffer.filled().len())
        })
    }
}

struct FrameWriter<S: ByteStream>(Shared<S>);

impl<S: ByteStream> FrameWriter<S> {
    fn send_body(&self, body: Bytes) -> BoxFuture<'_, Result<(), LinkClosed>> {
        let mut body = Some(body);
        Box::pin(poll_fn(move |cx| {
            let mut socket = self.0.lock();
            // First finish any partly written frame, from a heartbeat or a cancelled send.
            if body.is_some() && socket.is_writing() {
                ready!(socket.poll_finish_frame(cx)).map_err(to_link_closed)?;
            }

            if let Some(body) = body.take() {
                socket.begin_frame(body);
            }
            socket.poll_finish_frame(cx).map_err(to_link_closed)
        }))
    }
}

impl<S: ByteStream> SendHalf<SubscribeUp> for FrameWriter<S> {
    fn send(&mut self, message: SubscribeUp) -> BoxFuture<'_, Result<(), LinkClosed>> {
        self.send_body(message.encode_to_vec().into())
    }
}

impl<S: ByteStream> SendHalf<Frame> for FrameWriter<S> {
    fn send(&mut self, frame: Frame) -> BoxFuture<'_, Result<(), LinkClosed>> {
        self.send_body(frame.encoded().clone())
    }
}

impl<S: ByteStream> Drop for FrameWriter<S> {
    fn drop(&mut self) {
        // Poll the shutdown once. It completes immediately if the peer is still reading. Otherwise the peer notices
        // when the socket closes.
        let _ = self.0.lock().poll_close(&mut Context::from_waker(Waker::noop()));
    }
}

enum Heartbeats {
    Send {
        is_due: bool,
    },
    /// `silent` counts the heartbeat intervals that have ended since the last byte arrived.
    Expect {
        silent: u32,
    },
}

struct FrameReader<S> {
    socket: Shared<S>,
    bytes_max: usize,
    length: [u8; LENGTH_BYTES],
    /// The body of the frame being read. It is allocated at its full size once the length prefix has arrived.
    body: Vec<u8>,
    /// How many bytes of the current frame have been read, including the length prefix.
    read: usize,
    /// The total number of body bytes received.
    received: u64,
    heartbeats: Heartbeats,
    heartbeat_timer: BoxFuture<'static, ()>,
    clock: Arc<dyn Clock>,
}

impl<S: ByteStream> FrameReader<S> {
    fn new(socket: Shared<S>, bytes_max: usize, heartbeats: Heartbeats, clock: Arc<dyn Clock>) -> Self {
        let heartbeat_timer = clock.sleep(HEARTBEAT_INTERVAL);
        Self {
            socket,
            bytes_max,
            length: [0; LENGTH_BYTES],
            body: Vec::new(),
            read: 0,
            received: 0,
            heartbeats,
            heartbeat_timer,
            clock,
        }
    }

    /// Returns the next body that is not empty.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        self.poll_heartbeats(cx);

        let mut socket = self.socket.lock();
        loop {
            // Read into the length prefix first, then into the body.
            let rest = match self.read.checked_sub(LENGTH_BYTES) {
                None => &mut self.length[self.read..],
                Some(body_offset) => &mut self.body[body_offset..],
            };
            let Poll::Ready(read) = socket.poll_read(cx, rest)? else {
                return match self.heartbeats {
                    Heartbeats::Expect { silent } if silent > SILENT_PERIODS_MAX => {
                        Poll::Ready(Err(io::Error::other("the subscriber has sent no heartbeat")))
                    }
                    _ => Poll::Pending,
                };
            };

            if self.read >= LENGTH_BYTES {
                self.received += read as u64;
            }
            self.read += read;
            if let Heartbeats::Expect { silent } = &mut self.heartbeats {
                *silent = 0;
            }

            // Once the prefix is complete, allocate the body.
            if self.read == LENGTH_BYTES {
                let bytes = usize::try_from(u32::from_be_bytes(self.length)).unwrap_or(usize::MAX);
                if bytes > self.bytes_max {
                    return Poll::Ready(Err(io::Error::other(FrameError::TooLong { bytes, max: self.bytes_max })));
                }
                self.body = vec![0; bytes];
            }

            // Once the frame is complete, return it, unless it is a heartbeat.
            if self.read == LENGTH_BYTES + self.body.len() {
                self.read = 0;
                if !self.body.is_empty() {
                    return Poll::Ready(Ok(std::mem::take(&mut self.body).into()));
                }
            }
        }
    }

    /// Counts elapsed heartbeat intervals on a server, and sends due heartbeats on a subscriber.
    fn poll_heartbeats(&mut self, cx: &mut Context<'_>) {
        while self.heartbeat_timer.as_mut().poll(cx).is_ready() {
            self.heartbeat_timer = self.clock.sleep(HEARTBEAT_INTERVAL);
            match &mut self.heartbeats {
                Heartbeats::Expect { silent } => *silent += 1,
                Heartbeats::Send { is_due } => {
                    let mut socket = self.socket.lock();
                    if !socket.is_writing() {
                        socket.begin_frame(Bytes::new());
                    }
                    *is_due = true;
                }
            }
        }

        // Ignore a write error here. Reading will fail too, after it has returned the messages that have already
        // arrived.
        if let Heartbeats::Send { is_due: is_due @ true } = &mut self.heartbeats {
            *is_due = self.socket.lock().poll_finish_frame(cx).is_pending();
        }
    }
}

impl<S: ByteStream, M: Message + Default + 'static> RecvHalf<M> for FrameReader<S> {
    fn recv(&mut self) -> BoxFuture<'_, Result<M, LinkClosed>> {
        Box::pin(poll_fn(move |cx| {
            let body = ready!(self.poll_body(cx)).map_err(to_link_closed)?;
            Poll::Ready(decode_shared(body).map_err(|error| LinkClosed { reason: error.to_string() }))
        }))
    }

    fn count_received_bytes(&self) -> u64 {
        self.received
    }
}

fn to_link_closed(error: io::Error) -> LinkClosed {
    let is_closed = error.kind() == io::ErrorKind::UnexpectedEof;
    LinkClosed { reason: if is_closed { "the other side closed the connection".to_owned() } else { error.to_string() } }
}

#[cfg(test)]
mod tests;
