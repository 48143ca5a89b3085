//! `Secrets.Watch`, which follows the metadata of a store.

use client::StoreWatch;
use wire::{ErrorKind, v1};

use crate::{
    harness::{ACCOUNT, Fixture, rejected, store, with_store},
    store_writes::write,
};

/// Describes the next update that is not empty.
async fn receive(watch: &mut StoreWatch) -> Vec<String> {
    let mut events = Vec::new();
    while events.is_empty() {
        for part in watch.next().await.unwrap() {
            events.extend(part.from_scratch.then(|| "*".to_owned()));
            events.extend(part.removed.iter().map(|name| format!("-{name}")));
            events.extend(part.changed.iter().map(|secret| format!("{}@{}", secret.name, secret.current_version)));
        }
    }
    events.sort();
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_continues_a_list_until_its_token_is_revoked() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(write(&[("A", "1"), ("B", "1"), ("C", "1")], &[])).await.unwrap();
    let grant = v1::TokenGrant {
        role: "reporter".into(),
        account: ACCOUNT.into(),
        store: "default".into(),
        ..Default::default()
    };
    let request = v1::CreateTokenRequest { name: "follower".into(), grants: vec![grant], ..Default::default() };
    let token = client.create_token(request).await.unwrap();
    let follower = node.client(&token.token);

    let listed =
        follower.list_secrets(v1::ListSecretsRequest { store: store("default"), ..Default::default() }).await.unwrap();
    client.write_secrets(write(&[("A", "2")], &["B"])).await.unwrap();
    let follow =
        |after, history| follower.watch_secrets(v1::WatchSecretsRequest { store: store("default"), after, history });
    let mut watch = follow(listed.position, listed.history);
    assert_eq!(receive(&mut watch).await, ["-B", "A@2"]);

    client.write_secrets(write(&[("B", "again"), ("D", "1")], &["A"])).await.unwrap();
    assert_eq!(receive(&mut watch).await, ["-A", "B@1", "D@1"]);

    // Without a position, or with one from a history that this cluster lacks, a watch starts over.
    let future = Some(v1::Position { generation: 1, revision: 99_999 });
    for (after, history) in [(None, 0), (listed.position, !listed.history), (future, 0)] {
        assert_eq!(receive(&mut follow(after, history)).await, ["*", "B@1", "C@1", "D@1"]);
    }

    client.revoke_token(v1::RevokeTokenRequest { token_id: token.token_id, ..Default::default() }).await.unwrap();
    client.write_secrets(write(&[("UNSEEN", "1")], &[])).await.unwrap();
    while let Ok(parts) = watch.next().await {
        assert!(parts.iter().all(|part| part.changed.is_empty()));
    }
    rejected(watch.next().await, ErrorKind::Unauthenticated);
    node.stop().await;
}
