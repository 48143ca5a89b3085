//! Tests REST on a whole node, with requests as clients of Cloudflare's API send them.

use hyper::Method;
use serde_json::{Value, json};
use wire::v1;

use crate::{
    harness::{ACCOUNT, Fixture, with_store},
    http::{HttpResponse, Rest},
};

#[tokio::test]
async fn secret_responses_never_include_the_value() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await;
    let rest = Rest::operator(&fixture, &node);
    let stores = format!("/accounts/{}/secrets_store/stores", store.account_id);

    let listed = rest.get(&stores).await;
    assert_eq!(listed.result()[0]["id"], store.id.as_str());
    assert_eq!(
        listed.body["result_info"],
        json!({"page": 1, "per_page": 20, "count": 1, "total_count": 1, "total_pages": 1})
    );

    let secrets = format!("{stores}/{}/secrets", store.id);
    let item = json!({"name": "KEY", "value": "s3cr3t", "scopes": ["workers", "ai-gateway"], "comment": "of the shop"});
    let created = rest.post(&secrets, &json!([item])).await;
    let secret = &created.result()[0];
    assert_eq!(secret["name"], "KEY");
    assert_eq!(secret["scopes"], json!(["ai_gateway", "workers"]), "sorted, under their names");
    assert_eq!(secret["store_id"], store.id.as_str());
    assert_eq!(secret["status"], "pending", "there is no edge");
    assert!(secret["created"].as_str().unwrap().ends_with('Z'));
    assert!(created.header("cf-ray").is_some());

    let shown = rest.get(&format!("{secrets}/{}", secret["id"].as_str().unwrap())).await;
    assert_eq!(shown.result(), secret);
    assert_eq!(rest.get(&secrets).await.result(), &json!([secret]));
    for response in [created, shown] {
        assert!(!response.body.to_string().contains("s3cr3t"));
    }

    let again = rest.post(&secrets, &json!([item])).await;
    assert_eq!(again.error(), (409, 1003, "secret_name_already_exists: KEY"));
    assert_eq!(again.header("x-should-retry"), Some("false"));
    node.stop().await;
}

/// Tries each HTTP version, host name and authentication header.
#[tokio::test]
async fn rest_accepts_every_supported_way_to_connect() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await;
    let path = format!("/client/v4//accounts/{}//secrets_store/stores", store.account_id);
    let token = fixture.first_token();

    for protocols in [&[b"http/1.1".as_slice()][..], &[b"h2".as_slice(), b"http/1.1"], &[]] {
        for host in ["localhost", "127.0.0.1"] {
            let rest = Rest::new(&fixture, &node, protocols).at(host);
            let bearer = [("authorization", format!("Bearer {token}"))];
            let pair = [("x-auth-email", "a@example".to_owned()), ("x-auth-key", token.clone())];
            for headers in [&bearer[..], &pair] {
                let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
                let response = rest.send_to(Method::GET, &path, &headers, "").await;
                assert_eq!(response.result()[0]["name"], "default", "{protocols:?} {host}");
            }

            let unauthenticated = rest.send_to(Method::GET, &path, &[], "").await;
            assert_eq!(unauthenticated.error(), (401, 10000, "Authentication error"));
        }
    }
    node.stop().await;
}

/// Creates the store `default`, and returns the paths of the stores and of its secrets.
pub(crate) async fn set_up_store(node: &crate::harness::Node<'_>) -> (String, String) {
    let store = with_store(&node.operator()).await;
    let stores = format!("/accounts/{}/secrets_store/stores", store.account_id);
    let secrets = format!("{stores}/{}/secrets", store.id);
    (stores, secrets)
}

pub(crate) fn new_secret(name: &str) -> Value {
    json!({"name": name, "value": "v", "scopes": ["workers"]})
}

