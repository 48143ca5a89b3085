//! Request ids: a retry gets the first response, even if its object has been deleted since.

use wire::{ErrorKind, v1};

use crate::harness::{
    ACCOUNT, Fixture, bind, create, create_consumer, create_store, delete, item, metadata, rejected, secret, set, show,
    store, update, with_store, worker, write_one,
};

fn id(n: u8) -> String {
    format!("{n:032x}")
}

/// The response is replayed even after the secret is deleted and the node restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_secret_write_gets_the_original_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let creating = v1::WriteSecretsRequest { request_id: id(1), ..create(vec![item("A", "one"), item("B", "two")]) };
    let created = client.write_secrets(creating.clone()).await.unwrap();
    assert_eq!(client.write_secrets(creating.clone()).await.unwrap(), created);

    let setting = v1::WriteSecretsRequest {
        request_id: id(2),
        ..write_one(v1::SecretPut { expect_version: Some(1), ..update("A", "three") })
    };
    let first = client.write_secrets(setting.clone()).await.unwrap();
    let again = client.write_secrets(setting.clone()).await.unwrap();
    assert_eq!(
        (again.secrets[0].version, again.receipt),
        (2, first.receipt),
        "not a third version, and no failed expectation"
    );

    let copying =
        v1::DuplicateSecretRequest { source: secret("A"), name: "C".into(), request_id: id(3), ..Default::default() };
    let copied = client.duplicate_secret(copying.clone()).await.unwrap();
    assert_eq!(client.duplicate_secret(copying.clone()).await.unwrap(), copied);

    let deleting = v1::WriteSecretsRequest { request_id: id(4), ..delete(&["A", "B"], false) };
    let deleted = client.write_secrets(deleting.clone()).await.unwrap();
    assert_eq!(client.write_secrets(deleting.clone()).await.unwrap(), deleted, "what it names is gone");

    let again = client.write_secrets(creating.clone()).await.unwrap();
    let ids = |reply: &v1::WriteSecretsReply| reply.secrets.iter().map(|secret| secret.id.clone()).collect::<Vec<_>>();
    assert_eq!(
        (ids(&again), again.receipt),
        (ids(&created), created.receipt),
        "the first response, and nothing made again"
    );
    assert!(metadata(&again).iter().all(|secret| secret.status() == v1::SecretStatus::Deleted));
    rejected(show(&client, "A").await, ErrorKind::NotFound);
    assert_eq!(client.write_secrets(setting.clone()).await.unwrap().secrets[0].version, 2);

    // The stored responses survive the deletion of the store, and a restart.
    let dropping = v1::DeleteStoreRequest { store: store("default"), force: true, request_id: id(5) };
    let dropped = client.delete_store(dropping.clone()).await.unwrap();
    node.stop().await;

    let node = fixture.start().await;
    let client = node.operator();
    assert_eq!(client.delete_store(dropping).await.unwrap(), dropped);
    let again = client.write_secrets(creating).await.unwrap();
    assert_eq!((ids(&again), again.receipt), (ids(&created), created.receipt));
    assert_eq!(client.write_secrets(setting).await.unwrap().receipt, first.receipt);
    assert_eq!(client.write_secrets(deleting).await.unwrap(), deleted);
    assert_eq!(client.duplicate_secret(copying).await.unwrap().receipt, copied.receipt);
    node.stop().await;
}

