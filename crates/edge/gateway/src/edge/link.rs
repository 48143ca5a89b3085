//! A framed connection to the local edge ([`wire::frames`]), shared by all requests of a thread.
//!
//! One task owns the connection. It writes all queued requests with a single system call, so the cost per request falls
//! under load, and it matches replies to requests by tag. The edge authenticates the gateway by its user id, or by a
//! token sent at the start of the connection. If the edge rejects that token, the connection closes and the next one
//! rereads the token file.
//!
//! **Failure**: when the connection closes, every pending request gets its error. Requests are idempotent, so each is
//! retried on a new connection. If nothing is listening on the socket, the request fails immediately.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::{mpsc, oneshot},
    time::timeout,
};
use wire::{ErrorKind, PublicError, frames, v1};
use zeroize::{Zeroize, Zeroizing};

/// The timeout of a request to the edge. It is long enough for a socket-activated edge to restart and respond.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS_MAX: usize = 3;
/// Limits both the requests queued for the task and those in flight at the edge.
const WAITING_MAX: usize = 1024;
const READ_BYTES: usize = 16 << 10;

type Reply = Result<v1::StreamReply, PublicError>;

struct PendingRequest {
    request: v1::StreamRequest,
    reply_sender: oneshot::Sender<Reply>,
}

pub(super) struct Link(mpsc::Sender<PendingRequest>);

impl Link {
    /// Spawns the connection task, which exits when the link is dropped. Each connection begins with `greeting`.
    pub(super) fn start(socket: &Path, token_file: Option<PathBuf>, greeting: v1::StreamRequest) -> Self {
        let (sender, requests) = mpsc::channel(WAITING_MAX);
        tokio::spawn(keep_connected(socket.to_owned(), token_file, greeting, requests));
        Self(sender)
    }

    /// Sends a request to the edge. Returns `Err` for connection errors; a rejection by the edge is inside the reply.
    pub(super) async fn call(&self, request: v1::StreamRequest) -> Reply {
        let with_retries = async {
            for _ in 1..ATTEMPTS_MAX {
                match self.call_once(request.clone()).await {
                    Err(error) if error.kind == ErrorKind::Unavailable || rejects_token(&error) => {}
                    reply => return reply,
                }
            }
            self.call_once(request).await
        };

        timeout(RESPONSE_TIMEOUT, with_retries).await.unwrap_or_else(|_| Err(connection_error("timed out")))
    }

    async fn call_once(&self, request: v1::StreamRequest) -> Reply {
        let (reply_sender, reply) = oneshot::channel();
        self.0.send(PendingRequest { request, reply_sender }).await.map_err(connection_error)?;
        reply.await.map_err(connection_error)?
    }
}

async fn keep_connected(
    socket: PathBuf,
    token_file: Option<PathBuf>,
    greeting: v1::StreamRequest,
    mut requests: mpsc::Receiver<PendingRequest>,
) {
    while let Some(first) = requests.recv().await {
        let mut session = match token_file.as_deref().map(read_token).transpose() {
            Ok(token) => {
                Session::new(&Zeroizing::new(token.map(|token| format!("Bearer {}", token.trim())).unwrap_or_default()))
            }
            Err(error) => {
                let _ = first.reply_sender.send(Err(error));
                continue;
            }
        };

        // Nothing waits for the reply to the greeting.
        session.enqueue(PendingRequest { request: greeting.clone(), reply_sender: oneshot::channel().0 });
        session.enqueue(first);

        let Err(error) = session.run(&socket, &mut requests).await else { return };
        for reply_sender in session.waiting.into_values() {
            let _ = reply_sender.send(Err(error.clone()));
        }
    }
}

pub(super) fn read_token(file: &Path) -> Result<Zeroizing<String>, PublicError> {
    let read_error =
        |error| PublicError::new(ErrorKind::Unavailable, format!("cannot read token_file {}: {error}", file.display()));
    let text = Zeroizing::new(std::fs::read_to_string(file).map_err(read_error)?);

    if text.trim().starts_with(types::prefixes::OPERATOR_TOKEN) {
        return Err(PublicError::new(
            ErrorKind::Unauthenticated,
            "token_file holds an operator token, which is never sent to an edge",
        ));
    }
    Ok(text)
}

