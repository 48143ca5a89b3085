//! A relay's single listener, which routes each connection by its TLS ClientHello.
//!
//! If the client offers the feed protocol, the relay terminates TLS itself. Any other connection becomes a *tunnel*:
//! the relay forwards its bytes to an upstream, which is a control node or the next relay. TLS then terminates at the
//! control node, so the relay can neither read nor modify the traffic.
//!
//! **Invariants**
//! 1. A tunnel leads only to a configured upstream. The client cannot choose the destination.
//! 2. A connection crosses each relay at most once, however the relays are configured. A ClientHello contains random
//!    bytes, and a relay rejects one that it has already forwarded.
//! 3. The number of tunnels is bounded. At the limit, a new tunnel evicts the oldest, by the rules for unauthenticated
//!    connections in `slots.rs`.
//! 4. With `nodes_only`, the ClientHello must offer only the node RPC protocol. A server that does not
//!    enforce the restriction does not know that protocol, and rejects the handshake.
//!
//! **Failure**: a client sends nothing after its ClientHello until the server responds. If an upstream times out or
//! closes, the relay can therefore replay the same bytes to the next one.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustls::server::{Accepted, Acceptor};
use seams::Spawn;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    time::timeout,
};
use tokio_stream::{Stream, StreamExt};
use types::Hash;

use super::{
    AcceptLimits, ListenerHealth, TlsConnection, accept_tcp, identify_connection, name_listener,
    slots::{Slot, SlotOwner, Slots},
};
use crate::{
    TokioSpawn,
    config::HostPort,
    files::sha256,
    tls::{ALPN_FEED, ALPN_NODE, ServerTls},
};

/// The size limit of a ClientHello. A real one is under 2 KiB, even with a hybrid key share.
const HELLO_BYTES_MAX: usize = 16 << 10;
/// Each direction of a tunnel has a buffer of this size.
const BUFFER_BYTES: usize = 8 << 10;
/// How long to wait for an upstream before trying the next. It is short, because a client waits only 5 s in total.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between idle checks. A tunnel is closed if no bytes have moved since the last check. Our own clients
/// send a keepalive every second.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How many recent ClientHellos the relay remembers. Receiving the same ClientHello twice reveals a routing loop. This
/// many is enough, because a ClientHello travels around a loop quickly.
const HELLOS_REMEMBERED: usize = 16_384;

/// A relay's tunnel settings.
pub struct Tunnels {
    /// Maximum number of open tunnels. 0 disables tunnelling.
    pub max: usize,
    pub nodes_only: bool,
    /// Lists the upstreams in the order in which to try them.
    pub list_upstreams: Box<dyn Fn() -> Vec<HostPort> + Send + Sync>,
}

/// Accepts connections until the token of `tasks` is cancelled. Yields replication connections, and tunnels all others
/// to an upstream. `tls` must [offer the feed](ServerTls::with_feed).
pub fn accept_at_relay(
    listener: TcpListener,
    tls: ServerTls,
    limits: AcceptLimits,
    tunnels: Tunnels,
    tasks: &TokioSpawn,
) -> impl Stream<Item = TlsConnection> + Send + Unpin + use<> {
    let slots = Slots::new(
        name_listener(&listener),
        &AcceptLimits { connections_max: tunnels.max, listener_health: ListenerHealth::default(), ..limits.clone() },
    );
    let port = Arc::new(RelayPort {
        tls,
        tunnels,
        slots,
        hellos: Mutex::default(),
        is_failing: AtomicBool::new(false),
        tasks: tasks.clone(),
    });

    accept_tcp(listener, limits, tasks, move |stream, address, slot| port.clone().route(stream, address, slot))
        .filter_map(|routed| routed.ok().flatten())
}

struct RelayPort {
    tls: ServerTls,
    tunnels: Tunnels,
    /// Tunnels have their own slots, separate from the listener's, so tunnels and subscribers cannot evict each other.
    slots: Slots,
    hellos: Mutex<RecentHellos>,
    /// Whether the most recent tunnel failed to reach any upstream.
    is_failing: AtomicBool,
    tasks: TokioSpawn,
}

impl RelayPort {
    /// Returns a feed connection, or `None` if the connection was tunnelled or dropped.
    async fn route(
        self: Arc<Self>,
        mut stream: TcpStream,
        address: SocketAddr,
        slot: Slot,
    ) -> io::Result<Option<TlsConnection>> {
        stream.set_nodelay(true)?;
        stream.readable().await?;

        slot.begin_handshake().await;
        let (accepted, hello) = read_hello(&mut stream).await?;
        if accepted.client_hello().alpn().is_some_and(|mut offered| offered.any(|name| name == ALPN_FEED)) {
            let stream = self.tls.continue_handshake(accepted, stream).await?;
            return identify_connection(stream, &self.tls, address, slot).map(Some);
        }

        slot.finish_handshake();
        if self.tunnels.max == 0 {
            count_tunnel("off");
        } else if self.tunnels.nodes_only
            && !accepted.client_hello().alpn().is_some_and(|offered| offered.eq([ALPN_NODE]))
        {
            count_tunnel("denied");
        } else if !self.hellos.lock().add(sha256(&hello)) {
            count_tunnel("loop");
        } else if let Some(tunnel_slot) = self.slots.admit(SlotOwner::from_address(address)).await {
            self.tasks.spawn("tunnel", Box::pin(self.clone().run_tunnel(stream, hello, tunnel_slot)));
        }
        Ok(None)
    }

