//! Injects network partitions and latency, using a loopback TCP proxy in front of each server.
//!
//! Servers advertise their proxy's address. Each server connects from its own loopback address (`net.c`), which
//! identifies it to the proxies. A partition therefore affects only the two servers it names, in one or both
//! directions. It is a black hole: nothing arrives, and neither side gets an error. Bytes in flight are delivered if
//! the partition heals before the peers time out.
//!
//! [`LinkConditions`] add latency, and model packet loss as a retransmission delay.
//!
//! **Invariants**
//! 1. Nothing is forwarded in a blocked direction, on existing or new connections. New connections also fail during a
//!    one-way partition, because a handshake needs both directions.
//! 2. Connections from unregistered processes, such as the test's own clients, are never blocked or delayed.
//! 3. Bytes in one direction always arrive in order.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
};

use super::preload;

const SOURCE: &str = include_str!("net.c");
/// Source address of the first server. The others get consecutive addresses.
const FIRST_CALLER: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum number of chunks in flight per direction. Further reads wait, as with a full TCP window.
const IN_FLIGHT_MAX: usize = 256;

/// The names of the sender and the receiver.
type Route = (String, String);
type BlockedRoutes = BTreeSet<Route>;

/// Latency and packet loss for all traffic between servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkConditions {
    /// One-way latency.
    pub delay: Duration,
    /// Every nth packet is lost: it arrives 200 ms late and holds up later packets. 0 disables loss.
    pub lost_one_in: u32,
}

impl LinkConditions {
    fn is_ideal(self) -> bool {
        self.delay.is_zero() && self.lost_one_in == 0
    }
}

/// Linux's minimum TCP retransmission timeout.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// The proxies and their injected faults. Dropping it closes all proxied connections.
#[derive(Default)]
pub struct Net {
    blocked: watch::Sender<BlockedRoutes>,
    conditions: watch::Sender<LinkConditions>,
    /// Each server's source address, by name.
    callers: Arc<Mutex<BTreeMap<String, IpAddr>>>,
    /// Servers that are partitioned from all others.
    isolated: Mutex<BTreeSet<String>>,
    proxies: Vec<AbortHandle>,
}

impl Net {
    /// Starts a proxy that listens on `from` and forwards to the server `name` at `to`.
    pub async fn start_proxy(&mut self, name: &str, from: SocketAddr, to: SocketAddr) {
        let listener = TcpListener::bind(from).await.expect("the relay's port is free");
        let name = name.to_owned();
        let callers = self.callers.clone();
        let blocked = self.blocked.clone();
        let conditions = self.conditions.clone();

        let task = tokio::spawn(async move {
            let mut links = JoinSet::new();
            while let Ok((caller, peer)) = listener.accept().await {
                let peers = Peers { caller: find_caller(&callers, peer.ip()), server: name.clone() };
                let link =
                    Link { blocked: blocked.subscribe(), conditions: conditions.subscribe(), peers: Arc::new(peers) };
                links.spawn(async move { link.forward(caller, to).await });
                while links.try_join_next().is_some() {}
            }
        });
        self.proxies.push(task.abort_handle());
    }

    /// Returns the source address that identifies the server `name`, assigning one on first use.
    fn assign_address(&self, name: &str) -> IpAddr {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        let next = Ipv4Addr::from_bits(FIRST_CALLER.to_bits() + u32::try_from(callers.len()).expect("a few servers"));
        *callers.entry(name.to_owned()).or_insert(next.into())
    }

    /// Returns the environment variables that identify a process as `name`. They preload a library, which is built in
    /// `dir`.
    pub(super) fn environment(&self, dir: &Path, name: &str) -> [(String, String); 2] {
        let library = preload::library(dir, "net", SOURCE).display().to_string();
        [("LD_PRELOAD".to_owned(), library), ("TEST_CALLER".to_owned(), self.assign_address(name).to_string())]
    }

