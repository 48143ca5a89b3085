//! This module serves the pipelined stream in frames ([`wire::frames`]) to callers on the same machine. It saves the
//! cost of HTTP/2 for each lookup. The permission checks are the same as on any other stream.
//!
//! One loop answers all complete frames that have arrived, writes all replies at once, and then waits. It reads no
//! further requests while the caller does not take its replies, or while too many lookups wait for a position. So a
//! connection holds at most the bytes of one read, [`WRITE_AT`] bytes of replies and one reply more, and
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
    pipeline::{Decided, StreamLookups, is_lookup},
};

/// The buffer space for one read.
const READ_BYTES: usize = 16 << 10;
/// When this many bytes of replies are ready, they are written before more requests are answered.
const WRITE_AT: usize = 128 << 10;

/// The time limits of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameLimits {
    /// The time from the start of the connection until its first frame is complete.
    pub(crate) hello_timeout: Duration,
    /// The time that a caller may leave replies unread.
    pub(crate) write_timeout: Duration,
    /// A node that stops serves a connection up to this age, so that a caller who has just connected gets its response.
    pub(crate) age_min: Duration,
    /// The maximum age of a connection. After that, the caller has to connect again.
    pub(crate) age_max: Duration,
}

/// The reason why a connection ends.
pub(super) enum End {
    /// The other side has closed or broken the connection, or does not read. Nobody would receive a reason.
    Silent,
    /// The other side gets this error.
    WithError(LookupError),
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Silent
    }
}

impl From<FrameError> for End {
    fn from(error: FrameError) -> Self {
        Self::WithError(LookupError::BadFrame { reason: error })
    }
}

impl Service {
    /// Serves a connection until it ends. The preface was read before. `connection` has the identity that the transport
    /// has proved. `known` is called once the caller is identified.
    pub(crate) async fn serve_frames<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        mut io: S,
        connection: ProvenPeer,
        limits: FrameLimits,
        known: impl FnOnce(),
    ) {
        let mut out = Vec::new();
        let end = match self.clone().run_session(&mut io, (connection, known), limits, &mut out).await {
            Ok(()) | Err(End::Silent) => return,
            Err(End::WithError(error)) => error,
        };
        tracing::debug!(node = %self.node, error = %end, "closing a framed connection");
        let reply = v1::StreamReply {
            tag: frames::TAG_OF_CONNECTION,
            outcome: Some(self.encode_outcome(Err(end))),
            identity: None,
        };
        frames::append(&reply, &mut out);
        // If the other side no longer reads, it does not get the error.
        let _ = self.flush(&mut io, &mut out, limits.write_timeout).await;
    }

    async fn run_session<S>(
        self,
        io: &mut S,
        (connection, known): (ProvenPeer, impl FnOnce()),
        limits: FrameLimits,
        out: &mut Vec<u8>,
    ) -> Result<(), End>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let clock = self.lookup.serving().clock().clone();
        let mut old = clock.sleep(limits.age_max);
        let young = clock.sleep(limits.age_min);
        let stop = self.stop.clone();
        let mut stop = std::pin::pin!(stop.cancelled().then(|()| young));
        let mut received = BytesMut::new();
        let credential = tokio::select! {
            biased;
            () = &mut stop => return Err(End::WithError(LookupError::Stopping)),
            () = clock.sleep(limits.hello_timeout) => return Err(End::Silent),
            hello = read_hello(io, &mut received, connection) => hello?,
        };
        let _permit = self.take_stream_permit(&credential).map_err(End::WithError)?;
        known();
        let mut lookups = StreamLookups::new(self.clone(), credential);
        let mut found = v1::Found { edge: self.node.to_string(), ..Default::default() };
        let mut ended = false;
        let mut stopping = false;
        loop {
            let answered = answer_frames(&mut lookups, &mut received, &mut found, out);
            self.flush(io, out, limits.write_timeout).await?;
            if matches!(answered?, Answered::Some) {
                continue;
            }
            if ended && lookups.waiting.is_empty() {
                return Ok(());
            }
            if stopping && lookups.waiting.is_empty() {
                return Err(End::WithError(LookupError::Stopping));
            }
            let reading = !ended && !stopping && lookups.has_room();
            received.reserve(if reading { READ_BYTES } else { 0 });
            tokio::select! {
                biased;
                () = &mut stop, if !stopping => stopping = true,
                () = &mut old => return Err(End::WithError(LookupError::ConnectionOld)),
                Some(decided) = lookups.waiting.next() => write_reply(&self, decided, &mut found, out),
                read = io.read_buf(&mut received), if reading => ended = read? == 0,
            }
        }
    }

    /// Writes the replies, and wipes the buffer, because it holds values.
    pub(super) async fn flush<S: AsyncWrite + Unpin>(
        &self,
        io: &mut S,
        out: &mut Vec<u8>,
        timeout: Duration,
    ) -> Result<(), End> {
        if out.is_empty() {
            return Ok(());
        }
        let written = tokio::select! {
            biased;
            // TLS keeps what the socket did not take, until it is flushed.
            written = async { io.write_all(out).await?; io.flush().await } => written.map_err(End::from),
            // Each write gets a new timer, but the timer starts only if the write has to wait.
            () = async { self.lookup.serving().clock().sleep(timeout).await } => Err(End::Silent),
        };
        out.as_mut_slice().zeroize();
        out.clear();
        if out.capacity() > 2 * WRITE_AT {
            out.shrink_to(READ_BYTES);
        }
        written
    }
}

