//! Scopes that are added and removed at the same time, at different nodes.

use wire::{
    ErrorKind,
    v1::{self, secret_edit::Edit},
};

use super::create_secret;
use crate::harness::{Cluster, change, rejected, scope_list, show, with_store};

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_scope_edits_are_all_kept() {
    let cluster = Cluster::new(3).await;
    let _nodes = cluster.start_three_voters().await;
    let [one, two, three] = [1, 2, 3].map(|node| cluster.client(&[node]));
    with_store(&one).await;
    create_secret(&one, "A").await;

    for _ in 0..10 {
        one.change_secret(change("A", Edit::Scopes(scope_list(&["workers", "containers"])))).await.unwrap();
        tokio::try_join!(
            one.change_secret(change("A", Edit::AddScopes(scope_list(&["dex"])))),
            two.change_secret(change("A", Edit::RemoveScopes(scope_list(&["containers"])))),
            three.change_secret(change("A", Edit::AddScopes(scope_list(&["access"])))),
        )
        .unwrap();
        assert_eq!(show(&one, "A").await.unwrap().scopes, ["access", "dex", "workers"]);
    }

    // A retry gets the first response, although the scope is gone by then. A new request is rejected.
    let remove = change("A", Edit::RemoveScopes(scope_list(&["dex"])));
    for client in [&two, &three, &one] {
        client.change_secret(v1::ChangeSecretRequest { request_id: "1".repeat(32), ..remove.clone() }).await.unwrap();
    }
    rejected(two.change_secret(remove).await, ErrorKind::InvalidArgument);

    // An unknown edit from a newer client decodes as empty. The request's other edits must not be applied.
    let mut newer = change("A", Edit::Comment("half".into()));
    newer.edits.push(v1::SecretEdit::default());
    rejected(two.change_secret(newer).await, ErrorKind::InvalidArgument);
    assert_eq!(show(&one, "A").await.unwrap().comment, "");
}
