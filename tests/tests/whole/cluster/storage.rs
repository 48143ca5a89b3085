//! The limits on stored data, as operators meet them.

use tests::{
    process::{Fleet, FleetOptions, Tier},
    support::{
        apps::AppCluster,
        fleet::{metric, until_diagnosed, until_healthy},
        stalls::until_denied,
    },
};
use wire::ErrorKind;

/// A `.env` file with 100 values of 1,900 bytes, which edges cache.
fn make_junk(round: usize) -> String {
    (0..100).map(|number| format!("JUNK_{number}={round:01900}\n")).collect()
}

async fn read_bytes(cluster: &AppCluster) -> u64 {
    cluster.json("account quota show").await["bytes"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_serves_a_replica_that_is_larger_than_its_cache() {
    let edge = "\n[limits]\nindex_bytes_max = \"1MiB\"\n".to_owned();
    let mut fleet = Fleet::start_with(1, 1, FleetOptions { edge, direct: true, ..FleetOptions::default() }).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("REVOKED", b"secret").await).await;

    let mut cluster = AppCluster::from_fleet(fleet).await;
    cluster.ok("store create junk").await;
    for round in 0..12 {
        cluster.expect(0, &make_junk(round), "secret import junk - --update").await;
    }
    cluster.ok("consumer bind worker/web LAST=junk/JUNK_99").await;
    operator.unbind("REVOKED").await;
    cluster.fleet.add_to_tree("edge-2", Tier::Edge, &["relay"]).await;

    for edge in ["edge-1", "edge-2"] {
        until_denied(&cluster.fleet, edge, "REVOKED", ErrorKind::NotBound).await;
        cluster.fleet.stop(edge).await;
        cluster.fleet.start_node(edge).await;
        assert_eq!(cluster.fleet.reader(edge).get("LAST").await.unwrap().value, format!("{:01900}", 11).as_bytes());
    }
    assert!(metric(&cluster.fleet, "relay", "cinnabar_feed_snapshot_sent_bytes_total").is_some());
    until_healthy(&cluster.fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_is_warned_before_a_limit_and_can_make_room() {
    let cluster = AppCluster::start().await;
    let empty = read_bytes(&cluster).await;
    cluster.ok("account quota set --bytes 1MiB").await;
    cluster.ok("store create junk").await;
    for round in 0..3 {
        cluster.expect(0, &make_junk(round), "secret import junk - --update").await;
    }
    assert!(!cluster.ok("account quota show").await.contains("warning"));

    cluster.expect(0, &make_junk(3), "secret import junk - --update").await;
    assert!(cluster.ok("account quota show").await.contains("of 1 MiB (82%), and rejects"));
    until_diagnosed(&cluster.fleet, &[("storage_low", "")]).await;

    // New values use the reserve, and then each secret's overdraft.
    for round in 4..7 {
        cluster.expect(0, &make_junk(round), "secret import junk - --update").await;
    }
    let rejected = cluster.expect(5, &make_junk(7), "secret import junk - --update").await;
    assert!(rejected.contains("--versions N"), "{rejected}");
    assert!(
        cluster.expect(5, "NEW=value", "secret import junk - --dry-run").await.contains("the account already uses")
    );

    let unconfirmed = cluster.expect(2, "", "store edit junk --versions 2").await;
    assert!(unconfirmed.contains("removes 500 old versions"), "{unconfirmed}");
    cluster.ok("store edit junk --versions 2 --yes --wait").await;
    assert_eq!(read_bytes(&cluster).await - empty, 200 * (1900 + 256));
    assert!(cluster.ok("audit list --format json").await.contains("set-version-limit"));
    cluster.expect(0, &make_junk(7), "secret import junk - --update").await;

    cluster.ok("account quota set --cluster-bytes 400KiB").await;
    until_diagnosed(&cluster.fleet, &[("cluster_full", "")]).await;
    assert!(cluster.expect(5, "value", "secret create junk/NEW").await.contains("--cluster-bytes"));
}

#[tokio::test(flavor = "multi_thread")]
async fn lowering_the_version_limit_of_a_large_store_returns_when_it_is_done() {
    let cluster = AppCluster::start().await;
    let empty = read_bytes(&cluster).await;
    cluster.ok("store create large").await;
    for round in 0..5 {
        let file: String = (0..600).map(|number| format!("KEY_{number}={round}\n")).collect();
        cluster.expect(0, &file, "secret import large - --update").await;
    }

    cluster.ok("store edit large --versions 2 --yes").await;
    assert_eq!(read_bytes(&cluster).await - empty, 1200 * 257);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_stores_keep_64_versions_unless_the_operator_says_otherwise() {
    let cluster = AppCluster::start().await;
    assert_eq!(cluster.json("store create first").await["versions_max"], 64);
    assert_eq!(cluster.json("store create second --versions 5").await["versions_max"], 5);

    cluster.fleet.cli.ok(&["account", "quota", "set", "--all-accounts", "--store-versions", "10"]).await;
    assert_eq!(cluster.json("store create third").await["versions_max"], 10);
    assert_eq!(cluster.json("store show first").await["versions_max"], 64);
}
