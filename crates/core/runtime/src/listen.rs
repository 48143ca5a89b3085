//! Accepts connections, over TLS and on UNIX sockets, as streams that tonic serves.
//!
//! An accept loop takes each connection. For TLS, a separate task does the handshake, so that a slow client delays
//! nobody. The result is a [`Connection`] that knows its [`Peer`]. tonic adds the peer to the extensions of each
//! request on the connection, so identity is established once per connection.
//!
//! Each connection occupies a slot, and counts as unauthenticated until [`KeepCallers`] sees it make a successful call.
//! When all slots are in use, a new connection evicts an unauthenticated one. If there is none, it evicts a connection
//! of a client that holds far more slots than the others.
//!
//! **Invariants**
//! 1. [`AcceptLimits`] and the file descriptor limit bound the open connections, the handshakes in progress, and the
//!    established connections that the server has not yet picked up.
//! 2. A TLS connection is handed out only after its handshake. Its certificate, if it has one, names exactly one
//!    identity.
//!
//! **Concurrency**: the loop ends when the token is cancelled or the stream is dropped. Open connections continue, and
//! a handshake that has begun gets [`STOP_GRACE`].
//!
//! **Failure**: if authenticated clients hold all slots, a new connection is closed immediately, so that its client
//! tries another node. If `accept` fails, for example because too many files are open, the oldest unauthenticated
//! connection is evicted and the loop retries after 100 ms. An overload must not stop a server.

mod bind;
mod callers;
mod connection;
mod passed;
mod relay;
mod slots;
mod unix;

use std::{io, net::SocketAddr, time::Duration};

use rustix::io::Errno;
use seams::Spawn;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{either::Either, sync::CancellationToken};

pub use callers::{KeepCallers, KeepCallersService};
pub use connection::{BrowserConnection, Connection, Peer, TlsConnection, TooManyWaits, UnixConnection, WaitPermit};
pub use passed::PassedSockets;
pub use relay::{Tunnels, accept_at_relay};
pub use unix::{UnixSocket, accept_unix, adopt_unix, bind_unix, bind_unix_for_group};

pub use self::bind::{BindError, bind_tcp, is_dual_stack};
pub use self::slots::{ListenerHealth, network};
use self::{
    connection::Transport,
    slots::{Slot, SlotOwner, Slots},
};
use crate::{
    TokioSpawn,
    config::ConnectionLimits,
    tls::{BrowserTls, ServerTls},
};

#[derive(Clone, Debug)]
pub struct AcceptLimits {
    /// Maximum number of open connections. At the limit, a new connection evicts the oldest that has made no successful
    /// call. If there is none, the new one is closed immediately.
    pub connections_max: usize,
    /// Maximum number of concurrent TLS handshakes. At the limit, a new handshake waits until the oldest one is a
    /// second old, and then evicts it.
    pub handshakes_max: usize,
    /// A connection whose handshake takes longer is dropped.
    pub handshake_timeout: Duration,
    /// Records rejected clients, for health reports.
    pub listener_health: ListenerHealth,
}

impl From<&ConnectionLimits> for AcceptLimits {
    fn from(limits: &ConnectionLimits) -> Self {
        Self {
            connections_max: limits.connections_max,
            handshakes_max: limits.handshakes_max,
            handshake_timeout: limits.handshake_timeout,
            listener_health: ListenerHealth::default(),
        }
    }
}

/// Capacity of the queue of established connections. tonic drains it immediately, so the exact value is unimportant.
const READY_MAX: usize = 64;

/// Delay after a failed `accept`, during which a connection may close and free its file descriptor.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// During shutdown, a newly accepted client has this long to send its request.
pub const STOP_GRACE: Duration = Duration::from_secs(1);

/// Completes [`STOP_GRACE`] after `stop` was cancelled.
#[expect(clippy::disallowed_methods, reason = "a listener exists only in the real world")]
pub async fn wait_for_stop_grace(stop: &CancellationToken) {
    stop.cancelled().await;
    tokio::time::sleep(STOP_GRACE).await;
}

/// Accepts TLS connections until the token of `tasks` is cancelled.
pub fn accept_tls(
    listener: TcpListener,
    tls: ServerTls,
    limits: AcceptLimits,
    tasks: &TokioSpawn,
) -> ReceiverStream<io::Result<TlsConnection>> {
    accept_tcp(listener, limits, tasks, move |stream, address, slot| handshake(stream, tls.clone(), address, slot))
}

/// Accepts connections from browsers and other HTTP clients that have no client certificate. If `tls` is `None`, the
/// connections are unencrypted, so the listener must be on a loopback address.
pub fn accept_browsers(
    listener: TcpListener,
    tls: Option<BrowserTls>,
    limits: AcceptLimits,
    tasks: &TokioSpawn,
) -> ReceiverStream<io::Result<BrowserConnection>> {
    accept_tcp(listener, limits, tasks, move |stream, address, slot| {
        handshake_browser(stream, tls.clone(), address, slot)
    })
}

fn name_listener(listener: &TcpListener) -> String {
    listener.local_addr().map(|address| address.to_string()).unwrap_or_default()
}

