//! `Secrets.Write`, which creates, updates and deletes secrets in one step.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, Fixture, bind, create_consumer, rejected, show, store, with_store};

pub(crate) fn write(puts: &[(&str, &str)], deletions: &[&str]) -> v1::WriteSecretsRequest {
    let put =
        |&(name, value): &(&str, &str)| v1::SecretPut { name: name.into(), value: value.into(), ..Default::default() };
    let delete = |&name: &&str| v1::SecretDeletion { name: name.into(), ..Default::default() };
    v1::WriteSecretsRequest {
        store: store("default"),
        put: puts.iter().map(put).collect(),
        delete: deletions.iter().map(delete).collect(),
        ..Default::default()
    }
}

fn dry(request: &v1::WriteSecretsRequest) -> v1::WriteSecretsRequest {
    v1::WriteSecretsRequest { dry_run: true, ..request.clone() }
}

fn list_versions(reply: &v1::WriteSecretsReply) -> Vec<(&str, u64, bool)> {
    reply.secrets.iter().map(|secret| (&*secret.name, secret.version, secret.created)).collect()
}

/// Checks that the write and its dry run fail alike, and name these items.
async fn assert_fails(client: &Client, request: v1::WriteSecretsRequest, kind: ErrorKind, secrets: &str) {
    for request in [dry(&request), request] {
        let error = client.write_secrets(request).await.unwrap_err().error;
        let named = error.arguments.get("secrets").map_or("", String::as_str);
        assert_eq!((error.kind, named), (kind, secrets), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_creates_updates_and_deletes_at_one_position() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let first = client.write_secrets(write(&[("USER", "a"), ("SAME", "s"), ("OLD", "o")], &[])).await.unwrap();

    let request =
        v1::WriteSecretsRequest { wait_ms: 1000, ..write(&[("USER", "b"), ("NEW", "n"), ("SAME", "s")], &["OLD"]) };
    let rehearsed = client.write_secrets(dry(&request)).await.unwrap();
    assert_eq!((rehearsed.receipt, &rehearsed.secrets[0].etag), (None, &first.secrets[0].etag));
    rejected(show(&client, "NEW").await, ErrorKind::NotFound);

    let second = client.write_secrets(request).await.unwrap();
    assert_eq!(list_versions(&second), [("USER", 2, false), ("NEW", 1, true), ("SAME", 1, false)]);
    let position = second.receipt.unwrap().position;
    assert_eq!(position.unwrap().revision, first.receipt.unwrap().position.unwrap().revision + 1);
    assert_eq!(second.live.unwrap().position, position);
    rejected(show(&client, "OLD").await, ErrorKind::NotFound);
    for written in second.secrets {
        assert_eq!(show(&client, &written.name).await.unwrap().etag, written.etag);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_write_names_its_items_and_changes_nothing() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let first = client.write_secrets(write(&[("A", "1"), ("B", "1"), ("BOUND", "1")], &[])).await.unwrap();
    create_consumer(&client, "web").await;
    client.bind(bind("web", "KEY", "BOUND")).await.unwrap();

    let mut stale = write(&[("A", "2"), ("NEW", "1")], &["B"]);
    stale.put[0].must_not_exist = true;
    stale.delete[0].etag.clone_from(&first.secrets[0].etag);
    assert_fails(&client, stale, ErrorKind::Precondition, "A, B").await;
    assert_fails(&client, write(&[("A", "2")], &["X", "B", "Y"]), ErrorKind::NotFound, "X, Y").await;
    assert_fails(&client, write(&[("A", "2")], &["A"]), ErrorKind::InvalidArgument, "A").await;
    assert_fails(&client, write(&[("A", "2"), ("B", "")], &[]), ErrorKind::InvalidArgument, "B").await;
    assert_fails(&client, write(&[("A", "2"), ("B", &"x".repeat(65_537))], &[]), ErrorKind::TooLarge, "B").await;
    assert_fails(&client, write(&[("A", "2")], &["BOUND"]), ErrorKind::Precondition, "BOUND").await;
    assert_fails(&client, write(&[], &[]), ErrorKind::InvalidArgument, "").await;

    for written in first.secrets {
        assert_eq!(show(&client, &written.name).await.unwrap().etag, written.etag);
    }
    client.write_secrets(v1::WriteSecretsRequest { force: true, ..write(&[], &["BOUND"]) }).await.unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_puts_of_a_new_name_all_succeed() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let puts = (0..8).map(|number| client.write_secrets(write(&[("KEY", &number.to_string())], &[])));
    let replies = futures::future::try_join_all(puts).await.unwrap();

    assert_eq!(replies.iter().filter(|reply| reply.secrets[0].created).count(), 1);
    assert_eq!(show(&client, "KEY").await.unwrap().current_version, 8);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_stages_updates_but_not_creations_and_excludes_deletions() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(write(&[("A", "1"), ("OLD", "1")], &[])).await.unwrap();
    let plan = Some(v1::RolloutPlan { stages: vec!["50%".into()], soak_ms: 3_600_000, ..Default::default() });
    client
        .set_default_plan(v1::SetDefaultPlanRequest { store: store("default"), plan, ..Default::default() })
        .await
        .unwrap();

    // A right guess fails like a wrong one.
    for guess in ["1", "2"] {
        let error = client.write_secrets(write(&[("A", guess)], &["OLD"])).await.unwrap_err().error;
        assert_eq!(error.reason, "deletion_beside_rollout");
    }

    let send = async |message| {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("authorization", node.bearer().parse().unwrap());
        let response = v1::secrets_client::SecretsClient::new(node.channel(None)).write(request).await.unwrap();
        let warning = response.metadata().get(wire::WARNING_METADATA).unwrap().to_str().unwrap();
        assert!(warning.contains("NEW is not part of the rollout"), "{warning}");
        response.into_inner()
    };
    let split = write(&[("A", "2"), ("NEW", "1")], &[]);
    send(dry(&split)).await;
    let staged = send(split).await;
    assert!(staged.rollout.is_some() && staged.secrets[0].staged && !staged.secrets[1].staged);
    assert_eq!(show(&client, "A").await.unwrap().current_version, 1);
    client.write_secrets(write(&[("NEWER", "1")], &["OLD"])).await.unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_dry_run_nor_full_quota_confirms_a_guess() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    let grant = v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), ..Default::default() };
    let request = v1::CreateTokenRequest { name: "writer".into(), grants: vec![grant], ..Default::default() };
    let client = node.client(&operator.create_token(request).await.unwrap().token);

    client.write_secrets(write(&[("PIN", "1234")], &[])).await.unwrap();
    let [right, wrong] = ["1234", "4321"].map(|guess| write(&[("PIN", guess)], &[]));
    assert_eq!(client.write_secrets(dry(&right)).await.unwrap(), client.write_secrets(dry(&wrong)).await.unwrap());

    let full = v1::SetQuotaRequest { account: ACCOUNT.into(), bytes_max: Some(1), ..Default::default() };
    operator.set_quota(full).await.unwrap();
    let outcome = async |request| client.write_secrets(request).await.map(drop).map_err(|failed| failed.error.message);
    assert_eq!(outcome(right).await, outcome(wrong).await);
    node.stop().await;
}
