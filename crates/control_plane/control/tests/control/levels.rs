//! Feature levels. A cluster starts at the highest level that its first node supports. A node capped at a lower level
//! acts like an older build.

use client::Client;
use control::{Control, ControlOptions};
use runtime::config::ControlConfig;
use state::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN};
use types::FeatureLevel;
use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, Cluster, Fixture, metrics, rejected, until, with_store};

const NEWEST: u32 = FEATURE_LEVEL_MAX.get();
const OLDER: u32 = NEWEST - 1;

/// Starts a node that supports only the older level, as an older build would.
async fn start_older_build(config: ControlConfig) -> Result<Control, control::ControlError> {
    let options =
        ControlOptions { level_max: Some(FeatureLevel::new(OLDER)), ..ControlOptions::new(config, metrics()) };
    Control::start(options).await
}

async fn levels(client: &Client) -> v1::ShowLevelReply {
    client.show_level(v1::ShowLevelRequest {}).await.unwrap()
}

fn raise(to: Option<u32>) -> v1::RaiseLevelRequest {
    v1::RaiseLevelRequest { to, request_id: String::new() }
}

fn quota(stores: Option<u64>, secrets: Option<u64>) -> v1::SetQuotaRequest {
    v1::SetQuotaRequest { account: ACCOUNT.into(), stores_max: stores, secrets_max: secrets, ..Default::default() }
}

/// Once the feature level is raised, an older build no longer starts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raising_feature_level_requires_upgraded_nodes() {
    let fixture = Fixture::new();
    let node = fixture.node(start_older_build(fixture.config()).await.unwrap());
    let client = node.operator();
    assert_eq!(levels(&client).await.in_force, OLDER, "the first node supports no higher level");

    let message = rejected(client.raise_level(raise(Some(NEWEST))).await, ErrorKind::Level);
    assert!(
        message.contains(&format!("this control node supports feature levels up to {OLDER}, not {NEWEST}")),
        "{message}"
    );
    node.stop().await;

    // Upgrade the node. The cluster's feature level can be raised after the node has reported that it supports the new
    // one.
    let node = fixture.start().await;
    let client = node.operator();
    let mut shown = levels(&client).await;
    while shown.nodes[0].feature_level != NEWEST {
        tokio::task::yield_now().await;
        shown = levels(&client).await;
    }
    assert_eq!((shown.in_force, shown.nodes.len(), shown.blockers), (OLDER, 1, vec![]));

    rejected(client.raise_level(raise(Some(OLDER - 1))).await, ErrorKind::Precondition);
    let request = v1::RaiseLevelRequest { to: Some(NEWEST), request_id: "0".repeat(32) };
    assert_eq!(client.raise_level(request.clone()).await.unwrap().in_force, NEWEST);
    assert_eq!(client.raise_level(request).await.unwrap().in_force, NEWEST, "a retry");

    assert_eq!(client.raise_level(raise(None)).await.unwrap().in_force, NEWEST, "nothing is left to do");
    assert_ne!(levels(&client).await.blockers, [""; 0]);
    let message = rejected(client.raise_level(raise(Some(NEWEST + 1))).await, ErrorKind::Level);
    assert!(message.contains(&format!("up to {NEWEST}, not {}", NEWEST + 1)), "{message}");
    node.stop().await;

    let error = start_older_build(fixture.config()).await.err().unwrap();
    let text = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let text = text.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    assert!(text.contains(&format!("this node supports up to {OLDER}: upgrade this node")), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_quota_changes_are_all_kept() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    assert_eq!(levels(&client).await.in_force, NEWEST, "a new cluster begins at the highest level");

    for round in 1..20_u64 {
        let (stores, secrets) =
            tokio::join!(client.set_quota(quota(Some(round), None)), client.set_quota(quota(None, Some(round))));
        stores.unwrap();
        secrets.unwrap();
        let now = client.show_quota(v1::ShowQuotaRequest { account: ACCOUNT.into() }).await.unwrap();
        assert_eq!((now.stores_max, now.secrets_max), (round, round));
    }

    rejected(client.set_quota(quota(None, None)).await, ErrorKind::InvalidArgument);
    node.stop().await;
}

async fn list_too_old(client: &Client) -> Vec<String> {
    let findings = client.diagnose(v1::DiagnoseRequest {}).await.unwrap().findings;
    let too_old = findings.into_iter().filter(|finding| finding.kind() == v1::FindingKind::NodeTooOld);
    too_old.flat_map(|finding| finding.cases).map(|case| case.node).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn older_cluster_raises_itself_once_its_outdated_voter_is_removed() {
    let cluster = Cluster::at_level(3, FeatureLevel::new(4)).await;
    for node in cluster.start_three_voters().await {
        node.stop().await;
    }

    cluster.install_level(FEATURE_LEVEL_MAX);
    let upgraded = [cluster.start(1).await, cluster.start(2).await];
    for node in &upgraded {
        node.ready().await;
    }
    let client = cluster.client(&[1, 2]);
    until("only the stopped voter to be too old", async || {
        (list_too_old(&client).await == ["control-3"]).then_some(())
    })
    .await;

    let create = v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() };
    let message = rejected(client.create_account(create.clone()).await, ErrorKind::Level);
    assert!(message.contains("control-3 (level 4)"), "{message}");
    assert_eq!(levels(&client).await.in_force, 4);

    client.cluster_remove(v1::ClusterRemoveRequest { node: "control-3".into(), force: false }).await.unwrap();
    until("the raise", async || (levels(&client).await.in_force >= FEATURE_LEVEL_MIN.get()).then_some(())).await;
    client.create_account(create).await.unwrap();
    assert_eq!(
        levels(&client).await.in_force,
        FEATURE_LEVEL_MIN.get(),
        "a rollback to the last release stays possible"
    );
    assert_eq!(list_too_old(&client).await, [""; 0]);

    assert_eq!(client.raise_level(raise(None)).await.unwrap().in_force, NEWEST);
}
