//! A loopback TCP proxy that simulates a network between machines. It delays and counts bytes, and never drops them.
//! Bandwidth is limited only by the number of bytes allowed in flight.
//!
//! Each connection reaches the server from its own loopback address, as if from another machine. This is needed because
//! older control nodes admit only a few new nodes per second from one address.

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

const READ_BUFFER_BYTES: usize = 32 << 10;
/// The maximum number of delayed chunks that a connection queues in each direction.
const MAX_READS_IN_FLIGHT: usize = 256;
/// A counter that gives each connection the next source address in 127.1.0.0/16.
static NEXT_SOURCE: AtomicU32 = AtomicU32::new(1);

/// A running proxy. Its port and all its connections close on drop.
pub(crate) struct Proxy {
    address: SocketAddr,
    bytes: Arc<AtomicU64>,
    _accepting: JoinSet<()>,
}

impl Proxy {
    /// Listens on a free port. `delay` is the one-way latency.
    pub(crate) async fn open(server: SocketAddr, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let link = Link { server, delay, clock: RealClock::new(), bytes: Arc::default() };
        let bytes = link.bytes.clone();

        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(link.clone().connect(client));
                // Reap finished connections. Errors are ignored, because the client and the server both see the
                // failure.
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
struct Link {
    server: SocketAddr,
    delay: Duration,
    clock: RealClock,
    bytes: Arc<AtomicU64>,
}

impl Link {
    async fn connect(self, mut client: TcpStream) -> io::Result<()> {
        // Simulate the round trip of the TCP handshake.
        self.wait_until(self.clock.monotonic() + 2 * self.delay).await;

        let [.., high, low] = NEXT_SOURCE.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 1, high, low), 0).into())?;
        let mut server = socket.connect(self.server).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let (up, down) = tokio::join!(self.forward(from_client, to_server), self.forward(from_server, to_client));
        up.and(down)
    }

    /// Forwards one direction until EOF. The EOF is delayed too.
    async fn forward(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel::<(Duration, Vec<u8>)>(MAX_READS_IN_FLIGHT);

        let reading = async move {
            let mut buffer = vec![0; READ_BUFFER_BYTES];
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
            while let Some((due, bytes)) = in_flight.recv().await {
                self.wait_until(due).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };

        tokio::join!(reading, writing).1
    }

    async fn wait_until(&self, due: Duration) {
        // Sleep only if time remains, because even a zero-length sleep lasts until the timer's next millisecond tick.
        if let Some(rest) = due.checked_sub(self.clock.monotonic()).filter(|rest| !rest.is_zero()) {
            self.clock.sleep(rest).await;
        }
    }
}
