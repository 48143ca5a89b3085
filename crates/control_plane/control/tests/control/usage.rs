//! Which consumers can read a secret, and which would lose access through a change.

use client::Client;
use wire::{
    ErrorKind,
    v1::{self, secret_edit::Edit},
};

use crate::harness::{
    ACCOUNT, Fixture, bind, create, create_consumer, create_store, item, page, rejected, scope_list, secret, store,
    with_store,
};

/// `OWN` has the scope `workers`, and `FOLLOWS` gets it from the store. Both are bound to `worker/web`. `worker/all`
/// and `container/job` are bound to the store.
async fn bind_consumers(client: &Client) {
    with_store(client).await;
    client
        .write_secrets(create(vec![item("OWN", "v"), v1::SecretPut { scopes: None, ..item("FOLLOWS", "v") }]))
        .await
        .unwrap();

    create_consumer(client, "web").await;
    for name in ["OWN", "FOLLOWS"] {
        client.bind(bind("web", name, name)).await.unwrap();
    }

    for (kind, name) in [(v1::ConsumerKind::Worker, "all"), (v1::ConsumerKind::Container, "job")] {
        let consumer = Some(v1::ConsumerRef { account: ACCOUNT.into(), kind: kind.into(), name: name.into() });
        client
            .create_consumer(v1::CreateConsumerRequest { consumer: consumer.clone(), ..Default::default() })
            .await
            .unwrap();
        let target = store("default").map(v1::bind_request::Target::Store);
        client.bind(v1::BindRequest { consumer, name: "STORE".into(), target, ..Default::default() }).await.unwrap();
    }
}

fn describe(lost: &v1::LostAccess) -> Vec<String> {
    assert_eq!(lost.count, lost.first.len() as u64);
    lost.first.iter().map(|used| format!("{} {}", used.consumer_name, used.secret_name)).collect()
}

/// Also checks that the preview of a change lists the consumers that would lose access.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_report_lists_the_consumers_of_a_secret() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    bind_consumers(&client).await;

    let mut uses = Vec::new();
    let mut token = String::new();
    for is_last in [false, false, true] {
        let reply =
            client.list_usage(v1::ListUsageRequest { secret: secret("OWN"), page: page(1, token) }).await.unwrap();
        uses.extend(
            reply
                .uses
                .iter()
                .map(|used| format!("{} {} {} {}", used.consumer_name, used.via_store, used.scope, used.allowed)),
        );
        token = reply.next_page;
        assert_eq!(token.is_empty(), is_last);
    }
    assert_eq!(uses, ["all true workers true", "web false workers true", "job true containers false"]);

    let preview =
        |name: &str, edit: Edit| v1::PreviewSecretChangeRequest { secret: secret(name), edits: vec![edit.into()] };
    for (edit, lost) in [
        (Edit::RemoveScopes(scope_list(&["workers"])), &["all OWN", "web OWN"][..]),
        (Edit::Scopes(scope_list(&["containers"])), &["all OWN", "web OWN"]),
        (Edit::Scopes(scope_list(&["store"])), &[]),
        (Edit::AddScopes(scope_list(&["dex"])), &[]),
    ] {
        assert_eq!(describe(&client.preview_secret_change(preview("OWN", edit)).await.unwrap()), lost);
    }

    let of_store = v1::PreviewStoreEditRequest { store: store("default"), scopes: vec!["containers".into()] };
    assert_eq!(describe(&client.preview_store_edit(of_store.clone()).await.unwrap()), ["all FOLLOWS", "web FOLLOWS"]);

    client.write_secrets(create(vec![item("UNBOUND", "v")])).await.unwrap();
    for (secrets, consumers, bound) in [
        (&["OWN"][..], &["all", "web"][..], true),
        (&["UNBOUND"], &["all"], false),
        (&[], &["all", "web", "job"], true),
    ] {
        let request = v1::PreviewDeleteRequest {
            store: store("default"),
            secrets: secrets.iter().map(|name| (*name).into()).collect(),
        };
        let found = client.preview_delete(request).await.unwrap().dependents.unwrap();
        assert_eq!(found.first.iter().map(|consumer| &consumer.name).collect::<Vec<_>>(), consumers);
        assert_eq!((found.count, found.bound), (consumers.len() as u64, bound));
    }

    let repeated = v1::PreviewDeleteRequest { store: store("default"), secrets: vec!["OWN".into(); 500] };
    assert_eq!(client.preview_delete(repeated).await.unwrap().secrets, 1);

    create_store(&client, "other").await;
    let grants = vec![v1::TokenGrant {
        role: "admin".into(),
        account: ACCOUNT.into(),
        store: "other".into(),
        ..Default::default()
    }];
    let created = client
        .create_token(v1::CreateTokenRequest { name: "other".into(), grants, ..Default::default() })
        .await
        .unwrap();
    let other = node.client(&created.token);

    rejected(other.list_usage(v1::ListUsageRequest { secret: secret("OWN"), page: None }).await, ErrorKind::NotFound);
    rejected(
        other.preview_secret_change(preview("OWN", Edit::RemoveScopes(scope_list(&["dex"])))).await,
        ErrorKind::NotFound,
    );
    rejected(other.preview_store_edit(of_store).await, ErrorKind::NotFound);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_preview_still_counts_all_bindings() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    bind_consumers(&client).await;
    let following = (0..30).map(|number| v1::SecretPut { scopes: None, ..item(&format!("S{number}"), "v") });
    client.write_secrets(create(following.collect())).await.unwrap();

    let lost = client
        .preview_store_edit(v1::PreviewStoreEditRequest { store: store("default"), scopes: Vec::new() })
        .await
        .unwrap();
    assert_eq!((lost.count, lost.first.len()), (32, 20));
    node.stop().await;
}
