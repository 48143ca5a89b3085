//! A network between processes that a test can cut. It consists of relays on loopback, one in front of each server.
//!
//! Servers tell the others the addresses of their relays. Each server calls from its own address of loopback (`net.c`),
//! and a relay knows it by that address. So a cut parts the two sides that it names and nobody else, in both directions
//! or in one. It behaves like a broken cable: nothing arrives, and neither side is told. Bytes that are on their way
//! arrive if the cut is mended before the two sides give up.
//!
//! A test can also make the network slow ([`LinkConditions`]). Then everything arrives late, and a lost packet arrives
//! when it was sent again.
//!
//! **Invariants**
//! 1. Nothing is forwarded from one side to another while that direction is cut, on old and on new connections. If only
//!    one direction is cut, new connections still fail, because a handshake needs both.
//! 2. A connection of a process that is not known here, such as a test's own client, is never cut and never slow.
//! 3. The bytes of one direction arrive in order, whatever the weather.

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
/// The first server calls from this address, and the others from those that follow.
const FIRST_CALLER: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

/// The most bytes that are read at once.
const CHUNK_BYTES: usize = 64 * 1024;

/// The most reads that are on their way through one connection. Further reads wait, as they do when TCP's window is
/// full.
const ON_THE_WAY: usize = 256;

/// The names of the sender and the receiver.
type Way = (String, String);
/// Nothing arrives on these ways.
type Cuts = BTreeSet<Way>;

/// The delays of everything that is sent between servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkConditions {
    /// Everything arrives this much later.
    pub delay: Duration,
    /// One in so many packets is lost. It arrives 200 ms later, and everything that was sent after it waits. With 0, no
    /// packet is lost.
    pub lost_one_in: u32,
}

impl LinkConditions {
    fn is_fine(self) -> bool {
        self.delay.is_zero() && self.lost_one_in == 0
    }
}

/// Linux waits at least this long before TCP sends a lost packet again.
const SENT_AGAIN: Duration = Duration::from_millis(200);

/// The relays, with their cuts and delays. When this is dropped, all connections through it end.
#[derive(Default)]
pub struct Net {
    cuts: watch::Sender<Cuts>,
    conditions: watch::Sender<LinkConditions>,
    /// The address from which each server calls, by the server's name.
    callers: Arc<Mutex<BTreeMap<String, IpAddr>>>,
    /// These servers were parted from all others.
    alone: Mutex<BTreeSet<String>>,
    relays: Vec<AbortHandle>,
}

impl Net {
    /// Starts a relay. Whoever connects to `from` reaches the server `name` at `to`.
    pub async fn relay(&mut self, name: &str, from: SocketAddr, to: SocketAddr) {
        let listener = TcpListener::bind(from).await.expect("the relay's port is free");
        let name = name.to_owned();
        let callers = self.callers.clone();
        let cuts = self.cuts.clone();
        let conditions = self.conditions.clone();
        let task = tokio::spawn(async move {
            let mut links = JoinSet::new();
            while let Ok((caller, peer)) = listener.accept().await {
                let ends = Ends { caller: find_caller(&callers, peer.ip()), server: name.clone() };
                let link = Link { cuts: cuts.subscribe(), conditions: conditions.subscribe(), ends: Arc::new(ends) };
                links.spawn(async move { link.carry(caller, to).await });
                while links.try_join_next().is_some() {}
            }
        });
        self.relays.push(task.abort_handle());
    }

    /// Returns the address from which the server `name` must call to be known here.
    fn assign_address(&self, name: &str) -> IpAddr {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        let next = Ipv4Addr::from_bits(FIRST_CALLER.to_bits() + u32::try_from(callers.len()).expect("a few servers"));
        *callers.entry(name.to_owned()).or_insert(next.into())
    }

    /// Returns the environment variables that make a process known here as `name`. They load a library, which is built
    /// in `dir`.
    pub(super) fn environment(&self, dir: &Path, name: &str) -> [(String, String); 2] {
        let library = preload::library(dir, "net", SOURCE).display().to_string();
        [("LD_PRELOAD".to_owned(), library), ("TEST_CALLER".to_owned(), self.assign_address(name).to_string())]
    }

    /// Parts two servers from each other.
    pub fn part(&self, one: &str, other: &str) {
        self.part_one_way(one, other);
        self.part_one_way(other, one);
    }

    /// Stops everything that `from` sends to `to`. The other direction still works.
    pub fn part_one_way(&self, from: &str, to: &str) {
        self.cuts.send_modify(|cuts| _ = cuts.insert((from.to_owned(), to.to_owned())));
    }

