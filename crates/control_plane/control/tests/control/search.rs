//! Searching lists of secrets, and the names that lists show beside ids.

use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, Fixture, create, delete, item, page, rejected, store, with_store};

fn names(reply: &v1::ListSecretsReply) -> Vec<&str> {
    reply.secrets.iter().map(|secret| secret.name.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_returns_full_pages_and_echoes_its_filter() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let mut items: Vec<_> =
        ["A", "B_SHOP", "C", "D", "E_SHOP", "F_SHOP", "G"].iter().map(|name| item(name, "v")).collect();
    items[3].comment = Some("of the Shop".into());
    client.write_secrets(create(items)).await.unwrap();
    client.write_secrets(delete(&["F_SHOP", "G"], false)).await.unwrap();

    let filter = Some(v1::SecretFilter { search: "shOp".into(), unused_for_ms: None });
    let request =
        |token| v1::ListSecretsRequest { store: store("default"), page: page(2, token), filter: filter.clone() };
    let first = client.list_secrets(request(String::new())).await.unwrap();
    let second = client.list_secrets(request(first.next_page.clone())).await.unwrap();
    assert_eq!((names(&first), names(&second), second.next_page.as_str()), (vec!["B_SHOP", "D"], vec!["E_SHOP"], ""));

    let deleted = v1::ListDeletedSecretsRequest { store: store("default"), page: None, filter: filter.clone() };
    let deleted = client.list_deleted_secrets(deleted).await.unwrap();
    assert_eq!(names(&deleted), ["F_SHOP"]);

    let too_long = Some(v1::SecretFilter { unused_for_ms: Some(86_400_000), ..Default::default() });
    rejected(
        client.list_secrets(v1::ListSecretsRequest { filter: too_long, ..request(String::new()) }).await,
        ErrorKind::Precondition,
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_list_shows_only_names_visible_to_caller() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let default = with_store(&client).await;
    client.create_account(v1::CreateAccountRequest { name: "hidden".into(), ..Default::default() }).await.unwrap();
    client
        .create_store(v1::CreateStoreRequest { account: "hidden".into(), name: "theirs".into(), ..Default::default() })
        .await
        .unwrap();

    let grants =
        vec![v1::TokenGrant { role: "super-administrator".into(), account: ACCOUNT.into(), ..Default::default() }];
    let boss = v1::CreateTokenRequest { name: "boss".into(), grants, ..Default::default() };
    let reach = [(ACCOUNT, "default"), ("hidden", "theirs")];
    let reach = reach
        .map(|(account, store)| v1::TokenReach { account: account.into(), store: store.into(), ..Default::default() })
        .into();
    client.create_token(v1::CreateTokenRequest { name: "narrow".into(), reach, ..boss.clone() }).await.unwrap();
    let boss = node.client(&client.create_token(boss).await.unwrap().token);

    for (caller, expected) in [(&client, ["acme/default", "hidden/theirs"]), (&boss, ["/", "acme/default"])] {
        let tokens = caller.list_tokens(v1::ListTokensRequest { page: None }).await.unwrap().tokens;
        let token = tokens.iter().find(|token| token.name == "narrow").unwrap();
        let grant = &token.grants[0];
        assert_eq!((&*grant.account_name, &*grant.store_name, &grant.store), (ACCOUNT, "default", &default.id));
        let mut reach: Vec<_> =
            token.reach.iter().map(|reach| format!("{}/{}", reach.account_name, reach.store_name)).collect();
        reach.sort();
        assert_eq!(reach, expected);
    }
    node.stop().await;
}