pub(crate) fn names(response: &HttpResponse) -> Vec<&str> {
    response.result().as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn listing_stores_creates_the_default_store() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let account = node
        .operator()
        .create_account(v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() })
        .await
        .unwrap();
    let stores = format!("/accounts/{}/secrets_store/stores", account.account.unwrap().id);
    let rest = Rest::operator(&fixture, &node);
    let grants = vec![v1::TokenGrant { role: "reporter".into(), account: ACCOUNT.into(), ..Default::default() }];
    let token = v1::CreateTokenRequest { name: "reader".into(), grants, ..Default::default() };
    let reader = rest.with_token(&node.operator().create_token(token).await.unwrap().token);

    assert_eq!(reader.get(&stores).await.result(), &json!([]), "who only reads makes none");
    let first = rest.get(&stores).await;
    assert_eq!(names(&first), ["default_secrets_store"]);
    assert_eq!(rest.get(&stores).await.result(), first.result(), "one");
    assert_eq!(reader.get(&stores).await.result(), first.result());

    // gRPC shows the same stores.
    let other = v1::CreateAccountRequest { name: "other".into(), ..Default::default() };
    node.operator().create_account(other).await.unwrap();
    let listed = node
        .operator()
        .list_stores(v1::ListStoresRequest { account: "other".into(), page: None })
        .await
        .unwrap()
        .stores;
    assert_eq!(listed.iter().map(|store| store.name.as_str()).collect::<Vec<_>>(), ["default_secrets_store"]);
    node.stop().await;
}

#[tokio::test]
async fn zero_store_quota_prevents_creating_default_store() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    client.create_account(v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() }).await.unwrap();
    client
        .set_quota(v1::SetQuotaRequest { account: ACCOUNT.into(), stores_max: Some(0), ..Default::default() })
        .await
        .unwrap();
    let rest = Rest::operator(&fixture, &node);

    for _ in 0..3 {
        assert_eq!(rest.get(&format!("/accounts/{ACCOUNT}/secrets_store/stores")).await.result(), &json!([]));
        let listed = client.list_stores(v1::ListStoresRequest { account: ACCOUNT.into(), page: None }).await.unwrap();
        assert!(listed.stores.is_empty());
    }

    let tried = v1::AuditFilter { actions: vec!["create-store".into()], ..Default::default() };
    let tried =
        client.list_audit(v1::ListAuditRequest { filter: Some(tried), ..Default::default() }).await.unwrap().entries;
    assert!(tried.is_empty(), "listing proposes no command: {tried:?}");
    node.stop().await;
}

#[tokio::test]
async fn stores_are_created_shown_and_deleted() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    let one = rest.post(&stores, &json!({"name": "one"})).await;
    assert_eq!(one.result()["name"], "one");
    let two = rest.post(&stores, &json!([{"name": "two"}])).await;
    assert_eq!(names(&two), ["two"], "a list returns a list");

    assert_eq!(rest.post(&stores, &json!({"name": "one"})).await.error(), (409, 1003, "store_name_already_exists"));
    assert_eq!(rest.post(&stores, &json!({})).await.error(), (400, 1001, "store_name_empty"));
    assert_eq!(rest.post(&stores, &json!({"name": "a b"})).await.error(), (400, 1001, "store_name_invalid"));

    let shown = rest.get(&format!("{stores}/{}", one.result()["id"].as_str().unwrap())).await;
    assert_eq!(shown.result(), one.result());
    assert_eq!(rest.get(&format!("{stores}/one")).await.result(), one.result(), "by its name");

    let listed = rest.get(&format!("{stores}?order=created&direction=desc&per_page=2")).await;
    assert_eq!(names(&listed), ["two", "one"]);
    assert_eq!(listed.body["result_info"]["total_count"], 3);
    assert_eq!(rest.get(&format!("{stores}?page=3&per_page=2")).await.result(), &json!([]), "past the end");

    rest.post(&secrets, &json!([new_secret("KEY")])).await.result();
    assert_eq!(rest.delete(&format!("{stores}/default")).await.error(), (409, 1003, "store_not_empty"));
    assert!(rest.delete(&format!("{stores}/default?force=true")).await.result().is_null());
    assert_eq!(rest.get(&secrets).await.error(), (404, 1001, "store_not_found"));
    assert_eq!(rest.get(&format!("{stores}/{}", "0".repeat(32))).await.error(), (404, 1001, "store_not_found"));
    node.stop().await;
}

