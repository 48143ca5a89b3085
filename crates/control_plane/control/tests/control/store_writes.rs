//! `Secrets.Write`, which creates, updates and deletes secrets in one step.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{
    ACCOUNT, Fixture, bind, create, create_consumer, delete, item, rejected, set, show, store, until, update,
    with_store, write_one,
};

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

    let request = write(&[("USER", "b"), ("NEW", "n"), ("SAME", "s")], &["OLD"]);
    let rehearsed = client.write_secrets(dry(&request)).await.unwrap();
    assert_eq!((rehearsed.receipt, &rehearsed.secrets[0].etag), (None, &first.secrets[0].etag));
    rejected(show(&client, "NEW").await, ErrorKind::NotFound);

    let second = client.write_secrets(request).await.unwrap();
    assert_eq!(list_versions(&second), [("USER", 2, false), ("NEW", 1, true), ("SAME", 1, false)]);
    let position = second.receipt.unwrap().position;
    assert_eq!(position.unwrap().revision, first.receipt.unwrap().position.unwrap().revision + 1);
    rejected(show(&client, "OLD").await, ErrorKind::NotFound);
    for written in second.secrets {
        assert_eq!(show(&client, &written.name).await.unwrap().etag, written.etag);
    }

    // This cluster has no edge, so a wait cannot be met.
    let unmet = client.write_secrets(v1::WriteSecretsRequest { wait_ms: 10, ..write(&[("USER", "c")], &[]) }).await;
    assert!(rejected(unmet, ErrorKind::NotLive).starts_with("committed at"));
    assert_eq!(show(&client, "USER").await.unwrap().current_version, 3);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_attempt_of_a_rejected_write_is_not_applied() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let request_id = "a".repeat(32);
    let request = v1::WriteSecretsRequest { request_id: request_id.clone(), ..write(&[("USER", "a")], &["OLD"]) };
    let first = rejected(client.write_secrets(request.clone()).await, ErrorKind::NotFound);
    assert_eq!(rejected(client.write_secrets(request.clone()).await, ErrorKind::NotFound), first);

    client.write_secrets(write(&[("OLD", "o")], &[])).await.unwrap();
    assert_eq!(client.write_secrets(request).await.unwrap_err().error.reason, "request_abandoned");
    rejected(show(&client, "USER").await, ErrorKind::NotFound);

    let corrected = v1::WriteSecretsRequest { request_id, ..write(&[("USER", "a")], &[]) };
    assert_eq!(list_versions(&client.write_secrets(corrected).await.unwrap()), [("USER", 1, true)]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_that_a_shutdown_cuts_short_can_be_retried() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let request = v1::WriteSecretsRequest { wait_ms: 60_000, ..write(&[("A", "1")], &[]) };
    let stop = async {
        until("the write is committed", async || show(&client, "A").await.ok()).await;
        node.stop().await;
    };
    let (cut_short, ()) = tokio::join!(client.write_secrets(request), stop);
    assert!(rejected(cut_short, ErrorKind::Unavailable).starts_with("committed at"));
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
async fn put_without_a_condition_is_never_rejected_beside_deletions() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = &node.operator();
    with_store(client).await;

    let put = async |writer: u32| {
        for round in 0..40 {
            let request_id = format!("{writer:016}{round:016}");
            let request =
                v1::WriteSecretsRequest { request_id, ..write(&[("KEY", &format!("{writer}.{round}"))], &[]) };
            while let Err(error) = client.write_secrets(request.clone()).await {
                assert!(error.kind().retryable(), "{:?}", error.error);
            }
        }
    };
    let delete = async |_| {
        loop {
            _ = client.write_secrets(write(&[], &["KEY"])).await;
        }
    };
    tokio::select! {
        _ = futures::future::join_all((1..=6).map(put)) => {}
        _ = futures::future::join_all((0..6).map(delete)) => {}
    }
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

    let staged = client.write_secrets(write(&[("A", "2"), ("NEW", "1")], &[])).await.unwrap();
    assert!(staged.rollout.is_some() && staged.secrets.iter().all(|secret| secret.staged));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_does_one_job_is_audited_as_that_job() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let now = Some(v1::RolloutPlan::default());
    for (request, action) in [
        (create(vec![item("A", "1"), item("B", "1")]), "create-secrets"),
        (write(&[("A", "2")], &[]), "set-value"),
        (v1::WriteSecretsRequest { plan: now, ..set("A", "3") }, "set-values-by-plan"),
        (create(vec![v1::SecretPut { plain: true, ..item("PORT", "80") }]), "set-variables"),
        (write(&[("A", "4"), ("C", "1")], &[]), "write-secrets"),
        (write(&[], &["B", "C"]), "delete-secrets"),
    ] {
        let reply = client.write_secrets(request).await.unwrap();
        for written in reply.secrets {
            let shown = show(&client, &written.name).await.unwrap();
            assert_eq!((&written.id, &written.etag), (&shown.id, &shown.etag), "{action}");
            assert_eq!(written.secret.unwrap().tag, shown.tag, "{action}");
        }

        let entries = client.list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;
        assert_eq!(entries.iter().find(|entry| entry.outcome == "done").unwrap().action, action);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_no_single_command_can_do_is_rejected() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let first = client.write_secrets(create(vec![item("A", "1"), item("B", "1")])).await.unwrap();

    let named = || write(&[("A", "2")], &[]).put.remove(0);
    let candidate = || v1::SecretPut { candidate: true, ..named() };
    let field = || v1::SecretPut { field: Some("f".into()), ..named() };
    let reminder = Some(v1::Reminder { expires_ms: 1, rotate_every_ms: 0 });
    let with_deletion = |put| v1::WriteSecretsRequest { put: vec![put], ..delete(&["B"], false) };
    for (request, culprit) in [
        (with_deletion(candidate()), "candidate"),
        (dry(&write_one(candidate())), "candidate"),
        (with_deletion(field()), "field"),
        (write_one(v1::SecretPut { candidate: true, ..field() }), "put[0].field"),
        (write_one(v1::SecretPut { remove_field: true, ..named() }), "put[0].field"),
        (with_deletion(update("A", "2")), "secret"),
        (write_one(v1::SecretPut { secret: "B".into(), ..named() }), "put[0].name"),
        (write_one(v1::SecretPut { reminder, ..named() }), "reminder"),
        (with_deletion(v1::SecretPut { reminder, ..item("NEW", "1") }), "reminder"),
        (v1::WriteSecretsRequest { lost_access_tag: Some(0), ..with_deletion(named()) }, "lost_access_tag"),
    ] {
        let error = client.write_secrets(request).await.unwrap_err().error;
        assert_eq!((error.kind, error.argument("field")), (ErrorKind::InvalidArgument, Some(culprit)));
    }

    let by_id = v1::WriteSecretsRequest { put: vec![named()], ..delete(&[&first.secrets[0].id], false) };
    assert_fails(&client, by_id, ErrorKind::InvalidArgument, "A").await;
    let taken = create(vec![item("A", "2"), item("NEW", "1"), item("B", "2")]);
    assert_fails(&client, taken, ErrorKind::Precondition, "A, B").await;
    let unmarked = write_one(v1::SecretPut { json_object: true, value: "{}".into(), ..named() });
    assert_fails(&client, unmarked, ErrorKind::Precondition, "A").await;

    // An equal value is left out only if its precondition holds.
    let equal = write_one(v1::SecretPut { expect_version: Some(7), value: "1".into(), ..named() });
    assert_fails(&client, v1::WriteSecretsRequest { skip_unchanged: true, ..equal }, ErrorKind::Precondition, "A")
        .await;

    for written in first.secrets {
        assert_eq!(show(&client, &written.name).await.unwrap().etag, written.etag);
    }
    node.stop().await;
}
