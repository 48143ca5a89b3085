//! Control nodes with a large audit log or a large fleet. These tests belong to the full tier.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "control/departures/support.rs"]
mod departures;
#[allow(dead_code, unused_imports, reason = "the other test targets use the rest")]
mod harness;
#[allow(dead_code, reason = "the quick tests use the rest")]
#[path = "control/http.rs"]
mod http;

use state::CommandBody;
use wire::v1;

use crate::{
    departures::share_one_epoch,
    harness::{ACCOUNT, Fixture, create, item, with_store},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavy_sparse_audit_search_returns_no_empty_pages() {
    const SECRETS: usize = 1000;
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    let store = with_store(&operator).await;

    let quota = v1::SetQuotaRequest { account: ACCOUNT.into(), secrets_max: Some(2000), ..Default::default() };
    operator.set_quota(quota).await.unwrap();
    let items = (0..SECRETS).map(|number| item(&format!("KEY{number:04}"), "v")).collect();
    let made = operator.write_secrets(create(items)).await.unwrap().secrets;
    crate::harness::create_consumer(&operator, "shop").await;
    operator.bind(crate::harness::bind("shop", "BOUND", "KEY0000")).await.unwrap();
    node.stop().await;

    // Each rejected deletion names a thousand secrets in its entry. Together they exceed the 4 MiB that one search
    // reads. They go directly into the log, not through the API.
    let log = fixture.log().await;
    let account = store.account_id.parse().unwrap();
    let store = store.id.parse().unwrap();
    let secrets: Vec<types::SecretId> = made.iter().map(|secret| secret.id.parse().unwrap()).collect();
    let deletion = CommandBody::DeleteSecrets { account, store, secrets, force: false };
    for _ in 0..(4 << 20) / (SECRETS * 16) + 1 {
        assert!(log.try_propose(fixture.first_operator(), deletion.clone()).await.is_err(), "one of them is bound");
    }

    let last =
        CommandBody::CreateStore { account, store: types::StoreId::from_bytes([7; 16]), name: "last".parse().unwrap() };
    log.propose(fixture.first_operator(), last).await;
    log.close().await;

    let mut config = fixture.config();
    // In a debug build, searching this many entries exceeds the default timeout.
    config.connections.request_timeout = crate::harness::TIMEOUT;
    let node = fixture.start_with(config).await;
    let rest = crate::http::Rest::operator(&fixture, &node);
    let account = format!("/accounts/{ACCOUNT}");

    let created = "action_type=create&resource_type=store&limit=1";
    for direction in ["desc", "asc"] {
        // Page through the events as Cloudflare's libraries do.
        let mut found = Vec::new();
        let mut cursor = String::new();
        loop {
            let query = format!("since=2020-01-01&before=2100-01-01&direction={direction}&{created}&cursor={cursor}");
            let page = rest.get(&format!("{account}/logs/audit?{query}")).await;
            let events = page.result().as_array().unwrap();
            if events.is_empty() {
                break;
            }

            found.extend(events.iter().map(|event| event["id"].clone()));
            cursor = page.body["result_info"]["cursor"].as_str().unwrap().to_owned();
            if cursor.is_empty() {
                break;
            }
        }
        assert_eq!(found.len(), 2, "{direction}: the first, and the last");
    }

    for page in 1..=3 {
        let events = rest.get(&format!("{account}/audit_logs?action.type=create&per_page=2&page={page}")).await;
        // The six events (account, store, secrets, consumer, binding and the last store) fill three pages of two.
        assert_eq!(events.result().as_array().unwrap().len(), 2, "page {page}: {events:?}");
    }
    assert_eq!(
        rest.get(&format!("{account}/audit_logs?action.type=create&per_page=2&page=4")).await.result(),
        &serde_json::json!([])
    );

    // Read the history of one object page by page. Each page begins where the last one ended.
    let newest =
        rest.get(&format!("{account}/logs/audit?since=2020-01-01&before=2100-01-01&action_type=delete&limit=1")).await;
    let history = format!("{account}/logs/audit/{}/history?limit=1", newest.result()[0]["id"].as_str().unwrap());
    let first = rest.get(&history).await;
    let cursor = first.body["result_info"]["cursor"].as_str().unwrap();
    let second = rest.get(&format!("{history}&cursor={cursor}")).await;
    assert_eq!(second.result().as_array().unwrap().len(), 1);
    assert_ne!(first.result()[0]["id"], second.result()[0]["id"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavy_key_rotation_runs_once_after_two_edges_are_removed_from_a_large_fleet() {
    share_one_epoch(12_000).await;
}