#[tokio::test]
async fn secret_is_changed_duplicated_rolled_back_and_deleted() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let created = rest.post(&secrets, &new_secret("KEY")).await;
    assert_eq!(created.result()["name"], "KEY", "an object returns an object");
    assert_eq!(created.result().get("comment"), None);
    let one = format!("{secrets}/{}", created.result()["id"].as_str().unwrap());

    assert_eq!(rest.patch(&one, &json!({})).await.status, 400);
    let all = rest.patch(&one, &json!({"value": "w", "scopes": ["workers", "access"], "comment": "c"})).await;
    let shown = all.result();
    assert_eq!(
        (&shown["version"], &shown["scopes"], &shown["comment"]),
        (&json!(2), &json!(["access", "workers"]), &json!("c"))
    );

    assert_eq!(rest.patch(&one, &json!({"scopes": ["access", "workers"]})).await.result()["comment"], "c", "left out");
    assert_eq!(rest.patch(&one, &json!({"comment": ""})).await.result().get("comment"), None, "cleared");
    assert_eq!(rest.patch(&one, &json!({"comment": "d"})).await.result()["comment"], "d");
    assert_eq!(rest.patch(&one, &json!({"comment": null})).await.result().get("comment"), None, "cleared");

    let none = rest.post(&format!("{one}/duplicate"), &json!({"name": "SHUT", "scopes": []})).await;
    assert_eq!(none.result()["scopes"], json!([]), "never those of the source");
    rest.delete(&format!("{secrets}/SHUT")).await.result();
    let copy = rest.post(&format!("{one}/duplicate"), &json!({"name": "COPY"})).await;
    assert_eq!(copy.result()["scopes"], json!(["workers"]), "the store's");

    assert_eq!(rest.patch(&one, &json!({"scopes": []})).await.result()["scopes"], json!([]), "nowhere");
    assert_eq!(
        rest.patch(&one, &json!({"scopes": null})).await.result()["scopes"],
        json!(["workers"]),
        "the store's again"
    );

    for (name, scopes) in [("LEFT_OUT", json!({})), ("NULL", json!({"scopes": null}))] {
        let mut body = json!({"name": name, "value": "v"});
        body.as_object_mut().unwrap().extend(scopes.as_object().unwrap().clone());
        let created = rest.post(&secrets, &body).await;
        assert_eq!(created.result()["scopes"], json!(["workers"]), "{name}");
        rest.delete(&format!("{secrets}/{name}")).await.result();
    }

    let copy =
        rest.post(&format!("{one}/duplicate"), &json!({"name": "COPY", "scopes": ["workers"], "comment": ""})).await;
    assert_eq!(copy.error(), (409, 1003, "secret_name_already_exists: COPY"));

    let versions = rest.get(&format!("{one}/versions")).await;
    assert_eq!(versions.result()[0]["version"], 2);
    assert_eq!(rest.send(Method::POST, &format!("{one}/rollback"), &[], "").await.result()["version"], 1);
    assert_eq!(rest.post(&format!("{one}/rollback"), &json!({"version": 2})).await.result()["version"], 2);

    let deleted = rest.delete(&one).await;
    assert!(deleted.result().is_null());
    let receipt = deleted.header("cinnabar-receipt").unwrap();
    assert_eq!(rest.get(&format!("/receipts/{receipt}")).await.result()["live"], false, "there is no edge");
    assert_eq!(rest.get(&one).await.error(), (404, 1001, "secret_not_found"));
    assert_eq!(rest.delete(&one).await.error(), (404, 1001, "secret_not_found"));
    assert_eq!(names(&rest.get(&format!("{stores}/default/secrets")).await), ["COPY"]);
    node.stop().await;
}

#[tokio::test]
async fn every_secret_write_returns_receipt() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let one = format!("{secrets}/KEY");

    let steps = [
        (Method::POST, secrets.clone(), json!([new_secret("KEY")])),
        (Method::POST, secrets.clone(), new_secret("OTHER")),
        (Method::PATCH, one.clone(), json!({"value": "w"})),
        (Method::PATCH, one.clone(), json!({"comment": "c"})),
        (Method::POST, format!("{one}/duplicate"), json!({"name": "COPY"})),
        (Method::POST, format!("{one}/rollback"), json!({})),
        (Method::DELETE, one.clone(), json!({})),
        (Method::POST, format!("{one}/undelete"), json!({})),
        (Method::POST, format!("{one}/destroy"), json!({"version": 2})),
        (Method::DELETE, secrets.clone(), json!({"ids": ["OTHER", "COPY"]})),
    ];

    let mut last = 0;
    for (method, path, body) in steps {
        let response = rest.send(method.clone(), &path, &[], &body.to_string()).await;
        response.result();
        let receipt = response
            .header("cinnabar-receipt")
            .unwrap_or_else(|| panic!("{method} {path} has no receipt: {response:?}"));
        let revision: u64 = receipt.split_once('.').unwrap().1.parse().unwrap();
        assert!(revision > last, "{method} {path}: {receipt} after {last}");
        last = revision;
        assert_eq!(rest.get(&format!("/receipts/{receipt}")).await.result()["position"], receipt);
    }
    node.stop().await;
}

