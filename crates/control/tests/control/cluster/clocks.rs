//! Sets a leader's wall clock wrong and right again. Each node has a clock of its own.

use runtime::RealClock;
use seams::Clock;
use wire::v1;

use super::create_secret;
use crate::harness::{Cluster, leader, show, until, with_store};

/// Certificates live longer than this, but clocks may differ by far less.
const STEP_MS: i64 = 600_000;

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_clock_is_wrong_says_so_gives_way_and_dates_nothing_by_it() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.three().await;
    let all = cluster.client(&[1, 2, 3]);
    with_store(&all).await;
    let wrong = leader(&all).await;
    let node = &nodes[wrong as usize - 1];
    let says =
        async |text: &str| until(text, async || node.control.readiness().report().contains(text).then_some(())).await;
    says("[+] clock ready").await;

    cluster.set_clock(wrong, STEP_MS);
    let there = cluster.client(&[wrong]);
    create_secret(&there, "AT_ONCE").await;
    says("[-] clock not ready: this node's clock is 600 s ahead of the clocks of most control nodes").await;
    assert!(!node.control.readiness().is_ready());
    let others: Vec<u64> = (1..=3).filter(|node| *node != wrong).collect();
    let elsewhere = cluster.client(&others);
    until("another one leads", async || (leader(&elsewhere).await != wrong).then_some(())).await;
    create_secret(&there, "LATER").await;
    for name in ["AT_ONCE", "LATER"] {
        let created = show(&elsewhere, name).await.unwrap().created_ms;
        assert!(created < RealClock::new().wall().get() + 2_000, "{name} is dated {created}");
    }
    // The node with the wrong clock does not end a token too early either.
    let grants = vec![v1::TokenGrant { role: "reporter".into(), ..Default::default() }];
    let token = v1::CreateTokenRequest {
        name: "short".into(),
        grants,
        expires_in_ms: STEP_MS as u64 / 2,
        ..Default::default()
    };
    let token = elsewhere.create_token(token).await.unwrap().token;
    cluster.client_with(&[wrong], &token).who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    let status = elsewhere.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
    for row in &status.members {
        let expected = if row.member.as_ref().unwrap().node_id == wrong { STEP_MS } else { 0 };
        assert!(row.clock_ahead_ms.unwrap().abs_diff(expected) < 1_000, "{status:?}");
    }

    cluster.set_clock(wrong, 0);
    says("[+] clock ready").await;
    for node in nodes {
        node.stop().await;
    }
}
