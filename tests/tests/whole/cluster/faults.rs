//! Elections after the leader is killed.

use tests::{
    process::{Fleet, FleetOptions, Role},
    support::fleet::{log, other_controls, until_failover},
};

#[tokio::test(flavor = "multi_thread")]
async fn refused_connection_to_the_leader_triggers_an_early_election() {
    const REJECTION: &str = "the leader refuses connections";
    // Connect the nodes directly, because the test proxies would accept connections for a dead node.
    let mut fleet = Fleet::start_with(3, 0, FleetOptions { direct: true, ..Default::default() }).await;
    let has_noticed =
        |fleet: &Fleet| fleet.names(Role::Control).iter().any(|name| log(fleet, name).contains(REJECTION));
    fleet.operator().create_bound("AFTERWARDS", b"value").await;

    let frozen = fleet.leader().await;
    fleet.freeze(&frozen);
    until_failover(&fleet, &other_controls(&fleet, &frozen)[0], &frozen).await;
    fleet.thaw(&frozen);

    // Write through every node, to be sure that each is connected to the new leader. A node responds only after it has
    // applied the write.
    for name in fleet.names(Role::Control) {
        fleet.operator_at(&[&name]).set("AFTERWARDS", name.as_bytes()).await;
    }
    assert!(!has_noticed(&fleet));

    let killed = fleet.leader().await;
    fleet.kill(&killed);
    until_failover(&fleet, &other_controls(&fleet, &killed)[0], &killed).await;
    assert!(has_noticed(&fleet));
}
