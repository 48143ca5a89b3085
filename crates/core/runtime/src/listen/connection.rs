//! A connection that knows its peer.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock, Weak},
    task::{Context, Poll},
    time::Duration,
};

use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::{
    either::Either,
    sync::{CancellationToken, WaitForCancellationFutureOwned},
};
use tonic::transport::server::Connected;

use super::slots::{Slot, SlotHandle};
use crate::tls::{ALPN_APPENDS, ALPN_FEED, ALPN_H2, PeerCertificate, PeerIdentity};

pub type TlsConnection = Connection<tokio_rustls::server::TlsStream<TcpStream>>;

/// The connection of a browser, with TLS or without.
pub type BrowserConnection = Connection<Either<tokio_rustls::server::TlsStream<TcpStream>, TcpStream>>;

pub type UnixConnection = Connection<UnixStream>;

/// The peer of a connection, as the transport has established it. A tonic service gets it with
/// `request.extensions().get::<Peer>()`. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Peer(Arc<PeerInner>);

#[derive(Debug)]
struct PeerInner {
    transport: Transport,
    slot: SlotHandle,
    waits: OnceLock<Waits>,
}

#[derive(Debug)]
struct Waits {
    permits: Arc<Semaphore>,
    max: usize,
}

/// Counts a call that waits, such as a watch, against its connection until it is dropped.
#[derive(Default)]
pub struct WaitPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug, thiserror::Error)]
#[error("too many calls that wait: the limit is {max} per connection")]
pub struct TooManyWaits {
    pub max: usize,
}

impl WaitPermit {
    /// A client queues calls silently once its connection has no stream left, so waiting calls must not take them all.
    pub fn acquire(peer: Option<&Peer>) -> Result<Self, TooManyWaits> {
        let Some(Waits { permits, max }) = peer.and_then(|peer| peer.0.waits.get()) else { return Ok(Self::default()) };
        let permit = permits.clone().try_acquire_owned().map_err(|_| TooManyWaits { max: *max })?;
        Ok(Self { _permit: Some(permit) })
    }
}

#[derive(Debug)]
pub(super) enum Transport {
    Tcp { address: SocketAddr, certificate: Option<PeerCertificate>, is_nodes_only: bool },
    Unix { uid: u32, pid: Option<i32> },
}

impl Peer {
    /// Limits the connection's [`WaitPermit`]s. An HTTP/2 server calls this once.
    pub fn limit_waits(&self, max: u32) {
        let max = max as usize;
        self.0.waits.get_or_init(|| Waits { permits: Arc::new(Semaphore::new(max)), max });
    }

    /// Whether a call on this connection has succeeded, which protects it from being evicted as unauthenticated.
    pub fn keeps_slot(&self) -> bool {
        self.0.slot.is_kept()
    }

    /// Returns a reference that lives until the connection is closed, and its calls have ended.
    pub fn observe(&self) -> Weak<dyn Send + Sync> {
        Arc::<PeerInner>::downgrade(&self.0)
    }

    /// The time since the connection was accepted.
    pub fn age(&self) -> Duration {
        self.0.slot.age()
    }

    /// Records a successful call. From now on, the connection can be evicted only if its address or its caller exceeds
    /// its share of the slots.
    pub fn keep_slot(&self) {
        self.keep_slot_of(None);
    }

    /// Marks the connection as authenticated, and counts it toward its caller's share of the connection slots. The
    /// caller is identified by `token`, or by the client certificate if `token` is `None`.
    pub fn keep_slot_of(&self, token: Option<&[u8]>) {
        self.0.slot.keep_slot(|| {
            let credential =
                token.or_else(|| self.certificate().map(|certificate| certificate.public_key.as_slice()))?;
            let hash = hash_credential(credential);
            // The hasher has left the end of the token in its stack frames.
            zeroize::zeroize_stack::<16_384>();
            Some(hash)
        });
    }

    /// The peer's certificate. There is none on a UNIX socket, or if the client uses a token.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        match &self.0.transport {
            Transport::Tcp { certificate, .. } => certificate.as_ref(),
            Transport::Unix { .. } => None,
        }
    }

    /// Whether the handshake restricted the connection to node RPCs. This does not prove that the peer is a node.
    pub fn is_nodes_only(&self) -> bool {
        matches!(self.0.transport, Transport::Tcp { is_nodes_only: true, .. })
    }

    /// The peer's address. There is none on a UNIX socket.
    pub fn address(&self) -> Option<SocketAddr> {
        match &self.0.transport {
            Transport::Tcp { address, .. } => Some(*address),
            Transport::Unix { .. } => None,
        }
    }

    /// The identity in the peer's certificate.
    pub fn identity(&self) -> Option<&PeerIdentity> {
        self.certificate().map(|certificate| &certificate.identity)
    }

    /// The user at the other end of a UNIX socket, as the kernel reports it.
    pub fn uid(&self) -> Option<u32> {
        match &self.0.transport {
            Transport::Tcp { .. } => None,
            Transport::Unix { uid, .. } => Some(*uid),
        }
    }

    /// The process id of a UNIX socket's peer. `None` for a process outside this PID namespace, which the kernel
    /// reports as 0.
    pub fn pid(&self) -> Option<i32> {
        match &self.0.transport {
            Transport::Tcp { .. } => None,
            Transport::Unix { pid, .. } => pid.filter(|pid| *pid > 0),
        }
    }
}

