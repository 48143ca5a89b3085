//! Runs a follower's loop over in-memory streams, fed by a publisher or by the test. The test advances the clock.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use feed::{
    FeedError, Follower, FollowerCore, FollowerOptions, FollowerParts, FollowerStatus, Inline, Liveness, NoKeys,
    Offload, SyncState,
};
use futures::FutureExt;
use seams::sim::{DiskFaults, SimEntropy};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use types::{NodeId, Position};
use wire::internal::{SubscribeDown, SubscribeUp, subscribe_up::Message as Up};

use crate::harness::{
    CLUSTER, Dialer, EDGE, Edge, Line, TestCluster, at, batch, checkpoint, line, options, other_key, served, settle,
};

/// A running follower and its control handles.
pub(crate) struct Running {
    pub(crate) dialer: Dialer,
    status: watch::Receiver<FollowerStatus>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), FeedError>>,
}

pub(crate) fn start(cluster: &TestCluster, core: FollowerCore, node: NodeId) -> Running {
    start_with(cluster, core, node, Arc::new(Inline))
}

pub(crate) fn start_relaying(
    cluster: &TestCluster,
    mut core: FollowerCore,
    node: NodeId,
    relay: &Arc<feed::Relay>,
) -> Running {
    core.feed_relay(relay.clone());
    spawn_follower(cluster, core, node, Arc::new(Inline), |follower| follower.with_hook(relay.hook()))
}

fn start_with(cluster: &TestCluster, core: FollowerCore, node: NodeId, offload: Arc<dyn Offload>) -> Running {
    spawn_follower(cluster, core, node, offload, |follower| follower)
}

fn spawn_follower(
    cluster: &TestCluster,
    core: FollowerCore,
    node: NodeId,
    offload: Arc<dyn Offload>,
    configure: impl FnOnce(Follower) -> Follower,
) -> Running {
    let dialer = Dialer::default();
    let parts = FollowerParts {
        dial: Arc::new(dialer.clone()),
        clock: cluster.clock.clone(),
        entropy: Arc::new(SimEntropy::new(node.get())),
        offload,
        keys: Arc::new(NoKeys),
    };
    let follower = configure(Follower::new(core, FollowerOptions::new(CLUSTER, node), parts));

    let status = follower.status();
    let stop = CancellationToken::new();
    let task = tokio::spawn(follower.run(stop.clone()));
    Running { dialer, status, stop, task }
}

impl Running {
    pub(crate) async fn wait_until(&mut self, what: &str, done: impl Fn(&FollowerStatus) -> bool) -> FollowerStatus {
        let waited = tokio::time::timeout(Duration::from_secs(20), self.status.wait_for(done)).await;
        waited.unwrap_or_else(|_| panic!("never: {what}; {:?}", self.task)).unwrap().clone()
    }

    async fn wait_for_position(&mut self, position: Position) {
        self.wait_until("the position", |status| status.published >= Some(position)).await;
    }

