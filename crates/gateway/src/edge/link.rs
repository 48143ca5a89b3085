//! One connection to the edge, in frames ([`wire::frames`]), which all requests of a thread share.
//!
//! A task owns the connection. It writes the questions that have queued up with one system call, and hands each reply
//! to its asker by the tag. So the busier the gateway is, the less a question costs. The edge knows the gateway by its
//! user id, or by the token with which the connection begins. When the edge rejects that token, the connection ends,
//! and the next one reads the file again.
//!
//! **Failure**: when the connection ends, all who wait for a reply get its error. Repeating a question does no harm, so
//! each is asked again on a new connection. If nobody listens at the socket, the question fails at once.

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

/// An edge that restarts behind a socket that systemd holds answers within this time.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const TRIES: usize = 3;
/// At most this many questions wait for the task, and as many for the edge.
const WAITING_MAX: usize = 1024;
const READ_BYTES: usize = 16 << 10;

type Reply = Result<v1::StreamReply, PublicError>;
type Question = (v1::StreamRequest, oneshot::Sender<Reply>);

pub(super) struct Link(mpsc::Sender<Question>);

impl Link {
    /// Each connection begins with `greeting`. The task ends when the link is dropped.
    pub(super) fn start(socket: &Path, token_file: Option<PathBuf>, greeting: v1::StreamRequest) -> Self {
        let (sender, questions) = mpsc::channel(WAITING_MAX);
        tokio::spawn(keep_connected(socket.to_owned(), token_file, greeting, questions));
        Self(sender)
    }

    /// An error is one of the connection. The edge's rejection of this question is in the reply.
    pub(super) async fn ask(&self, request: v1::StreamRequest) -> Reply {
        let asking = async {
            for _ in 1..TRIES {
                match self.ask_once(request.clone()).await {
                    Err(error) if error.kind == ErrorKind::Unavailable || rejects_token(&error) => {}
                    reply => return reply,
                }
            }
            self.ask_once(request).await
        };
        timeout(RESPONSE_TIMEOUT, asking).await.unwrap_or_else(|_| Err(report_loss("timed out")))
    }

    async fn ask_once(&self, request: v1::StreamRequest) -> Reply {
        let (asker, reply) = oneshot::channel();
        self.0.send((request, asker)).await.map_err(report_loss)?;
        reply.await.map_err(report_loss)?
    }
}

async fn keep_connected(
    socket: PathBuf,
    token_file: Option<PathBuf>,
    greeting: v1::StreamRequest,
    mut questions: mpsc::Receiver<Question>,
) {
    while let Some(first) = questions.recv().await {
        let mut session = match token_file.as_deref().map(read_token).transpose() {
            Ok(token) => {
                Session::new(&Zeroizing::new(token.map(|token| format!("Bearer {}", token.trim())).unwrap_or_default()))
            }
            Err(error) => {
                let _ = first.1.send(Err(error));
                continue;
            }
        };
        session.enqueue((greeting.clone(), oneshot::channel().0));
        session.enqueue(first);
        let Err(error) = session.run(&socket, &mut questions).await else { return };
        for asker in session.waiting.into_values() {
            let _ = asker.send(Err(error.clone()));
        }
    }
}

pub(super) fn read_token(file: &Path) -> Result<Zeroizing<String>, PublicError> {
    let unread =
        |error| PublicError::new(ErrorKind::Unavailable, format!("cannot read token_file {}: {error}", file.display()));
    let text = Zeroizing::new(std::fs::read_to_string(file).map_err(unread)?);
    if text.trim().starts_with(types::prefixes::OPERATOR_TOKEN) {
        return Err(PublicError::new(
            ErrorKind::Unauthenticated,
            "token_file holds an operator token, which is never sent to an edge",
        ));
    }
    Ok(text)
}

/// The edge's rejection of a caller's token is part of an identity, so such an error is about the gateway's own.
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

    /// Runs until the connection fails, or until nobody can ask any more.
    async fn run(&mut self, socket: &Path, questions: &mut mpsc::Receiver<Question>) -> Result<(), PublicError> {
        let (mut reader, mut writer) = UnixStream::connect(socket).await.map_err(report_loss)?.into_split();
        loop {
            self.received.reserve(READ_BYTES);
            tokio::select! {
                biased;
                question = questions.recv(), if self.waiting.len() < WAITING_MAX => {
                    let (Some(question), is_first) = (question, self.unsent.is_empty()) else { return Ok(()) };
                    self.enqueue(question);
                    if is_first {
                        // tokio runs this task right after its asker. Let the other requests that are ready ask too,
                        // before the write.
                        tokio::task::yield_now().await;
                    }
                }
                written = writer.write(&self.unsent), if !self.unsent.is_empty() => {
                    // After a failed write, the read still brings the edge's reason for closing.
                    let count = written.unwrap_or(self.unsent.len());
                    self.unsent[..count].zeroize();
                    self.unsent.drain(..count);
                }
                read = reader.read_buf(&mut self.received) => match read.map_err(report_loss)? {
                    0 => return Err(report_loss("it closed the connection")),
                    _ => self.deliver_replies()?,
                },
            }
        }
    }

    fn enqueue(&mut self, (request, asker): Question) {
        self.last_tag += 1;
        frames::append(&v1::StreamRequest { tag: self.last_tag, ..request }, &mut self.unsent);
        self.waiting.insert(self.last_tag, asker);
    }

    fn deliver_replies(&mut self) -> Result<(), PublicError> {
        while let Some((frame, rest)) = frames::split(&self.received, frames::REPLY_BYTES_MAX).map_err(report_loss)? {
            let reply = frames::decode::<v1::StreamReply>(frame).map_err(report_loss)?;
            let used = self.received.len() - rest.len();
            self.received[..used].zeroize();
            self.received.advance(used);
            if self.has_token
                && let Some(error) = find_error(&reply).filter(rejects_token)
            {
                return Err(error);
            }
            let Some(asker) = self.waiting.remove(&reply.tag) else {
                // The edge says why it ends the connection.
                return Err(reply
                    .outcome
                    .unwrap_or_default()
                    .into_result()
                    .err()
                    .unwrap_or_else(|| report_loss("unexpected response")));
            };
            // The asker is gone if its caller has left.
            let _ = asker.send(Ok(reply));
        }
        Ok(())
    }
}

fn find_error(reply: &v1::StreamReply) -> Option<PublicError> {
    let outcome =
        reply.outcome.as_ref().filter(|outcome| matches!(outcome.outcome, Some(v1::outcome::Outcome::Error(_))))?;
    outcome.clone().into_result().err()
}

fn report_loss(reason: impl std::fmt::Display) -> PublicError {
    PublicError::new(ErrorKind::Unavailable, format!("cannot reach the edge: {reason}"))
}
