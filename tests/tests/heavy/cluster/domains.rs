//! Key domains under repeated revocations.

use tests::{
    process::{Fleet, STORE, until},
    support::{
        domains::{run, until_read},
        fleet::metric,
    },
};
use wire::v1;

/// The key epoch is destroyed before the edge receives it, so the edge must catch up from a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_recovers_after_missing_a_key_epoch() {
    let mut fleet = Fleet::start(1, 0).await;
    // With this many domains, the epoch limit is reached quickly, and old epochs are destroyed within seconds.
    let domains: Vec<_> = (1..state::limits::DOMAINS_MAX).map(|number| format!("d{number}")).collect();
    for name in &domains {
        fleet
            .operator()
            .client
            .create_domain(v1::CreateDomainRequest { name: name.clone(), ..Default::default() })
            .await
            .unwrap();
    }

    let lost = ["lost-1", "lost-2", "lost-3", "lost-4"];
    for edge in lost {
        fleet.add_edge_for_domains(edge, &format!("global,{}", domains.join(","))).await;
        fleet.kill(edge);
    }

    fleet.add_edge_for_domains("away", "d1").await;
    run(&fleet, &format!("store move {STORE} --domain d1 --yes")).await;
    let bound = fleet.operator().create_bound("DB", b"before").await;
    fleet.reader("away").get_at("DB", bound).await.unwrap();
    fleet.kill("away");

    // Each revocation needs a new key epoch, so at the limit it must wait until an old one is destroyed.
    for edge in lost {
        run(&fleet, &format!("node revoke {edge} --yes")).await;
        fleet.operator().set("DB", edge.as_bytes()).await;
    }
    until("epoch 2 of d1 to be destroyed", async || {
        let oldest = run(&fleet, "key status --format json").await.json()["domains"][0]["epochs"][0]["epoch"].as_u64();
        if oldest > Some(2) { Ok(()) } else { Err(format!("the oldest is {oldest:?}")) }
    })
    .await;

    let count_sent =
        |fleet: &Fleet| metric(fleet, "control-1", "cinnabar_feed_snapshot_sent_bytes_total").unwrap_or(0.0);
    let sent_before = count_sent(&fleet);
    fleet.start_node("away").await;
    until_read(&fleet, "away", "DB", Ok("lost-4")).await;
    assert!(count_sent(&fleet) > sent_before, "the edge got a snapshot");
}
