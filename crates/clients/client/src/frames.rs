//! This client sends lookups over the UNIX socket in frames ([`wire::frames`]) instead of gRPC. That is several times
//! cheaper, which helps a service that looks up a secret at each request.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};
use wire::{
    ErrorKind, PublicError,
    frames::{self, FrameError},
    v1,
};

use crate::{ClientError, Token, connect::connect_unix, error::deadline_exceeded};

const CALL: &str = "lookup.frames";
/// The buffer space for one read.
const READ_BYTES: usize = 32 << 10;
/// The client sends this many bytes of requests before it reads the replies. They must fit into a socket buffer, or
/// each side could block waiting for the other to read.
const BATCH_BYTES: usize = 8 << 10;
/// How many times the client reconnects to resend one batch of requests.
const RECONNECTS_MAX: u32 = 3;

/// A lookup connection for one caller at a time. Open one per concurrent lookup. If the edge closes the connection, for
/// example on restart, it reconnects and retries the requests. After [`Frames::get_each`] fails, open a new connection.
pub struct Frames {
    stream: UnixStream,
    socket: PathBuf,
    token: Option<Token>,
    server: String,
    timeout: Duration,
    out: Vec<u8>,
    received: BytesMut,
    tag: u64,
}

impl Frames {
    /// Connects to an edge's socket. Without a token, the edge identifies the caller by this process's uid.
    /// `timeout_each` applies to connecting and to each call.
    ///
    /// # Errors
    /// Returns [`ClientError`] if nothing is listening on the socket. A caller without permission gets its error at the
    /// first lookup.
    pub async fn open(socket: &Path, token: Option<&Token>, timeout_each: Duration) -> Result<Self, ClientError> {
        let server = socket.display().to_string();
        let connected = timeout(timeout_each, connect(socket, token))
            .await
            .unwrap_or_else(|_| Err(deadline_exceeded(timeout_each)));
        let stream = connected.map_err(|error| ClientError::new(CALL, &server, error))?;

        Ok(Self {
            stream,
            socket: socket.to_owned(),
            token: token.cloned(),
            server,
            timeout: timeout_each,
            out: Vec::new(),
            received: BytesMut::new(),
            tag: frames::TAG_OF_CONNECTION,
        })
    }

    /// Reads one value.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the edge rejected the lookup, or the connection broke.
    pub async fn get(&mut self, request: v1::GetRequest) -> Result<v1::Found, ClientError> {
        let mut outcomes = self.get_each(vec![request]).await?;
        let outcome =
            outcomes.pop().unwrap_or_else(|| Err(PublicError::new(ErrorKind::Internal, "the edge sent no reply")));
        outcome.map_err(|error| ClientError::new(CALL, &self.server, error))
    }

    /// Reads several values. Requests are sent in batches of about 8 KiB. Outcomes are returned in request order.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the connection was lost and reconnecting failed. Lookups are read-only and safe to
    /// retry.
    pub async fn get_each(
        &mut self,
        requests: Vec<v1::GetRequest>,
    ) -> Result<Vec<Result<v1::Found, PublicError>>, ClientError> {
        let limit = self.timeout;
        let outcomes = timeout(limit, self.exchange(requests)).await.unwrap_or_else(|_| Err(deadline_exceeded(limit)));
        outcomes.map_err(|error| ClientError::new(CALL, &self.server, error))
    }