#[tokio::test]
async fn value_is_set_only_if_expected_version_matches() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    rest.post(&secrets, &new_secret("KEY")).await.result();
    let one = format!("{secrets}/KEY");

    let set = async |value: &str, expect: u64, headers: &[(&str, &str)]| {
        let body = json!({"value": value, "expect_version": expect, "comment": value}).to_string();
        rest.send(Method::PATCH, &one, headers, &body).await
    };
    let first = &[("x-stainless-retry-count", "0")];
    let again = &[("x-stainless-retry-count", "1")];

    assert_eq!(set("two", 1, first).await.result()["version"], 2);
    assert_eq!(set("two", 1, again).await.result()["version"], 2, "a repetition is told what was done");

    let late = set("three", 1, first).await;
    assert_eq!((late.error().0, late.error().1), (409, 1003));
    assert!(late.error().2.contains("version 2 of KEY is current, not 1"), "{late:?}");
    assert_eq!(late.header("x-should-retry"), Some("false"));
    let shown = rest.get(&one).await;
    assert_eq!(
        (&shown.result()["version"], &shown.result()["comment"]),
        (&json!(2), &json!("two")),
        "nothing of it was done"
    );

    let without = rest.patch(&one, &json!({"comment": "c", "expect_version": 2})).await;
    assert_eq!(without.error().0, 400, "it is not passed over");
    node.stop().await;
}

#[tokio::test]
async fn rest_responses_include_reminders_and_deleted_secrets() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    rest.post(&secrets, &json!([new_secret("KEY"), new_secret("OTHER")])).await.result();
    let one = format!("{secrets}/KEY");

    let reminder = json!({"expires": "1970-01-01T00:00:01Z", "rotate_every_ms": 86_400_000});
    rest.patch(&one, &reminder).await.result();
    let shown = rest.get(&one).await.result().clone();
    let reminder = ["expires", "rotate_every_ms", "due", "overdue"].map(|field| shown[field].clone());
    let expired = json!("1970-01-01T00:00:01.000Z");
    assert_eq!(reminder, [expired.clone(), json!(86_400_000), expired, json!(true)]);

    let other = rest.get(&format!("{secrets}/OTHER")).await.result().clone();
    for field in ["expires", "rotate_every_ms", "due", "overdue", "undelete_until"] {
        assert_eq!(other.get(field), None, "what was not noted is left out: {field}");
    }

    for invalid in [
        json!({"value": "w", "expires": "2100-01-01"}),
        json!({"value": "w", "rotate_every_ms": 1}),
        json!({"expires": "soon"}),
    ] {
        assert_eq!(rest.patch(&one, &invalid).await.error().0, 400, "{invalid}");
    }
    assert_eq!(rest.get(&one).await.result(), &shown, "nothing of it was done");

    let ahead = rest.patch(&format!("{secrets}/OTHER"), &json!({"expires": "2100-01-01"})).await;
    assert_eq!(
        (&ahead.result()["due"], &ahead.result()["overdue"]),
        (&json!("2100-01-01T00:00:00.000Z"), &json!(false))
    );
    let cleared = rest.patch(&format!("{secrets}/OTHER"), &json!({"expires": ""})).await;
    assert_eq!(cleared.result().get("expires"), None);

    let deleted = format!("{stores}/default/deleted_secrets");
    assert_eq!(rest.get(&deleted).await.result(), &json!([]));
    rest.delete(&one).await.result();
    rest.delete(&format!("{secrets}/OTHER")).await.result();
    let listed = rest.get(&format!("{deleted}?per_page=1&page=2")).await;
    assert_eq!((names(&listed).len(), &listed.body["result_info"]["total_count"]), (1, &json!(2)));
    let listed = rest.get(&deleted).await;
    let gone = listed.result().as_array().unwrap().iter().find(|secret| secret["name"] == "KEY").unwrap();
    assert_eq!((&gone["id"], &gone["status"]), (&shown["id"], &json!("deleted")));
    assert!(gone["undelete_until"].as_str() > gone["modified"].as_str(), "{gone}");

    let restored = rest.post(&format!("{one}/undelete"), &Value::Null).await;
    assert_eq!((&restored.result()["id"], &restored.result()["expires"]), (&shown["id"], &shown["expires"]));

    let other = format!("{secrets}/OTHER");
    rest.post(&format!("{other}/destroy"), &Value::Null).await.result();
    assert_eq!(rest.post(&format!("{other}/undelete"), &Value::Null).await.error(), (404, 1001, "secret_not_found"));
    assert_eq!(rest.get(&deleted).await.result(), &json!([]));
    node.stop().await;
}