/// The form for logs and audit entries: `10.0.0.7:41234`, or `unix uid=1000 pid=4711`.
impl std::fmt::Display for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0.transport {
            Transport::Tcp { address, .. } => write!(f, "{address}"),
            Transport::Unix { uid, pid: Some(pid) } => write!(f, "unix uid={uid} pid={pid}"),
            Transport::Unix { uid, pid: None } => write!(f, "unix uid={uid}"),
        }
    }
}

/// An accepted connection and its peer. It counts against the listener's connection limit until it is dropped.
pub struct Connection<S> {
    stream: S,
    peer: Peer,
    _slot: Slot,
    /// Completes when this connection is evicted to make room for another.
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    abort: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Completes when the CA that signed the peer's certificate is no longer trusted.
    distrusted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    is_aborted: bool,
    joins_small_writes: bool,
}

impl<S> std::fmt::Debug for Connection<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({})", self.peer)
    }
}

impl<S> Connection<S> {
    pub(super) fn new(stream: S, transport: Transport, slot: Slot, distrusted: Option<CancellationToken>) -> Self {
        let evicted = Box::pin(slot.evicted().clone().cancelled_owned());
        let distrusted = distrusted.map(|token| Box::pin(token.cancelled_owned()));
        Self {
            stream,
            peer: Peer(Arc::new(PeerInner { transport, slot: slot.handle(), waits: OnceLock::new() })),
            _slot: slot,
            evicted,
            abort: None,
            distrusted,
            is_aborted: false,
            joins_small_writes: false,
        }
    }

    /// Aborts the connection when `token` is cancelled, even if the client keeps a stream open.
    #[must_use]
    pub fn abort_on(self, token: CancellationToken) -> Self {
        self.abort_after(token.cancelled_owned())
    }

    /// Aborts the connection when `signal` completes.
    #[must_use]
    pub fn abort_after(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { abort: Some(Box::pin(signal)), ..self }
    }

    /// Makes an HTTP/2 server send responses of up to 1 KiB together. With vectored writes, each one above 256 bytes takes
    /// a TLS record and a system call of its own.
    #[must_use]
    pub fn join_small_writes(self) -> Self {
        Self { joins_small_writes: true, ..self }
    }

    pub fn peer(&self) -> &Peer {
        &self.peer
    }
}

impl BrowserConnection {
    /// Re-registers a plaintext socket with this thread's runtime, to avoid wake-ups from the runtime that accepted it.
    pub fn move_to_current_runtime(self) -> io::Result<Self> {
        let Either::Right(stream) = self.stream else { return Ok(self) };
        Ok(Self { stream: Either::Right(TcpStream::from_std(stream.into_std()?)?), ..self })
    }
}

impl TlsConnection {
    /// Whether ALPN negotiated HTTP/2.
    pub fn is_http2(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(ALPN_H2)
    }

    /// Whether ALPN negotiated the framed feed protocol.
    pub fn is_feed(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(ALPN_FEED)
    }

    /// Whether ALPN negotiated Raft's appends in frames.
    pub fn is_appends(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(ALPN_APPENDS)
    }
}

impl UnixConnection {
    /// Re-registers the socket with this thread's runtime, to avoid wake-ups from the runtime that accepted it.
    pub fn move_to_current_runtime(self) -> io::Result<Self> {
        Ok(Self { stream: UnixStream::from_std(self.stream.into_std()?)?, ..self })
    }

    /// Returns the name of the peer's socket in Linux's abstract namespace, without the leading zero byte. The name
    /// does not authenticate the peer, because any process can bind any unused name.
    pub fn abstract_name(&self) -> Option<Vec<u8>> {
        self.stream.peer_addr().ok()?.as_abstract_name().map(<[u8]>::to_vec)
    }
}

/// Has its own stack frames, so that the caller can wipe them.
#[inline(never)]
fn hash_credential(credential: &[u8]) -> [u8; 32] {
    Sha256::digest(credential).into()
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl<S: Unpin> Connection<S> {
    /// Fails once the connection is aborted. An abort wakes only the task that polled last, so the same task must both
    /// read and write.
    fn check_aborted(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        // A future must not be polled again after it has completed.
        self.is_aborted = self.is_aborted
            || self.abort.as_mut().is_some_and(|abort| abort.as_mut().poll(cx).is_ready())
            || self.distrusted.as_mut().is_some_and(|distrusted| distrusted.as_mut().poll(cx).is_ready())
            || self.evicted.as_mut().poll(cx).is_ready();

        if self.is_aborted {
            self.abort = None;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    /// Polls a write, and fails it if it blocks on an aborted connection. A server does not read while a write is
    /// blocked, so it would otherwise miss the abort. A write that does not block still succeeds, which lets TLS send
    /// `close_notify`.
    fn write_unless_aborted<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.stream), cx);
        if written.is_pending() {
            self.check_aborted(cx)?;
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_aborted(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_unless_aborted(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_unless_aborted(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_unless_aborted(cx, AsyncWrite::poll_shutdown)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_unless_aborted(cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored() && !self.joins_small_writes
    }
}
