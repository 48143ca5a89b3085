use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock},
};

use feed::{AcksOptions, Liveness, StreamClaim, Via};
use seams::{
    LinkClosed,
    sim::{ManualClock, SimEntropy},
};
use tokio_util::sync::CancellationToken;
use types::{Generation, Position, Revision};

use super::*;

const A: NodeId = NodeId::new(1);
const B: NodeId = NodeId::new(2);
const C: NodeId = NodeId::new(3);
const EDGE: NodeId = NodeId::new(101);

fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

/// Three control nodes in one process, with links that can be cut.
struct TestCluster {
    clock: Arc<ManualClock>,
    exchanges: BTreeMap<NodeId, Arc<Exchange>>,
    silent: Mutex<BTreeSet<NodeId>>,
    gone: Mutex<BTreeSet<NodeId>>,
    /// Each pair is a listener and a node whose messages it does not receive.
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    opened: Mutex<usize>,
    streams: Mutex<BTreeMap<(NodeId, NodeId), StreamClaim>>,
}

/// Connects one of the nodes to the others.
struct Calls {
    own: NodeId,
    cluster: Arc<OnceLock<Arc<TestCluster>>>,
}

impl PeerCalls for Calls {
    fn other_members(&self) -> Vec<NodeId> {
        let cluster = self.cluster.get().unwrap();
        let gone = cluster.gone.lock().unwrap();
        cluster.exchanges.keys().copied().filter(|node| *node != self.own && !gone.contains(node)).collect()
    }

    fn watermarks(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<Box<dyn RecvHalf<internal::WatermarksReply>>, DialError>> {
        let cluster = self.cluster.get().unwrap().clone();
        *cluster.opened.lock().unwrap() += 1;
        let reporter = Reporter::new(cluster.exchanges[&node].clone());
        let listener = self.own;
        Box::pin(async move { Ok(Box::new(Stream { cluster, node, listener, reporter }) as Box<dyn RecvHalf<_>>) })
    }

    fn query_last_seen(&self, node: NodeId, edges: Vec<NodeId>) -> BoxFuture<'_, Result<Vec<LastSeen>, DialError>> {
        Box::pin(async move { Ok(self.cluster.get().unwrap().acks(node).list_last_seen(edges)) })
    }
}

struct Stream {
    cluster: Arc<TestCluster>,
    node: NodeId,
    listener: NodeId,
    reporter: Reporter,
}

impl RecvHalf<internal::WatermarksReply> for Stream {
    fn recv(&mut self) -> BoxFuture<'_, Result<internal::WatermarksReply, LinkClosed>> {
        Box::pin(async move {
            let reply = self.reporter.next().await;
            let cut = self.cluster.cut.lock().unwrap().contains(&(self.listener, self.node));
            if cut || self.cluster.silent.lock().unwrap().contains(&self.node) {
                std::future::pending::<()>().await;
            }
            Ok(reply)
        })
    }
}

/// Creates the empty state of a newly started `node`.
fn new_exchange(node: NodeId, clock: &Arc<ManualClock>) -> Arc<Exchange> {
    let status = ControlStatus { applied: at(node.get()), unlocked: true, ..ControlStatus::default() };
    Arc::new(Exchange {
        node,
        acks: Acks::new(AcksOptions::default(), clock.clone()),
        peer_reports: Arc::new(PeerReports::default()),
        clock: clock.clone(),
        own: Box::new(move || status),
    })
}

impl TestCluster {
    /// Starts all three nodes. Their tasks run only while a test waits.
    fn start() -> (Arc<Self>, CancellationToken) {
        let clock = Arc::new(ManualClock::at(UnixMillis::new(1_000_000)));
        let exchanges = [A, B, C].map(|node| (node, new_exchange(node, &clock))).into();
        let (silent, gone, cut, opened, streams) = Default::default();
        let cluster = Arc::new(Self { clock, exchanges, silent, gone, cut, opened, streams });

        let stop = CancellationToken::new();
        let known = Arc::new(OnceLock::new());
        known.get_or_init(|| cluster.clone());
        for (node, exchange) in &cluster.exchanges {
            let calls = Arc::new(Calls { own: *node, cluster: known.clone() });
            tokio::spawn(listen(exchange.clone(), calls, Arc::new(SimEntropy::new(node.get())), stop.clone()));
        }
        (cluster, stop)
    }

    fn acks(&self, node: NodeId) -> &Arc<Acks> {
        &self.exchanges[&node].acks
    }

