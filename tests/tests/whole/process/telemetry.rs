//! What nodes say about themselves in logs and metrics.

use serde_json::Value;
use tests::{
    process::{Fleet, until},
    support::fleet::{client_without_retries, log, metric, other_controls, read_term, until_failover},
};

/// Waits for a log line with this message that `is_wanted` accepts. There must be only one.
async fn until_logged(fleet: &Fleet, node: &str, message: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    until(message, async || {
        let log = log(fleet, node);
        let mut lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .filter(|line| line["message"] == message && is_wanted(line));
        let first = lines.next().ok_or_else(|| log.clone())?;
        assert_eq!(lines.next(), None);
        Ok(first)
    })
    .await
}

async fn until_metric(fleet: &Fleet, node: &str, name: &str, is_wanted: impl Fn(f64) -> bool) {
    until(name, async || match metric(fleet, node, name) {
        Some(value) if is_wanted(value) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survivors_log_and_count_an_election() {
    let mut fleet = Fleet::start(3, 0).await;
    fleet.operator().create_bound("AFTERWARDS", b"value").await;
    let lost = fleet.leader().await;
    let survivors = other_controls(&fleet, &lost);

    fleet.kill(&lost);
    until_failover(&fleet, &survivors[0], &lost).await;
    let term = read_term(&fleet).await;

    for node in &survivors {
        until_logged(&fleet, node, "the node is ready", |line| line["node"] == **node).await;
        let line = until_logged(&fleet, node, "leader elected", |line| line["term"] == term).await;
        assert!(survivors.iter().any(|name| line["leader"] == **name), "{line}");
        until_metric(&fleet, node, "cinnabar_consensus_term", |value| value >= term as f64).await;
        until_metric(&fleet, node, "cinnabar_consensus_leader_changes_total", |changes| changes >= 1.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_reports_latency_watches_and_connections() {
    let fleet = Fleet::start(1, 1).await;
    fleet.operator().until_live(fleet.operator().create_bound("DB", b"value").await).await;
    until_logged(&fleet, "edge-1", "the node is ready", |_| true).await;

    let reader = fleet.reader("edge-1");
    let mut watch = reader.client.watch(reader.request("DB"));
    watch.next().await.unwrap().unwrap();
    for _ in 0..200 {
        reader.get("DB").await.unwrap();
    }
    until_metric(&fleet, "edge-1", "cinnabar_lookup_seconds_count", |count| (3.0..200.0).contains(&count)).await;
    until_metric(&fleet, "edge-1", "cinnabar_watches_open", |open| open == 1.0).await;
    until_metric(&fleet, "edge-1", "cinnabar_connections_open", |open| open >= 1.0).await;

    drop((watch, reader));
    for name in ["cinnabar_watches_open", "cinnabar_connections_open"] {
        until_metric(&fleet, "edge-1", name, |open| open == 0.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_line_names_its_operation_and_request() {
    let fleet = Fleet::start(1, 0).await;
    let created = fleet.cli.ok(&["--format", "json", "token", "create", "reader", "--grant", "reporter"]).await.stdout;
    let token: Value = serde_json::from_str(&created).unwrap();
    let client = client_without_retries(&fleet, "control-1", token["token"].as_str());
    let request_id = "ab".repeat(16);
    let request =
        wire::v1::CreateAccountRequest { name: "other".into(), request_id: request_id.clone(), ..Default::default() };
    client.create_account(request).await.unwrap_err();

    let line = until_logged(&fleet, "control-1", "permission denied", |_| true).await;
    assert_eq!(line["span"]["operation"], "accounts.create");
    assert_eq!(line["span"]["request"], request_id);

    until("the denial's note", async || {
        let listed = fleet.cli.ok(&["audit", "list", "--request", &request_id]).await.stdout;
        if listed.contains("accounts.create") { Ok(()) } else { Err(listed) }
    })
    .await;
}
