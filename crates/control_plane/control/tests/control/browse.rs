//! The reads behind the dashboard: numbered pages of secrets, a comparison of stores, and what a caller may do.

use wire::{ErrorKind, v1};

use crate::harness::{
    ACCOUNT, Fixture, change, create, create_store, delete, item, rejected, set, show, store, with_store,
};

const DAY_MS: u64 = 86_400_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browse_returns_one_sorted_page_and_total_count() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client
        .write_secrets(create(["G", "F_SHOP", "E_SHOP", "D", "C", "B_SHOP", "A"].map(|name| item(name, "v")).into()))
        .await
        .unwrap();
    client.write_secrets(delete(&["G", "F_SHOP"], false)).await.unwrap();
    client.change_secret(change("C", v1::secret_edit::Edit::RotateEveryMs(10 * DAY_MS))).await.unwrap();

    let all = || v1::BrowseSecretsRequest { store: store("default"), take: 10, ..Default::default() };
    let shop = || Some(v1::SecretFilter { search: "shop".into(), unused_for_ms: None });
    let names = || ["G", "D", "A", "not a name", "D", "a"].map(String::from).into();
    for (request, expected) in [
        (v1::BrowseSecretsRequest { skip: 1, take: 2, ..all() }, "B_SHOP C of 5"),
        (v1::BrowseSecretsRequest { skip: u64::MAX, ..all() }, " of 5"),
        (v1::BrowseSecretsRequest { take: 0, ..all() }, " of 5"),
        (v1::BrowseSecretsRequest { skip: 1, filter: shop(), ..all() }, "E_SHOP of 2"),
        (v1::BrowseSecretsRequest { due_within_ms: Some(9 * DAY_MS), ..all() }, " of 0"),
        (v1::BrowseSecretsRequest { due_within_ms: Some(11 * DAY_MS), ..all() }, "C of 1"),
        (v1::BrowseSecretsRequest { names: names(), ..all() }, "A D of 2"),
        (v1::BrowseSecretsRequest { deleted: true, ..all() }, "F_SHOP G of 2"),
        (v1::BrowseSecretsRequest { deleted: true, filter: shop(), ..all() }, "F_SHOP of 1"),
    ] {
        let page = client.browse_secrets(request.clone()).await.unwrap();
        let names: Vec<_> = page.secrets.iter().map(|secret| secret.name.as_str()).collect();
        assert_eq!(format!("{} of {}", names.join(" "), page.total), expected, "{request:?}");
    }

    rejected(client.browse_secrets(v1::BrowseSecretsRequest { take: 1001, ..all() }).await, ErrorKind::TooLarge);
    let due_and_deleted = v1::BrowseSecretsRequest { deleted: true, due_within_ms: Some(0), ..all() };
    rejected(client.browse_secrets(due_and_deleted).await, ErrorKind::InvalidArgument);

    let written = client.write_secrets(set("A", "new")).await.unwrap().receipt.unwrap().position;
    client.write_secrets(set("D", "new")).await.unwrap();
    assert_eq!(show(&client, "A").await.unwrap().changed, written);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dashboard_queries_respect_the_token_reach() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_store(&client, "other").await;
    for (name, secrets) in [("default", ["A", "B", "B2"]), ("other", ["B", "C", "a"])] {
        let request =
            v1::WriteSecretsRequest { store: store(name), ..create(secrets.map(|name| item(name, "v")).into()) };
        client.write_secrets(request).await.unwrap();
    }
    client.write_secrets(set("B", "new")).await.unwrap();

    let stores = vec!["default".into(), "other".into()];
    let all = v1::CompareManyStoresRequest { account: ACCOUNT.into(), stores, take: 10, ..Default::default() };
    let missing = v1::CompareManyStoresRequest { only_missing: true, skip: 1, take: 2, ..all.clone() };
    for (request, expected, total) in
        [(all.clone(), "A 1 0, B 2 1, B2 1 0, C 0 1, a 0 1", 5), (missing, "B2 1 0, C 0 1", 4)]
    {
        let reply = client.compare_many_stores(request).await.unwrap();
        let rows: Vec<_> =
            reply.names.iter().map(|row| format!("{} {} {}", row.name, row.versions[0], row.versions[1])).collect();
        assert_eq!((&*rows.join(", "), reply.total), (expected, total));
    }

    let grants = vec![v1::TokenGrant {
        role: "admin".into(),
        account: ACCOUNT.into(),
        store: "default".into(),
        ..Default::default()
    }];
    let token = client
        .create_token(v1::CreateTokenRequest { name: "narrow".into(), grants, ..Default::default() })
        .await
        .unwrap()
        .token;
    let narrow = node.client(&token);
    rejected(narrow.compare_many_stores(all).await, ErrorKind::NotFound);

    let location = |account: &str, store: &str| v1::ListAllowedRequest { account: account.into(), store: store.into() };
    for (caller, location, expected) in [
        (&client, location(ACCOUNT, "other"), &["fleet.list", "members.allowed", "secrets.write", "tokens.create"][..]),
        (&narrow, location("", ""), &["members.allowed", "secrets.write"]),
        (&narrow, location(ACCOUNT, "default"), &["members.allowed", "secrets.write"]),
        (&narrow, location(ACCOUNT, ""), &["members.allowed"]),
    ] {
        let mut allowed = caller.list_allowed(location.clone()).await.unwrap().operations;
        allowed.retain(|name| {
            ["fleet.list", "members.allowed", "secrets.write", "tokens.create"].contains(&name.as_str())
        });
        assert_eq!(allowed, expected, "{location:?}");
    }

    assert!(narrow.list_allowed(location(ACCOUNT, "")).await.unwrap().within.contains(&"secrets.write".to_owned()));
    rejected(narrow.list_allowed(location(ACCOUNT, "other")).await, ErrorKind::NotFound);
    node.stop().await;
}
