//! Tests how the leader handles edges that leave: many departures cause one new key epoch, and vanished edges are
//! removed.

mod support;

use std::time::Duration;

use client::Client;
use wire::{ErrorKind, v1};

use self::support::{MINUTE, advance_time, find_active_epoch, register_edges, remove, share_one_epoch};
use crate::harness::{Cluster, create, delete, item, rejected, set, until, with_store};

/// Edges that leave within an hour cause only one rotation, even if the control node restarts meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_edge_departures_cause_one_key_rotation() {
    // Use so many edges that their envelopes do not fit into one command.
    share_one_epoch(300).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_departure_does_not_postpone_scheduled_reseal() {
    let cluster = Cluster::new(1).await;
    register_edges(&cluster, 3).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = node.operator();

    let kek_every_ms = Some(24 * 60 * 60_000);
    let reseal_after_rotation = Some(true);
    client
        .change_key_settings(v1::ChangeKeySettingsRequest { kek_every_ms, reseal_after_rotation, ..Default::default() })
        .await
        .unwrap();
    let read_rotation = async || client.key_status(v1::KeyStatusRequest::default()).await.unwrap().rotation.unwrap();

    until("edge-2 has its envelope", async || (find_active_epoch(&client).await.nodes == 3).then_some(())).await;
    remove(&client, "edge-2").await;
    advance_time(&cluster, MINUTE * 60, Duration::ZERO);
    until("the departure has its epoch", async || (find_active_epoch(&client).await.epoch == 2).then_some(())).await;

    advance_time(&cluster, MINUTE * (23 * 60 + 1), MINUTE * 60);
    let (job, next_ms) = until("the reseal begins", async || {
        let mut rotation = read_rotation().await;
        Some((rotation.reseals.pop()?, rotation.next_rotation_ms))
    })
    .await;
    assert!(next_ms > job.began_ms, "the next rotation is not due at once");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unseen_edges_are_removed_in_batches() {
    let cluster = Cluster::new(1).await;
    register_edges(&cluster, 103).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = node.operator();

    let remove_unseen = |time: Duration, dry_run| {
        client.remove_unseen_nodes(v1::RemoveUnseenNodesRequest { unseen_for_ms: time.as_millis() as u64, dry_run })
    };
    let count = async |time, dry_run| {
        remove_unseen(time, dry_run).await.map(|reply| (reply.nodes.len(), reply.remaining)).unwrap()
    };

    rejected(remove_unseen(MINUTE, false).await, ErrorKind::InvalidArgument);

    advance_time(&cluster, MINUTE * 20, Duration::ZERO);
    assert_eq!(count(MINUTE * 30, false).await, (0, 0));
    assert_eq!(count(MINUTE * 15, true).await, (100, 2));
    assert_eq!(count(MINUTE * 15, false).await, (100, 2));
    assert_eq!(count(MINUTE * 15, false).await, (2, 0));

    node.stop().await;
    assert_eq!(cluster.state().await.count_members().unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_that_is_away_fails_only_the_withdrawals_that_it_could_ignore() {
    let cluster = Cluster::new(1).await;
    register_edges(&cluster, 2).await;
    let node = cluster.start(1).await;
    node.ready().await;
    with_store(&node.operator()).await;
    node.operator().write_secrets(create(vec![item("HELD", "1")])).await.unwrap();

    // After a restart, the edge may have been seen at any earlier time.
    node.stop().await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = cluster.client(&[1]);

    let wait = async |client: &Client, receipt: Option<v1::Receipt>| {
        let position = receipt.unwrap().position.unwrap().into();
        client.wait_live(position, Duration::from_secs(20)).await.map_err(|failed| failed.error)
    };
    let count = async |client: &Client, receipt: Option<v1::Receipt>| {
        let live = client.wait_live(receipt.unwrap().position.unwrap().into(), Duration::ZERO).await.unwrap();
        (live.lingering, live.away)
    };
    let edge = vec!["edge-2".to_owned()];
    let none = Vec::<String>::new();
    advance_time(&cluster, MINUTE * 11, Duration::ZERO);

    let replaced = client.write_secrets(set("HELD", "2")).await.unwrap().receipt;
    assert_eq!(count(&client, replaced).await, (none.clone(), edge.clone()));

    client.write_secrets(create(vec![item("LATER", "1")])).await.unwrap();
    let never_held = client.write_secrets(delete(&["LATER"], false)).await.unwrap().receipt;
    assert_eq!(count(&client, never_held).await, (none.clone(), edge.clone()));

    let deleted = client.write_secrets(delete(&["HELD"], false)).await.unwrap().receipt;
    let unmet = wait(&client, deleted).await.unwrap_err();
    assert!(unmet.kind == ErrorKind::NotLive && unmet.message.contains("edge-2 is away"), "{unmet:?}");
    assert!(!unmet.kind.retryable());

    // The edge still has the first secret of this name.
    client.write_secrets(create(vec![item("HELD", "3")])).await.unwrap();
    let deleted_again = client.write_secrets(delete(&["HELD"], false)).await.unwrap().receipt;
    assert_eq!(count(&client, deleted_again).await, (edge, none.clone()));

    // It stops counting when it can no longer serve.
    advance_time(&cluster, MINUTE * 60 * 24 * 7, MINUTE * 11);
    assert_eq!(count(&client, deleted).await, (none.clone(), none));
    node.stop().await;
}
