//! A TCP proxy on loopback that stands in for a network between machines. It delays bytes, and counts them. It loses
//! nothing, and limits the bandwidth only by the bytes that may be under way.
//!
//! Each connection reaches the server from a loopback address of its own, as if it came from another machine. A control
//! node of an older release admits only a few new nodes a second from one address.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
};

/// One read takes at most this many bytes.
const READ_BYTES: usize = 32 << 10;
/// This many reads may be under way in each direction.
const READS_UNDER_WAY: usize = 256;
/// Connections come from the addresses of 127.1.0.0/16 in turn.
static NEXT_SOURCE: AtomicU32 = AtomicU32::new(1);

/// Dropping it closes its port and all its connections.
pub(crate) struct Proxy {
    address: SocketAddr,
    bytes: Arc<AtomicU64>,
    _accepting: JoinSet<()>,
}

impl Proxy {
    /// Listens at a free port. `delay` is the time that bytes take in each direction.
    pub(crate) async fn open(server: SocketAddr, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let line = Line { server, delay, clock: RealClock::new(), bytes: Arc::default() };
        let bytes = line.bytes.clone();
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(line.clone().connect(client));
                // Both ends see that a connection has failed, so its error needs no report.
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { address, bytes, _accepting: accepting })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns how many bytes have passed in both directions together.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

#[derive(Clone)]
struct Line {
    server: SocketAddr,
    delay: Duration,
    clock: RealClock,
    bytes: Arc<AtomicU64>,
}

impl Line {
    async fn connect(self, mut client: TcpStream) -> io::Result<()> {
        // TCP's own handshake would take a round trip.
        self.wait_until(self.clock.monotonic() + 2 * self.delay).await;
        let [.., high, low] = NEXT_SOURCE.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 1, high, low), 0).into())?;
        let mut server = socket.connect(self.server).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let (up, down) = tokio::join!(self.carry(from_client, to_server), self.carry(from_server, to_client));
        up.and(down)
    }

    /// Carries one direction until it ends. The news of the end is delayed too.
    async fn carry(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let (sender, mut under_way) = mpsc::channel::<(Duration, Vec<u8>)>(READS_UNDER_WAY);
        let reading = async move {
            let mut buffer = vec![0; READ_BYTES];
            loop {
                let length = from.read(&mut buffer).await.unwrap_or(0);
                self.bytes.fetch_add(length as u64, Ordering::Relaxed);
                let due = self.clock.monotonic() + self.delay;
                if sender.send((due, buffer[..length].to_vec())).await.is_err() || length == 0 {
                    return;
                }
            }
        };
        let writing = async move {
            while let Some((due, bytes)) = under_way.recv().await {
                self.wait_until(due).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::join!(reading, writing).1
    }

    async fn wait_until(&self, due: Duration) {
        // Even a sleep of no time would last until the timer's next millisecond.
        if let Some(rest) = due.checked_sub(self.clock.monotonic()).filter(|rest| !rest.is_zero()) {
            self.clock.sleep(rest).await;
        }
    }
}
