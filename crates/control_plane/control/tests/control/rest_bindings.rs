//! Bindings over REST.

use serde_json::json;
use wire::v1;

use crate::{
    harness::{ACCOUNT, Fixture, create_consumer},
    http::Rest,
    rest::{names, new_secret, set_up_store},
};

/// Callers who see the whole account and callers who see only some stores take different code paths. Both paths must
/// paginate the same way.
#[tokio::test]
async fn binding_pages_contain_only_visible_bindings() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, secrets) = set_up_store(&node).await;
    let operator = node.operator();
    let rest = Rest::operator(&fixture, &node);

    rest.post(&secrets, &json!([new_secret("KEY")])).await.result();
    rest.post(&stores, &json!({"name": "other"})).await.result();
    rest.post(&format!("{stores}/other/secrets"), &json!([new_secret("KEY")])).await.result();
    let bindings = format!("/accounts/{ACCOUNT}/secrets_store/bindings");
    for (consumer, name, store) in [("a", "ONE", "default"), ("a", "TWO", "other"), ("b", "THREE", "default")] {
        if name != "TWO" {
            create_consumer(&operator, consumer).await;
        }
        let consumer = json!({"kind": "worker", "name": consumer});
        rest.post(&bindings, &json!({"consumer": consumer, "name": name, "store_id": store, "secret_name": "KEY"}))
            .await
            .result();
    }

    let own = secrets.strip_suffix("/secrets").unwrap().rsplit('/').next().unwrap().to_owned();
    let grants =
        vec![v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), store: own, ..Default::default() }];
    let limited = v1::CreateTokenRequest { name: "limited".into(), grants, ..Default::default() };
    let limited = rest.with_token(&operator.create_token(limited).await.unwrap().token);

    for (rest, expected) in [(&rest, &["ONE", "TWO", "THREE"][..]), (&limited, &["ONE", "THREE"])] {
        for page in 1..=4 {
            let response = rest.get(&format!("{bindings}?per_page=1&page={page}")).await;
            assert_eq!(names(&response), expected.get(page - 1).map_or(&[][..], std::slice::from_ref), "page {page}");
            assert_eq!(response.body["result_info"]["total_count"], expected.len());
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn bindings_can_be_managed_over_rest() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    create_consumer(&node.operator(), "shop").await;
    let rest = Rest::operator(&fixture, &node);
    let dex_only = json!({"name": "OTHER", "value": "v", "scopes": ["dex"]});
    rest.post(&secrets, &json!([new_secret("KEY"), new_secret("NEXT"), dex_only])).await.result();

    let bindings = format!("/accounts/{ACCOUNT}/secrets_store/bindings");
    let bind = |secret: &str| {
        json!({
            "consumer": {"kind": "worker", "name": "shop"},
            "name": "API_KEY",
            "store_id": "default",
            "secret_name": secret
        })
    };

    let denied = (400, 10021, "secrets store binding authorization failed, check permissions and secret scopes");
    assert_eq!(rest.post(&bindings, &bind("OTHER")).await.error(), denied, "its scopes leave workers out");
    assert_eq!(rest.post(&bindings, &bind("NONE")).await.error(), denied);

    let created = rest.post(&bindings, &bind("KEY")).await;
    assert_eq!(created.result()["secret_name"], "KEY");
    assert_eq!(rest.post(&bindings, &bind("KEY")).await.result(), created.result(), "it is bound so already");
    let twice = rest.post(&bindings, &bind("NEXT")).await;
    assert_eq!((twice.error().0, twice.error().1), (409, 10021));
    assert!(twice.error().2.contains("API_KEY"), "{twice:?}");

    for query in ["", "?consumer=worker/shop"] {
        assert_eq!(rest.get(&format!("{bindings}{query}")).await.result(), &json!([created.result()]), "{query}");
    }

    assert_eq!(rest.delete(&format!("{secrets}/KEY")).await.error(), (409, 1003, "secret_in_use"));
    rest.delete(&format!("{bindings}/worker/shop/API_KEY")).await.result();
    assert_eq!(rest.get(&bindings).await.result(), &json!([]));
    rest.delete(&format!("{secrets}/KEY")).await.result();

    let stores = format!("/accounts/{ACCOUNT}/secrets_store/stores");
    rest.post(&stores, &json!({"name": "empty"})).await.result();
    let whole = json!({"consumer": {"kind": "worker", "name": "shop"}, "name": "ALL", "store_id": "empty"});
    rest.post(&bindings, &whole).await.result();
    assert_eq!(rest.delete(&format!("{stores}/empty")).await.error(), (409, 1003, "store_in_use"));
    rest.delete(&format!("{stores}/empty?force=true")).await.result();
    node.stop().await;
}
