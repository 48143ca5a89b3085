//! Tests the reply and the effect of every operation that writes.

use wire::{
    ErrorKind,
    v1::{self, PointerMove, SecretStatus, secret_edit::Edit},
};

use crate::harness::{
    ACCOUNT, Fixture, bind, change, create, create_consumer, create_store, delete, item, metadata, rejected,
    scope_list, secret, set, show, store, until, update, with_store, worker, write_one,
};

fn move_request(name: &str, to: PointerMove, version: u64) -> v1::MovePointerRequest {
    v1::MovePointerRequest { secret: secret(name), r#move: to.into(), version, ..Default::default() }
}

fn pointers(secret: &v1::Secret) -> (u64, u64, u64) {
    (secret.current_version, secret.previous_version, secret.candidate_version)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_batch_is_created_atomically() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let default = with_store(&client).await;

    let reply = client.write_secrets(create(vec![item("A", "a"), item("B", "b")])).await.unwrap();
    let created = metadata(&reply);
    let names: Vec<_> =
        created.iter().map(|secret| (&*secret.name, secret.current_version, &secret.store_id)).collect();
    assert_eq!(names, [("A", 1, &default.id), ("B", 1, &default.id)]);
    assert!(created.iter().all(|secret| secret.status() == SecretStatus::Pending), "no edge has them");
    let receipt = reply.receipt.unwrap().position.unwrap();

    let message =
        rejected(client.write_secrets(create(vec![item("C", "c"), item("A", "again")])).await, ErrorKind::Precondition);
    assert!(message.contains('A'), "{message}");
    rejected(show(&client, "C").await, ErrorKind::NotFound);

    rejected(client.write_secrets(create(vec![item("D", "d"), item("D", "d")])).await, ErrorKind::InvalidArgument);
    rejected(client.write_secrets(create(Vec::new())).await, ErrorKind::InvalidArgument);
    let long = item("L", vec![0; types::VALUE_BYTES_MAX + 1]);
    let message = rejected(client.write_secrets(create(vec![item("E", "e"), long])).await, ErrorKind::TooLarge);
    assert!(message.contains("put[1]"), "{message}");
    let many = (0..=state::limits::ITEMS_MAX).map(|n| item(&format!("M{n}"), "m")).collect();
    rejected(client.write_secrets(create(many)).await, ErrorKind::TooLarge);
    let no_scope = v1::SecretPut { scopes: Some(scope_list(&["moon"])), ..item("S", "s") };
    rejected(client.write_secrets(create(vec![no_scope])).await, ErrorKind::InvalidArgument);

    let listed = client
        .list_secrets(v1::ListSecretsRequest { store: store("default"), page: None, filter: None })
        .await
        .unwrap();
    let mut names: Vec<_> = listed.secrets.into_iter().map(|secret| secret.name).collect();
    names.sort();
    assert_eq!(names, ["A", "B"]);

    let next = client.write_secrets(create(vec![item("C", "c")])).await.unwrap().receipt.unwrap().position.unwrap();
    assert!(next.revision > receipt.revision, "positions grow");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_value_with_wrong_expected_version_changes_nothing() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let default = with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();

    let reply =
        client.write_secrets(write_one(v1::SecretPut { expect_version: Some(1), ..update("A", "two") })).await.unwrap();
    assert_eq!((reply.secrets[0].version, pointers(&metadata(&reply)[0])), (2, (2, 1, 0)));

    rejected(
        client.write_secrets(write_one(v1::SecretPut { expect_version: Some(1), ..update("A", "three") })).await,
        ErrorKind::Precondition,
    );
    rejected(client.write_secrets(set("NONE", "x")).await, ErrorKind::NotFound);
    rejected(
        client.write_secrets(write_one(v1::SecretPut { must_not_exist: true, ..update("A", "x") })).await,
        ErrorKind::InvalidArgument,
    );
    rejected(client.write_secrets(set("A", vec![0; types::VALUE_BYTES_MAX + 1])).await, ErrorKind::TooLarge);
    assert_eq!(pointers(&show(&client, "A").await.unwrap()), (2, 1, 0));
    node.stop().await;

    let log = fixture.log().await;
    let id = default.id.parse().unwrap();
    assert_eq!(log.value(&fixture, id, "A", 1), b"one");
    assert_eq!(log.value(&fixture, id, "A", 2), b"two");
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollback_and_promote_switch_versions_without_a_new_value() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();
    let shown = async |request| pointers(&client.move_pointer(request).await.unwrap().secret.unwrap());

    rejected(client.move_pointer(move_request("A", PointerMove::Promote, 0)).await, ErrorKind::Precondition);
    rejected(client.move_pointer(move_request("A", PointerMove::Revert, 0)).await, ErrorKind::Precondition);
    rejected(client.move_pointer(move_request("A", PointerMove::Unspecified, 0)).await, ErrorKind::InvalidArgument);

    let staged =
        client.write_secrets(write_one(v1::SecretPut { candidate: true, ..update("A", "two") })).await.unwrap();
    assert_eq!((staged.secrets[0].version, pointers(&metadata(&staged)[0])), (2, (1, 0, 2)));
    assert_eq!(shown(move_request("A", PointerMove::Promote, 0)).await, (2, 1, 0));
    assert_eq!(shown(move_request("A", PointerMove::Revert, 0)).await, (1, 2, 0));

    client.write_secrets(set("A", "three")).await.unwrap();
    assert_eq!(shown(move_request("A", PointerMove::Rollback, 2)).await, (2, 3, 0));
    rejected(client.move_pointer(move_request("A", PointerMove::Rollback, 99)).await, ErrorKind::NotFound);

    client.write_secrets(write_one(v1::SecretPut { candidate: true, ..update("A", "four") })).await.unwrap();
    assert_eq!(shown(move_request("A", PointerMove::DropCandidate, 0)).await, (2, 3, 0));

    let versions = client.list_versions(v1::ListVersionsRequest { secret: secret("A") }).await.unwrap().versions;
    let flags: Vec<_> = versions.iter().map(|one| (one.version, one.current, one.previous, one.candidate)).collect();
    assert!(flags.is_sorted_by(|a, b| a.0 > b.0), "newest first: {flags:?}");
    assert_eq!(
        flags,
        [(4, false, false, false), (3, false, true, false), (2, true, false, false), (1, false, false, false)]
    );
    assert!(versions.iter().all(|one| (one.dropped_until_ms > 0) == (one.version == 4)));
    node.stop().await;
}

/// Among tokens that cannot read the value, this holds only for the token that wrote it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewriting_an_unchanged_value_adds_no_version() {
    let fixture = Fixture::new();
    fixture.start().await.stop().await;
    // These tokens may write, but not read.
    let writes = state::Grant { role: state::Role::Admin, scope: state::GrantScope::Cluster };
    let [one, other] = fixture.operators([vec![writes.clone()], vec![writes]]).await;

    let node = fixture.start().await;
    let reader = node.operator();
    let one = node.client(&one);
    let other = node.client(&other);
    with_store(&reader).await;
    reader.write_secrets(create(vec![item("A", "one")])).await.unwrap();
    let version =
        async |client: &client::Client, request| client.write_secrets(request).await.unwrap().secrets[0].version;

    assert_eq!(version(&one, set("A", "one")).await, 2, "a guess tells nothing");
    for _ in 0..3 {
        assert_eq!(version(&one, set("A", "one")).await, 2, "a job that runs each night");
    }
    assert_eq!(version(&other, set("A", "one")).await, 3, "nor does a guess of what another writer has set");
    assert_eq!(version(&reader, set("A", "one")).await, 3, "who may read it learns nothing new");

    assert_eq!(version(&one, set("A", "two")).await, 4);
    let commented = v1::WriteSecretsRequest {
        request_id: "1".repeat(32),
        ..write_one(v1::SecretPut { comment: Some("again".into()), ..update("A", "two") })
    };
    assert_eq!(
        [version(&one, commented.clone()).await, version(&one, commented).await],
        [4, 4],
        "also when it is sent twice"
    );
    let shown = show(&reader, "A").await.unwrap();
    assert_eq!((pointers(&shown), &*shown.comment), ((4, 3, 0), "again"), "a rollback finds what was before");

    rejected(
        one.write_secrets(write_one(v1::SecretPut { expect_version: Some(1), ..update("A", "two") })).await,
        ErrorKind::Precondition,
    );

    let copy = v1::DuplicateSecretRequest { source: secret("A"), name: "B".into(), ..Default::default() };
    one.duplicate_secret(copy).await.unwrap();
    assert_eq!(version(&one, set("B", "two")).await, 2, "whoever copies a value may not know it");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_changes_only_given_fields() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();

    let edited = client.change_secret(change("A", Edit::Comment("for the web".into()))).await.unwrap().secret.unwrap();
    assert_eq!(
        (&*edited.comment, &edited.scopes[..], edited.current_version),
        ("for the web", &["workers".to_owned()][..], 1)
    );

    let edited = client.change_secret(change("A", Edit::Scopes(scope_list(&["workers", "dex"])))).await.unwrap();
    let edited = edited.secret.unwrap();
    assert_eq!((&*edited.comment, edited.scopes.len(), edited.current_version), ("for the web", 2, 1));

    let scopes = async |names: &[&str]| {
        let edited = client.change_secret(change("A", Edit::Scopes(scope_list(names)))).await;
        edited.unwrap().secret.map(|secret| (secret.scopes, secret.scopes_of_store)).unwrap()
    };
    assert_eq!(scopes(&[]).await, (vec![], false), "nowhere");
    assert_eq!(scopes(&["store"]).await, (vec!["workers".to_owned()], true));

    let edit = v1::EditStoreRequest { store: store("default"), scopes: vec!["dex".into()], ..Default::default() };
    assert_eq!(client.edit_store(edit).await.unwrap().store.unwrap().scopes, ["dex"]);
    assert_eq!(show(&client, "A").await.unwrap().scopes, ["dex"], "it follows its store");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_is_independent_and_encrypted_separately() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let default = with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();
    client.write_secrets(set("A", "two")).await.unwrap();

    let request = v1::DuplicateSecretRequest {
        source: secret("A"),
        name: "B".into(),
        comment: "copy".into(),
        ..Default::default()
    };
    let copy = client.duplicate_secret(request.clone()).await.unwrap().secret.unwrap();
    assert_eq!((&*copy.name, &*copy.comment, &copy.scopes[..]), ("B", "copy", &["workers".to_owned()][..]));
    assert_eq!(pointers(&copy), (1, 0, 0));
    rejected(client.duplicate_secret(request).await, ErrorKind::AlreadyExists);

    // A copy is independent. Changes of the source do not affect it.
    client.write_secrets(set("A", "three")).await.unwrap();
    node.stop().await;

    let log = fixture.log().await;
    let id = default.id.parse().unwrap();
    let state = log.state();
    assert_eq!(log.value(&fixture, id, "B", 1), b"two");

    let sealed = |name: &str, at: usize| {
        let (secret, record) = state.secret_by_name(id, &name.parse().unwrap()).unwrap().unwrap();
        state.value(secret, &state.versions(secret, &record).unwrap()[at]).unwrap().unwrap().sealed
    };
    assert!(sealed("A", 1) != sealed("B", 0), "the ciphertext is not copied");
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_bound_secret_requires_force() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "a"), item("B", "b")])).await.unwrap();
    create_consumer(&client, "web").await;

    let bound = client.bind(bind("web", "DB", "A")).await.unwrap().binding.unwrap();
    assert_eq!(
        (&*bound.name, &*bound.secret_name, &*bound.store_name, bound.target_deleted),
        ("DB", "A", "default", false)
    );

    // Binding the same secret twice gives one binding. The name cannot be bound to another secret.
    client.bind(bind("web", "DB", "A")).await.unwrap();
    rejected(client.bind(bind("web", "DB", "B")).await, ErrorKind::AlreadyExists);

    let message = rejected(client.write_secrets(delete(&["B", "A"], false)).await, ErrorKind::Precondition);
    assert!(message.contains("worker/web") && message.contains("DB"), "names the consumer: {message}");
    assert!(show(&client, "B").await.is_ok(), "nothing was deleted");
    rejected(client.write_secrets(delete(&["B", "NONE"], false)).await, ErrorKind::NotFound);
    rejected(client.write_secrets(delete(&[], false)).await, ErrorKind::InvalidArgument);

    client.write_secrets(delete(&["B"], false)).await.unwrap();
    client.write_secrets(delete(&["A"], true)).await.unwrap();
    rejected(show(&client, "A").await, ErrorKind::NotFound);
    let list = v1::ListBindingsRequest { account: ACCOUNT.into(), consumer: worker("web"), page: None };
    let bindings = client.list_bindings(list).await.unwrap().bindings;
    assert!(matches!(&bindings[..], [one] if one.target_deleted), "{bindings:?}");

    // The name is free again.
    client.write_secrets(create(vec![item("A", "new")])).await.unwrap();
    let unbind = v1::UnbindRequest { consumer: worker("web"), name: "DB".into(), request_id: String::new() };
    client.unbind(unbind.clone()).await.unwrap();
    rejected(client.unbind(unbind).await, ErrorKind::NotFound);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_store_is_emptied_in_the_background() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_store(&client, "other").await;
    let items = (0..50).map(|n| item(&format!("S{n}"), "value")).collect();
    client.write_secrets(create(items)).await.unwrap();
    let quota = async || client.show_quota(v1::ShowQuotaRequest { account: ACCOUNT.into() }).await.unwrap();
    assert_eq!((quota().await.stores, quota().await.secrets), (2, 50));

    let request = |force| v1::DeleteStoreRequest { store: store("default"), force, request_id: String::new() };
    let message = rejected(client.delete_store(request(false)).await, ErrorKind::Precondition);
    assert!(message.contains("not empty"), "{message}");

    client.delete_store(request(true)).await.unwrap();
    rejected(client.show_store(v1::ShowStoreRequest { store: store("default") }).await, ErrorKind::NotFound);
    rejected(show(&client, "S1").await, ErrorKind::NotFound);
    rejected(client.write_secrets(create(vec![item("A", "a")])).await, ErrorKind::NotFound);
    let stores =
        client.list_stores(v1::ListStoresRequest { account: ACCOUNT.into(), page: None }).await.unwrap().stores;
    assert!(matches!(&stores[..], [one] if one.name == "other"), "{stores:?}");
    until("the store was emptied", async || (quota().await.secrets == 0).then_some(())).await;

    // The name is free even while the old store is being emptied.
    create_store(&client, "default").await;
    client.write_secrets(create(vec![item("S1", "new")])).await.unwrap();
    node.stop().await;

    let log = fixture.log().await;
    assert!(log.state().next_job().is_none(), "no job is left");
    log.close().await;
}

