//! Hung disks and cloned edges. Every process runs and responds, so only a lack of progress reveals the problem.

use std::{fs, process::Command, time::Duration};

use runtime::config::EdgeConfig;
use tests::{
    clients::Rest,
    process::{Fleet, Ports, Role, Server, Tier, until},
    support::{
        fleet::{
            client_without_retries, config_value, log, metric, text, until_diagnosed, until_healthy, until_not_ready,
            until_served_fresh,
        },
        stalls::{HUNG, stall_quorum, start_cluster, until_denied, write_eventually},
    },
};
use wire::ErrorKind;

async fn assert_unconfirmed(fleet: &Fleet) {
    let run = fleet.cli.pipe(b"unconfirmed", &["secret", "set", "default/DB", "--wait", "--timeout", "5s"]).await;
    assert_ne!(run.code, 0, "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_hung_disk_is_replaced() {
    let mut fleet = start_cluster(3, 0).await;
    let hung = fleet.leader().await;

    fleet.delay_syncs(&hung, HUNG);
    until_diagnosed(&fleet, &[("disk_stalled", &hung), ("no_spare_voter", "")]).await;
    until_not_ready(&mut fleet, &hung, "a write to this node's disk has taken").await;

    let client = client_without_retries(&fleet, &hung, None);
    until("the node to turn clients away", async || match client.who_am_i(wire::v1::WhoAmIRequest {}).await {
        Err(error) if error.error.message.contains("use another control node") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    write_eventually(&fleet, b"two").await;
    assert_ne!(fleet.leader().await, hung);

    fleet.delay_syncs(&hung, Duration::ZERO);
    until_healthy(&fleet).await;
    fleet.until_health(&hung, "/readyz", 200).await;
}

/// REST sends no request id, so only the follower can make it safe to send a write to the next leader.
#[tokio::test(flavor = "multi_thread")]
async fn writes_without_a_key_apply_once_while_a_hung_leader_hands_over() {
    let fleet = start_cluster(3, 0).await;
    let hung = fleet.leader().await;
    let follower = fleet.names(Role::Control).into_iter().find(|name| *name != hung).unwrap();
    let (ca, token) = fleet.credentials();
    let mut rest = Rest::new(fleet.address(&follower), &ca, &token);
    let path = format!("/client/v4/accounts/{}/secrets_store/stores/default/secrets/DB", Fleet::ACCOUNT);

    fleet.delay_syncs(&hung, HUNG);
    let mut writes = 0;
    until("another leader", async || {
        writes += 1;
        rest.request("PATCH", &path, &serde_json::json!({"value": format!("value {writes}")})).await.result();
        fleet.try_leader().await.filter(|leader| *leader != hung).ok_or_else(|| format!("{hung} still leads"))
    })
    .await;

    let operator = fleet.operator_at(&[&follower]);
    assert_eq!(operator.set("DB", b"last").await.0, writes + 2);
    fleet.delay_syncs(&hung, Duration::ZERO);
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_reports_its_hung_disk() {
    stall_quorum(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_with_hung_disks_still_enforce_revocations() {
    let mut fleet = start_cluster(1, 1).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-2", Tier::Edge, &["relay"]).await;
    let edges = ["edge-1", "edge-2"];
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("REVOKED", b"secret").await).await;

    for edge in edges {
        fleet.delay_syncs(edge, HUNG);
    }
    let (_, unstored) = operator.set("DB", b"two").await;
    until_diagnosed(&fleet, &edges.map(|edge| ("disk_stalled", edge))).await;
    operator.unbind("REVOKED").await;

    for edge in edges {
        until_denied(&fleet, edge, "REVOKED", ErrorKind::NotBound).await;
        let found = fleet.reader(edge).get("DB").await.unwrap();
        assert_eq!(found.value, b"one");
        assert!(found.position.map(Into::into) < Some(unstored));
        until("a warning", async || match fleet.server(edge).health("/readyz") {
            Ok((200, page)) if page.contains("[!] following ready, but this edge's disk hangs") => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    assert_unconfirmed(&fleet).await;

    fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    until_denied(&fleet, "edge-1", "DB", ErrorKind::Unavailable).await;

    for edge in edges {
        fleet.delay_syncs(edge, Duration::ZERO);
    }
    operator.until_live(write_eventually(&fleet, b"three").await).await;
    assert_eq!(fleet.reader("edge-2").get("DB").await.unwrap().value, b"three");
    assert!(!log(&fleet, "relay").contains("share an identity"));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_starts_on_a_hung_disk_says_so() {
    let mut fleet = start_cluster(1, 1).await;
    fleet.kill("edge-1");
    fleet.delay_syncs("edge-1", HUNG);
    fleet.launch("edge-1");

    until("the reason", async || {
        let log = log(&fleet, "edge-1");
        if log.contains("startup is waiting for the disk") { Ok(()) } else { Err(log) }
    })
    .await;
    fleet.delay_syncs("edge-1", Duration::ZERO);
    fleet.until_health("edge-1", "/readyz", 200).await;
}

/// Restarts an edge, and starts a copy of its data directory beside it.
async fn clone_edge(fleet: &mut Fleet, edge: &str, ports: &mut Ports) -> Server {
    let name = format!("{edge}-clone");
    fleet.stop(edge).await;
    assert!(Command::new("cp").arg("-a").args([fleet.data(edge), fleet.data(&name)]).status().unwrap().success());
    fleet.start_node(edge).await;

    let mut config =
        fs::read_to_string(fleet.config(edge)).unwrap().replace(&text(&fleet.data(edge)), &text(&fleet.data(&name)));
    let settings: EdgeConfig = runtime::config::load(&fleet.config(edge)).unwrap();
    let relay = settings.relay.map(|relay| relay.listen.to_string());
    for address in ["grpc", "health"].map(|key| config_value(fleet, edge, key)).into_iter().chain(relay) {
        config = config.replace(&address, &ports.claim().unwrap().to_string());
    }
    fs::write(fleet.config(&name), config).unwrap();

    Server::start(
        &name,
        &["server", "edge", "--config", &text(&fleet.config(&name))],
        &[],
        &fleet.logs().join(format!("{name}.log")),
        None,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_edges_cannot_confirm_receipts() {
    let mut fleet = start_cluster(1, 1).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-2", Tier::Edge, &["relay"]).await;
    let mut ports = Ports::default();
    let _direct = clone_edge(&mut fleet, "edge-1", &mut ports).await;
    let _relayed = clone_edge(&mut fleet, "edge-2", &mut ports).await;

    let report = until_diagnosed(&fleet, &[("edge_cloned", "edge-1"), ("edge_cloned", "edge-2")]).await;
    assert_eq!(report["summary"]["edges_up_to_date"], 0);
    assert!(fleet.cli.ok(&["status"]).await.stdout.contains("cloned"));
    assert_unconfirmed(&fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_fails_over_to_its_spare_stream_and_only_its_copy_counts_as_a_clone() {
    let mut fleet = start_cluster(3, 0).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay"]).await;

    // The spare stream opens in the background, so the first kill of the relay's upstream may come too early.
    let mut controls = fleet.names(Role::Control).into_iter().cycle().take(9).enumerate();
    while metric(&fleet, "relay", r#"cinnabar_feed_upstream_changes_total{reason="spare"}"#).is_none() {
        let (round, node) = controls.next().expect("a failover to the spare stream");
        until_healthy(&fleet).await;
        fleet.kill(&node);
        fleet.start_node(&node).await;

        let value = round.to_string();
        fleet.operator().set("DB", value.as_bytes()).await;
        until_served_fresh(&fleet, "edge-1", value.as_bytes()).await;
    }
    until_healthy(&fleet).await;

    let mut ports = Ports::default();
    let _clone = clone_edge(&mut fleet, "relay", &mut ports).await;
    until_diagnosed(&fleet, &[("edge_cloned", "relay")]).await;
}