#[tokio::test]
async fn batch_create_and_delete_are_atomic() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    let twice = rest.post(&secrets, &json!([new_secret("A"), new_secret("B"), new_secret("A")])).await;
    assert_eq!(twice.error(), (409, 1003, "secret_name_already_exists: A"));
    assert_eq!(rest.get(&secrets).await.result(), &json!([]));

    let forms = |ids: &[&str]| {
        let objects: Vec<Value> = ids.iter().map(|id| json!({ "id": id })).collect();
        [json!({ "ids": ids }), json!({ "secret_ids": ids }), json!(ids), json!(objects)]
    };
    for form in 0..4 {
        let created = rest.post(&secrets, &json!([new_secret("A"), new_secret("B")])).await;
        let ids: Vec<&str> =
            created.result().as_array().unwrap().iter().map(|one| one["id"].as_str().unwrap()).collect();
        let unknown = "0".repeat(32);
        let missing = rest.send(Method::DELETE, &secrets, &[], &forms(&[ids[0], &unknown])[form].to_string()).await;
        assert_eq!(missing.error(), (404, 1001, "secret_not_found"));
        let deleted = rest.send(Method::DELETE, &secrets, &[], &forms(&ids)[form].to_string()).await;
        assert_eq!(deleted.status, 202);
        assert_eq!(rest.get(&secrets).await.result(), &json!([]));
    }

    rest.post(&secrets, &json!([new_secret("A")])).await.result();
    for body in ["", "{}", "null", r#"{"ids":"A"}"#, "{\"ids\":[\"A\"],\"ids\":[\"A\"]}"] {
        assert_eq!(
            rest.send(Method::DELETE, &secrets, &[], body).await.error(),
            (400, 1001, "invalid_json_body"),
            "{body}"
        );
    }
    for body in [r#"{"ids":[]}"#, "[]"] {
        assert_eq!(rest.send(Method::DELETE, &secrets, &[], body).await.error().0, 400, "{body}");
    }
    assert_eq!(names(&rest.get(&secrets).await), ["A"], "nothing ever means all");
    node.stop().await;
}

#[tokio::test]
async fn invalid_secret_gets_cloudflare_error_message() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    let with = |field: &str, value: Value| {
        let mut item = new_secret("A");
        item[field] = value;
        json!([item])
    };
    let cases = [
        (with("name", json!("")), "secret_name_empty"),
        (with("name", json!("a.b")), "secret_name_invalid"),
        (with("scopes", json!(["workers", "nowhere"])), "secret_scope_invalid"),
        (with("value", json!("x".repeat(65_537))), "secret_value_too_long"),
        (with("value", json!(7)), "invalid_json_body"),
        (with("comment", json!("c".repeat(1025))), "secret_comment_invalid"),
        (json!("x"), "invalid_json_body"),
    ];

    for (body, word) in cases {
        let response = rest.post(&secrets, &body).await;
        assert_eq!(response.error(), (400, 1001, word));
        assert!(!response.body.to_string().contains("xxxx"), "no part of a value is shown");
    }

    rest.post(&secrets, &with("value", json!("é".repeat(32_768)))).await.result();
    let quota = format!("/accounts/{ACCOUNT}/secrets_store/quota");
    assert_eq!(rest.get(&quota).await.result()["secrets"], json!({"quota": 100, "usage": 1}));

    let set = v1::SetQuotaRequest {
        account: ACCOUNT.into(),
        secrets_max: Some(1),
        stores_max: Some(1),
        ..Default::default()
    };
    node.operator().set_quota(set).await.unwrap();
    assert_eq!(
        rest.post(&secrets, &json!([new_secret("B")])).await.error(),
        (400, 1003, "maximum_secrets_exceeded: max 1")
    );
    let stores = format!("/accounts/{ACCOUNT}/secrets_store/stores");
    assert_eq!(rest.post(&stores, &json!({"name": "x"})).await.error(), (400, 1003, "maximum_stores_exceeded"));

    let set =
        v1::SetQuotaRequest { account: ACCOUNT.into(), secrets_max: Some(9), bytes_max: Some(1), ..Default::default() };
    node.operator().set_quota(set).await.unwrap();
    let response = rest.post(&secrets, &json!([new_secret("B")])).await;
    let (status, code, message) = response.error();
    assert_eq!((status, code), (400, 1003));
    assert!(message.starts_with("the account would hold"), "{message}");
    node.stop().await;
}