    pub(crate) async fn shutdown(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// Advances the clock in small steps while the tasks run, until `done` accepts the follower's status.
async fn advance_until(
    cluster: &TestCluster,
    running: &mut Running,
    what: &str,
    done: impl Fn(&FollowerStatus) -> bool,
) -> FollowerStatus {
    for _ in 0..600 {
        settle().await;
        if let Some(Ok(status)) = running.status.wait_for(&done).now_or_never() {
            return status.clone();
        }
        cluster.clock.advance(Duration::from_millis(50));
    }
    panic!("never: {what}; {:?}", running.status.borrow())
}

#[tokio::test]
async fn follower_acknowledges_immediately_on_request() {
    let mut cluster = TestCluster::new();
    cluster.enable_on_demand_acks();
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);
    let (link, _serving) = served(&cluster.publisher, EDGE, 4);
    running.dialer.add(link);
    advance_until(&cluster, &mut running, "the beginning", |status| status.published == Some(at(2))).await;

    cluster.write(1);
    running.wait_for_position(at(3)).await;
    settle().await;
    let acks = cluster.publisher.acks();
    assert_eq!(acks.row(EDGE).unwrap().durable, Some(at(2)));

    let live = tokio::time::timeout(Duration::from_secs(20), acks.wait_live(at(3), |_| true)).await.unwrap();
    assert_eq!(live, Liveness { live: 1, of: 1 });
}

#[tokio::test]
async fn follower_receives_and_acknowledges_new_writes() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);
    let (link, _serving) = served(&cluster.publisher, EDGE, 4);
    running.dialer.add(link);
    advance_until(&cluster, &mut running, "the beginning", |status| status.published == Some(at(1))).await;

    for _ in 0..10 {
        cluster.write(3);
        running.wait_for_position(cluster.position()).await;
    }

    let live = cluster.publisher.acks().wait_live(cluster.position(), |_| true);
    let live = tokio::time::timeout(Duration::from_secs(20), live).await.unwrap();
    assert_eq!(live, Liveness { live: 1, of: 1 });
    assert_eq!(running.status.borrow().sync, SyncState::Following);
    assert_eq!(edge.observer.checkpoint(), None, "no tick, no checkpoint");

    cluster.tick();
    let position = cluster.checkpoint(0).statement.position;
    running.wait_until("a checkpoint", |status| status.checkpoint.is_some()).await;
    assert_eq!(edge.observer.checkpoint().map(|seen| seen.position), Some(position));
    running.shutdown().await;
}

#[tokio::test]
async fn empty_follower_bootstraps_during_writes() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);

    // The link buffers one message, and writes are interleaved with messages, so the snapshot spans many revisions.
    let (link, _serving) = served(&cluster.publisher, EDGE, 1);
    running.dialer.add(link);
    for _ in 0..300 {
        cluster.write(1);
        tokio::task::yield_now().await;
    }

    running.wait_for_position(cluster.position()).await;
    assert_eq!(edge.observer.served().map(|served| served.state.state_root()), Some(cluster.propagated().state_root()));
    running.shutdown().await;
}

#[tokio::test]
async fn follower_fails_over_to_another_node() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);
    let (link, first) = served(&cluster.publisher, EDGE, 4);
    running.dialer.add(link);
    advance_until(&cluster, &mut running, "the first", |status| status.published == Some(at(1))).await;

    first.abort();
    running.wait_until("alone", |status| status.sync == SyncState::Alone).await;
    cluster.write(5);
    assert_eq!(edge.observer.position(), Some(at(1)), "the last good state is served meanwhile");

    // Restart the control node. It loses its buffered change sets, so the lagging edge needs a snapshot.
    cluster.restart(options());
    let (link, _second) = served(&cluster.publisher, EDGE, 4);
    running.dialer.add(link);
    advance_until(&cluster, &mut running, "the second", |status| status.published == Some(at(6))).await;
    cluster.write(1);
    running.wait_for_position(at(7)).await;
    running.shutdown().await;
}

#[tokio::test]
async fn follower_closes_a_stalled_stream() {
    let cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);
    let (link, mut ends): (_, Line<SubscribeDown, SubscribeUp>) = line(4);
    running.dialer.add(link);
    settle().await;
    assert!(matches!(ends.receiver.recv().await.and_then(|up| up.message), Some(Up::Hello(_))));

    cluster.clock.advance(Duration::from_secs(5));
    settle().await;
    // An edge without data rejects checkpoints, so send a batch to show progress.
    ends.sender.send(batch(&cluster.sets, Some(&cluster.sign()))).await.unwrap();
    running.wait_for_position(at(1)).await;
    cluster.clock.advance(Duration::from_secs(6));
    settle().await;
    assert_eq!(running.status.borrow().peer.as_deref(), Some("memory"), "ten seconds count from the last news");

    // A repeated checkpoint is not progress.
    let old = cluster.checkpoint(1);
    for _ in 0..8 {
        ends.sender.send(checkpoint(&old)).await.unwrap();
        cluster.clock.advance(Duration::from_secs(3));
        settle().await;
        if running.status.borrow().peer.is_none() {
            break;
        }
    }

    let status = running.wait_until("dropped", |status| status.peer.is_none() && status.last_error.is_some()).await;
    assert!(status.last_error.unwrap().contains("no data from memory"));
    running.shutdown().await;
}

