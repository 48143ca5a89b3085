//! Skews a leader's wall clock and then corrects it. Each node has its own clock.

use runtime::RealClock;
use seams::Clock;
use wire::v1;

use super::create_secret;
use crate::harness::{Cluster, leader, show, until, with_store};

/// The injected clock skew: far above the allowed skew, but within the lifetime of the certificates.
const SKEW_MS: i64 = 600_000;

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_skewed_clock_steps_down() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let all = cluster.client(&[1, 2, 3]);
    with_store(&all).await;

    let skewed = leader(&all).await;
    let node = &nodes[skewed as usize - 1];
    let until_reported =
        async |text: &str| until(text, async || node.control.readiness().report().contains(text).then_some(())).await;
    until_reported("[+] clock ready").await;

    cluster.set_clock(skewed, SKEW_MS);
    let at_skewed = cluster.client(&[skewed]);
    create_secret(&at_skewed, "AT_ONCE").await;
    until_reported("[-] clock not ready: this node's clock is 600 s ahead of the clocks of most control nodes").await;
    assert!(!node.control.readiness().is_ready());

    let others: Vec<u64> = (1..=3).filter(|node| *node != skewed).collect();
    let elsewhere = cluster.client(&others);
    until("another one leads", async || (leader(&elsewhere).await != skewed).then_some(())).await;
    create_secret(&at_skewed, "LATER").await;
    for name in ["AT_ONCE", "LATER"] {
        let created = show(&elsewhere, name).await.unwrap().created_ms;
        assert!(created < RealClock::new().wall().get() + 2_000, "{name} is dated {created}");
    }

    // The skewed node does not expire a token early either.
    let grants = vec![v1::TokenGrant { role: "reporter".into(), ..Default::default() }];
    let token = v1::CreateTokenRequest {
        name: "short".into(),
        grants,
        expires_in_ms: SKEW_MS as u64 / 2,
        ..Default::default()
    };
    let token = elsewhere.create_token(token).await.unwrap().token;
    cluster.client_with(&[skewed], &token).who_am_i(v1::WhoAmIRequest {}).await.unwrap();

    let status = elsewhere.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
    for row in &status.members {
        let expected = if row.member.as_ref().unwrap().node_id == skewed { SKEW_MS } else { 0 };
        assert!(row.clock_ahead_ms.unwrap().abs_diff(expected) < 1_000, "{status:?}");
    }

    cluster.set_clock(skewed, 0);
    until_reported("[+] clock ready").await;
    for node in nodes {
        node.stop().await;
    }
}