#[tokio::test]
async fn list_is_paged_sorted_searched_and_filtered() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    let one = |name: &str, scopes: &[&str], comment: &str| {
        json!({
            "name": name,
            "value": "v",
            "scopes": scopes,
            "comment": comment
        })
    };
    let all = [
        one("beta", &["workers"], "3"),
        one("KEY_2", &["ai_gateway"], "2"),
        one("alpha", &["workers", "dex"], "the key of alpha"),
        one("KEY", &["dex"], ""),
    ];
    for item in &all {
        rest.post(&secrets, &json!([item])).await.result();
    }

    let cases = [
        ("", &["KEY", "KEY_2", "alpha", "beta"][..], 4),
        ("?direction=desc", &["beta", "alpha", "KEY_2", "KEY"], 4),
        ("?per_page=3", &["KEY", "KEY_2", "alpha"], 4),
        ("?per_page=3&page=2", &["beta"], 4),
        ("?per_page=3&page=2&direction=desc", &["KEY"], 4),
        ("?per_page=3&page=3", &[], 4),
        ("?page=18446744073709551615", &[], 4),
        ("?order=comment", &["KEY", "KEY_2", "beta", "alpha"], 4),
        ("?order=created", &["beta", "KEY_2", "alpha", "KEY"], 4),
        ("?order=modified&direction=desc&per_page=2", &["KEY", "alpha"], 4),
        ("?order=created&per_page=2&page=2", &["alpha", "KEY"], 4),
        ("?order=status", &["KEY", "KEY_2", "alpha", "beta"], 4),
        ("?search=KEY", &["KEY", "KEY_2", "alpha"], 3),
        ("?search=key_2", &["KEY_2"], 1),
        ("?search=KEY&direction=desc", &["KEY", "alpha", "KEY_2"], 3),
        ("?search=KEY&order=name&direction=desc", &["alpha", "KEY_2", "KEY"], 3),
        ("?scopes=dex", &["KEY", "alpha"], 2),
        ("?scopes=dex&scopes=ai_gateway", &["KEY", "KEY_2", "alpha"], 3),
        ("?scopes=dex,ai-gateway&per_page=1", &["KEY"], 3),
        ("?search=beta&scopes=dex", &[], 0),
        ("?order=created&page=1000000&per_page=100", &[], 4),
        ("?search=KEY&page=18446744073709551616", &[], 3),
    ];
    for (query, expected, total) in cases {
        let response = rest.get(&format!("{secrets}{query}")).await;
        assert_eq!(names(&response), expected, "{query}");
        assert_eq!(response.body["result_info"]["total_count"], total, "{query}");
        assert_eq!(response.body["result_info"]["count"], expected.len(), "{query}");
    }

    // The node caches the sort order between pages. A change must still be visible.
    let second = format!("{secrets}?order=comment&per_page=1&page=2");
    assert_eq!(names(&rest.get(&second).await), ["KEY_2"]);
    rest.patch(&format!("{secrets}/KEY_2"), &json!({"comment": "4"})).await.result();
    assert_eq!(names(&rest.get(&second).await), ["beta"]);
    rest.delete(&format!("{secrets}/beta")).await.result();
    assert_eq!(names(&rest.get(&second).await), ["KEY_2"]);

    for query in ["?order=value", "?direction=up", "?page=x", "?scopes=nowhere"] {
        assert_eq!(rest.get(&format!("{secrets}{query}")).await.error().0, 400, "{query}");
    }
    node.stop().await;
}

#[tokio::test]
async fn user_endpoints_return_identity_and_accounts() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await;
    let rest = Rest::operator(&fixture, &node);

    assert_eq!(rest.get("/user/tokens/verify").await.result()["status"], "active");
    assert!(rest.get("/user").await.result()["email"].is_string());
    assert_eq!(rest.get("/accounts").await.result()[0]["id"], store.account_id.as_str());
    assert_eq!(rest.get(&format!("/accounts/{}", store.account_id)).await.result()["name"], ACCOUNT);
    assert_eq!(rest.get(&format!("/accounts?name={ACCOUNT}")).await.body["result_info"]["total_count"], 1);
    assert_eq!(rest.get("/accounts?name=other").await.result(), &json!([]));

    let memberships = rest.get("/memberships?page=1").await;
    assert_eq!(memberships.result()[0]["account"]["id"], store.account_id.as_str());
    assert_eq!(memberships.result()[0]["roles"], json!(["super-administrator"]));

    let unknown = rest.with_token(seal::OperatorToken::generate(&runtime::OsEntropy).text().expose());
    assert_eq!(unknown.get("/user/tokens/verify").await.error(), (401, 1000, "Invalid API Token"));
    for nobody in [rest.without_token(), rest.with_token("cbo_nonsense"), unknown] {
        assert_eq!(nobody.get("/accounts").await.error(), (401, 10000, "Authentication error"));
    }
    node.stop().await;
}

