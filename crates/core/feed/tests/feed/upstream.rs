//! An edge chooses between several control nodes, some of which lag, are partitioned, or have forked.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use feed::{Follower, FollowerOptions, FollowerParts, FollowerStatus, Inline, NoKeys, Publisher, SyncState};
use futures::FutureExt;
use seams::{BoxFuture, Clock, Dial, DialError, Link, sim::SimEntropy};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use types::UnixMillis;
use wire::internal::{SubscribeDown, SubscribeUp};

use crate::harness::{CLUSTER, EDGE, Edge, TestCluster, at, served, settle};

/// A control node with its name. A node that is down has no publisher.
type NamedNode = (&'static str, Option<Arc<Publisher>>);

/// Control nodes that are dialled in turn.
#[derive(Clone, Default)]
struct Nodes {
    nodes: Arc<Mutex<Vec<NamedNode>>>,
    dialled: Arc<AtomicUsize>,
}

impl Nodes {
    fn of(nodes: &[(&'static str, &Arc<Publisher>)]) -> Self {
        let all = Self::default();
        *all.nodes.lock().unwrap() =
            nodes.iter().map(|(name, publisher)| (*name, Some(Arc::clone(publisher)))).collect();
        all
    }

    fn stop_node(&self, name: &str) {
        for (node_name, publisher) in self.nodes.lock().unwrap().iter_mut() {
            if *node_name == name {
                *publisher = None;
            }
        }
    }

    fn dialled(&self) -> usize {
        self.dialled.load(Ordering::Relaxed)
    }
}

impl Dial<SubscribeUp, SubscribeDown> for Nodes {
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        self.dialled.fetch_add(1, Ordering::Relaxed);
        let nodes = self.nodes.lock().unwrap();
        let (name, publisher) = &nodes[peer];
        let dialled = match publisher {
            Some(publisher) => Ok(Link { peer: (*name).into(), ..served(publisher, EDGE, 64).0 }),
            None => Err(DialError {
                peer: (*name).into(),
                source: Box::new(io::Error::from(io::ErrorKind::ConnectionRefused)),
            }),
        };
        Box::pin(async move { dialled })
    }

    fn peers(&self) -> usize {
        self.nodes.lock().unwrap().len()
    }
}

struct Running {
    status: watch::Receiver<FollowerStatus>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), feed::FeedError>>,
}

fn start(cluster: &TestCluster, edge: &Edge, nodes: &Nodes) -> Running {
    let parts = FollowerParts {
        dial: Arc::new(nodes.clone()),
        clock: cluster.clock.clone(),
        entropy: Arc::new(SimEntropy::new(5)),
        offload: Arc::new(Inline),
        keys: Arc::new(NoKeys),
    };

    let follower = Follower::new(edge.open(), FollowerOptions::new(CLUSTER, EDGE), parts);
    let status = follower.status();
    let stop = CancellationToken::new();
    let task = tokio::spawn(follower.run(stop.clone()));
    Running { status, stop, task }
}

impl Running {
    /// Advances the clock in small steps until `done` accepts the status, and returns the time that passed.
    async fn wait_until(
        &mut self,
        cluster: &TestCluster,
        what: &str,
        done: impl Fn(&FollowerStatus) -> bool,
    ) -> Duration {
        let began = cluster.clock.monotonic();
        for _ in 0..4000 {
            settle().await;
            if self.status.wait_for(&done).now_or_never().is_some() {
                return cluster.clock.monotonic() - began;
            }
            cluster.clock.advance(Duration::from_millis(10));
        }
        panic!("never: {what}; {:?}", self.status.borrow())
    }

    async fn shutdown(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

fn follows(peer: &'static str) -> impl Fn(&FollowerStatus) -> bool {
    move |status| status.sync == SyncState::Following && status.peer.as_deref() == Some(peer)
}

/// Applies a tick on all these control nodes.
fn tick(cluster: &mut TestCluster, publishers: &[&Arc<Publisher>]) {
    cluster.tick();
    let time = UnixMillis::new(cluster.clock.wall().get());
    for publisher in publishers {
        publisher.ticked(&cluster.state, time);
    }
}

#[tokio::test]
async fn edge_skips_a_lagging_upstream() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    let ahead = cluster.publisher.clone();
    let behind = cluster.lagging(4);
    let nodes = Nodes::of(&[("ahead", &ahead), ("behind", &behind), ("gone", &behind)]);
    nodes.stop_node("gone");

    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, &edge, &nodes);
    running.wait_until(&cluster, "the first", follows("ahead")).await;
    assert_eq!(edge.observer.position(), Some(at(10)));

    // Open a second stream with the edge's identity, so that `ahead` disconnects the edge. Of the other two nodes, one
    // lags and one is down.
    let (mut duplicate, _) = served(&ahead, EDGE, 8);
    let hello = wire::internal::Hello {
        cluster: CLUSTER.as_bytes().to_vec().into(),
        node: EDGE.get(),
        feature_level: u32::MAX,
        ..Default::default()
    };
    let message = Some(wire::internal::subscribe_up::Message::Hello(hello));
    duplicate.sender.send(SubscribeUp { message }).await.unwrap();
    running.wait_until(&cluster, "dropped", |status| status.peer.is_none()).await;
    drop(duplicate);

    cluster.write(5);
    running.wait_until(&cluster, "back", follows("ahead")).await;
    running.wait_until(&cluster, "the rest", |status| status.published == Some(at(15))).await;

    let seen = edge.observer.positions();
    assert!(seen.is_sorted_by(|one, next| one < next), "{seen:?}");
    running.shutdown().await;
}

#[tokio::test]
async fn edge_waits_when_all_upstreams_lag() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    let edge = Edge::new(&cluster.clock);
    let nodes = Nodes::of(&[("ahead", &cluster.publisher)]);
    let mut running = start(&cluster, &edge, &nodes);
    running.wait_until(&cluster, "the first", follows("ahead")).await;
    running.shutdown().await;

    let one = cluster.lagging(4);
    let other = cluster.lagging(6);
    let nodes = Nodes::of(&[("one", &one), ("other", &other)]);
    let mut running = start(&cluster, &edge, &nodes);
    for _ in 0..3000 {
        settle().await;
        cluster.clock.advance(Duration::from_millis(10));
    }

    assert!(running.status.borrow().last_error.as_ref().is_some_and(|error| error.contains("REFUSED_KIND_BEHIND")));
    let dialled = nodes.dialled();
    assert!((4..60).contains(&dialled), "{dialled} dials in half a minute");

    cluster.catch_up(&other);
    running.wait_until(&cluster, "one caught up", follows("other")).await;
    cluster.write(1);
    cluster.catch_up(&other);
    running.wait_until(&cluster, "the tail", |status| status.published == Some(at(11))).await;
    running.shutdown().await;
}

