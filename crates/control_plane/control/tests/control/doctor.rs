//! Findings that depend on a node's state and files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use client::Client;
use control::{Control, ControlOptions};
use wire::v1::{self, FindingKind};

use crate::harness::{Fixture, client_config, clock_behind, create_consumer, metrics, until, with_store, worker};

const DAY_MS: u64 = 86_400_000;

async fn list_cases(client: &Client, kind: FindingKind) -> Vec<String> {
    let findings = client.diagnose(v1::DiagnoseRequest {}).await.unwrap().findings;
    findings
        .into_iter()
        .filter(|finding| finding.kind() == kind)
        .flat_map(|finding| finding.cases)
        .map(|case| case.seen)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_tokens_that_expire_soon() {
    let fixture = Fixture::new();
    let clock = clock_behind(Duration::from_millis(25 * DAY_MS));
    let node = fixture.node(
        Control::start(ControlOptions { clock, ..ControlOptions::new(fixture.config(), metrics()) }).await.unwrap(),
    );
    let first = node.operator();
    with_store(&first).await;
    create_consumer(&first, "shop").await;

    let grants = vec![v1::TokenGrant { role: "super-administrator".into(), ..Default::default() }];
    let request =
        v1::CreateTokenRequest { name: "ana".into(), grants, expires_in_ms: 28 * DAY_MS, ..Default::default() };
    let token = first.create_token(request).await.unwrap().token.clone();

    for days in [2, 29, 90] {
        let request = v1::CreateConsumerTokenRequest {
            consumer: worker("shop"),
            lifetime_ms: days * DAY_MS,
            ..Default::default()
        };
        first.create_consumer_token(request).await.unwrap();
    }

    let request = v1::CreateJoinTokenRequest {
        role: v1::NodeRole::Edge.into(),
        uses: 9,
        expires_in_ms: 30 * DAY_MS,
        ..Default::default()
    };
    first.create_join_token(request).await.unwrap();

    assert_eq!(list_cases(&first, FindingKind::TokenExpires).await, [""; 0]);
    node.stop().await;

    let node = fixture.start().await;
    let remaining_ms = Arc::new(AtomicU64::new(0));
    let ana = Client::new(
        client_config(&fixture.pki, [node.control.address().to_string()], &token).expiry_seen(remaining_ms.clone()),
    )
    .unwrap();

    let cases = list_cases(&ana, FindingKind::TokenExpires).await;
    assert!(
        cases.len() == 3
            && cases.iter().zip(["ana", "worker/shop", "join token"]).all(|(case, name)| case.contains(name)),
        "{cases:?}"
    );
    assert_eq!(remaining_ms.load(Ordering::Relaxed).div_ceil(DAY_MS), 3);

    assert_eq!(list_cases(&ana, FindingKind::AdminTokenExpires).await, [""; 0]);
    ana.revoke_token(v1::RevokeTokenRequest { token_id: "first-operator".into(), ..Default::default() }).await.unwrap();
    assert_eq!(list_cases(&ana, FindingKind::AdminTokenExpires).await.len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_leftover_secret_files_after_adding_keeper() {
    let fixture = Fixture::new();
    let mut config = fixture.config();
    let key = fixture.at("keeper.key");
    let join = fixture.at("join.token");
    let operator = fixture.data().join("operator.token");
    for file in [&key, &join, &operator] {
        runtime::write_secret_file(file, &[7; 32]).unwrap();
    }
    config.keeper =
        vec![serde_json::from_value(serde_json::json!({"name": "f", "kind": "file", "path": key})).unwrap()];
    config.join.token_file = Some(join.clone());

    let node = fixture.start_with(config).await;
    let client = node.operator();

    until("three files to be found", async || {
        (list_cases(&client, FindingKind::SecretFileLeft).await.len() == 3).then_some(())
    })
    .await;
    until("a KEK that the root key never wrapped", async || {
        let status = client.key_status(Default::default()).await.unwrap();
        let has_new =
            status.domains[0].epochs.iter().any(|epoch| epoch.epoch > 1 && epoch.state() == v1::EpochState::Active);
        (has_new && status.root.unwrap().root_key_epochs == 0).then_some(())
    })
    .await;

    for file in [fixture.at("root.key"), join, operator] {
        std::fs::remove_file(file).unwrap();
    }
    until("the finding to clear", async || {
        list_cases(&client, FindingKind::SecretFileLeft).await.is_empty().then_some(())
    })
    .await;
    node.stop().await;
}