/// Terraform drops an object from its state on 404. A caller that cannot tell a missing object from a hidden one must
/// therefore get a different status.
#[tokio::test]
async fn possibly_hidden_object_never_returns_404() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, secrets) = set_up_store(&node).await;
    let operator = node.operator();
    let rest = Rest::operator(&fixture, &node);

    let id = rest.post(&stores, &json!({"name": "other"})).await.result()["id"].as_str().unwrap().to_owned();
    let own = secrets.strip_suffix("/secrets").unwrap().rsplit('/').next().unwrap().to_owned();
    let grants =
        vec![v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), store: own, ..Default::default() }];
    let limited = v1::CreateTokenRequest { name: "limited".into(), grants, ..Default::default() };
    let limited = rest.with_token(&operator.create_token(limited).await.unwrap().token);

    let unknown = "e".repeat(32);
    for store in ["other", &id, "none", &unknown] {
        let denied = (403, 9109, "Unauthorized to access requested resource");
        assert_eq!(limited.get(&format!("{stores}/{store}")).await.error(), denied, "{store}");
        assert_eq!(limited.delete(&format!("{stores}/{store}/secrets/A")).await.error(), denied, "{store}");
    }

    assert_eq!(
        limited.get(&format!("{secrets}/NONE")).await.error(),
        (404, 1001, "secret_not_found"),
        "in a store that it sees"
    );
    assert_eq!(limited.get(&format!("/accounts/{unknown}")).await.error(), (403, 10000, "Authentication error"));
    assert_eq!(rest.get(&format!("{stores}/none")).await.error(), (404, 1001, "store_not_found"));
    assert_eq!(rest.get(&format!("/accounts/{unknown}")).await.error().0, 404);
    node.stop().await;
}

#[tokio::test]
async fn secret_edit_rejects_a_different_name_or_store() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let created = rest.post(&secrets, &json!([new_secret("A")])).await.result()[0].clone();
    let one = format!("{secrets}/A");

    for (field, value) in [("name", "B"), ("store_id", "b")] {
        let rejected = rest.patch(&one, &json!({field: value, "comment": "new"})).await;
        assert_eq!(rejected.error().0, 400, "{field}");
        assert!(rejected.body.to_string().contains("cannot be changed"), "{rejected:?}");
    }
    assert!(rest.get(&one).await.result()["comment"].is_null(), "nothing was changed");

    let mut whole = created;
    whole["comment"] = json!("new");
    assert_eq!(rest.patch(&one, &whole).await.result()["comment"], "new", "a client may send back what it got");
    node.stop().await;
}

#[tokio::test]
async fn misspelt_field_fails_the_whole_write() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let before = rest.post(&secrets, &new_secret("A")).await.result().clone();

    for rejected in [
        rest.patch(&format!("{secrets}/A"), &json!({"vaule": "new", "comment": "rotated"})).await,
        rest.post(&secrets, &json!([{"name": "B", "value": "v", "scope": ["dex"]}])).await,
        rest.post(&format!("{secrets}/A/rollback"), &json!({"Version": 1})).await,
        rest.post(&format!("{secrets}/A/duplicate"), &json!({"name": "B", "scope": ["dex"]})).await,
    ] {
        assert!(rejected.error().0 == 400 && rejected.body.to_string().contains("unknown field"), "{rejected:?}");
    }
    assert_eq!(rest.get(&secrets).await.result(), &json!([before]));
    node.stop().await;
}

#[tokio::test]
async fn unmet_wait_says_that_the_write_is_committed() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let created = rest.post(&secrets, &new_secret("A")).await;

    let unmet = rest.get(&format!("/receipts/{}?wait_seconds=1", created.header("cinnabar-receipt").unwrap())).await;
    assert_eq!((unmet.error().0, unmet.header("x-should-retry")), (424, Some("false")));
    assert!(unmet.body.to_string().contains("committed_not_live"), "{unmet:?}");
    node.stop().await;
}

