//! Checks that the tests of the API's rules detect deliberate bugs. Each check must pass normally, and fail when a
//! deliberate bug disables its rule.

use std::panic::{AssertUnwindSafe, catch_unwind};

use client::Client;
use hyper::Method;
use seams::mutation::{Mutation, with};
use serde_json::json;
use wire::{ErrorKind, v1};

use crate::{
    harness::{ACCOUNT, Fixture, Node, create, create_store, item, rejected, set, show, store, until, with_store},
    http::Rest,
};

/// The write burst per token. Only the rate limit check exceeds it.
const BURST: u32 = 100;

async fn token(client: &Client, role: &str, store: &str, permission: &str) -> String {
    let grant =
        v1::TokenGrant { role: role.into(), account: ACCOUNT.into(), store: store.into(), ..Default::default() };
    let permission = permission.into();
    let request =
        v1::CreateTokenRequest { name: "tested".into(), grants: vec![grant], permission, ..Default::default() };
    client.create_token(request).await.unwrap().token
}

async fn create_account(client: &Client, name: &str) -> String {
    client
        .create_account(v1::CreateAccountRequest { name: name.into(), ..Default::default() })
        .await
        .unwrap()
        .account
        .unwrap()
        .id
}

/// Panics if `rule` does not hold. `name` is used for the objects that the check creates, and must be new.
async fn check_rule(rule: Mutation, fixture: &Fixture, node: &Node<'_>, name: &str) {
    let operator = node.operator();
    match rule {
        // A read-only token cannot write, even with the admin role.
        Mutation::ReadPermissionIgnored => {
            operator.write_secrets(create(vec![item(name, "v")])).await.unwrap();
            let reader = node.client(&token(&operator, "admin", "", "read").await);
            assert_eq!(show(&reader, name).await.unwrap().current_version, 1);
            rejected(reader.write_secrets(set(name, "w")).await, ErrorKind::Denied);
        }
        Mutation::ReachIgnored => {
            create_store(&operator, name).await;
            operator.write_secrets(create(vec![item(name, "v")])).await.unwrap();
            let narrow = node.client(&token(&operator, "admin", name, "").await);
            rejected(show(&narrow, name).await, ErrorKind::NotFound);
            rejected(narrow.write_secrets(set(name, "w")).await, ErrorKind::NotFound);
        }
        // A foreign account looks the same as one that does not exist.
        Mutation::ForeignAccountShown => {
            let theirs = create_account(&operator, name).await;
            let admin = node.client(&token(&operator, "admin", "", "").await);
            for account in [theirs, "0".repeat(32)] {
                rejected(admin.show_account(v1::ShowAccountRequest { account }).await, ErrorKind::NotFound);
            }
        }
        Mutation::QuotaIgnored => {
            let account = create_account(&operator, name).await;
            let quota = v1::SetQuotaRequest { account: account.clone(), secrets_max: Some(1), ..Default::default() };
            operator.set_quota(quota).await.unwrap();
            let created =
                v1::CreateStoreRequest { account: account.clone(), name: "default".into(), ..Default::default() };
            operator.create_store(created).await.unwrap();

            let there = Some(v1::StoreRef { account, store: "default".into() });
            let one = |name| v1::WriteSecretsRequest { store: there.clone(), ..create(vec![item(name, "v")]) };
            operator.write_secrets(one("ONE")).await.unwrap();
            rejected(operator.write_secrets(one("TWO")).await, ErrorKind::QuotaExceeded);
        }
        // A retry gets the first response.
        Mutation::RepetitionUnseen => {
            let rest = Rest::operator(fixture, node);
            let stores = format!("/accounts/{ACCOUNT}/secrets_store/stores");
            let body = json!({ "name": name }).to_string();
            let first = rest.send(Method::POST, &stores, &[("x-stainless-retry-count", "0")], &body).await;
            let again = rest.send(Method::POST, &stores, &[("x-stainless-retry-count", "1")], &body).await;
            assert_eq!(first.result()["id"], again.result()["id"]);
        }
        // A token that writes too often is rate limited.
        Mutation::RateIgnored => {
            let busy = node.client(&token(&operator, "admin", "", "").await);
            let mut waits = 0;
            for _ in 0..BURST + 20 {
                let error = busy.write_secrets(set("NONE", "x")).await.expect_err("there is none");
                waits += u32::from(error.kind() == ErrorKind::Busy);
            }
            assert!(waits > 0, "nobody was told to wait");
        }
        other => panic!("{other:?} is no rule of this table"),
    }
}

/// Checks that a rejected call gets into the audit log, and so does a read after it. The node writes them when it
/// stops, at the latest.
async fn rejection_is_noted_over_a_restart() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;

    let curious = node.client(&token(&operator, "reporter", "", "").await);
    rejected(curious.write_secrets(create(vec![item("KEY", "v")])).await, ErrorKind::Denied);
    curious.list_secrets(v1::ListSecretsRequest { store: store("default"), ..Default::default() }).await.unwrap();
    node.stop().await;

    let node = fixture.start().await;
    let operator = node.operator();
    let filter = v1::AuditFilter { principal: "tested".into(), outcome: "noted".into(), ..Default::default() };
    let rows = until("the read is noted", async || {
        let request = v1::ListAuditRequest { filter: Some(filter.clone()), ..Default::default() };
        let rows: Vec<_> =
            operator.list_audit(request).await.unwrap().entries.into_iter().flat_map(|entry| entry.calls).collect();
        rows.iter().any(|row| row.call == "secrets.list").then_some(rows)
    })
    .await;
    assert!(rows.iter().any(|row| row.refusal == "denied" && row.call == "secrets.write"), "{rows:?}");
    node.stop().await;
}

// A deliberate bug is enabled in one thread only, so the nodes run in the test's thread.
#[test]
fn disabling_any_api_rule_fails_its_check() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let fixture = Fixture::new();
    let mut config = fixture.config();
    config.rates.writes_per_second = 1;
    config.rates.writes_burst = BURST;
    let node = runtime.block_on(async {
        let node = fixture.start_with(config).await;
        with_store(&node.operator()).await;
        node
    });

    let rules = [
        Mutation::ReadPermissionIgnored,
        Mutation::ReachIgnored,
        Mutation::ForeignAccountShown,
        Mutation::QuotaIgnored,
        Mutation::RepetitionUnseen,
        Mutation::RateIgnored,
    ];
    let mut survivors = Vec::new();
    for rule in rules {
        let check = |name: &str| runtime.block_on(check_rule(rule, &fixture, &node, name));
        check(&format!("{rule:?}-1"));
        if catch_unwind(AssertUnwindSafe(|| with(rule, || check(&format!("{rule:?}-2"))))).is_ok() {
            survivors.push(rule);
        }
    }
    runtime.block_on(node.stop());

    runtime.block_on(rejection_is_noted_over_a_restart());
    let without = || with(Mutation::RefusalUnnoted, || runtime.block_on(rejection_is_noted_over_a_restart()));
    if catch_unwind(AssertUnwindSafe(without)).is_ok() {
        survivors.push(Mutation::RefusalUnnoted);
    }
    assert_eq!(survivors, [], "not caught");
}