/// Reads the first frame, which says who calls.
async fn read_hello<S: AsyncRead + Unpin>(
    io: &mut S,
    received: &mut BytesMut,
    connection: ProvenPeer,
) -> Result<Credential, End> {
    loop {
        if let Some((hello, rest)) = frames::split(received, frames::REQUEST_BYTES_MAX)? {
            let credential = Credential::in_frames(connection, hello);
            let used = received.len() - rest.len();
            received[..used].zeroize();
            received.advance(used);
            return Ok(credential);
        }
        received.reserve(READ_BYTES);
        if io.read_buf(received).await? == 0 {
            return Err(End::Silent);
        }
    }
}

/// Says how much of the received data was answered.
enum Answered {
    /// Nothing more can be answered now.
    All,
    /// The buffer of replies is full and should be written first.
    Some,
}

/// Answers complete frames until there is none left, too many lookups wait, or the replies should be written.
fn answer_frames(
    lookups: &mut StreamLookups,
    received: &mut BytesMut,
    found: &mut v1::Found,
    out: &mut Vec<u8>,
) -> Result<Answered, FrameError> {
    while lookups.has_room() {
        if out.len() >= WRITE_AT {
            return Ok(Answered::Some);
        }
        let Some((frame, rest)) = frames::split(received, frames::REQUEST_BYTES_MAX)? else { break };
        let used = received.len() - rest.len();
        let plain = BorrowedRequest::read(frame).filter(|request| request.tag != frames::TAG_OF_CONNECTION);
        let decided = match plain.and_then(|request| lookups.repeat(request)) {
            Some(decided) => Some(decided),
            None => match frames::decode::<v1::StreamRequest>(frame)? {
                request if request.tag == frames::TAG_OF_CONNECTION => return Err(FrameError::Malformed),
                request if !is_lookup(&request) => {
                    frames::append(&lookups.answer_other(request), out);
                    None
                }
                request => lookups.begin(request, plain.map(|request| request.consumer)),
            },
        };
        if plain.is_none() {
            // The frame may hold a token.
            received[..used].zeroize();
        }
        received.advance(used);
        if let Some(decided) = decided {
            write_reply(&lookups.service, decided, found, out);
        }
    }
    Ok(Answered::All)
}

/// Writes a reply. `found` has the name of this node already. The value is opened where it is sent from.
fn write_reply(service: &Service, (tag, outcome): Decided, found: &mut v1::Found, out: &mut Vec<u8>) {
    let begin = out.len();
    let opened = outcome.and_then(|allowed| {
        allowed.describe(found);
        service.lookup.open_into(&allowed, frames::append_found(tag, found, allowed.value_bytes(), out))
    });
    if let Err(error) = opened {
        out.truncate(begin);
        frames::append(
            &v1::StreamReply { tag, outcome: Some(service.encode_outcome(Err(error))), identity: None },
            out,
        );
    }
}
