//! Tests how deleted secrets are restored or destroyed, and which times are kept for a secret.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{
    ACCOUNT, Fixture, bind, create, create_consumer, create_store, delete, item, metadata, rejected, secret, set, show,
    store, with_store,
};

async fn deleted(client: &Client) -> Vec<v1::Secret> {
    let request = v1::ListDeletedSecretsRequest { store: store("default"), page: None, filter: None };
    client.list_deleted_secrets(request).await.unwrap().secrets
}

fn undelete(name: &str) -> v1::UndeleteSecretRequest {
    v1::UndeleteSecretRequest { secret: secret(name), ..Default::default() }
}

fn destroy(name: &str, version: u64) -> v1::DestroySecretRequest {
    v1::DestroySecretRequest { secret: secret(name), version, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_secret_can_be_undeleted_or_destroyed() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let in_store = with_store(&client).await;
    let created = metadata(&client.write_secrets(create(vec![item("A", "one"), item("B", "other")])).await.unwrap());
    client.write_secrets(set("A", "two")).await.unwrap();
    create_consumer(&client, "web").await;
    client.bind(bind("web", "KEY", "A")).await.unwrap();

    client.write_secrets(delete(&["A"], true)).await.unwrap();
    rejected(show(&client, "A").await, ErrorKind::NotFound);
    let kept = deleted(&client).await;
    assert_eq!((kept.len(), kept[0].id.as_str(), kept[0].name.as_str()), (1, created[0].id.as_str(), "A"));
    assert_eq!(kept[0].status(), v1::SecretStatus::Deleted);
    assert_eq!(kept[0].undelete_until_ms - kept[0].deleted_ms, 7 * 86_400_000);
    let quota = client.show_quota(v1::ShowQuotaRequest { account: ACCOUNT.into() }).await.unwrap();
    assert_eq!((quota.secrets, quota.deleted_secrets, quota.tokens_max), (1, 1, 100));

    let request = v1::UndeleteSecretRequest { request_id: "c".repeat(32), ..undelete("A") };
    for _ in 0..2 {
        let reply = client.undelete_secret(request.clone()).await.unwrap();
        assert!(reply.receipt.is_some());
    }

    let restored = show(&client, "A").await.unwrap();
    assert_eq!(
        (restored.id.as_str(), restored.current_version, restored.previous_version),
        (created[0].id.as_str(), 2, 1)
    );
    let listed =
        client.list_bindings(v1::ListBindingsRequest { account: ACCOUNT.into(), ..Default::default() }).await.unwrap();
    assert!(listed.bindings.iter().all(|binding| !binding.target_deleted));
    rejected(client.undelete_secret(undelete("A")).await, ErrorKind::NotFound);

    // A single version can be destroyed, and so can a deleted secret.
    rejected(client.destroy_secret(destroy("A", 2)).await, ErrorKind::Precondition);
    rejected(client.destroy_secret(destroy("B", 0)).await, ErrorKind::NotFound);
    client.destroy_secret(destroy("A", 1)).await.unwrap();
    let versions = client.list_versions(v1::ListVersionsRequest { secret: secret("A") }).await.unwrap().versions;
    assert_eq!(versions.iter().map(|version| version.version).collect::<Vec<_>>(), [2]);
    client.write_secrets(delete(&["B"], false)).await.unwrap();
    client.destroy_secret(destroy("B", 0)).await.unwrap();
    rejected(client.undelete_secret(undelete("B")).await, ErrorKind::NotFound);
    assert_eq!(deleted(&client).await, []);

    // Two deleted secrets had the same name, so the caller must give the id.
    for _ in 0..2 {
        client.write_secrets(create(vec![item("C", "c")])).await.unwrap();
        client.write_secrets(delete(&["C"], false)).await.unwrap();
    }
    let message = rejected(client.undelete_secret(undelete("C")).await, ErrorKind::Precondition);
    let both = deleted(&client).await;
    assert!(both.iter().any(|one| message.contains(&one.id)), "{message}");
    client.undelete_secret(undelete(&both[1].id)).await.unwrap();
    rejected(client.undelete_secret(undelete(&both[0].id)).await, ErrorKind::AlreadyExists);
    node.stop().await;

    // The restored value still decrypts.
    let log = fixture.log().await;
    assert_eq!(log.value(&fixture, in_store.id.parse().unwrap(), "A", 2), b"two");
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undeleted_store_keeps_its_id_and_restorable_secrets() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let created = with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one"), item("B", "other")])).await.unwrap();
    create_consumer(&client, "web").await;
    client.bind(bind("web", "KEY", "B")).await.unwrap();
    client.write_secrets(delete(&["A"], false)).await.unwrap();

    let deletion = |force| v1::DeleteStoreRequest { store: store("default"), force, request_id: "d".repeat(32) };
    rejected(
        client.delete_store(v1::DeleteStoreRequest { request_id: String::new(), ..deletion(false) }).await,
        ErrorKind::Precondition,
    );

    let kept = client.delete_store(deletion(true)).await.unwrap().kept.unwrap();
    assert_eq!(
        (kept.id.as_str(), kept.deleted_secrets),
        (created.id.as_str(), 2),
        "the one deleted before, and the live one"
    );
    assert_eq!(client.delete_store(deletion(true)).await.unwrap().kept, Some(kept.clone()), "a retry");
    let listing = v1::ListDeletedStoresRequest { account: ACCOUNT.into(), page: None };
    assert_eq!(client.list_deleted_stores(listing.clone()).await.unwrap().stores, [kept]);
    rejected(client.undelete_secret(undelete("A")).await, ErrorKind::NotFound);

    // Another store has taken the name, so the old store can only be restored under a new one.
    let other = create_store(&client, "default").await;
    let undelete_store = |store: Option<v1::StoreRef>, name: &str| v1::UndeleteStoreRequest {
        store,
        name: name.into(),
        ..Default::default()
    };
    let message = rejected(client.undelete_store(undelete_store(store("default"), "")).await, ErrorKind::AlreadyExists);
    assert!(message.contains("under a different name"), "{message}");

    client.delete_store(v1::DeleteStoreRequest { store: store(&other.id), ..Default::default() }).await.unwrap();
    let request =
        v1::UndeleteStoreRequest { request_id: "e".repeat(32), ..undelete_store(store(&created.id), "again") };
    for _ in 0..2 {
        let found = client.undelete_store(request.clone()).await.unwrap().store.unwrap();
        assert_eq!((found.id.as_str(), found.name.as_str()), (created.id.as_str(), "again"));
    }
    assert_eq!(client.list_deleted_stores(listing).await.unwrap().stores, []);
    rejected(client.undelete_store(undelete_store(store("again"), "")).await, ErrorKind::NotFound);

    for name in ["A", "B"] {
        let secret = secret(name).map(|secret| v1::SecretRef { store: "again".into(), ..secret });
        client.undelete_secret(v1::UndeleteSecretRequest { secret, ..Default::default() }).await.unwrap();
    }
    let listed =
        client.list_bindings(v1::ListBindingsRequest { account: ACCOUNT.into(), ..Default::default() }).await.unwrap();
    assert!(!listed.bindings[0].target_deleted && listed.bindings[0].store_name == "again", "{listed:?}");

    let filter =
        v1::AuditFilter { actions: vec!["undelete-store".into()], outcome: "done".into(), ..Default::default() };
    let entries =
        client.list_audit(v1::ListAuditRequest { filter: Some(filter), ..Default::default() }).await.unwrap().entries;
    let stores: Vec<_> = entries.iter().map(|entry| entry.target.clone().unwrap().store_id).collect();
    assert_eq!(stores, std::slice::from_ref(&created.id));
    node.stop().await;

    let log = fixture.log().await;
    assert_eq!(log.value(&fixture, created.id.parse().unwrap(), "A", 1), b"one");
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_preview_counts_which_secrets_stay_recoverable() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "a"), item("B", "b"), item("C", "c"), item("D", "d")])).await.unwrap();
    client.write_secrets(delete(&["A"], false)).await.unwrap();
    let quota = v1::SetQuotaRequest { account: ACCOUNT.into(), undelete_secrets_max: Some(2), ..Default::default() };
    client.set_quota(quota).await.unwrap();

    let preview = async |secrets: &[&str]| {
        let secrets = secrets.iter().map(ToString::to_string).collect();
        let reply = client.preview_delete(v1::PreviewDeleteRequest { store: store("default"), secrets }).await.unwrap();
        (reply.secrets, reply.kept, reply.displaced)
    };
    assert_eq!(preview(&["B"]).await, (1, 1, 0));
    assert_eq!(preview(&["B", "C"]).await, (2, 2, 1));
    assert_eq!(preview(&[]).await, (3, 2, 1), "the whole store");

    let deletion = v1::DeleteStoreRequest { store: store("default"), force: true, ..Default::default() };
    assert_eq!(client.delete_store(deletion).await.unwrap().kept.unwrap().deleted_secrets, 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undelete_window_is_set_cluster_wide_or_per_account() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let all = v1::SetQuotaRequest {
        all_accounts: true,
        undelete_window_ms: Some(0),
        tokens_max: Some(7),
        ..Default::default()
    };
    client.set_quota(all.clone()).await.unwrap();
    rejected(
        client.set_quota(v1::SetQuotaRequest { account: ACCOUNT.into(), ..all.clone() }).await,
        ErrorKind::InvalidArgument,
    );
    rejected(client.set_quota(v1::SetQuotaRequest { secrets_max: Some(1), ..all }).await, ErrorKind::InvalidArgument);

    client.write_secrets(create(vec![item("A", "a"), item("B", "b")])).await.unwrap();
    client.write_secrets(delete(&["A"], false)).await.unwrap();
    assert_eq!(deleted(&client).await, []);

    let own = v1::SetQuotaRequest {
        account: ACCOUNT.into(),
        undelete_window_ms: Some(60_000),
        secrets_max: Some(5),
        ..Default::default()
    };
    let quota = client.set_quota(own).await.unwrap().quota.unwrap();
    assert_eq!((quota.undelete_window_ms, quota.secrets_max, quota.tokens_max), (60_000, 5, 7));
    client.write_secrets(delete(&["B"], false)).await.unwrap();
    assert_eq!(deleted(&client).await.len(), 1);
    node.stop().await;
}