    /// Blocks both directions between two servers.
    pub fn partition(&self, one: &str, other: &str) {
        self.partition_one_way(one, other);
        self.partition_one_way(other, one);
    }

    /// Stops everything that `from` sends to `to`. The other direction still works.
    pub fn partition_one_way(&self, from: &str, to: &str) {
        self.blocked.send_modify(|blocked| _ = blocked.insert((from.to_owned(), to.to_owned())));
    }

    /// Sets the delays between servers from now on.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.conditions.send_replace(conditions);
    }

    /// Partitions a server from all other registered servers.
    pub fn isolate(&self, name: &str) {
        let others: Vec<String> = self.callers.lock().unwrap_or_else(PoisonError::into_inner).keys().cloned().collect();
        for other in others.iter().filter(|other| *other != name) {
            self.partition(name, other);
        }
        self.isolated.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.isolated.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.blocked.send_modify(BlockedRoutes::clear);
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for proxy in &self.proxies {
            proxy.abort();
        }
    }
}

fn find_caller(callers: &Mutex<BTreeMap<String, IpAddr>>, address: IpAddr) -> Option<String> {
    callers
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .find(|(_, own)| **own == address)
        .map(|(name, _)| name.clone())
}

/// The two sides of a connection.
struct Peers {
    /// `None` for an unregistered process.
    caller: Option<String>,
    server: String,
}

impl Peers {
    /// Returns `None` if the caller is unregistered.
    fn route(&self, direction: Direction) -> Option<Route> {
        let caller = self.caller.clone()?;
        Some(match direction {
            Direction::ToServer => (caller, self.server.clone()),
            Direction::ToCaller => (self.server.clone(), caller),
        })
    }
}

#[derive(Clone, Copy)]
enum Direction {
    ToServer,
    ToCaller,
}

/// Bytes in flight, and the monotonic time at which to deliver them.
struct Chunk {
    due: Duration,
    bytes: Vec<u8>,
}

/// One proxied connection and the faults that apply to it.
#[derive(Clone)]
struct Link {
    blocked: watch::Receiver<BlockedRoutes>,
    conditions: watch::Receiver<LinkConditions>,
    peers: Arc<Peers>,
}

/// The [`Net`] was dropped, so the partition will never heal.
struct NetDropped;

impl Link {
    /// Forwards a connection until one side closes it. A partition also hides the close from the other side.
    async fn forward(mut self, caller: TcpStream, to: SocketAddr) {
        if self.wait_until_open(Direction::ToServer).await.is_err()
            || self.wait_until_open(Direction::ToCaller).await.is_err()
        {
            return;
        }

        let Ok(server) = TcpStream::connect(to).await else { return };
        let _ = caller.set_nodelay(true);
        let _ = server.set_nodelay(true);

        let (from_caller, to_caller) = caller.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::select! {
            () = self.clone().pump(from_caller, to_server, Direction::ToServer) => {}
            () = self.clone().pump(from_server, to_caller, Direction::ToCaller) => {}
        }
    }

    async fn pump(self, from: OwnedReadHalf, to: OwnedWriteHalf, direction: Direction) {
        let (sender, receiver) = mpsc::channel(IN_FLIGHT_MAX);
        // EOF closes the channel. `deliver_chunks` then drains it and returns too.
        tokio::join!(self.clone().read_chunks(from, direction, sender), self.deliver_chunks(to, direction, receiver));
    }

    /// Reads from one side, and queues each chunk with its delivery time.
    async fn read_chunks(self, mut from: OwnedReadHalf, direction: Direction, in_flight: mpsc::Sender<Chunk>) {
        let clock = RealClock::new();
        let mut bytes = vec![0; CHUNK_BYTES];
        for count in 1_u32.. {
            let Ok(read @ 1..) = from.read(&mut bytes).await else { return };

            let conditions = *self.conditions.borrow();
            let mut due = clock.monotonic();
            if !conditions.is_ideal() && self.peers.route(direction).is_some() {
                due += conditions.delay;
                if count.checked_rem(conditions.lost_one_in) == Some(0) {
                    due += RETRANSMISSION_DELAY;
                }
            }

            if in_flight.send(Chunk { due, bytes: bytes[..read].to_vec() }).await.is_err() {
                return;
            }
        }
    }