/// Clients read a rejection only after they have sent the whole body.
#[tokio::test]
async fn oversized_body_is_drained_and_rejected_with_413() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    let body = " ".repeat(wire::REQUEST_BYTES_MAX + (4 << 20));
    assert_eq!(rest.send(Method::POST, &secrets, &[], &body).await.error().0, 413);
    node.stop().await;
}

#[tokio::test]
async fn routing_errors_use_json_envelope() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (stores, _) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);

    for path in [
        "/client/v4",
        "/client/v4/nothing",
        "/",
        "/client/v3/accounts",
        "/client/v4/accounts/x/../y/secrets_store/stores",
    ] {
        let response = rest.send_to(Method::GET, path, &[], "").await;
        assert_eq!((response.error().0, response.error().1), (404, 7003), "{path}");
        assert!(response.header("cf-ray").is_some());
    }

    assert_eq!(rest.send(Method::PUT, &stores, &[], "").await.error().0, 405);
    for account in ["0".repeat(32), "nobody".to_owned(), "%00".to_owned(), "a%2Fb".to_owned()] {
        let response = rest.get(&format!("/accounts/{account}/secrets_store/stores")).await;
        assert_ne!(response.error().0, 500, "{account}");
        assert_ne!(response.error().0, 401, "{account}");
    }

    assert_eq!(
        rest.without_token().send_to(Method::GET, "/client/v4/openapi.json", &[], "").await.body["openapi"],
        "3.1.0"
    );

    let labelled = rest.send(Method::GET, "/user", &[("cinnabar-request-id", "mine-1")], "").await;
    assert_eq!((labelled.header("cf-ray"), labelled.header("cinnabar-request-id")), (Some("mine-1"), Some("mine-1")));
    node.stop().await;
}

#[tokio::test]
async fn request_marked_as_retry_replays_first_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let rest = Rest::operator(&fixture, &node);
    let body = json!([new_secret("A")]).to_string();
    let send = |headers: &'static [(&'static str, &'static str)]| rest.send(Method::POST, &secrets, headers, &body);
    let first = &[("x-stainless-retry-count", "0")];
    let again = &[("x-stainless-retry-count", "1")];

    let created = send(first).await;
    let id = created.result()[0]["id"].clone();
    assert_eq!(send(again).await.result()[0]["id"], id, "the first response");
    assert_eq!(send(first).await.error().0, 409, "an identical request is not a retry");
    assert_eq!(send(&[]).await.error().0, 409);

    rest.delete(&format!("{secrets}/A")).await.result();
    let recreated = send(first).await;
    assert_ne!(recreated.result()[0]["id"], id);
    assert_eq!(send(again).await.result()[0]["id"], recreated.result()[0]["id"], "that of the last try");

    // The secret is gone, so the node assumes that the first attempt never arrived, and creates the secret again.
    rest.delete(&format!("{secrets}/A")).await.result();
    assert_ne!(send(again).await.result()[0]["id"], recreated.result()[0]["id"]);

    // The first try of this request never arrived.
    let other = json!([new_secret("B")]).to_string();
    let lost = rest.send(Method::POST, &secrets, again, &other).await;
    assert_eq!(rest.send(Method::POST, &secrets, again, &other).await.result(), lost.result());

    let keyed: &[(&str, &str)] = &[("idempotency-key", "order 17")];
    let body = json!([new_secret("C")]).to_string();
    let created = rest.send(Method::POST, &secrets, keyed, &body).await;
    assert_eq!(rest.send(Method::POST, &secrets, keyed, &body).await.result(), created.result());
    let other = rest.send(Method::POST, &secrets, keyed, &json!([new_secret("D")]).to_string()).await;
    assert_eq!(other.error().0, 409, "the key was used for something else");

    let secret = format!("{secrets}/C");
    let value = |value: &str| json!({ "value": value }).to_string();
    let keyed: &[(&str, &str)] = &[("idempotency-key", "order 18")];
    let set = rest.send(Method::PATCH, &secret, keyed, &value("two")).await;
    rest.send(Method::PATCH, &secret, &[], &value("three")).await.result();
    let again = rest.send(Method::PATCH, &secret, keyed, &value("two")).await;
    let version_and_tag = |response: &HttpResponse| ["version", "tag"].map(|field| response.result()[field].clone());
    assert_eq!(version_and_tag(&again), version_and_tag(&set), "and not the value that somebody has set since");
    assert_eq!(rest.get(&secret).await.result()["version"], 3);
    node.stop().await;
}