/// Covers writes to accounts, stores and consumers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_metadata_write_gets_the_original_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();

    let account = v1::CreateAccountRequest { name: ACCOUNT.into(), id: String::new(), request_id: id(1) };
    let created = client.create_account(account.clone()).await.unwrap();
    assert_eq!(client.create_account(account).await.unwrap(), created);

    let store = v1::CreateStoreRequest {
        account: ACCOUNT.into(),
        name: "default".into(),
        request_id: id(2),
        ..Default::default()
    };
    let stored = client.create_store(store.clone()).await.unwrap();
    assert_eq!(client.create_store(store).await.unwrap(), stored);

    client.write_secrets(create(vec![item("A", "a")])).await.unwrap();
    let consumer = v1::CreateConsumerRequest { consumer: worker("web"), request_id: id(3) };
    let consumed = client.create_consumer(consumer.clone()).await.unwrap();
    assert_eq!(client.create_consumer(consumer.clone()).await.unwrap(), consumed);

    let binding = v1::BindRequest { request_id: id(4), ..bind("web", "DB", "A") };
    let bound = client.bind(binding.clone()).await.unwrap();
    assert_eq!(client.bind(binding.clone()).await.unwrap(), bound);

    let unbinding = v1::UnbindRequest { consumer: worker("web"), name: "DB".into(), request_id: id(5) };
    let unbound = client.unbind(unbinding.clone()).await.unwrap();
    assert_eq!(client.unbind(unbinding.clone()).await.unwrap(), unbound, "the binding is gone");
    let again = client.bind(binding.clone()).await.unwrap();
    assert_eq!(again.receipt, bound.receipt, "and not made again");
    let list = v1::ListBindingsRequest { account: ACCOUNT.into(), ..Default::default() };
    assert!(client.list_bindings(list).await.unwrap().bindings.is_empty());

    let quota =
        v1::SetQuotaRequest { account: ACCOUNT.into(), secrets_max: Some(9), request_id: id(6), ..Default::default() };
    let limited = client.set_quota(quota.clone()).await.unwrap();
    assert_eq!(client.set_quota(quota).await.unwrap(), limited);

    // A retry replays a rejection too, even if the request would succeed by now.
    let early = v1::BindRequest { request_id: id(7), ..bind("later", "DB", "A") };
    rejected(client.bind(early.clone()).await, ErrorKind::NotFound);
    create_consumer(&client, "later").await;
    rejected(client.bind(early).await, ErrorKind::Precondition);
    let taken = v1::CreateConsumerRequest { consumer: worker("web"), request_id: id(9) };
    rejected(client.create_consumer(taken.clone()).await, ErrorKind::AlreadyExists);

    let deleting = v1::DeleteConsumerRequest { consumer: worker("web"), request_id: id(8) };
    let deleted = client.delete_consumer(deleting.clone()).await.unwrap();
    assert_eq!(client.delete_consumer(deleting).await.unwrap(), deleted);
    rejected(client.create_consumer(taken).await, ErrorKind::AlreadyExists);
    assert_eq!(client.unbind(unbinding).await.unwrap(), unbound);
    assert_eq!(client.create_consumer(consumer).await.unwrap().receipt, consumed.receipt);
    rejected(client.create_consumer_token(token("web", "")).await, ErrorKind::NotFound);
    node.stop().await;
}