    async fn deliver_chunks(
        mut self,
        mut to: OwnedWriteHalf,
        direction: Direction,
        mut in_flight: mpsc::Receiver<Chunk>,
    ) {
        let clock = RealClock::new();
        while let Some(Chunk { due, bytes }) = in_flight.recv().await {
            let left = due.saturating_sub(clock.monotonic());
            if !left.is_zero() {
                clock.sleep(left).await;
            }
            if self.wait_until_open(direction).await.is_err() || to.write_all(&bytes).await.is_err() {
                return;
            }
        }

        // A partition delays the close, just like the data before it.
        let _ = self.wait_until_open(direction).await;
    }

    async fn wait_until_open(&mut self, direction: Direction) -> Result<(), NetDropped> {
        let peers = &self.peers;
        let is_open = |blocked: &BlockedRoutes| {
            blocked.is_empty() || peers.route(direction).is_none_or(|route| !blocked.contains(&route))
        };
        self.blocked.wait_for(is_open).await.map(drop).map_err(|_| NetDropped)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::net::TcpSocket;

    use super::*;
    use crate::process::Ports;

    async fn connect_as(net: &Net, name: &str, proxy: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(net.assign_address(name), 0)).unwrap();
        socket.connect(proxy).await.unwrap()
    }

    async fn echo(at: SocketAddr) {
        let listener = TcpListener::bind(at).await.unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut byte = [0];
                    while stream.read_exact(&mut byte).await.is_ok() && stream.write_all(&byte).await.is_ok() {}
                });
            }
        });
    }

    #[tokio::test]
    async fn partition_blocks_only_named_peers_until_healed() {
        let mut ports = Ports::default();
        let proxy = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.start_proxy("server", proxy, server).await;

        let mut stream = connect_as(&net, "client", proxy).await;
        let mut byte = [1];
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        net.partition("somebody else", "server");
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        net.partition("client", "server");
        stream.write_all(&[2]).await.unwrap();
        // We cannot prove that the byte never arrives, only that the write succeeded and nothing is readable yet.
        tokio::task::yield_now().await;
        assert_eq!(stream.try_read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);

        net.heal();
        stream.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, [2]);
    }

    #[tokio::test]
    async fn one_way_partition_holds_replies_until_healed() {
        let mut ports = Ports::default();
        let proxy = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.start_proxy("server", proxy, server).await;

        let mut stream = connect_as(&net, "client", proxy).await;
        let mut byte = [1];
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        // The second byte reaches the server, but its echo is held until the partition heals.
        net.partition_one_way("server", "client");
        stream.write_all(&[2]).await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(stream.try_read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);

        net.heal();
        stream.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, [2]);
    }

    #[tokio::test]
    async fn slow_link_delays_bytes_and_preserves_order() {
        let mut ports = Ports::default();
        let proxy = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.start_proxy("server", proxy, server).await;

        let delay = Duration::from_millis(20);
        net.set_conditions(LinkConditions { delay, lost_one_in: 3 });
        let mut stream = connect_as(&net, "client", proxy).await;

        let clock = RealClock::new();
        let mut byte = [0];
        for number in 0..5 {
            let start = clock.monotonic();
            stream.write_all(&[number]).await.unwrap();
            stream.read_exact(&mut byte).await.unwrap();
            assert_eq!(byte, [number]);
            // The delay applies twice: on the way to the server, and on the way back.
            assert!(clock.monotonic() - start >= delay * 2);
        }
    }
}
