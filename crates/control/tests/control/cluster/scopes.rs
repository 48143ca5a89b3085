//! Scopes that are added and removed at the same time, at different nodes.

use state::{CommandKind, FEATURE_LEVEL_MAX};
use types::FeatureLevel;
use wire::{
    ErrorKind,
    v1::{self, secret_edit::Edit},
};

use super::create_secret;
use crate::harness::{Cluster, change, rejected, scope_list, show, with_store};

#[tokio::test(flavor = "multi_thread")]
async fn scopes_that_are_edited_at_the_same_time_all_last() {
    edit_at_the_same_time(FEATURE_LEVEL_MAX).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scopes_that_are_edited_at_the_same_time_all_last_before_the_log_has_lists_of_edits() {
    edit_at_the_same_time(FeatureLevel::new(CommandKind::ChangeSecret.level().get() - 1)).await;
}

async fn edit_at_the_same_time(level: FeatureLevel) {
    let cluster = Cluster::at_level(3, level).await;
    let _nodes = cluster.three().await;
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

    // A retry gets the first answer, although the scope is gone by then. A new request is rejected.
    let remove = change("A", Edit::RemoveScopes(scope_list(&["dex"])));
    for client in [&two, &three, &one] {
        client.change_secret(v1::ChangeSecretRequest { request_id: "1".repeat(32), ..remove.clone() }).await.unwrap();
    }
    rejected(two.change_secret(remove).await, ErrorKind::InvalidArgument);

    // An edit from a newer client arrives empty. The edits beside it must not be made.
    let mut newer = change("A", Edit::Comment("half".into()));
    newer.edits.push(v1::SecretEdit::default());
    rejected(two.change_secret(newer).await, ErrorKind::InvalidArgument);
    assert_eq!(show(&one, "A").await.unwrap().comment, "");
}
