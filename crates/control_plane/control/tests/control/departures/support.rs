//! Departures from a fleet of any size, shared by the quick and the heavy tests.

use std::time::Duration;

use client::Client;
use futures::{StreamExt, stream};
use runtime::{OsEntropy, RealClock};
use seal::NodeKeyPair;
use seams::Clock;
use state::{CommandBody, EnvelopeHolder, NewNode, record::NodeRole};
use types::{KekEpoch, KeyDomain, NodeId};
use wire::v1::{self, EpochState};

use crate::harness::{Cluster, create, item, set, until, with_store};

pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// Registers the edges 2 to `last`. They share an envelope key, and never connect.
pub(crate) async fn register_edges(cluster: &Cluster, last: u64) {
    let log = cluster.fixture(1).log().await;
    let envelope_key = NodeKeyPair::generate(&OsEntropy).unwrap().public().encode();
    let register = |number: u64| {
        let node = NewNode {
            id: NodeId::new(number),
            name: format!("edge-{number}").parse().unwrap(),
            role: NodeRole::Edge,
            public_key: number.to_be_bytes().to_vec(),
            envelope_key: envelope_key.clone(),
            labels: Default::default(),
            address: None,
            feature_level: state::FEATURE_LEVEL_MAX,
        };
        log.propose(cluster.fixture(1).first_operator(), CommandBody::RegisterNode { node })
    };

    stream::iter(2..=last).for_each_concurrent(64, register).await;
    log.close().await;
}

/// Advances the wall and monotonic clocks by `time`. `already_advanced` is the sum of all earlier calls.
pub(crate) fn advance_time(cluster: &Cluster, time: Duration, already_advanced: Duration) {
    cluster.set_clock(1, (already_advanced + time).as_millis() as i64);
    cluster.advance_time(1, time);
}

pub(crate) async fn remove(client: &Client, node: &str) -> v1::RemoveNodeReply {
    client.remove_node(v1::RemoveNodeRequest { node: node.into(), ..Default::default() }).await.unwrap()
}

pub(crate) async fn find_active_epoch(client: &Client) -> v1::EpochStatus {
    let status = client.key_status(v1::KeyStatusRequest::default()).await.unwrap();
    *status.domains[0].epochs.iter().find(|epoch| epoch.state() == EpochState::Active).unwrap()
}

async fn list_exposed(client: &Client, node: &str) -> Vec<String> {
    let reply = client.node_exposure(v1::ExposureRequest { node: node.into(), page: None }).await.unwrap();
    let mut names: Vec<_> = reply.secrets.into_iter().map(|secret| secret.secret_name).collect();
    names.sort();
    names
}

#[expect(clippy::print_stdout, reason = "`scripts/drill` shows the figures")]
pub(crate) async fn share_one_epoch(last: u64) {
    let cluster = Cluster::new(1).await;
    register_edges(&cluster, last).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = cluster.client(&[1]);
    with_store(&client).await;
    client.write_secrets(create(vec![item("BEFORE", "one")])).await.unwrap();

    // Wait until every node has an envelope for the first epoch.
    let clock = RealClock::new();
    while u64::from(find_active_epoch(&client).await.nodes) < last {
        assert!(clock.monotonic() < MINUTE * 9, "the first envelopes are overdue");
        clock.sleep(Duration::from_millis(last / 10)).await;
    }

    // Removing two edges schedules a single key rotation, which does not start yet.
    let due_ms = remove(&client, "edge-2").await.new_keys_ms;
    assert_eq!(remove(&client, "edge-3").await.new_keys_ms, due_ms);
    client.write_secrets(create(vec![item("MEANWHILE", "two")])).await.unwrap();
    assert_eq!(find_active_epoch(&client).await.epoch, 1);
    node.stop().await;

    // After a restart, the leader still creates the epoch when it is due. Writes continue meanwhile.
    let node = cluster.start(1).await;
    node.ready().await;
    let client = cluster.client(&[1]);
    let clock = RealClock::new();
    advance_time(&cluster, MINUTE * 51, Duration::ZERO);

    let mut slowest_write = Duration::ZERO;
    let mut writes = 0_u32;
    while find_active_epoch(&client).await.epoch == 1 {
        let began = clock.monotonic();
        assert!(began < MINUTE * 9, "the epoch is overdue");
        writes += 1;
        client.write_secrets(set("MEANWHILE", writes.to_string())).await.unwrap();
        slowest_write = slowest_write.max(clock.monotonic() - began);
        clock.sleep(Duration::from_millis(last / 10)).await;
    }

    println!(
        "{last} nodes: the epoch took {:?}, and the slowest of {writes} writes {slowest_write:?}",
        clock.monotonic()
    );

    advance_time(&cluster, MINUTE, MINUTE * 51);
    client.write_secrets(create(vec![item("AFTER", "three")])).await.unwrap();
    assert_eq!(list_exposed(&client, "edge-3").await, ["BEFORE", "MEANWHILE"]);

    // A day later the registry no longer lists the two removed edges, but they can still be looked up and revoked.
    advance_time(&cluster, MINUTE * 24 * 60, MINUTE * 52);
    let list_former =
        async || client.list_nodes(v1::ListNodesRequest { page: None, former: true }).await.unwrap().nodes;
    until("both are former nodes", async || (list_former().await.len() == 2).then_some(())).await;
    client.revoke_node(v1::RevokeNodeRequest { node: "edge-2".into(), ..Default::default() }).await.unwrap();
    assert_eq!(list_exposed(&client, "edge-2").await, ["BEFORE", "MEANWHILE"]);
    node.stop().await;

    let state = cluster.state().await;
    let domain = KeyDomain::global();
    let has_envelope =
        |node| state.envelope(&domain, KekEpoch::new(2), EnvelopeHolder::Node(NodeId::new(node))).unwrap().is_some();
    assert_eq!(state.active_kek_epoch(&domain).unwrap().unwrap().n, KekEpoch::new(2));
    assert_eq!((1..=last).filter(|node| !has_envelope(*node)).collect::<Vec<_>>(), [2, 3]);
}