#[tokio::test]
async fn edge_leaves_upstream_partitioned_from_quorum() {
    let mut cluster = TestCluster::new();
    cluster.write(3);
    let quorum = cluster.publisher.clone();
    let partitioned = cluster.lagging(4);
    let edge = Edge::new(&cluster.clock);
    let nodes = Nodes::of(&[("alone", &partitioned), ("majority", &quorum)]);
    let mut running = start(&cluster, &edge, &nodes);

    tick(&mut cluster, &[&partitioned]);
    running.wait_until(&cluster, "a checkpoint", |status| status.checkpoint.is_some()).await;
    running.wait_until(&cluster, "the first", follows("alone")).await;
    let last_checkpoint = edge.observer.checkpoint().unwrap().time;

    // From here on, only the quorum applies ticks. The stream from the partitioned node stays open but silent.
    cluster.write(2);
    let elapsed = running.wait_until(&cluster, "the other", follows("majority")).await;
    assert!((Duration::from_secs(2)..Duration::from_secs(4)).contains(&elapsed), "after {elapsed:?}");
    assert_eq!(
        edge.observer.checkpoint().map(|seen| seen.time),
        Some(last_checkpoint),
        "nothing has made it younger meanwhile"
    );

    running.wait_until(&cluster, "what was missed", |status| status.published == Some(at(6))).await;
    tick(&mut cluster, &[]);
    running.wait_until(&cluster, "a new checkpoint", |status| status.checkpoint > Some(last_checkpoint)).await;
    let seen = edge.observer.positions();
    assert!(seen.is_sorted_by(|one, next| one < next), "{seen:?}");
    running.shutdown().await;
}

#[tokio::test]
async fn edge_avoids_forked_upstream_for_ten_seconds() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    let good = cluster.publisher.clone();
    let edge = Edge::new(&cluster.clock);
    let only = Nodes::of(&[("good", &good)]);
    let mut running = start(&cluster, &edge, &only);
    running.wait_until(&cluster, "the first", follows("good")).await;
    running.shutdown().await;

    let mut other = TestCluster::new();
    other.commit(vec![crate::harness::put(1, "another history")]);
    other.write(20);
    let nodes = Nodes::of(&[("forked", &other.publisher), ("good", &good)]);
    let mut running = start(&cluster, &edge, &nodes);
    let waited = running.wait_until(&cluster, "the good one", follows("good")).await;
    assert!(waited < Duration::from_millis(300), "after {waited:?}");
    assert_eq!((running.status.borrow().faults, running.status.borrow().last_fault), (1, Some("fork")));

    // The edge does not redial the forked node in that time, even if the good one goes down.
    nodes.stop_node("good");
    for _ in 0..7 {
        settle().await;
        cluster.clock.advance(Duration::from_secs(1));
    }
    assert_eq!(running.status.borrow().faults, 1);

    running.wait_until(&cluster, "asked again", |status| status.faults == 2).await;
    assert_eq!(edge.observer.position(), Some(at(10)), "what is held stays");
    running.shutdown().await;
}
