//! Serves the pipelined stream to local callers in frames ([`wire::frames`]), which avoids the per-lookup cost of
//! HTTP/2. The permission checks are the same as on any other stream.
//!
//! One loop handles all complete frames, sends their replies in a single write, and then waits. It stops reading
//! requests while the client does not read its replies, or while too many lookups wait for a position. A connection
//! therefore holds at most the bytes of one read, [`FLUSH_THRESHOLD`] bytes of replies plus one reply, and
//! `stream_waiting_max` waiting lookups.

use std::{io, time::Duration};

use bytes::{Buf, BytesMut};
use futures::{FutureExt, StreamExt};
use lookup::{LookupError, ProvenPeer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use wire::{
    frames::{self, BorrowedRequest, FrameError},
    v1,
};
use zeroize::Zeroize;

use super::{
    Service,
    credential::Credential,
    pipeline::{Finished, StreamLookups, TaggedOutcome, is_lookup},
};

/// The buffer space for one read.
const READ_BYTES: usize = 16 << 10;
/// Once this many bytes of replies are buffered, they are written before more requests are handled.
const FLUSH_THRESHOLD: usize = 128 << 10;

/// The time limits of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameLimits {
    /// How long a new connection may take to send its first complete frame.
    pub(crate) hello_timeout: Duration,
    /// The time that a caller may leave replies unread.
    pub(crate) write_timeout: Duration,
    /// At shutdown, a connection is still served until it is this old, so that a caller who has just connected gets its
    /// response.
    pub(crate) age_min: Duration,
    /// The maximum age of a connection. After that, the caller has to connect again.
    pub(crate) age_max: Duration,
}

pub(super) enum CloseReason {
    /// The peer has disconnected or stopped reading, so it could not receive an error.
    Silent,
    /// The error is sent to the peer before closing.
    WithError(LookupError),
}

impl From<io::Error> for CloseReason {
    fn from(_: io::Error) -> Self {
        Self::Silent
    }
}

impl From<FrameError> for CloseReason {
    fn from(error: FrameError) -> Self {
        Self::WithError(LookupError::BadFrame { reason: error })
    }
}

impl Service {
    /// Serves a connection whose preface has been read, until it closes. `connection` has the identity that the
    /// transport has proved. `on_identified` runs once the caller is identified.
    pub(crate) async fn serve_frames<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        mut io: S,
        connection: ProvenPeer,
        limits: FrameLimits,
        on_identified: impl FnOnce(),
    ) {
        let mut out = Vec::new();
        let end = match self.clone().run_session(&mut io, connection, on_identified, limits, &mut out).await {
            Ok(()) | Err(CloseReason::Silent) => return,
            Err(CloseReason::WithError(error)) => error,
        };

        tracing::debug!(node = %self.node, error = %end, "closing a framed connection");
        let reply = v1::StreamReply {
            tag: frames::TAG_OF_CONNECTION,
            outcome: Some(self.encode_outcome(Err(end))),
            identity: None,
        };
        frames::append(&reply, &mut out);
        // Sending the error is best effort, because the client may have stopped reading.
        let _ = self.flush(&mut io, &mut out, limits.write_timeout).await;
    }

    async fn run_session<S>(
        self,
        io: &mut S,
        connection: ProvenPeer,
        on_identified: impl FnOnce(),
        limits: FrameLimits,
        out: &mut Vec<u8>,
    ) -> Result<(), CloseReason>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let clock = self.lookup.serving().clock().clone();
        let mut age_max_reached = clock.sleep(limits.age_max);
        let age_min_reached = clock.sleep(limits.age_min);
        let stop = self.stop.clone();
        let mut stop = std::pin::pin!(stop.cancelled().then(|()| age_min_reached));

        // Authenticate the connection by its first frame.
        let mut received = BytesMut::new();
        let credential = tokio::select! {
            biased;
            () = &mut stop => return Err(CloseReason::WithError(LookupError::Stopping)),
            () = clock.sleep(limits.hello_timeout) => return Err(CloseReason::Silent),
            hello = read_hello(io, &mut received, connection) => hello?,
        };
        let _permit = self.acquire_stream_permit(&credential).map_err(CloseReason::WithError)?;
        on_identified();

        let mut lookups = StreamLookups::new(self.clone(), credential);
        let mut found = v1::Found { edge: self.node.to_string(), ..Default::default() };
        let mut is_eof = false;
        let mut stopping = false;
        loop {
            // Flush before propagating an error, so that the requests before an invalid frame get their replies.
            let progress = handle_frames(&mut lookups, &mut received, &mut found, out);
            self.flush(io, out, limits.write_timeout).await?;
            if matches!(progress?, FrameProgress::BufferFull) {
                continue;
            }

            if is_eof && lookups.waiting.is_empty() {
                return Ok(());
            }
            if stopping && lookups.waiting.is_empty() {
                return Err(CloseReason::WithError(LookupError::Stopping));
            }

            let reading = !is_eof && !stopping && lookups.has_room();
            received.reserve(if reading { READ_BYTES } else { 0 });
            tokio::select! {
                biased;
                () = &mut stop, if !stopping => stopping = true,
                () = &mut age_max_reached => return Err(CloseReason::WithError(LookupError::ConnectionOld)),
                Some(finished) = lookups.waiting.next() => match finished {
                    Finished::Lookup(decided) => write_reply(&self, decided, &mut found, out),
                    Finished::Report(reply) => frames::append(&*reply, out),
                },
                read = io.read_buf(&mut received), if reading => is_eof = read? == 0,
            }
        }
    }

    /// Writes the replies, and wipes the buffer, because it holds values.
    pub(super) async fn flush<S: AsyncWrite + Unpin>(
        &self,
        io: &mut S,
        out: &mut Vec<u8>,
        timeout: Duration,
    ) -> Result<(), CloseReason> {
        if out.is_empty() {
            return Ok(());
        }

        let written = tokio::select! {
            biased;
            // TLS buffers the bytes that the socket did not accept, so flush as well.
            written = async { io.write_all(out).await?; io.flush().await } => written.map_err(CloseReason::from),
            // Each write gets a new timer, but the timer starts only if the write has to wait.
            () = async { self.lookup.serving().clock().sleep(timeout).await } => Err(CloseReason::Silent),
        };

        out.as_mut_slice().zeroize();
        out.clear();
        if out.capacity() > 2 * FLUSH_THRESHOLD {
            out.shrink_to(READ_BYTES);
        }
        written
    }
}