/// Whether the edge rejected the gateway's own token. The rejection of a caller's token arrives in the `Identity` reply
/// instead.
fn rejects_token(error: &PublicError) -> bool {
    matches!(error.kind, ErrorKind::Revoked | ErrorKind::Unauthenticated)
        || error.reason == wire::reason::SIGNING_KEY_UNKNOWN
}

/// The state of one connection.
struct Session {
    unsent: Vec<u8>,
    received: BytesMut,
    waiting: HashMap<u64, oneshot::Sender<Reply>>,
    last_tag: u64,
    has_token: bool,
}

impl Session {
    fn new(credential: &str) -> Self {
        let mut unsent = frames::PREFACE.to_vec();
        frames::append_bytes(credential.as_bytes(), &mut unsent);

        Self {
            unsent,
            received: BytesMut::new(),
            waiting: HashMap::new(),
            last_tag: frames::TAG_OF_CONNECTION,
            has_token: !credential.is_empty(),
        }
    }

    /// Runs until the connection fails or the link is dropped.
    async fn run(&mut self, socket: &Path, requests: &mut mpsc::Receiver<PendingRequest>) -> Result<(), PublicError> {
        let (mut reader, mut writer) = UnixStream::connect(socket).await.map_err(connection_error)?.into_split();

        loop {
            self.received.reserve(READ_BYTES);
            tokio::select! {
                biased;
                pending = requests.recv(), if self.waiting.len() < WAITING_MAX => {
                    let Some(pending) = pending else { return Ok(()) };
                    let is_first = self.unsent.is_empty();
                    self.enqueue(pending);
                    if is_first {
                        // tokio runs this task as soon as one request is queued. Yield, so that other tasks can queue
                        // their requests too, and one write sends them all.
                        tokio::task::yield_now().await;
                    }
                }
                written = writer.write(&self.unsent), if !self.unsent.is_empty() => {
                    // After a failed write, keep reading to get the edge's reason for closing.
                    let count = written.unwrap_or(self.unsent.len());
                    self.unsent[..count].zeroize();
                    self.unsent.drain(..count);
                }
                read = reader.read_buf(&mut self.received) => match read.map_err(connection_error)? {
                    0 => return Err(connection_error("it closed the connection")),
                    _ => self.deliver_replies()?,
                },
            }
        }
    }

    fn enqueue(&mut self, PendingRequest { request, reply_sender }: PendingRequest) {
        self.last_tag += 1;
        frames::append(&v1::StreamRequest { tag: self.last_tag, ..request }, &mut self.unsent);
        self.waiting.insert(self.last_tag, reply_sender);
    }

    fn deliver_replies(&mut self) -> Result<(), PublicError> {
        while let Some((frame, rest)) =
            frames::split(&self.received, frames::REPLY_BYTES_MAX).map_err(connection_error)?
        {
            let reply = frames::decode::<v1::StreamReply>(frame).map_err(connection_error)?;
            let used = self.received.len() - rest.len();
            self.received[..used].zeroize();
            self.received.advance(used);

            if self.has_token
                && let Some(error) = find_error(&reply).filter(rejects_token)
            {
                return Err(error);
            }

            let Some(reply_sender) = self.waiting.remove(&reply.tag) else {
                // A reply without a matching request carries the edge's reason for closing the connection.
                let error = reply.outcome.unwrap_or_default().into_result().err();
                return Err(error.unwrap_or_else(|| connection_error("unexpected response")));
            };
            // The receiver is gone if the caller has disconnected.
            let _ = reply_sender.send(Ok(reply));
        }
        Ok(())
    }
}

fn find_error(reply: &v1::StreamReply) -> Option<PublicError> {
    let outcome =
        reply.outcome.as_ref().filter(|outcome| matches!(outcome.outcome, Some(v1::outcome::Outcome::Error(_))))?;
    outcome.clone().into_result().err()
}

fn connection_error(reason: impl std::fmt::Display) -> PublicError {
    PublicError::new(ErrorKind::Unavailable, format!("cannot reach the edge: {reason}"))
}