    /// `edge` acknowledges a revision on its stream at `node`. If there is no stream yet, it opens one.
    fn acknowledge(&self, node: NodeId, edge: NodeId, revision: u64) {
        let mut streams = self.streams.lock().unwrap();
        let stream = streams.entry((node, edge)).or_insert_with(|| self.acks(node).claim(edge, FeatureLevel::new(1)).0);
        assert!(stream.acknowledge(at(revision), FeatureLevel::new(1)));
    }

    /// Advances the clock in small steps until `done` returns true. The test fails if that takes longer than `within`.
    async fn until(&self, what: &str, within: Duration, done: impl Fn() -> bool) -> Duration {
        let step = Duration::from_millis(10).max(within / 1000);
        let mut passed = Duration::ZERO;
        loop {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
            if done() {
                return passed;
            }

            assert!(passed < within, "not within {within:?}: {what}");
            self.clock.advance(step);
            passed += step;
        }
    }
}

#[tokio::test]
async fn acknowledgement_reaches_all_nodes_within_one_interval() {
    let (cluster, stop) = TestCluster::start();
    cluster
        .until("all have heard each other", Duration::from_secs(5), || {
            cluster
                .exchanges
                .values()
                .all(|e| [A, B, C].iter().filter(|n| e.peer_reports.is_connected(**n)).count() == 2)
        })
        .await;

    cluster.acknowledge(A, EDGE, 5);
    let all =
        || [A, B, C].iter().all(|node| cluster.acks(*node).count_live(at(5), |_| true) == Liveness { live: 1, of: 1 });
    let took = cluster.until("the edge counts everywhere", Duration::from_secs(2), all).await;

    assert!(took <= INTERVAL, "{took:?}");
    assert_eq!(cluster.acks(B).row(EDGE).map(|row| row.via), Some(Via::Node(A)));
    assert_eq!(cluster.exchanges[&C].peer_reports.last_report(B).map(|known| known.status.applied), Some(at(2)));
    stop.cancel();
}

#[tokio::test]
async fn receipt_counts_acknowledgements_sent_to_other_nodes() {
    let (cluster, stop) = TestCluster::start();
    cluster.acknowledge(A, EDGE, 5);
    cluster.acknowledge(B, NodeId::new(102), 4);
    cluster.until("both count", Duration::from_secs(5), || cluster.acks(C).count_live(at(4), |_| true).live == 2).await;

    let acks = cluster.acks(C).clone();
    let wait = tokio::spawn(async move { acks.wait_live(at(5), |_| true).await });
    cluster.clock.advance(Duration::from_secs(3));
    assert!(!wait.is_finished());

    cluster.acknowledge(B, NodeId::new(102), 5);
    cluster.until("the wait is over", Duration::from_secs(2), || wait.is_finished()).await;
    assert_eq!(wait.await.unwrap(), Liveness { live: 2, of: 2 });
    stop.cancel();
}

#[tokio::test]
async fn peers_learn_immediately_about_a_waiting_receipt() {
    let (cluster, stop) = TestCluster::start();
    let behind_relay = Some(internal::BehindRelay { relay: 100, stream: 1, signed_ms_ago: 0 });
    let row = internal::Watermark { node: EDGE.get(), connected: true, behind_relay, ..Default::default() };
    cluster.acks(A).merge(NodeId::new(4), &[parse_report(&row)]);
    cluster.acknowledge(A, NodeId::new(100), 4);
    cluster
        .until("A has just reported", Duration::from_secs(5), || {
            [B, C].iter().all(|node| !cluster.acks(*node).rows().is_empty())
        })
        .await;

    cluster.acks(A).want(at(5));
    cluster
        .until("all ask their relays", INTERVAL / 5, || [B, C].iter().all(|node| cluster.acks(*node).wanted() == at(5)))
        .await;
    assert_eq!(cluster.acks(B).wanted_here(), Position::default(), "a demand is not passed on");

    stop.cancel();
}

#[tokio::test]
async fn edge_positions_are_kept_when_peer_goes_silent() {
    let (cluster, stop) = TestCluster::start();
    cluster.acknowledge(A, EDGE, 5);
    cluster.until("it counts", Duration::from_secs(5), || cluster.acks(B).count_live(at(5), |_| true).live == 1).await;

    cluster.silent.lock().unwrap().insert(A);
    let gone = || {
        cluster.acks(B).row(EDGE).is_some_and(|row| !row.connected)
            && !cluster.exchanges[&B].peer_reports.is_connected(A)
    };
    cluster.until("the silence is noticed", SILENCE_MAX + HEARTBEAT + HEARTBEAT, gone).await;
    assert_eq!(cluster.acks(B).count_live(at(5), |_| true), Liveness { live: 1, of: 1 }, "it was seen a moment ago");

    cluster.silent.lock().unwrap().clear();
    let back = || cluster.acks(B).row(EDGE).is_some_and(|row| row.via == Via::Node(A));
    cluster.until("it is heard again", Duration::from_secs(10), back).await;
    stop.cancel();
}