    async fn run_tunnel(self: Arc<Self>, mut client: TcpStream, hello: Vec<u8>, tunnel_slot: Slot) {
        let forwarding = async {
            let Some(mut upstream) = self.find_upstream(hello).await else { return };
            if self.tunnels.nodes_only {
                let result = timeout(LAST_RESPONSE_TIMEOUT, forward_server_hello(&mut upstream, &mut client)).await;
                if !matches!(result, Ok(Ok(()))) {
                    return count_tunnel("denied");
                }
            }
            if let Err(error) = forward_both_ways(&mut client, &mut upstream).await {
                tracing::debug!(%error, "tunnel closed");
            }
        };

        let open = metrics::gauge!("cinnabar_relay_tunnels_open");
        open.increment(1);
        self.tasks.token().run_until_cancelled(tunnel_slot.evicted().run_until_cancelled(forwarding)).await;
        open.decrement(1);
    }

    /// Returns a connection to the first upstream that responds to the ClientHello.
    async fn find_upstream(&self, hello: Vec<u8>) -> Option<TcpStream> {
        let upstreams = (self.tunnels.list_upstreams)();
        let mut attempts = Vec::new();
        for (index, to) in upstreams.iter().enumerate() {
            let limit = if index + 1 == upstreams.len() { LAST_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
            match timeout(limit, send_hello(to, &hello)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(upstream) => {
                    count_tunnel("opened");
                    if self.is_failing.swap(false, Ordering::Relaxed) {
                        tracing::info!(%to, "tunnelling to the control plane resumed");
                    }
                    return Some(upstream);
                }
                Err(error) => attempts.push(format!("{to}: {error}")),
            }
        }

        count_tunnel("unreachable");
        if !self.is_failing.swap(true, Ordering::Relaxed) {
            let attempts = attempts.join("; ");
            tracing::warn!(
                attempts,
                "no control node is reachable through any upstream; downstream edges cannot join or renew certificates"
            );
        }
        None
    }
}

fn count_tunnel(outcome: &'static str) {
    metrics::counter!("cinnabar_relay_tunnels_total", "outcome" => outcome).increment(1);
}

/// Reads a ClientHello, and returns it both parsed and as raw bytes.
async fn read_hello(stream: &mut TcpStream) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut hello = Vec::with_capacity(2048);
    while hello.len() < HELLO_BYTES_MAX {
        let known = hello.len();
        if stream.read_buf(&mut hello).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let mut new = &hello[known..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
            return Ok((accepted, hello));
        }
    }
    Err(io::Error::other("the ClientHello is too long"))
}

/// Completes when the upstream starts to respond. The response is left unread in the socket.
async fn send_hello(to: &HostPort, hello: &[u8]) -> io::Result<TcpStream> {
    let mut upstream = TcpStream::connect((to.host(), to.port())).await?;
    upstream.set_nodelay(true)?;
    upstream.write_all(hello).await?;

    match upstream.peek(&mut [0]).await? {
        0 => Err(io::Error::other("it closed the connection without responding")),
        _ => Ok(upstream),
    }
}

/// Forwards the start of the server's TLS response to the client. Fails if the response is a HelloRetryRequest. The
/// client would then send a second ClientHello, whose protocols the relay does not check.
async fn forward_server_hello(
    upstream: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    // Record header (5), handshake header (4), version (2) and the random field (32), which marks a retry (RFC 8446,
    // section 4.1.3).
    let mut start = [0; 43];
    upstream.read_exact(&mut start).await?;
    if start.ends_with(sha256(b"HelloRetryRequest").as_bytes()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    client.write_all(&start).await
}

/// Copies until both sides have closed, one has failed, or the tunnel is idle.
async fn forward_both_ways(client: &mut TcpStream, upstream: &mut TcpStream) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let (from_upstream, to_upstream) = upstream.split();
    let has_moved = AtomicBool::new(true);
    let forwarding = futures::future::try_join(
        forward(from_client, to_upstream, &has_moved),
        forward(from_upstream, to_client, &has_moved),
    );

    let mut forwarding = std::pin::pin!(forwarding);
    while has_moved.swap(false, Ordering::Relaxed) {
        if let Ok(result) = timeout(IDLE_POLL_INTERVAL, &mut forwarding).await {
            return result.map(drop);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, has_moved: &AtomicBool) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        buffer.clear();
        has_moved.store(true, Ordering::Relaxed);
    }
    to.shutdown().await
}

/// The hashes of the last [`HELLOS_REMEMBERED`] ClientHellos that went into tunnels.
#[derive(Default)]
struct RecentHellos {
    known: BTreeSet<Hash>,
    in_order: VecDeque<Hash>,
}

impl RecentHellos {
    /// Returns false if the ClientHello has been seen before.
    fn add(&mut self, hello: Hash) -> bool {
        if !self.known.insert(hello) {
            return false;
        }

        if self.in_order.len() == HELLOS_REMEMBERED
            && let Some(oldest) = self.in_order.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.in_order.push_back(hello);
        true
    }
}

#[cfg(test)]
mod tests;
