//! Every control node gives the same receipt, wherever the edges are connected.

use std::time::Duration;

use client::Client;
use futures::stream::BoxStream;
use runtime::RealClock;
use seams::Clock;
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status};
use types::{Hash, Position};
use wire::{
    internal::{self, feed_client::FeedClient, peers_server::PeersServer, subscribe_up::Message},
    v1,
};

use crate::harness::{CLUSTER, Cluster, TIMEOUT, create, item, show, until, with_store};

const EDGES: [u64; 2] = [101, 102];

/// An edge as a control node sees it: a stream of acknowledgements.
struct Edge {
    up: mpsc::Sender<internal::SubscribeUp>,
    _reads: tokio::task::JoinHandle<()>,
}

impl Edge {
    /// Subscribes at `node` as an edge without data.
    async fn subscribe(cluster: &Cluster, edge: u64, node: u64) -> Self {
        let (up, messages) = mpsc::channel(8);
        let feature_level = state::FEATURE_LEVEL_MAX.get();
        let hello = internal::Hello {
            cluster: CLUSTER.as_bytes().to_vec().into(),
            node: edge,
            feature_level,
            ..Default::default()
        };
        send(&up, Message::Hello(hello)).await;

        let stream =
            FeedClient::new(cluster.channel(edge, node)).max_decoding_message_size(wire::FEED_MESSAGE_BYTES_MAX);
        let mut frames = { stream }.subscribe(ReceiverStream::new(messages)).await.unwrap().into_inner();
        let reads = tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                assert!(!matches!(frame.message, Some(internal::subscribe_down::Message::Refused(_))), "{frame:?}");
            }
        });
        Self { up, _reads: reads }
    }

    /// Acknowledges `position` with this hash of the chain.
    async fn acknowledge(&self, position: Position, hash: Hash) {
        let position =
            internal::FeedPosition { generation: position.generation.get(), revision: position.revision.get() };
        let ack = internal::Ack {
            position: Some(position),
            chain_hash: hash.as_bytes().to_vec().into(),
            ..Default::default()
        };
        send(&self.up, Message::Ack(ack)).await;
    }
}

async fn send(up: &mpsc::Sender<internal::SubscribeUp>, message: Message) {
    up.send(internal::SubscribeUp { message: Some(message) }).await.unwrap();
}

/// Writes a secret and waits until every node has applied it. Returns its position and the chain hash there.
async fn write_and_replicate(all: &[Client], name: &str) -> (Position, Hash) {
    let receipt = all[0].write_secrets(create(vec![item(name, "value")])).await.unwrap().receipt.unwrap();
    let position = Position::from(receipt.position.unwrap());

    let mut hash = None;
    for client in all {
        let status = until("the node has applied it", async || {
            let status = client.status(v1::ShowStatusRequest {}).await.unwrap();
            (status.position.map(Position::from) == Some(position)).then_some(status)
        });
        hash = Some(status.await.chain_hash.parse().unwrap());
    }
    (position, hash.unwrap())
}

async fn status(client: &Client, name: &str) -> v1::SecretStatus {
    show(client, name).await.unwrap().status()
}

/// The numbers of edges that have the position and of all edges, and the names of those that are behind.
async fn live(client: &Client, position: Position) -> (u32, u32, Vec<String>) {
    let reply = client.wait_live(position, Duration::ZERO).await.unwrap();
    (reply.edges_live, reply.edges_known, reply.behind)
}

async fn fleet(client: &Client) -> Vec<v1::FleetNode> {
    client.list_fleet(v1::ListFleetRequest::default()).await.unwrap().nodes
}

/// A fake node 3 that is partitioned from node 1. It still reports to node 2 that its edge holds `held`.
struct PartitionedPeer {
    held: Position,
}

#[tonic::async_trait]
impl internal::peers_server::Peers for PartitionedPeer {
    type WatermarksStream = BoxStream<'static, Result<internal::WatermarksReply, Status>>;

    async fn watermarks(
        &self,
        request: Request<internal::WatermarksRequest>,
    ) -> Result<Response<Self::WatermarksStream>, Status> {
        if request.get_ref().from != 2 {
            return Err(Status::unavailable("the link is cut"));
        }

        let durable =
            Some(internal::FeedPosition { generation: self.held.generation.get(), revision: self.held.revision.get() });
        let row =
            internal::Watermark { node: EDGES[1], durable, connected: true, feature_level: 1, ..Default::default() };
        let reply = internal::WatermarksReply { rows: vec![row], standing: Some(internal::ControlStanding::default()) };
        let repeats = futures::stream::unfold(reply.clone(), |reply| async {
            RealClock::new().sleep(Duration::from_millis(500)).await;
            Some((Ok(reply.clone()), reply))
        });
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(reply)).chain(repeats))))
    }

    async fn hand_over(
        &self,
        _: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverReply>, Status> {
        Err(Status::unavailable("not asked for here"))
    }

    async fn read_audit(
        &self,
        _: tonic::Request<wire::internal::ReadAuditRequest>,
    ) -> Result<tonic::Response<wire::internal::ReadAuditReply>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn seen(&self, _: Request<internal::SeenRequest>) -> Result<Response<internal::SeenReply>, Status> {
        Err(Status::unavailable("not asked for here"))
    }
}