/// Also checks that changing one limit leaves the other limits unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn account_quota_is_enforced_on_writes() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let set_quota = v1::SetQuotaRequest { account: ACCOUNT.into(), secrets_max: Some(2), ..Default::default() };
    let quota = client.set_quota(set_quota).await.unwrap().quota.unwrap();
    assert_eq!((quota.secrets_max, quota.stores), (2, 1));
    assert!(quota.stores_max > 2, "what is not named stays: {quota:?}");

    rejected(
        client.write_secrets(create(vec![item("A", "v"), item("B", "v"), item("C", "v")])).await,
        ErrorKind::QuotaExceeded,
    );
    client.write_secrets(create(vec![item("A", "v"), item("B", "v")])).await.unwrap();
    rejected(client.write_secrets(create(vec![item("C", "v")])).await, ErrorKind::QuotaExceeded);

    let wide = v1::SetQuotaRequest { account: ACCOUNT.into(), stores_max: Some(1 << 32), ..Default::default() };
    rejected(client.set_quota(wide).await, ErrorKind::InvalidArgument);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_tokens_are_created_rolled_and_revoked() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_consumer(&client, "web").await;

    let creation = v1::CreateConsumerTokenRequest {
        consumer: worker("web"),
        lifetime_ms: 0,
        request_id: String::new(),
        ..Default::default()
    };
    let first = client.create_consumer_token(creation.clone()).await.unwrap();
    assert!(seal::ConsumerToken::parse(&first.token).is_ok() && first.expires_ms == 0);

    let roll = v1::RollConsumerTokenRequest {
        consumer: worker("web"),
        token_id: first.token_id.clone(),
        lifetime_ms: 60_000,
        grace_ms: 1000,
        request_id: String::new(),
        ..Default::default()
    };
    let second = client.roll_consumer_token(roll).await.unwrap();
    assert!(second.token_id != first.token_id && second.token != first.token && second.expires_ms > 0);

    let list = async || {
        let request = v1::ListConsumerTokensRequest { consumer: worker("web") };
        let tokens = client.list_consumer_tokens(request).await.unwrap().tokens;
        tokens
            .into_iter()
            .map(|token| (token.token_id, token.expires_ms > 0))
            .collect::<std::collections::BTreeMap<_, _>>()
    };
    assert_eq!(list().await, [(first.token_id.clone(), true), (second.token_id.clone(), true)].into());

    let revoke =
        v1::RevokeConsumerTokenRequest { consumer: worker("web"), token_id: first.token_id, request_id: String::new() };
    client.revoke_consumer_token(revoke).await.unwrap();
    assert_eq!(list().await, [(second.token_id, true)].into());

    rejected(
        client
            .create_consumer_token(v1::CreateConsumerTokenRequest { lifetime_ms: u64::MAX, ..creation.clone() })
            .await,
        ErrorKind::InvalidArgument,
    );

    let deletion = v1::DeleteConsumerRequest { consumer: worker("web"), request_id: String::new() };
    client.delete_consumer(deletion).await.unwrap();
    rejected(client.create_consumer_token(creation).await, ErrorKind::NotFound);
    node.stop().await;
}
