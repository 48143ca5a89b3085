//! The one port of a relay. The client's first TLS message, the ClientHello, decides what happens to its connection.
//!
//! If the client offers the feed's protocol, the relay ends TLS itself. Any other connection goes into a *tunnel*: the
//! relay passes its bytes on to an upstream, which is a control node or the next relay. TLS then ends at the control
//! node, so the relay can neither read nor change what is said.
//!
//! **Invariants**
//! 1. A tunnel leads only to a configured upstream. The client has no say in that.
//! 2. A connection passes each relay at most once, however the relays are configured. A ClientHello holds random bytes,
//!    and a relay rejects one that it has passed on before.
//! 3. The number of tunnels is limited. When all are in use, a new one replaces the oldest, by the rules for strangers
//!    in `slots.rs`.
//! 4. With `nodes_only`, the ClientHello offers no protocol but that for the calls of nodes. A control node that is too
//!    old to enforce the restriction does not know that protocol, and rejects the handshake.
//!
//! **Failure**: a client sends nothing more until its ClientHello is answered. So if an upstream is silent or closes,
//! the relay tries the next one with the same bytes.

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
    AcceptLimits, Entrance, TlsConnection, accept_tcp, identify_connection,
    slots::{Holder, Slot, Slots},
};
use crate::{
    TokioSpawn,
    config::HostPort,
    files::sha256,
    tls::{ALPN_FEED, ALPN_NODE, ServerTls},
};

/// A ClientHello with a hybrid key share has less than 2 KiB.
const HELLO_BYTES_MAX: usize = 16 << 10;
/// Each direction of a tunnel has a buffer of this size.
const BUFFER_BYTES: usize = 8 << 10;
/// An upstream must answer within this time, unless it is the last one to try. A client waits for 5 s in all.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A tunnel is looked at this often, and closed if nothing has passed since the last look. Our own clients send a probe
/// every second.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A loop brings a ClientHello back long before this many others have come.
const HELLOS_REMEMBERED: usize = 16_384;

/// Says where tunnels lead.
pub struct Tunnels {
    /// The most open tunnels. With 0, there are none.
    pub max: usize,
    pub nodes_only: bool,
    /// Lists the upstreams, the most promising one first.
    pub list_upstreams: Box<dyn Fn() -> Vec<HostPort> + Send + Sync>,
}

/// Accepts connections until the token of `tasks` is cancelled. It returns those for the feed, and serves the others as
/// tunnels. `tls` must [offer the feed](ServerTls::with_feed).
pub fn accept_at_relay(
    listener: TcpListener,
    tls: ServerTls,
    limits: AcceptLimits,
    tunnels: Tunnels,
    tasks: &TokioSpawn,
) -> impl Stream<Item = TlsConnection> + Send + Unpin + use<> {
    let slots =
        Slots::new(&AcceptLimits { connections_max: tunnels.max, entrance: Entrance::default(), ..limits.clone() });
    let port = Arc::new(RelayPort {
        tls,
        tunnels,
        slots,
        hellos: Mutex::default(),
        is_failing: AtomicBool::new(false),
        tasks: tasks.clone(),
    });
    accept_tcp(listener, limits, tasks, move |stream, address, slot| port.clone().greet(stream, address, slot))
        .filter_map(|greeted| greeted.ok().flatten())
}

struct RelayPort {
    tls: ServerTls,
    tunnels: Tunnels,
    /// A tunnel has one of these in place of a slot of the port. So tunnels and subscribers cannot displace each other.
    slots: Slots,
    hellos: Mutex<RecentHellos>,
    /// The last tunnel found no upstream.
    is_failing: AtomicBool,
    tasks: TokioSpawn,
}

impl RelayPort {
    /// Returns a connection for the feed, or none if it has become a tunnel.
    async fn greet(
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
            let stream = self.tls.answer_hello(accepted, stream).await?;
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
        } else if let Some(place) = self.slots.admit(Holder::from_address(address)).await {
            self.tasks.spawn("tunnel", Box::pin(self.clone().run_tunnel(stream, hello, place)));
        }
        Ok(None)
    }

    async fn run_tunnel(self: Arc<Self>, mut client: TcpStream, hello: Vec<u8>, place: Slot) {
        let passing = async {
            let Some(mut upstream) = self.find_upstream(hello).await else { return };
            if self.tunnels.nodes_only
                && !matches!(
                    timeout(LAST_RESPONSE_TIMEOUT, pass_server_hello(&mut upstream, &mut client)).await,
                    Ok(Ok(()))
                )
            {
                return count_tunnel("denied");
            }
            if let Err(error) = pass_both_ways(&mut client, &mut upstream).await {
                tracing::debug!(%error, "tunnel closed");
            }
        };
        let open = metrics::gauge!("cinnabar_relay_tunnels_open");
        open.increment(1);
        self.tasks.token().run_until_cancelled(place.cut().run_until_cancelled(passing)).await;
        open.decrement(1);
    }

    /// Returns a connection to the first upstream that answers the ClientHello.
    async fn find_upstream(&self, hello: Vec<u8>) -> Option<TcpStream> {
        let upstreams = (self.tunnels.list_upstreams)();
        let mut attempts = Vec::new();
        for (number, to) in upstreams.iter().enumerate() {
            let within = if number + 1 == upstreams.len() { LAST_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
            match timeout(within, send_hello(to, &hello)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            {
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

/// Reads a ClientHello. Returns it as the TLS library understands it, and as it came.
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

/// Completes when the upstream has begun to answer. The response stays in the socket.
async fn send_hello(to: &HostPort, hello: &[u8]) -> io::Result<TcpStream> {
    let mut upstream = TcpStream::connect((to.host(), to.port())).await?;
    upstream.set_nodelay(true)?;
    upstream.write_all(hello).await?;
    match upstream.peek(&mut [0]).await? {
        0 => Err(io::Error::other("it closed the connection without responding")),
        _ => Ok(upstream),
    }
}

/// Passes the start of the server's response on, unless it is a HelloRetryRequest: a second ClientHello could offer
/// other protocols.
async fn pass_server_hello(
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
async fn pass_both_ways(client: &mut TcpStream, upstream: &mut TcpStream) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let (from_upstream, to_upstream) = upstream.split();
    let has_moved = AtomicBool::new(true);
    let passing = futures::future::try_join(
        pass_on(from_client, to_upstream, &has_moved),
        pass_on(from_upstream, to_client, &has_moved),
    );
    let mut passing = std::pin::pin!(passing);
    while has_moved.swap(false, Ordering::Relaxed) {
        if let Ok(ended) = timeout(IDLE_POLL_INTERVAL, &mut passing).await {
            return ended.map(drop);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn pass_on(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, has_moved: &AtomicBool) -> io::Result<()> {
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
    /// Returns false if this one has come before.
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
