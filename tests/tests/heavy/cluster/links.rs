//! Partial and one-way network partitions, slow links and packet loss.

use std::time::Duration;

use tests::{
    process::{Fleet, LinkConditions, until},
    support::fleet::{
        clients, log, metric, other_controls, until_diagnosed, until_healthy, until_silent, until_writes_resume,
        upstream_of, verify_workload,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_acknowledged_writes_survive_network_faults() {
    let mut fleet = Fleet::start(3, 2).await;
    let (mut writers, readers) = clients(&fleet).await;

    // Two voters cannot reach each other, but both reach the third.
    let leader = fleet.leader().await;
    for (number, other) in other_controls(&fleet, &leader).into_iter().enumerate() {
        fleet.net.partition(&leader, &other);
        until_writes_resume(&mut writers, &format!("{leader} partitioned from {other}")).await;
        // The nodes take 5 s to detect the partition, so check the diagnosis only once.
        if number == 0 {
            until_diagnosed(&fleet, &[("link_cut", &leader)]).await;
        }
        fleet.net.heal();
        until_writes_resume(&mut writers, "healed").await;
    }

    for cut_inbound in [false, true] {
        check_edge_switches_upstream(&fleet, cut_inbound).await;
    }

    // Each round trip takes 300 ms, and the leader is killed meanwhile.
    let slow = LinkConditions { delay: Duration::from_millis(150), lost_one_in: 0 };
    fleet.net.set_conditions(LinkConditions { lost_one_in: 50, ..slow });
    let leader = fleet.leader().await;
    fleet.kill(&leader);
    until_writes_resume(&mut writers, "leader killed over slow links").await;
    until_silent(&fleet, &leader).await;
    fleet.start_node(&leader).await;

    fleet.net.set_conditions(LinkConditions::default());
    verify_workload(&fleet, writers, readers).await;
    check_idle_cluster_keeps_leader(&fleet, slow).await;
}

/// Checks that slow links cause no election in an idle cluster, where followers receive only heartbeats and one tick
/// per second.
async fn check_idle_cluster_keeps_leader(fleet: &Fleet, slow: LinkConditions) {
    const TICKS: f64 = 8.0;
    fleet.net.set_conditions(slow);
    let leader = fleet.leader().await;

    let applied = || metric(fleet, &leader, "cinnabar_consensus_applied_index").unwrap_or_default();
    let before = applied();
    until("some idle seconds", async || {
        if applied() >= before + TICKS { Ok(()) } else { Err(format!("{} of {TICKS} ticks", applied() - before)) }
    })
    .await;

    assert_eq!(fleet.leader().await, leader, "nobody had a reason to elect another");
    until_healthy(fleet).await;
    fleet.operator_at(&[&leader]).try_create("IDLE", b"v").await.unwrap();
}

/// Blocks one direction between an edge and its upstream. The edge must switch to another upstream, and log why.
async fn check_edge_switches_upstream(fleet: &Fleet, cut_inbound: bool) {
    let upstream =
        until("the edge to follow somebody", async || upstream_of(fleet, "edge-1").await.ok_or_else(String::new)).await;
    let (from, to) = if cut_inbound { (upstream.as_str(), "edge-1") } else { ("edge-1", upstream.as_str()) };
    let log_offset = log(fleet, "edge-1").len();
    fleet.net.partition_one_way(from, to);

    let operator = fleet.operator();
    let position = operator.create_bound(if cut_inbound { "DEAF" } else { "DUMB" }, b"v").await;
    // The edge must receive the write while its old connection is still blocked.
    operator.until_live(position).await;

    let output = log(fleet, "edge-1")[log_offset..].to_owned();
    let dropped = output.lines().any(|line| {
        line.contains("another upstream has newer data")
            || line.contains("no data from") && line.contains("closing the stream")
            || line.contains("the stream to") && line.contains("closed")
    });
    assert!(dropped, "edge-1 did not log why it switched upstream:\n{output}");
    fleet.net.heal();
}
