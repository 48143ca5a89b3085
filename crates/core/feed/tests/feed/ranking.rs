//! An edge has two relays and a control node. They send only genuine data, but some send it late, or not at all.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use feed::{Follower, FollowerOptions, FollowerParts, FollowerStatus, Inline, NoKeys};
use seams::{
    BoxFuture, Clock, Dial, DialError, Link,
    sim::{ManualClock, SimEntropy},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::UnixMillis;
use wire::internal::{SubscribeDown, SubscribeUp, Welcome, subscribe_down::Message, subscribe_up::Message as Up};

use crate::harness::{CLUSTER, EDGE, Edge, Line, START_MS, TestCluster, batch, checkpoint, down, line};

const NAMES: [&str; 3] = ["first", "second", "control"];
const STEP_MS: u64 = 50;

#[derive(Clone, Copy, Default)]
struct Upstream {
    is_dead: bool,
    /// How long this upstream delays each checkpoint on its streams.
    delay_ms: u64,
    /// Whether probes get the newest checkpoint despite the delay.
    fresh_for_probes: bool,
    streams: u32,
    probes: u32,
}

struct Connection {
    peer: usize,
    line: Line<SubscribeDown, SubscribeUp>,
    sent_ms: u64,
}

#[derive(Default)]
struct Network {
    upstreams: Mutex<[Upstream; 3]>,
    connections: Mutex<Vec<Connection>>,
}

impl Dial<SubscribeUp, SubscribeDown> for Network {
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        Box::pin(async move {
            if self.upstreams.lock().unwrap()[peer].is_dead {
                return Err(DialError { peer: NAMES[peer].into(), source: "nobody listens".into() });
            }
            let (link, line) = line(64);
            self.connections.lock().unwrap().push(Connection { peer, line, sent_ms: 0 });
            Ok(Link { peer: NAMES[peer].into(), ..link })
        })
    }

    fn peers(&self) -> usize {
        3
    }

    fn relays(&self) -> usize {
        2
    }
}

struct Tree {
    cluster: TestCluster,
    /// The edge's clock.
    clock: Arc<ManualClock>,
    network: Arc<Network>,
    /// The times of all checkpoints.
    ticks: Vec<u64>,
    is_ticking: bool,
    status: watch::Receiver<FollowerStatus>,
}

impl Tree {
    /// Starts an empty edge whose wall clock is ahead by `skew_ms`.
    fn start(skew_ms: i64) -> Self {
        let clock = Arc::new(ManualClock::at(UnixMillis::new(START_MS.saturating_add_signed(skew_ms))));
        let network = Arc::new(Network::default());
        let parts = FollowerParts {
            dial: network.clone(),
            clock: clock.clone(),
            entropy: Arc::new(SimEntropy::new(5)),
            offload: Arc::new(Inline),
            keys: Arc::new(NoKeys),
        };

        let follower = Follower::new(Edge::new(&clock).open(), FollowerOptions::new(CLUSTER, EDGE), parts);
        let status = follower.status();
        tokio::spawn(follower.run(CancellationToken::new()));
        Self { cluster: TestCluster::new(), clock, network, ticks: vec![START_MS], is_ticking: true, status }
    }

    fn change(&self, peer: usize, change: impl FnOnce(&mut Upstream)) {
        change(&mut self.network.upstreams.lock().unwrap()[peer]);
    }

    fn count(&self, what: impl Fn(Upstream) -> u32) -> [u32; 3] {
        self.network.upstreams.lock().unwrap().map(what)
    }

    /// Sends the messages that are due on a connection. Returns false if it has closed.
    fn serve(&self, connection: &mut Connection) -> bool {
        let mut upstreams = self.network.upstreams.lock().unwrap();
        let upstream = &mut upstreams[connection.peer];
        if upstream.is_dead {
            return false;
        }

        let mut messages = Vec::new();
        let mut is_probe = false;
        while let Ok(up) = connection.line.receiver.try_recv() {
            let Some(Up::Hello(hello)) = up.message else { continue };
            is_probe = hello.probe;
            if is_probe {
                upstream.probes += 1;
            } else {
                upstream.streams += 1;
            }

            let cluster = CLUSTER.as_bytes().to_vec().into();
            let head = Some(self.cluster.position().into());
            messages.push(down(Message::Welcome(Welcome { cluster, head, ..Welcome::default() })));
            if !is_probe && hello.position.is_none() {
                messages.push(batch(&self.cluster.sets, Some(&self.cluster.sign())));
            }
        }

        let delay_ms = if is_probe && upstream.fresh_for_probes { 0 } else { upstream.delay_ms };
        let until = self.cluster.clock.wall().get() - delay_ms;
        let newest = self.ticks.iter().rfind(|time| **time <= until).copied().unwrap_or(START_MS);
        if newest > connection.sent_ms {
            connection.sent_ms = newest;
            messages.push(checkpoint(&self.cluster.checkpoint(newest)));
        }

        messages.into_iter().all(|message| connection.line.sender.try_send(message).is_ok()) && !is_probe
    }

