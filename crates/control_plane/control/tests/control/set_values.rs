//! The `SetValues` call, which changes several secrets atomically. The golden script `values_together` in `state` tests
//! its rules.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{Fixture, create, delete, item, rejected, show, store, with_store};

fn set_values(values: &[(&str, &str)]) -> v1::SetValuesRequest {
    let new = |(name, value): &(&str, &str)| v1::NewValue {
        secret: (*name).into(),
        value: value.as_bytes().into(),
        ..Default::default()
    };
    v1::SetValuesRequest { store: store("default"), values: values.iter().map(new).collect(), ..Default::default() }
}

async fn versions_after(client: &Client, request: v1::SetValuesRequest) -> Vec<u64> {
    client.set_values(request).await.unwrap().secrets.iter().map(|secret| secret.current_version).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_values_is_atomic_and_idempotent() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let before = client.create_secrets(create(vec![item("CERT", "c1"), item("KEY", "k1")])).await.unwrap();
    let revision = |receipt: Option<v1::Receipt>| receipt.unwrap().position.unwrap().revision;

    let pair = set_values(&[("CERT", "c2"), ("KEY", "k2")]);
    let request =
        v1::SetValuesRequest { create: vec![item("CHAIN", "ca")], request_id: "1".repeat(32), ..pair.clone() };
    let first = client.set_values(request.clone()).await.unwrap();
    assert_eq!(revision(first.receipt), revision(before.receipt) + 1);
    assert_eq!(
        (&*first.secrets[1].name, first.secrets[1].current_version, &*first.created[0].name),
        ("KEY", 2, "CHAIN")
    );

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
    stale.values[1].expect_version = Some(1);
    rejected(client.set_values(stale).await, ErrorKind::Precondition);
    rejected(client.set_values(set_values(&[("CERT", "c4"), ("NONE", "x")])).await, ErrorKind::NotFound);
    rejected(client.set_values(set_values(&[("CERT", "c4"), ("KEY", &"k".repeat(65_537))])).await, ErrorKind::TooLarge);
    rejected(client.set_values(set_values(&[])).await, ErrorKind::InvalidArgument);
    rejected(client.set_values(set_values(&vec![("CERT", "c4"); 1001])).await, ErrorKind::TooLarge);
    rejected(
        client.set_values(v1::SetValuesRequest { request_id: "1".repeat(32), ..pair }).await,
        ErrorKind::RequestReused,
    );

    client.delete_secrets(delete(&["KEY"], false)).await.unwrap();
    let again = client.set_values(request).await.unwrap();
    assert_eq!((again.receipt, &*again.secrets[0].name, again.secrets[0].current_version), (first.receipt, "CERT", 2));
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
    reader.create_secrets(create(vec![item("CERT", "c1"), item("KEY", "k1")])).await.unwrap();

    let guess = set_values(&[("CERT", "c1"), ("KEY", "wrong")]);
    assert_eq!(versions_after(&writer, guess.clone()).await, [2, 2], "a right guess looks like a wrong one");
    assert_eq!(versions_after(&writer, guess).await, [2, 2], "a job that runs each night");
    node.stop().await;
}
