//! The leader's work for a fleet that changes: one epoch for many departures, and the removal of edges that have
//! vanished.

mod support;

use std::time::Duration;

use wire::{ErrorKind, v1};

use self::support::{MINUTE, find_active_epoch, let_pass, register_edges, remove, share_one_epoch};
use crate::harness::{Cluster, rejected, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn departures_share_one_epoch_that_the_leader_makes_within_an_hour_even_after_a_restart() {
    // These are more edges than one command has envelopes for.
    share_one_epoch(300).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn epoch_of_a_departure_does_not_put_off_the_scheduled_reseal() {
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
    let_pass(&cluster, MINUTE * 60, Duration::ZERO);
    until("the departure has its epoch", async || (find_active_epoch(&client).await.epoch == 2).then_some(())).await;

    let_pass(&cluster, MINUTE * (23 * 60 + 1), MINUTE * 60);
    let (job, next_ms) = until("the reseal begins", async || {
        let mut rotation = read_rotation().await;
        Some((rotation.reseals.pop()?, rotation.next_rotation_ms))
    })
    .await;
    assert!(next_ms > job.began_ms, "the next rotation is not due at once");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edges_that_are_unseen_for_long_enough_are_removed_in_portions() {
    let cluster = Cluster::new(1).await;
    register_edges(&cluster, 103).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = node.operator();
    let ask = |time: Duration, dry_run| {
        client.remove_unseen_nodes(v1::RemoveUnseenNodesRequest { unseen_for_ms: time.as_millis() as u64, dry_run })
    };
    let count =
        async |time, dry_run| ask(time, dry_run).await.map(|reply| (reply.nodes.len(), reply.remaining)).unwrap();

    rejected(ask(MINUTE, false).await, ErrorKind::InvalidArgument);
    let_pass(&cluster, MINUTE * 20, Duration::ZERO);
    assert_eq!(count(MINUTE * 30, false).await, (0, 0));
    assert_eq!(count(MINUTE * 15, true).await, (100, 2));
    assert_eq!(count(MINUTE * 15, false).await, (100, 2));
    assert_eq!(count(MINUTE * 15, false).await, (2, 0));
    node.stop().await;
    assert_eq!(cluster.state().await.count_members().unwrap(), 1);
}