    async fn step(&mut self) {
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
        self.network.connections.lock().unwrap().retain_mut(|connection| self.serve(connection));
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }

        self.cluster.clock.advance(Duration::from_millis(STEP_MS));
        self.clock.advance(Duration::from_millis(STEP_MS));
        let now = self.cluster.clock.wall().get();
        if self.is_ticking && now.is_multiple_of(1000) {
            self.ticks.push(now);
        }
    }

    /// Advances time, and returns the maximum age that the edge's checkpoint reached, in milliseconds.
    async fn advance(&mut self, seconds: u64) -> u64 {
        let mut oldest = 0;
        for _ in 0..seconds * 1000 / STEP_MS {
            self.step().await;
            let seen = self.status.borrow().checkpoint.map_or(START_MS, UnixMillis::get);
            oldest = oldest.max(self.cluster.clock.wall().get() - seen);
        }
        oldest
    }

    fn upstream(&self) -> String {
        self.status.borrow().peer.clone().unwrap_or_default()
    }
}

#[tokio::test]
async fn edge_switches_back_to_recovered_relay() {
    let mut tree = Tree::start(0);
    tree.advance(5).await;

    tree.change(0, |first| first.is_dead = true);
    tree.advance(1).await;
    assert_eq!(tree.upstream(), "second");
    assert!(tree.advance(20).await < 1200, "probes leave no gap");

    tree.change(0, |first| first.is_dead = false);
    assert!(tree.advance(35).await < 1200);
    assert_eq!((tree.upstream().as_str(), tree.count(|upstream| upstream.streams)), ("first", [2, 1, 0]));
    assert_eq!(tree.count(|upstream| upstream.probes), [2, 0, 0], "the control node has felt nothing");
}

#[tokio::test]
async fn edge_leaves_lagging_relay_regardless_of_clock_skew() {
    for (skew_ms, delay_ms) in [(0, 2000), (3_600_000, 2000), (-3_600_000, 2000), (0, 3_600_000)] {
        let mut tree = Tree::start(skew_ms);
        tree.advance(10).await;
        assert_eq!(
            tree.count(|upstream| upstream.streams),
            [1, 0, 0],
            "a wrong clock is no reason to leave: {skew_ms}"
        );

        tree.change(0, |first| first.delay_ms = delay_ms);
        assert!(tree.advance(40).await < 3000, "{skew_ms}, {delay_ms}");
        assert_eq!(
            (tree.upstream().as_str(), tree.count(|upstream| upstream.streams)),
            ("second", [1, 1, 0]),
            "{skew_ms}, {delay_ms}"
        );
    }
}

#[tokio::test]
async fn edge_falls_back_to_control_node_when_all_relays_lag() {
    let mut tree = Tree::start(0);
    for second in 0..40 {
        for peer in 0..2 {
            tree.change(peer, |relay| relay.delay_ms = second * 100);
        }
        assert!(tree.advance(1).await < 3000, "after {second} s");
    }
    assert_eq!(tree.upstream(), "control");
}

#[tokio::test]
async fn edge_backs_off_from_repeatedly_stalling_relay() {
    let mut tree = Tree::start(0);
    tree.advance(2).await;
    tree.change(0, |first| {
        first.delay_ms = 3_600_000;
        first.fresh_for_probes = true;
    });

    assert!(tree.advance(120).await < 3300);
    let [first, _, control] = tree.count(|upstream| upstream.streams);
    assert!((3..=5).contains(&first) && control == 0, "{first} and {control} streams");
}

#[tokio::test]
async fn control_plane_outage_causes_no_reconnects() {
    let mut tree = Tree::start(0);
    tree.is_ticking = false;
    tree.change(2, |control| control.is_dead = true);

    tree.advance(120).await;
    assert_eq!(tree.status.borrow().published, Some(tree.cluster.position()));
    assert_eq!(tree.count(|upstream| upstream.streams), [1, 0, 0]);
    assert!(tree.count(|upstream| upstream.probes)[1] < 30);

    tree.is_ticking = true;
    tree.advance(2).await;
    assert!(tree.advance(10).await < 1200);
    assert_eq!(tree.count(|upstream| upstream.streams), [1, 0, 0]);
}