#[tokio::test]
async fn partially_partitioned_peer_counts_as_running() {
    const PAST_AGE: Duration = Duration::from_secs(660);
    let (cluster, stop) = TestCluster::start();
    let elsewhere =
        |node: NodeId| cluster.exchanges[&node].peer_reports.connected_elsewhere(node).into_iter().collect::<Vec<_>>();
    let peers = |node: NodeId| cluster.exchanges[&node].peer_reports.connected_peers();

    cluster.acknowledge(A, NodeId::new(102), 6);
    cluster.acknowledge(B, EDGE, 5);
    let all = || peers(A) == [B, C] && peers(B) == [A, C] && peers(C) == [A, B] && cluster.acks(A).rows().len() == 2;
    cluster.until("all hear each other", Duration::from_secs(5), all).await;
    cluster
        .until("and say so", Duration::from_secs(2), || [A, B, C].into_iter().all(|node| elsewhere(node).is_empty()))
        .await;

    cluster.cut.lock().unwrap().extend([(A, B), (B, A)]);
    let noticed = || elsewhere(A) == [B] && elsewhere(B) == [A];
    cluster.until("each knows that the other lives", SILENCE_MAX + HEARTBEAT + HEARTBEAT, noticed).await;
    assert!(elsewhere(C).is_empty());

    cluster.clock.advance(PAST_AGE);
    cluster.until("C is heard again after the leap", Duration::from_secs(5), noticed).await;
    // B's edge has aged out of A's table, so the table alone would wrongly show that all edges have revision 6.
    assert_eq!(
        cluster.acks(A).count_live(at(6), |_| true),
        Liveness { live: 1, of: 1 },
        "the other edge is past its age here"
    );
    cluster
        .until("C knows both", Duration::from_secs(5), || {
            cluster.acks(C).count_live(at(6), |_| true) == Liveness { live: 1, of: 2 }
        })
        .await;

    cluster.silent.lock().unwrap().insert(B);
    let dead = || elsewhere(A).is_empty() && peers(A) == [C];
    cluster.until("nobody hears it, so nobody waits for it", SILENCE_MAX + HEARTBEAT * 3, dead).await;

    cluster.silent.lock().unwrap().clear();
    cluster.until("it is heard by one again", Duration::from_secs(10), || elsewhere(A) == [B]).await;

    cluster.cut.lock().unwrap().clear();
    cluster
        .until("the link is restored", Duration::from_secs(10), || elsewhere(A).is_empty() && peers(A) == [B, C])
        .await;
    assert_eq!(cluster.acks(A).count_live(at(6), |_| true), Liveness { live: 1, of: 2 });
    stop.cancel();
}

#[tokio::test]
async fn reports_from_a_removed_member_are_ignored() {
    let (cluster, stop) = TestCluster::start();
    cluster.acknowledge(A, EDGE, 5);
    cluster.until("it counts", Duration::from_secs(5), || cluster.acks(B).count_live(at(5), |_| true).live == 1).await;

    cluster.gone.lock().unwrap().insert(A);
    cluster
        .until("it is left", Duration::from_secs(5), || {
            !cluster.exchanges[&B].peer_reports.is_connected(A) && !cluster.exchanges[&C].peer_reports.is_connected(A)
        })
        .await;

    let opened = *cluster.opened.lock().unwrap();
    cluster.acknowledge(A, EDGE, 9);
    cluster.clock.advance(Duration::from_secs(30));
    cluster.until("time passes", Duration::from_secs(30), || cluster.exchanges[&B].peer_reports.is_connected(C)).await;
    assert_eq!(cluster.acks(B).count_live(at(9), |_| true), Liveness { live: 0, of: 1 });
    assert!(*cluster.opened.lock().unwrap() <= opened + 4, "at most the ones among those that stay were opened again");
    stop.cancel();
}

#[tokio::test]
async fn reporter_sends_the_full_table_before_updates() {
    let (cluster, stop) = TestCluster::start();
    stop.cancel();
    for number in 0..2500 {
        cluster.acknowledge(A, NodeId::new(1000 + number), 1);
    }

    let mut reporter = Reporter::new(cluster.exchanges[&A].clone());
    let mut batches = Vec::new();
    for _ in 0..3 {
        batches.push(reporter.next().await.rows.len());
    }
    assert_eq!(batches, [1000, 1000, 500], "no time has passed");

    let clock = cluster.clock.clone();
    let next = tokio::spawn(async move {
        let mut rows = Vec::new();
        for _ in 0..2 {
            let reply = reporter.next().await;
            rows.push((clock.monotonic(), reply.rows.len()));
        }
        rows
    });

    for number in 0..3 {
        cluster.acknowledge(A, NodeId::new(1000 + number), 2);
    }
    cluster.until("a change and a heartbeat", Duration::from_secs(5), || next.is_finished()).await;
    let messages = next.await.unwrap();
    assert_eq!(messages, [(INTERVAL, 3), (INTERVAL + HEARTBEAT, 0)]);
}