/// Waits until an edge is known to be connected to a control node. An empty name means that it is connected to none.
async fn until_connected(client: &Client, edge: u64, control: &str) {
    let known =
        async || fleet(client).await.iter().any(|row| row.node_id == edge && row.connected_to == control).then_some(());
    until(&format!("edge {edge} is known to be at {control:?}"), known).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_agree_across_nodes_despite_crashes_and_partitions() {
    let cluster = Cluster::new(3).await;
    cluster.register_edges(&EDGES).await;
    let mut nodes = cluster.start_three_voters().await;
    let all = [1, 2, 3].map(|node| cluster.client(&[node]));
    with_store(&all[0]).await;

    for row in fleet(&all[1]).await.iter().filter(|row| row.role() == v1::NodeRole::Edge) {
        assert_eq!(
            (row.seen_ms, row.durable, row.certificate_ends_ms, &row.connected_to[..]),
            (0, None, 0, ""),
            "it never came"
        );
    }

    let (first, hash) = write_and_replicate(&all, "FIRST").await;
    let one = Edge::subscribe(&cluster, EDGES[0], 1).await;
    let two = Edge::subscribe(&cluster, EDGES[1], 3).await;
    one.acknowledge(first, hash).await;
    two.acknowledge(first, hash).await;
    for client in &all {
        let reply = client.wait_live(first, TIMEOUT).await.unwrap();
        assert_eq!((reply.edges_live, reply.edges_known, reply.behind.len()), (2, 2, 0));
        assert_eq!(status(client, "FIRST").await, v1::SecretStatus::Active);
    }

    // One edge lags. It is not connected to the node that is queried first.
    let (second, hash) = write_and_replicate(&all, "SECOND").await;
    one.acknowledge(second, hash).await;
    for client in &all {
        let reached = until("the news of the other edge has come", async || {
            Some(live(client, second).await).filter(|live| live.0 == 1)
        });
        assert_eq!(reached.await, (1, 2, vec!["edge-102".to_owned()]));
        assert_eq!(status(client, "SECOND").await, v1::SecretStatus::Pending);

        let rows = fleet(client).await;
        let row = |id: u64| rows.iter().find(|row| row.node_id == id).unwrap();
        assert_eq!((&row(101).connected_to[..], &row(102).connected_to[..]), ("control-1", "control-3"));
        assert_eq!(
            (row(101).lag_revisions, row(102).lag_revisions),
            (Some(0), Some(second.revision.get() - first.revision.get()))
        );
        assert!(row(101).certificate_ends_ms > 0 && row(102).certificate_ends_ms > 0 && row(102).seen_ms > 0);

        let controls = async || {
            let rows = fleet(client).await;
            let leaders = rows.iter().filter(|row| row.connected_to == "leader").count();
            let mut rows = rows.iter().filter(|row| row.role() == v1::NodeRole::Control);
            (leaders == 1 && rows.all(|row| row.lag_revisions == Some(0) && row.certificate_ends_ms > 0)).then_some(())
        };
        until("each node knows how the others stand", controls).await;
    }

    // The edge's control node dies. The edge was seen a moment ago, so it still counts as behind until it connects
    // elsewhere.
    nodes.pop().unwrap().kill();
    let survivors = &all[..2];
    until_connected(&survivors[0], EDGES[1], "").await;

    let (third, hash) = write_and_replicate(survivors, "THIRD").await;
    one.acknowledge(third, hash).await;
    until("the one that is connected has it", async || (live(&survivors[0], third).await.0 == 1).then_some(())).await;
    assert_eq!(live(&survivors[0], third).await, (1, 2, vec!["edge-102".to_owned()]));

    let two = Edge::subscribe(&cluster, EDGES[1], 2).await;
    two.acknowledge(third, hash).await;
    for client in survivors {
        let reply = client.wait_live(third, TIMEOUT).await.unwrap();
        assert_eq!((reply.edges_live, reply.edges_known), (2, 2), "it is one edge, as before");
        until_connected(client, EDGES[1], "control-2").await;
        assert_eq!(status(client, "THIRD").await, v1::SecretStatus::Active);
    }

    // The dead control node is back, and the edge returns to it.
    nodes.push(cluster.start(3).await);
    nodes[2].ready().await;
    drop(two);
    let two = Edge::subscribe(&cluster, EDGES[1], 3).await;
    two.acknowledge(third, hash).await;
    for client in &all {
        until_connected(client, EDGES[1], "control-3").await;
        until("both have it", async || {
            client.wait_live(third, Duration::ZERO).await.unwrap().is_everywhere().then_some(())
        })
        .await;
    }

    // Partition node 3 from node 1 only. The edge at node 3 then loses its disk and restarts, which only node 2 learns.
    nodes.pop().unwrap().kill();
    let fake = cluster.serve_fake(3, PeersServer::new(PartitionedPeer { held: second })).await;
    let at_two = async || {
        Some(all[1].wait_live(third, Duration::ZERO).await.unwrap()).filter(|reply| reply.behind == ["edge-102"])
    };
    assert_eq!(until("node 2 hears it", at_two).await.controls_unheard, 0);

    let at_one = async || {
        Some(all[0].wait_live(third, Duration::ZERO).await.unwrap()).filter(|reply| reply.controls_unheard > 0)
    };
    let reply = until("node 1 hears that it lives", at_one).await;
    assert_eq!((reply.edges_live, reply.edges_known, reply.unheard.clone()), (2, 2, vec!["control-3".to_owned()]));
    assert!(!reply.is_everywhere());
    assert_eq!(status(&all[0], "THIRD").await, v1::SecretStatus::Pending);
    let waits = all[0].wait_live(third, Duration::from_secs(1)).await.unwrap_err().error;
    assert!(waits.reason == "committed_not_live" && waits.message.contains("control-3"), "{waits:?}");

    // Once no node can reach node 3, it delays no receipt, and a waiting caller gets its response.
    let waiting = all[0].wait_live(third, TIMEOUT);
    let (waited, ()) = tokio::join!(waiting, async { drop(fake) });
    assert!(waited.unwrap().is_everywhere());
    assert_eq!(status(&all[0], "THIRD").await, v1::SecretStatus::Active);

    for node in nodes {
        node.stop().await;
    }
}