    /// Sets the delays between servers from now on.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.conditions.send_replace(conditions);
    }

    /// Parts a server from all others that are known here.
    pub fn part_from_all(&self, name: &str) {
        let others: Vec<String> = self.callers.lock().unwrap_or_else(PoisonError::into_inner).keys().cloned().collect();
        others.iter().filter(|other| *other != name).for_each(|other| self.part(name, other));
        self.alone.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
    }

    /// Returns true if a server is parted from all others.
    pub fn is_alone(&self, name: &str) -> bool {
        self.alone.lock().unwrap_or_else(PoisonError::into_inner).contains(name)
    }

    pub fn mend(&self) {
        self.alone.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.cuts.send_modify(Cuts::clear);
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.relays.iter().for_each(AbortHandle::abort);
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
struct Ends {
    /// This is none if the caller is not known here.
    caller: Option<String>,
    server: String,
}

impl Ends {
    /// Returns the names of sender and receiver, or none if the caller has no name.
    fn way(&self, direction: Direction) -> Option<Way> {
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

/// Everything that delays or stops the bytes of one connection.
#[derive(Clone)]
struct Link {
    cuts: watch::Receiver<Cuts>,
    conditions: watch::Receiver<LinkConditions>,
    ends: Arc<Ends>,
}

/// The [`Net`] was dropped, so cuts cannot be mended any more.
struct Gone;

impl Link {
    /// Carries one connection until one side closes it. The other side learns of that only while it is not parted from
    /// the first.
    async fn carry(mut self, caller: TcpStream, to: SocketAddr) {
        if self.whole(Direction::ToServer).await.is_err() || self.whole(Direction::ToCaller).await.is_err() {
            return;
        }
        let Ok(server) = TcpStream::connect(to).await else { return };
        let _ = (caller.set_nodelay(true), server.set_nodelay(true));
        let (from_caller, to_caller) = caller.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::select! {
            () = self.clone().pump(from_caller, to_server, Direction::ToServer) => {}
            () = self.clone().pump(from_server, to_caller, Direction::ToCaller) => {}
        }
    }

    async fn pump(self, from: OwnedReadHalf, to: OwnedWriteHalf, direction: Direction) {
        let (sender, receiver) = mpsc::channel(ON_THE_WAY);
        // When one side stops sending, the channel is closed. The bytes that are still in it arrive, and then the other
        // half ends too.
        tokio::join!(self.clone().send(from, direction, sender), self.arrive(to, direction, receiver));
    }

    /// Reads what one side sends, and notes for each read when it must arrive at the other side.
    async fn send(self, mut from: OwnedReadHalf, direction: Direction, on_the_way: mpsc::Sender<(Duration, Vec<u8>)>) {
        let clock = RealClock::new();
        let mut bytes = vec![0; CHUNK_BYTES];
        for count in 1_u32.. {
            let Ok(read @ 1..) = from.read(&mut bytes).await else { return };
            let conditions = *self.conditions.borrow();
            let mut due = clock.monotonic();
            if !conditions.is_fine() && self.ends.way(direction).is_some() {
                due += conditions.delay;
                due += if count.checked_rem(conditions.lost_one_in) == Some(0) { SENT_AGAIN } else { Duration::ZERO };
            }
            if on_the_way.send((due, bytes[..read].to_vec())).await.is_err() {
                return;
            }
        }
    }

    async fn arrive(
        mut self,
        mut to: OwnedWriteHalf,
        direction: Direction,
        mut on_the_way: mpsc::Receiver<(Duration, Vec<u8>)>,
    ) {
        let clock = RealClock::new();
        while let Some((due, bytes)) = on_the_way.recv().await {
            let left = due.saturating_sub(clock.monotonic());
            if !left.is_zero() {
                clock.sleep(left).await;
            }
            if self.whole(direction).await.is_err() || to.write_all(&bytes).await.is_err() {
                return;
            }
        }
        // The end of the connection is held back by a cut, like all bytes before it.
        let _ = self.whole(direction).await;
    }

    /// Waits until nothing parts the sender from the receiver.
    async fn whole(&mut self, direction: Direction) -> Result<(), Gone> {
        let ends = &self.ends;
        let whole = |cuts: &Cuts| cuts.is_empty() || ends.way(direction).is_none_or(|way| !cuts.contains(&way));
        self.cuts.wait_for(whole).await.map(drop).map_err(|_| Gone)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::net::TcpSocket;

    use super::*;
    use crate::process::Ports;

    async fn connect_as(net: &Net, name: &str, relay: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(net.assign_address(name), 0)).unwrap();
        socket.connect(relay).await.unwrap()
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
    async fn cut_between_two_sides_holds_bytes_back_until_it_is_mended_and_knows_who_calls() {
        let mut ports = Ports::default();
        let relay = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.relay("server", relay, server).await;
        let mut stream = connect_as(&net, "client", relay).await;
        let mut byte = [1];
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        net.part("somebody else", "server");
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        net.part("client", "server");
        stream.write_all(&[2]).await.unwrap();
        // A test cannot prove that the byte never arrives. It can see that there is nothing to read, though the write
        // was accepted.
        tokio::task::yield_now().await;
        assert_eq!(stream.try_read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        net.mend();
        stream.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, [2]);
    }

    #[tokio::test]
    async fn cut_of_one_direction_lets_the_other_through() {
        let mut ports = Ports::default();
        let relay = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.relay("server", relay, server).await;
        let mut stream = connect_as(&net, "client", relay).await;
        let mut byte = [1];
        stream.write_all(&byte).await.unwrap();
        stream.read_exact(&mut byte).await.unwrap();

        // The second byte reaches the server, but its echo is held back until the cut is mended.
        net.part_one_way("server", "client");
        stream.write_all(&[2]).await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(stream.try_read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        net.mend();
        stream.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, [2]);
    }

    #[tokio::test]
    async fn cable_that_is_long_brings_everything_late_and_in_order() {
        let mut ports = Ports::default();
        let relay = ports.claim().expect("a free port");
        let server = ports.claim().expect("a free port");
        let mut net = Net::default();
        echo(server).await;
        net.relay("server", relay, server).await;
        let delay = Duration::from_millis(20);
        net.set_conditions(LinkConditions { delay, lost_one_in: 3 });
        let mut stream = connect_as(&net, "client", relay).await;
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