#[tokio::test]
async fn restart_does_not_extend_wait_for_offline_edge() {
    const MINUTE: Duration = Duration::from_secs(60);
    let (cluster, stop) = TestCluster::start();
    let [long_down, recently_down, healthy] = [101, 102, 103].map(NodeId::new);
    let known = |node: NodeId, edges: usize| cluster.acks(node).rows().len() == edges;

    // Only A sees the first two edges, and reports them to the others.
    cluster.acknowledge(A, long_down, 5);
    cluster.until("the others know of it", Duration::from_secs(5), || known(B, 1) && known(C, 1)).await;
    cluster.streams.lock().unwrap().clear();
    cluster
        .until("and that it went", Duration::from_secs(5), || {
            [B, C].iter().all(|node| !cluster.acks(*node).rows()[0].connected)
        })
        .await;

    cluster.clock.advance(MINUTE * 60 * 24);
    cluster.acknowledge(A, recently_down, 5);
    cluster.acknowledge(B, healthy, 6);
    cluster.until("the others know all", Duration::from_secs(10), || known(B, 3) && known(C, 3)).await;
    cluster.streams.lock().unwrap().remove(&(A, recently_down));
    cluster
        .until("and that it went, too", Duration::from_secs(5), || {
            cluster.acks(B).row(recently_down).is_some_and(|row| !row.connected)
        })
        .await;

    // A is killed, and its next process knows nothing.
    cluster.gone.lock().unwrap().insert(A);
    let restarted = new_exchange(A, &cluster.clock);
    restarted.acks.expect_nodes([long_down, recently_down, healthy]);
    let shared = Arc::new(OnceLock::new());
    shared.get_or_init(|| cluster.clone());
    let calls = Arc::new(Calls { own: A, cluster: shared });
    tokio::spawn(listen(restarted.clone(), calls.clone(), Arc::new(SimEntropy::new(4)), stop.clone()));
    let recalling = tokio::spawn(recall(restarted.clone(), calls));

    let live = || restarted.acks.count_live(at(6), |_| true);
    cluster.until("A learns of the healthy edge", Duration::from_secs(5), || live().live == 1).await;
    assert_eq!(live().of, 3, "either of the others may have been seen a moment ago");

    let took = cluster.until("the others have said when they saw them", MINUTE, || recalling.is_finished()).await;
    assert!(took > MINUTE / 3, "running edges get time to reconnect first: {took:?}");
    assert_eq!(
        live(),
        Liveness { live: 1, of: 2 },
        "receipts wait for the recently seen edge, but not for the long gone one"
    );
    assert!(restarted.acks.row(long_down).unwrap().unseen_for.unwrap() >= MINUTE * 60 * 24);
    assert_eq!(cluster.acks(B).count_live(at(6), |_| true), live());

    cluster.clock.advance(MINUTE * 9);
    cluster.until("ten minutes are over for that one, too", MINUTE, || live() == Liveness { live: 1, of: 1 }).await;
    stop.cancel();
}

#[tokio::test]
async fn receipts_wait_for_all_edges_after_full_restart() {
    let (cluster, stop) = TestCluster::start();
    for node in [A, B, C] {
        cluster.acks(node).expect_nodes([EDGE]);
    }
    let shared = Arc::new(OnceLock::new());
    shared.get_or_init(|| cluster.clone());
    let recalling = tokio::spawn(recall(cluster.exchanges[&A].clone(), Arc::new(Calls { own: A, cluster: shared })));

    const MINUTE: Duration = Duration::from_secs(60);
    cluster.until("A has queried repeatedly", MINUTE * 2, || cluster.clock.monotonic() >= MINUTE).await;
    cluster.clock.advance(MINUTE * 8);
    cluster
        .until("they hear each other after the leap", Duration::from_secs(10), || {
            cluster.exchanges[&A].peer_reports.connected_peers() == [B, C]
        })
        .await;
    assert_eq!(cluster.acks(A).expected(), [EDGE], "nobody knows better than to wait");

    cluster.until("nobody is expected any more", MINUTE * 2, || recalling.is_finished()).await;
    assert!(cluster.clock.monotonic() >= MINUTE * 10);
    stop.cancel();
}
