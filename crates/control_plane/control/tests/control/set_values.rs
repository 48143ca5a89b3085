//! A write that changes several secrets atomically. The golden script `values_together` in `state` tests its rules.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{Fixture, create, delete, item, metadata, rejected, show, with_store};

fn set_values(values: &[(&str, &str)]) -> v1::WriteSecretsRequest {
    crate::store_writes::write(values, &[])
}

async fn versions_after(client: &Client, request: v1::WriteSecretsRequest) -> Vec<u64> {
    client.write_secrets(request).await.unwrap().secrets.iter().map(|secret| secret.version).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_values_is_atomic_and_idempotent() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let before = client.write_secrets(create(vec![item("CERT", "c1"), item("KEY", "k1")])).await.unwrap();
    let revision = |receipt: Option<v1::Receipt>| receipt.unwrap().position.unwrap().revision;

    let pair = set_values(&[("CERT", "c2"), ("KEY", "k2")]);
    let mut request = v1::WriteSecretsRequest { request_id: "1".repeat(32), ..pair.clone() };
    request.put.push(item("CHAIN", "ca"));
    let first = client.write_secrets(request.clone()).await.unwrap();
    assert_eq!(revision(first.receipt), revision(before.receipt) + 1);
    let written = metadata(&first);
    assert_eq!((&*written[1].name, written[1].current_version, &*written[2].name), ("KEY", 2, "CHAIN"));

    let filter = v1::AuditFilter { actions: vec!["set-values".into()], ..Default::default() };
    let entries =
        client.list_audit(v1::ListAuditRequest { filter: Some(filter), ..Default::default() }).await.unwrap().entries;
    assert_eq!(entries[0].target.as_ref().unwrap().secret_names, ["CERT", "KEY", "CHAIN"]);

    assert_eq!(
        versions_after(&client, set_values(&[("CERT", "c3"), ("KEY", "k2")])).await,
        [3, 2],
        "the key is the same"
    );

    let mut stale = pair.clone();
    stale.put[1].expect_version = Some(1);
    rejected(client.write_secrets(stale).await, ErrorKind::Precondition);
    let mut missing = set_values(&[("CERT", "c4"), ("NONE", "x")]);
    missing.put[1].expect_version = Some(1);
    rejected(client.write_secrets(missing).await, ErrorKind::NotFound);
    rejected(
        client.write_secrets(set_values(&[("CERT", "c4"), ("KEY", &"k".repeat(65_537))])).await,
        ErrorKind::TooLarge,
    );
    rejected(client.write_secrets(set_values(&[])).await, ErrorKind::InvalidArgument);
    rejected(client.write_secrets(set_values(&vec![("CERT", "c4"); 1001])).await, ErrorKind::TooLarge);
    rejected(
        client.write_secrets(v1::WriteSecretsRequest { request_id: "1".repeat(32), ..pair }).await,
        ErrorKind::RequestReused,
    );

    client.write_secrets(delete(&["KEY"], false)).await.unwrap();
    let again = client.write_secrets(request).await.unwrap();
    assert_eq!((again.receipt, &*again.secrets[0].name, again.secrets[0].version), (first.receipt, "CERT", 2));
    assert_eq!(
        show(&client, "CERT").await.unwrap().current_version,
        3,
        "neither a rejection nor the retry has changed it"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_write_cannot_confirm_a_guessed_value() {
    let fixture = Fixture::new();
    fixture.start().await.stop().await;
    let [token] =
        fixture.operators([vec![state::Grant { role: state::Role::Admin, scope: state::GrantScope::Cluster }]]).await;
    let node = fixture.start().await;
    let reader = node.operator();
    let writer = node.client(&token);
    with_store(&reader).await;
    reader.write_secrets(create(vec![item("CERT", "c1"), item("KEY", "k1")])).await.unwrap();

    let guess = set_values(&[("CERT", "c1"), ("KEY", "wrong")]);
    assert_eq!(versions_after(&writer, guess.clone()).await, [2, 2], "a right guess looks like a wrong one");
    assert_eq!(versions_after(&writer, guess).await, [2, 2], "a job that runs each night");
    node.stop().await;
}