/// Spawns the accept loop, which runs `establish` for each connection in a separate task.
fn accept_tcp<C: Send + 'static, F: Future<Output = io::Result<C>> + Send + 'static>(
    listener: TcpListener,
    limits: AcceptLimits,
    tasks: &TokioSpawn,
    establish: impl Fn(TcpStream, SocketAddr, Slot) -> F + Send + 'static,
) -> ReceiverStream<io::Result<C>> {
    let (ready, receiver) = mpsc::channel(READY_MAX);
    let slots = Slots::new(name_listener(&listener), &limits);
    let cancel = tasks.token().child_token();
    let handshakes = tasks.clone();

    let accepting = async move {
        while let Some((stream, address, slot)) = next_tcp(&listener, &slots, &cancel).await {
            let evicted = slot.evicted().clone();
            let ready = ready.clone();
            let timeout = limits.handshake_timeout;
            let stop = cancel.clone();
            let establishing = establish(stream, address, slot);

            let task = async move {
                let finished = evicted.run_until_cancelled(tokio::time::timeout(timeout, establishing));
                let finished = tokio::select! {
                    finished = finished => finished,
                    () = ready.closed() => None,
                    () = wait_for_stop_grace(&stop) => None,
                };

                match finished {
                    // Ignore a failed send: it means that the server has stopped, so the connection is dropped.
                    Some(Ok(Ok(connection))) => tokio::select! {
                        _ = ready.send(Ok(connection)) => {}
                        () = wait_for_stop_grace(&stop) => {}
                    },
                    Some(Ok(Err(error))) => count_rejection("handshake", &address, &error),
                    Some(Err(_)) => count_rejection("handshake", &address, &io::Error::from(io::ErrorKind::TimedOut)),
                    None => {}
                }
            };
            handshakes.spawn("handshake", Box::pin(task));
        }
    };

    tasks.spawn("accept_tls", Box::pin(accepting));
    ReceiverStream::new(receiver)
}

async fn handshake(stream: TcpStream, tls: ServerTls, address: SocketAddr, slot: Slot) -> io::Result<TlsConnection> {
    stream.set_nodelay(true)?;
    stream.readable().await?;

    slot.begin_handshake().await;
    let stream = tls.acceptor().accept(stream).await?;
    identify_connection(stream, &tls, address, slot)
}

/// Determines the client's identity after a completed handshake.
fn identify_connection(
    stream: TlsStream<TcpStream>,
    tls: &ServerTls,
    address: SocketAddr,
    slot: Slot,
) -> io::Result<TlsConnection> {
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let client = tls.identify_client(certificates).map_err(io::Error::other)?;
    let (certificate, distrusted) = match client {
        Some(client) => (Some(client.certificate), client.distrusted),
        None => (None, None),
    };

    slot.finish_handshake();
    let is_nodes_only = stream.get_ref().1.alpn_protocol() == Some(crate::tls::ALPN_NODE);
    Ok(Connection::new(stream, Transport::Tcp { address, certificate, is_nodes_only }, slot, distrusted))
}

async fn handshake_browser(
    stream: TcpStream,
    tls: Option<BrowserTls>,
    address: SocketAddr,
    slot: Slot,
) -> io::Result<BrowserConnection> {
    stream.set_nodelay(true)?;
    stream.readable().await?;

    slot.begin_handshake().await;
    let stream = match tls {
        Some(tls) => Either::Left(tls.acceptor().accept(stream).await?),
        None => Either::Right(stream),
    };
    slot.finish_handshake();

    Ok(Connection::new(stream, Transport::Tcp { address, certificate: None, is_nodes_only: false }, slot, None))
}

/// Counts a rejected connection in a metric. Logs only at debug level, so that unauthenticated clients cannot flood the
/// log.
fn count_rejection(at: &'static str, address: &dyn std::fmt::Display, error: &io::Error) {
    metrics::counter!("cinnabar_connections_refused_total", "at" => at).increment(1);
    tracing::debug!(at, peer = %address, %error, "connection refused");
}

/// Returns the next TCP connection for which there is a slot, or `None` when the loop is cancelled.
async fn next_tcp(
    listener: &TcpListener,
    slots: &Slots,
    cancel: &CancellationToken,
) -> Option<(TcpStream, SocketAddr, Slot)> {
    loop {
        let (stream, address) = accept_with_retries(cancel, slots, || listener.accept()).await?;
        // A listener on `[::]` reports an IPv4 client as `::ffff:ADDRESS`.
        let address = match address.ip().to_canonical() {
            ip @ std::net::IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
            std::net::IpAddr::V6(_) => address,
        };

        // `admit` waits for about a second at most, so there is no need to cancel it at shutdown.
        match slots.admit(SlotOwner::from_address(address)).await {
            Some(slot) => return Some((stream, address, slot)),
            None => count_rejection("full", &address, &io::Error::other("all connections are in use")),
        }
    }
}

/// Calls `accept` until it succeeds. Returns `None` when the loop is cancelled.
#[expect(clippy::disallowed_methods, reason = "a listener exists only in the real world")]
async fn accept_with_retries<T, F: Future<Output = io::Result<T>>>(
    cancel: &CancellationToken,
    slots: &Slots,
    accept: impl Fn() -> F,
) -> Option<T> {
    loop {
        match cancel.run_until_cancelled(accept()).await? {
            Ok(accepted) => return Some(accepted),
            Err(error) => {
                if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) {
                    slots.record_descriptor_exhaustion();
                }
                slots.evict_oldest_unauthenticated();
                tracing::warn!(%error, "cannot accept a connection; retrying");
                cancel.run_until_cancelled(tokio::time::sleep(ACCEPT_RETRY)).await?;
            }
        }
    }
}

#[cfg(test)]
mod tests;
