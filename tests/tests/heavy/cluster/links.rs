//! Connections between nodes that are cut for some of them or in one direction only, that are slow, or that lose
//! packets.

use std::time::Duration;

use tests::{
    process::{Fleet, LinkConditions, until},
    support::fleet::{
        clients, followed_by, go_on, judge, log, metric, others, until_diagnosed, until_no_fault, until_silent,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_cluster_with_cut_long_and_lossy_cables_loses_nothing() {
    let mut fleet = Fleet::start(3, 2).await;
    let (mut writers, readers) = clients(&fleet).await;

    // Two voters cannot reach each other, but both reach the third.
    let leader = fleet.leader().await;
    for (number, other) in others(&fleet, &leader).into_iter().enumerate() {
        fleet.net.part(&leader, &other);
        go_on(&mut writers, &format!("{leader} parted from {other}")).await;
        // The nodes notice the silence after 5 s, so ask only once.
        if number == 0 {
            until_diagnosed(&fleet, &[("link_cut", &leader)]).await;
        }
        fleet.net.mend();
        go_on(&mut writers, "mended").await;
    }
    for heard in [false, true] {
        edge_goes_elsewhere(&fleet, heard).await;
    }

    // Each round trip takes 300 ms, and the leader is killed meanwhile.
    let long = LinkConditions { delay: Duration::from_millis(150), lost_one_in: 0 };
    fleet.net.set_conditions(LinkConditions { lost_one_in: 50, ..long });
    let leader = fleet.leader().await;
    fleet.kill(&leader);
    go_on(&mut writers, "leader killed over long cables").await;
    until_silent(&fleet, &leader).await;
    fleet.start_node(&leader).await;
    fleet.net.set_conditions(LinkConditions::default());
    judge(&fleet, writers, readers).await;
    long_cables_keep_an_idle_cluster_together(&fleet, long).await;
}

/// Without writes, only heartbeats and the tick of each second hold a cluster together.
async fn long_cables_keep_an_idle_cluster_together(fleet: &Fleet, long: LinkConditions) {
    const TICKS: f64 = 8.0;
    fleet.net.set_conditions(long);
    let leader = fleet.leader().await;
    let applied = || metric(fleet, &leader, "cinnabar_consensus_applied_index").unwrap_or_default();
    let before = applied();
    until("some idle seconds", async || {
        if applied() >= before + TICKS { Ok(()) } else { Err(format!("{} of {TICKS} ticks", applied() - before)) }
    })
    .await;
    assert_eq!(fleet.leader().await, leader, "nobody had a reason to elect another");
    until_no_fault(fleet).await;
    fleet.operator_at(&[&leader]).try_create("IDLE", b"v").await.unwrap();
}

/// An edge does not hear the control node that it follows, or is not heard by it. It must find another one, and say
/// why.
async fn edge_goes_elsewhere(fleet: &Fleet, heard: bool) {
    let upstream =
        until("the edge to follow somebody", async || followed_by(fleet, "edge-1").await.ok_or_else(String::new)).await;
    let (from, to) = if heard { (upstream.as_str(), "edge-1") } else { ("edge-1", upstream.as_str()) };
    let logged = log(fleet, "edge-1").len();
    fleet.net.part_one_way(from, to);
    let operator = fleet.operator();
    let position = operator.create_bound(if heard { "DEAF" } else { "DUMB" }, b"v").await;
    // The edge must get the change while the connection is still cut.
    operator.live(position).await;
    let said = log(fleet, "edge-1")[logged..].to_owned();
    let dropped = said.lines().any(|line| {
        line.contains("another upstream has newer data")
            || line.contains("no data from") && line.contains("closing the stream")
            || line.contains("the stream to") && line.contains("closed")
    });
    assert!(dropped, "edge-1 does not say why it went elsewhere:\n{said}");
    fleet.net.mend();
}