fn token(consumer: &str, request_id: &str) -> v1::CreateConsumerTokenRequest {
    v1::CreateConsumerTokenRequest {
        consumer: worker(consumer),
        lifetime_ms: 60_000,
        request_id: request_id.to_owned(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_gets_its_token_while_that_is_valid() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_consumer(&client, "web").await;

    let first = client.create_consumer_token(token("web", &id(1))).await.unwrap();
    assert!(!first.token.is_empty());
    let again = client.create_consumer_token(token("web", &id(1))).await.unwrap();
    assert_eq!((&again.token_id, &*again.token, again.receipt), (&first.token_id, &*first.token, first.receipt));
    assert_eq!((again.expires_ms, first.expires_ms > 0), (first.expires_ms, true), "it ends when the stored one does");

    let joining =
        v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), request_id: id(4), ..Default::default() };
    let joins = client.create_join_token(joining.clone()).await.unwrap();
    let again = client.create_join_token(joining).await.unwrap();
    assert_eq!((again.token_id, &*again.token, again.expires_ms), (joins.token_id, &*joins.token, joins.expires_ms));

    let roll = v1::RollConsumerTokenRequest {
        consumer: worker("web"),
        token_id: first.token_id.clone(),
        request_id: id(2),
        ..Default::default()
    };
    let rolled = client.roll_consumer_token(roll.clone()).await.unwrap();
    assert!(!rolled.token.is_empty());
    let again = client.roll_consumer_token(roll).await.unwrap();
    assert_eq!((&again.token_id, &*again.token), (&rolled.token_id, &*rolled.token));

    let revoke = v1::RevokeConsumerTokenRequest {
        consumer: worker("web"),
        token_id: rolled.token_id.clone(),
        request_id: id(3),
    };
    let revoked = client.revoke_consumer_token(revoke.clone()).await.unwrap();
    assert_eq!(client.revoke_consumer_token(revoke).await.unwrap(), revoked);

    client
        .delete_consumer(v1::DeleteConsumerRequest { consumer: worker("web"), request_id: String::new() })
        .await
        .unwrap();
    let again = client.create_consumer_token(token("web", &id(1))).await.unwrap();
    assert_eq!((&again.token_id, &*again.token), (&first.token_id, ""), "token and consumer are gone");

    // Identical concurrent requests create one token.
    create_consumer(&client, "web").await;
    let racing = (0..8).map(|_| {
        let client = client.clone();
        tokio::spawn(async move { client.create_consumer_token(token("web", &id(9))).await.unwrap() })
    });
    let mut replies = Vec::new();
    for task in racing.collect::<Vec<_>>() {
        replies.push(task.await.unwrap());
    }
    assert!(replies.iter().all(|reply| reply.token_id == replies[0].token_id), "one token");
    assert!(replies.iter().all(|reply| !reply.token.is_empty() && reply.token == replies[0].token));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_copy_survives_a_restart_encrypted_and_expires() {
    let cluster = crate::harness::Cluster::new(1).await;
    let node = cluster.start(1).await;
    let client = cluster.client(&[1]);
    with_store(&client).await;
    create_consumer(&client, "web").await;
    let request = v1::CreateConsumerTokenRequest { lifetime_ms: 0, ..token("web", &id(1)) };
    let first = client.create_consumer_token(request.clone()).await.unwrap();
    node.stop().await;

    for (path, bytes) in crate::harness::files(&cluster.fixture(1).data()) {
        assert!(!String::from_utf8_lossy(&bytes).contains(&first.token), "{}", path.display());
    }

    let node = cluster.start(1).await;
    assert_eq!(client.create_consumer_token(request.clone()).await.unwrap().token, first.token);
    cluster.set_clock(1, 301_000);
    let late = client.create_consumer_token(request).await.unwrap();
    assert_eq!((late.token_id, &*late.token), (first.token_id, ""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_credential_gets_no_token_by_replay_in_its_grace_period() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    create_consumer(&operator, "web").await;
    let grants = vec![v1::TokenGrant { role: "super-administrator".into(), ..Default::default() }];
    let creating = v1::CreateTokenRequest { name: "service".into(), grants, request_id: id(1), ..Default::default() };
    let old = operator.create_token(creating.clone()).await.unwrap();
    assert_eq!(operator.create_token(creating).await.unwrap().token, old.token);

    let service = node.client(&old.token);
    assert_ne!(service.create_consumer_token(token("web", &id(2))).await.unwrap().token, "");
    let roll =
        v1::RollTokenRequest { token_id: old.token_id, grace_ms: 3_600_000, request_id: id(3), ..Default::default() };
    assert_ne!(service.roll_token(roll.clone()).await.unwrap().token, "");

    assert_eq!(service.roll_token(roll).await.unwrap().token, "");
    assert_eq!(service.create_consumer_token(token("web", &id(2))).await.unwrap().token, "");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_request_cannot_reuse_a_request_id() {
    let fixture = Fixture::new();
    fixture.start().await.stop().await;
    let [second] = fixture
        .operators([vec![state::Grant { role: state::Role::SuperAdministrator, scope: state::GrantScope::Cluster }]])
        .await;
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let creating =
        |name: &str, value: &str| v1::WriteSecretsRequest { request_id: id(1), ..create(vec![item(name, value)]) };
    client.write_secrets(creating("A", "one")).await.unwrap();
    rejected(client.write_secrets(creating("A", "two")).await, ErrorKind::RequestReused);
    rejected(client.write_secrets(creating("B", "one")).await, ErrorKind::RequestReused);

    // The id was used for another operation, though the message encodes to the same bytes.
    let store =
        v1::CreateStoreRequest { account: ACCOUNT.into(), name: "x".into(), request_id: id(1), ..Default::default() };
    rejected(client.create_store(store).await, ErrorKind::RequestReused);

    for value in ["two", "three"] {
        let setting = v1::WriteSecretsRequest { request_id: id(2), ..set("A", value) };
        match value {
            "two" => assert_eq!(client.write_secrets(setting).await.unwrap().secrets[0].version, 2),
            _ => drop(rejected(client.write_secrets(setting).await, ErrorKind::RequestReused)),
        }
    }

    let malformed = v1::WriteSecretsRequest { request_id: "short".into(), ..set("A", "x") };
    let message = rejected(client.write_secrets(malformed).await, ErrorKind::InvalidArgument);
    assert!(message.contains("request_id"), "{message}");

    // Request ids are scoped to a token, so they reveal nothing about another token's requests.
    let other = node.client(&second);
    other.write_secrets(creating("B", "two")).await.unwrap();
    create_store(&other, "more").await;
    node.stop().await;
}