    async fn exchange(
        &mut self,
        requests: Vec<v1::GetRequest>,
    ) -> Result<Vec<Result<v1::Found, PublicError>>, PublicError> {
        let mut outcomes = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter();
        loop {
            // Encode the next batch.
            let first_tag = self.tag + 1;
            while self.out.len() < BATCH_BYTES
                && let Some(get) = requests.next()
            {
                self.tag += 1;
                frames::append(
                    &v1::StreamRequest { tag: self.tag, get: Some(get), ..Default::default() },
                    &mut self.out,
                );
            }
            if self.out.is_empty() {
                return Ok(outcomes);
            }

            // Send it, and resend it on a new connection if this one was lost.
            let mut reconnects = 0;
            while let Err(error) = self.send_and_read(first_tag, &mut outcomes).await {
                if error.kind != ErrorKind::Unavailable || reconnects == RECONNECTS_MAX {
                    return Err(error);
                }
                reconnects += 1;
                self.stream = connect(&self.socket, self.token.as_ref()).await?;
                self.received.clear();
            }
            self.out.clear();
        }
    }

    /// Sends the requests buffered in `self.out`, which are numbered from `first_tag`, and appends their results to
    /// `outcomes`. On error, appends nothing.
    async fn send_and_read(
        &mut self,
        first_tag: u64,
        outcomes: &mut Vec<Result<v1::Found, PublicError>>,
    ) -> Result<(), PublicError> {
        self.stream.write_all(&self.out).await.map_err(connection_lost)?;

        // Replies arrive in any order, so each request has a slot.
        let count = usize::try_from(self.tag - first_tag + 1).unwrap_or(usize::MAX);
        let mut slots: Vec<Option<Result<v1::Found, PublicError>>> = Vec::new();
        slots.resize_with(count, || None);
        let mut missing = count;
        while missing > 0 {
            let Some(reply) = self.take_reply()? else {
                self.received.reserve(READ_BYTES);
                let read = self.stream.read_buf(&mut self.received).await.map_err(connection_lost)?;
                if read == 0 {
                    return Err(connection_lost(io::ErrorKind::UnexpectedEof.into()));
                }
                continue;
            };

            let outcome = reply.outcome.unwrap_or_default().into_result();
            let slot = reply.tag.checked_sub(first_tag).and_then(|at| slots.get_mut(usize::try_from(at).ok()?));
            match slot {
                Some(slot @ None) => *slot = Some(outcome),
                // This is an error of the whole connection, or a reply to a request that was never sent.
                _ => {
                    let unexpected = || PublicError::new(ErrorKind::Internal, "the edge sent an unexpected reply");
                    let error = if reply.tag == frames::TAG_OF_CONNECTION { outcome.err() } else { None };
                    return Err(error.unwrap_or_else(unexpected));
                }
            }
            missing -= 1;
        }

        outcomes.extend(slots.into_iter().flatten());
        Ok(())
    }

    /// Returns the next complete reply, or none if more bytes are needed.
    fn take_reply(&mut self) -> Result<Option<v1::StreamReply>, PublicError> {
        let broken = |error: FrameError| PublicError::new(ErrorKind::Internal, error.to_string());
        let Some((frame, rest)) = frames::split(&self.received, frames::REPLY_BYTES_MAX).map_err(broken)? else {
            return Ok(None);
        };

        let reply = frames::decode(frame).map_err(broken)?;
        let used = self.received.len() - rest.len();
        self.received.advance(used);
        Ok(Some(reply))
    }
}

/// Connects, and sends the preface and the credential.
async fn connect(socket: &Path, token: Option<&Token>) -> Result<UnixStream, PublicError> {
    // This buffer holds the token. It is wiped only if the program uses a wiping allocator.
    let mut hello = frames::PREFACE.to_vec();
    match token {
        Some(token) => frames::append_bytes(token.bearer().as_bytes(), &mut hello),
        None => frames::append_bytes(b"", &mut hello),
    }

    let unconnected = |error| PublicError::new(ErrorKind::Unavailable, format!("cannot connect to the edge: {error}"));
    let mut stream = connect_unix(socket).await.map_err(unconnected)?;
    stream.write_all(&hello).await.map_err(unconnected)?;
    Ok(stream)
}

fn connection_lost(error: io::Error) -> PublicError {
    PublicError::new(ErrorKind::Unavailable, format!("lost the connection to the edge: {error}"))
}