/// Reads the first frame, which holds the caller's credential.
async fn read_hello<S: AsyncRead + Unpin>(
    io: &mut S,
    received: &mut BytesMut,
    connection: ProvenPeer,
) -> Result<Credential, CloseReason> {
    loop {
        if let Some((hello, rest)) = frames::split(received, frames::REQUEST_BYTES_MAX)? {
            let credential = Credential::from_authorization(connection, hello);
            let used = received.len() - rest.len();
            received[..used].zeroize();
            received.advance(used);
            return Ok(credential);
        }

        received.reserve(READ_BYTES);
        if io.read_buf(received).await? == 0 {
            return Err(CloseReason::Silent);
        }
    }
}

/// Why [`handle_frames`] returned.
enum FrameProgress {
    /// No more frames can be handled now.
    Idle,
    /// The buffered replies must be written first.
    BufferFull,
}

/// Handles complete frames until none is left, too many lookups are waiting, or the reply buffer is full.
fn handle_frames(
    lookups: &mut StreamLookups,
    received: &mut BytesMut,
    found: &mut v1::Found,
    out: &mut Vec<u8>,
) -> Result<FrameProgress, FrameError> {
    while lookups.has_room() {
        if out.len() >= FLUSH_THRESHOLD {
            return Ok(FrameProgress::BufferFull);
        }
        let Some((frame, rest)) = frames::split(received, frames::REQUEST_BYTES_MAX)? else { break };
        let used = received.len() - rest.len();

        // Try the cache first. Decode the frame only on a miss.
        let plain = BorrowedRequest::read(frame).filter(|request| request.tag != frames::TAG_OF_CONNECTION);
        let decided = match plain.and_then(|request| lookups.authorize_cached(request)) {
            Some(decided) => Some(decided),
            None => match frames::decode::<v1::StreamRequest>(frame)? {
                request if request.tag == frames::TAG_OF_CONNECTION => return Err(FrameError::Malformed),
                request if !is_lookup(&request) => {
                    if let Some(reply) = lookups.handle_non_lookup(request) {
                        frames::append(&reply, out);
                    }
                    None
                }
                request => lookups.begin(request, plain.map(|request| request.consumer)),
            },
        };

        if plain.is_none() {
            // Wipe the frame, because it may hold a token.
            received[..used].zeroize();
        }
        received.advance(used);

        if let Some(decided) = decided {
            write_reply(&lookups.service, decided, found, out);
        }
    }
    Ok(FrameProgress::Idle)
}

/// Appends a reply, decrypting the value directly into `out`. `found` already has this node's name.
fn write_reply(service: &Service, decided: TaggedOutcome, found: &mut v1::Found, out: &mut Vec<u8>) {
    let TaggedOutcome { tag, outcome } = decided;
    let begin = out.len();
    let opened = outcome.and_then(|authorized| {
        authorized.describe(found);
        service.lookup.decrypt_into(&authorized, frames::append_found(tag, found, authorized.value_bytes(), out))
    });

    if let Err(error) = opened {
        out.truncate(begin);
        frames::append(
            &v1::StreamReply { tag, outcome: Some(service.encode_outcome(Err(error))), identity: None },
            out,
        );
    }
}