#[tokio::test]
async fn follower_reconnects_after_a_forged_batch() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut running = start(&cluster, edge.open(), EDGE);
    let (link, mut ends): (_, Line<SubscribeDown, SubscribeUp>) = line(4);
    running.dialer.add(link);
    settle().await;

    let forged = other_key().sign(cluster.sign().statement, crate::harness::CONTROL, 1);
    ends.sender.send(batch(&cluster.sets, Some(&forged))).await.unwrap();
    let status = running.wait_until("the fault", |status| status.faults == 1).await;
    assert_eq!((status.last_fault, status.published, status.sync), (Some("bad_signature"), None, SyncState::NotSynced));
    assert!(matches!(ends.receiver.recv().await.and_then(|up| up.message), Some(Up::Hello(_))));
    assert!(ends.receiver.recv().await.is_none(), "the stream is dropped");

    cluster.write(2);
    let (link, _serving) = served(&cluster.publisher, EDGE, 4);
    running.dialer.add(link);
    advance_until(&cluster, &mut running, "healed", |status| status.published == Some(at(3))).await;
    running.shutdown().await;
}

type Work = Box<dyn FnOnce() + Send>;

/// Holds offloaded jobs until the test runs them.
#[derive(Default)]
struct DeferredOffload(Mutex<Vec<Work>>);

impl Offload for DeferredOffload {
    fn run(&self, work: Work) {
        self.0.lock().unwrap().push(work);
    }
}

#[tokio::test]
async fn failed_follower_waits_for_background_writes() {
    let mut cluster = TestCluster::new();
    let mut edge = Edge::new(&cluster.clock);
    edge.snapshot_every_bytes = 1;
    let offload = Arc::new(DeferredOffload::default());
    let mut running = start_with(&cluster, edge.open(), EDGE, offload.clone());
    let (link, ends): (_, Line<SubscribeDown, SubscribeUp>) = line(4);
    running.dialer.add(link);

    // A fold follows the first batch, and a snapshot file the second.
    ends.sender.send(batch(&cluster.sets, Some(&cluster.sign()))).await.unwrap();
    advance_until(&cluster, &mut running, "the batch", |status| status.published == Some(at(1))).await;
    settle().await;
    offload.0.lock().unwrap().drain(..).for_each(|work| work());

    cluster.write(1);
    ends.sender.send(batch(&cluster.sets[1..], Some(&cluster.sign()))).await.unwrap();
    advance_until(&cluster, &mut running, "the second batch", |status| status.published == Some(at(2))).await;
    settle().await;
    let snapshot = offload.0.lock().unwrap().pop().unwrap();

    edge.disk.set_faults(DiskFaults { sync_fails: true, ..Default::default() });
    cluster.write(1);
    ends.sender.send(batch(&cluster.sets[2..], Some(&cluster.sign()))).await.unwrap();
    running.wait_until("the failure", |status| status.last_error.is_some()).await;
    settle().await;
    assert!(!running.task.is_finished());

    edge.disk.set_faults(DiskFaults::default());
    snapshot();
    assert!(matches!(running.task.await.unwrap(), Err(FeedError::Log { .. })));
    assert_eq!(edge.files("edge/snapshots").len(), 1);
}

#[tokio::test]
async fn follower_updates_high_water_mark_while_disconnected() {
    use seams::Clock;
    let cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    core.handle(vec![batch(&cluster.sets, Some(&cluster.sign()))]).unwrap();
    let wall = cluster.clock.wall();
    core.handle(vec![checkpoint(&cluster.checkpoint(wall.get()))]).unwrap();

    let running = start(&cluster, core, EDGE);
    for _ in 0..10 {
        settle().await;
        cluster.clock.advance(Duration::from_secs(50));
    }
    settle().await;

    // Simulate a power cut: abort the follower without letting it close its files.
    running.task.abort();
    assert!(running.task.await.is_err());
    edge.disk.crash(&SimEntropy::new(5));

    edge.open();
    let seen = edge.observer.checkpoint().unwrap();
    assert!(seen.restored_wall >= Some(wall.plus(Duration::from_secs(400))), "{seen:?}");
}
