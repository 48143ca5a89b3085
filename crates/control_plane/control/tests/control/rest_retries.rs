//! REST requests that clients retry with a retry count header. Also pagination, quotas and malformed names.

use hyper::Method;
use serde_json::{Value, json};
use wire::v1;

use crate::{
    harness::{ACCOUNT, Fixture, bind, create, create_consumer, item, with_store},
    http::{HttpResponse, Rest},
};

const FIRST_TRY: &[(&str, &str)] = &[("x-stainless-retry-count", "0")];
const RETRY: &[(&str, &str)] = &[("x-stainless-retry-count", "1")];

#[tokio::test]
async fn retried_delete_replays_first_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await;
    create_consumer(&node.operator(), "shop").await;
    let rest = Rest::operator(&fixture, &node);
    let grant = v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), ..Default::default() };
    let token = v1::CreateTokenRequest { name: "other".into(), grants: vec![grant], ..Default::default() };
    let other = rest.with_token(&node.operator().create_token(token).await.unwrap().token);

    let stores = format!("/accounts/{}/secrets_store/stores", store.account_id);
    let secrets = format!("{stores}/default/secrets");
    let create_secret = async |name: &str| {
        let created = rest.post(&secrets, &json!([{"name": name, "value": "v", "scopes": ["workers"]}])).await;
        created.result()[0]["id"].as_str().unwrap().to_owned()
    };
    let delete = async |rest: &Rest, path: &str, headers: &[(&str, &str)], body: &str| {
        rest.send(Method::DELETE, path, headers, body).await
    };
    let receipt = |response: &HttpResponse| {
        assert!(response.result().is_null());
        response.header("cinnabar-receipt").unwrap().to_owned()
    };

    let by_id = format!("{secrets}/{}", create_secret("A").await);
    assert_eq!(delete(&rest, &format!("{secrets}/NONE"), RETRY, "").await.error().0, 404, "nobody has deleted it");
    let first = receipt(&delete(&rest, &by_id, FIRST_TRY, "").await);
    assert_eq!(receipt(&delete(&rest, &by_id, RETRY, "").await), first);
    assert_eq!(receipt(&delete(&rest, &by_id, &[("x-stainless-retry-count", "2")], "").await), first);
    assert_eq!(
        delete(&rest, &by_id, FIRST_TRY, "").await.error(),
        (404, 1001, "secret_not_found"),
        "an identical request is not a retry"
    );
    assert_eq!(delete(&rest, &by_id, &[], "").await.error().0, 404);
    assert_eq!(delete(&other, &by_id, RETRY, "").await.error().0, 404, "another token's deletion is another");

    // Delete by name. A new secret has taken the name before the retry, so the retry deletes it instead of replaying
    // the first response.
    let by_name = format!("{secrets}/A");
    create_secret("A").await;
    let first = receipt(&delete(&rest, &by_name, FIRST_TRY, "").await);
    let recreated = create_secret("A").await;
    let second = receipt(&delete(&rest, &by_name, RETRY, "").await);
    assert_ne!(first, second);
    assert_eq!(rest.get(&format!("{secrets}/{recreated}")).await.error().0, 404);
    assert_eq!(receipt(&delete(&rest, &by_name, RETRY, "").await), second, "the newest of them");

    let both = json!({"ids": [create_secret("A").await, create_secret("B").await]}).to_string();
    let first = delete(&rest, &secrets, FIRST_TRY, &both).await;
    let retry = delete(&rest, &secrets, RETRY, &both).await;
    assert_eq!((first.status.as_u16(), retry.status.as_u16()), (202, 202));
    assert_eq!(receipt(&first), receipt(&retry));
    assert_eq!(delete(&rest, &secrets, FIRST_TRY, &both).await.error().0, 404);

    create_secret("KEY").await;
    node.operator().bind(bind("shop", "API_KEY", "KEY")).await.unwrap();
    let rejected = delete(&rest, &format!("{secrets}/KEY"), FIRST_TRY, "").await;
    assert_eq!(rejected.error(), (409, 1003, "secret_in_use"));

    let bound = format!("/accounts/{ACCOUNT}/secrets_store/bindings/worker/shop/API_KEY");
    let first = receipt(&delete(&rest, &bound, FIRST_TRY, "").await);
    assert_eq!(receipt(&delete(&rest, &bound, RETRY, "").await), first);
    assert_eq!(delete(&rest, &bound, FIRST_TRY, "").await.error().0, 404);
    receipt(&delete(&rest, &format!("{secrets}/KEY"), RETRY, "").await);

    let spare =
        format!("{stores}/{}", rest.post(&stores, &json!({"name": "spare"})).await.result()["id"].as_str().unwrap());
    let first = receipt(&delete(&rest, &spare, FIRST_TRY, "").await);
    assert_eq!(receipt(&delete(&rest, &spare, RETRY, "").await), first);
    assert_eq!(delete(&rest, &spare, FIRST_TRY, "").await.error(), (404, 1001, "store_not_found"));
    node.stop().await;
}

#[tokio::test]
async fn retried_rollback_is_applied_once() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    with_store(&node.operator()).await;
    let rest = Rest::operator(&fixture, &node);
    let secrets = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets");
    rest.post(&secrets, &json!({"name": "KEY", "value": "good", "scopes": ["workers"]})).await.result();

    let one = format!("{secrets}/KEY");
    let set = async |value: &str| rest.patch(&one, &json!({ "value": value })).await.result()["version"].clone();
    let roll_back =
        async |headers: &[(&str, &str)]| rest.send(Method::POST, &format!("{one}/rollback"), headers, "").await;
    let current = async || rest.get(&one).await.result()["version"].clone();
    assert_eq!(set("bad").await, 2);

    let first = roll_back(FIRST_TRY).await;
    assert_eq!(first.result()["version"], 1);
    for headers in [RETRY, &[("x-stainless-retry-count", "2")]] {
        let retry = roll_back(headers).await;
        assert_eq!(
            (&retry.result()["version"], retry.header("cinnabar-receipt")),
            (&json!(1), first.header("cinnabar-receipt"))
        );
    }
    assert_eq!(current().await, 1, "the bad value has not come back");

    // A new request is carried out again, even if it is equal to an earlier one.
    assert_eq!(roll_back(FIRST_TRY).await.result()["version"], 2);
    assert_eq!(roll_back(FIRST_TRY).await.result()["version"], 1);

    // The first response was lost, and a new value has been set since. The retry must not roll that value back.
    assert_eq!(set("better").await, 3);
    let late = roll_back(RETRY).await;
    assert_eq!((late.error().0, late.error().1), (409, 1003));
    assert!(late.error().2.contains("changed since"), "{late:?}");
    assert_eq!(current().await, 3);
    assert_eq!(roll_back(FIRST_TRY).await.result()["version"], 1);

    // The first try of this request never arrived.
    let other = format!("{secrets}/OTHER");
    rest.post(&secrets, &json!({"name": "OTHER", "value": "good", "scopes": ["workers"]})).await.result();
    rest.patch(&other, &json!({"value": "bad"})).await.result();
    assert_eq!(rest.send(Method::POST, &format!("{other}/rollback"), RETRY, "").await.result()["version"], 1);
    node.stop().await;
}

#[tokio::test]
async fn retried_undelete_and_destroy_replay_first_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    with_store(&node.operator()).await;
    let rest = Rest::operator(&fixture, &node);
    let secrets = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets");
    let created = rest.post(&secrets, &json!({"name": "KEY", "value": "v", "scopes": ["workers"]})).await;
    let one = format!("{secrets}/KEY");
    rest.patch(&one, &json!({"value": "w"})).await.result();
    rest.delete(&one).await.result();

    let send = async |last: &str, headers: &[(&str, &str)], body: &str| {
        rest.send(Method::POST, &format!("{one}/{last}"), headers, body).await
    };
    let receipt = |response: &HttpResponse| response.header("cinnabar-receipt").unwrap().to_owned();

    let first = send("undelete", FIRST_TRY, "").await;
    let retry = send("undelete", RETRY, "").await;
    assert_eq!(
        (&retry.result()["id"], &retry.result()["version"]),
        (&created.result()["id"], &json!(2)),
        "shown as it is now"
    );
    assert_eq!(receipt(&retry), receipt(&first));
    assert_eq!(send("undelete", FIRST_TRY, "").await.error().0, 404, "an identical request is not a retry");

    for (body, delete_first) in [(r#"{"version":1}"#, false), ("", true)] {
        if delete_first {
            rest.delete(&one).await.result();
        }
        let first = send("destroy", FIRST_TRY, body).await;
        assert!(first.result().is_null());
        assert_eq!(receipt(&send("destroy", RETRY, body).await), receipt(&first), "{body}");
        assert_eq!(send("destroy", FIRST_TRY, body).await.error().0, 404, "{body}");
    }
    node.stop().await;
}

#[tokio::test]
async fn bindings_list_is_paginated() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("KEY", "v")])).await.unwrap();
    for (consumer, number) in [("shop", 23), ("till", 2)] {
        create_consumer(&client, consumer).await;
        for index in 0..number {
            client.bind(bind(consumer, &format!("B{index:02}"), "KEY")).await.unwrap();
        }
    }

    let rest = Rest::operator(&fixture, &node);
    let bindings = format!("/accounts/{ACCOUNT}/secrets_store/bindings");
    let list = async |query: &str| {
        let response = rest.get(&format!("{bindings}{query}")).await;
        let name =
            |one: &Value| format!("{}/{}", one["consumer"]["name"].as_str().unwrap(), one["name"].as_str().unwrap());
        let names: Vec<String> = response.result().as_array().unwrap().iter().map(name).collect();
        let info = &response.body["result_info"];
        assert_eq!(info["count"], names.len(), "{query}");
        (names, info["total_count"].as_u64().unwrap(), info["total_pages"].as_u64().unwrap())
    };

    let (all, total, _) = list("?per_page=100").await;
    assert_eq!((all.len(), total), (25, 25));
    let (first, total, pages) = list("").await;
    assert_eq!((&first[..], total, pages), (&all[..20], 25, 2));
    assert_eq!(list("?page=2").await, (all[20..].to_vec(), 25, 2));
    assert_eq!(list("?page=3").await, (Vec::new(), 25, 2), "past the end");
    assert_eq!(list("?page=18446744073709551615&per_page=100").await.0, Vec::<String>::new());
    assert_eq!(list("?consumer=worker/shop&page=3&per_page=10").await, (all[20..23].to_vec(), 23, 3));
    assert_eq!(list("?consumer=worker/till").await, (vec!["till/B00".to_owned(), "till/B01".to_owned()], 2, 1));

    // A caller who may read one store sees and counts only the bindings to that store.
    let grant = v1::TokenGrant {
        role: "reporter".into(),
        account: ACCOUNT.into(),
        store: "other".into(),
        ..Default::default()
    };
    crate::harness::create_store(&client, "other").await;
    let token = v1::CreateTokenRequest { name: "reader".into(), grants: vec![grant], ..Default::default() };
    let reader = rest.with_token(&client.create_token(token).await.unwrap().token);
    let seen = reader.get(&bindings).await;
    assert_eq!((seen.result(), &seen.body["result_info"]["total_count"]), (&json!([]), &json!(0)));
    node.stop().await;
}

#[tokio::test]
async fn quota_is_visible_only_with_account_wide_access() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "v"), item("B", "v")])).await.unwrap();

    let grant = |store: &str| v1::TokenGrant {
        role: "reporter".into(),
        account: ACCOUNT.into(),
        store: store.into(),
        ..Default::default()
    };
    let token =
        |store: &str| v1::CreateTokenRequest { name: "t".into(), grants: vec![grant(store)], ..Default::default() };
    let rest = Rest::operator(&fixture, &node);
    let whole = rest.with_token(&client.create_token(token("")).await.unwrap().token);
    let one = rest.with_token(&client.create_token(token("default")).await.unwrap().token);
    rest.delete(&format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets/A")).await.result();

    let quota = whole.get(&format!("/accounts/{ACCOUNT}/secrets_store/quota")).await;
    let quota = quota.result();
    assert_eq!(quota["secrets"], json!({"quota": 100, "usage": 1}));
    assert_eq!(quota["stores"], json!({"quota": 10, "usage": 1}));
    assert_eq!(quota["tokens"], json!({"quota": 100, "usage": 2}));
    assert_eq!(quota["deleted_secrets"]["usage"], 1);
    assert!(quota["deleted_bytes"]["usage"].as_u64() > Some(0) && quota["deleted_bytes"]["quota"].as_u64() > Some(0));
    assert_eq!((&quota["value_bytes_max"], &quota["undelete_window_ms"]), (&json!(65_536), &json!(7 * 86_400_000)));

    for rest in [&rest, &whole] {
        assert_eq!(&rest.get("/accounts").await.result()[0]["quota"], quota);
        assert_eq!(&rest.get(&format!("/accounts/{ACCOUNT}")).await.result()["quota"], quota);
    }

    let account = one.get(&format!("/accounts/{ACCOUNT}")).await;
    assert_eq!((&account.result()["name"], account.result().get("quota")), (&json!(ACCOUNT), None));
    assert_eq!(one.get(&format!("/accounts/{ACCOUNT}/secrets_store/quota")).await.error().0, 403);
    node.stop().await;
}

#[tokio::test]
async fn malformed_name_gets_same_error_as_missing_object() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("KEY", "v")])).await.unwrap();
    create_consumer(&client, "shop").await;
    let rest = Rest::operator(&fixture, &node);

    let secrets = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets");
    for name in ["a.b", "NONE", "%00", "a%2Fb"] {
        assert_eq!(rest.delete(&format!("{secrets}/{name}")).await.error(), (404, 1001, "secret_not_found"), "{name}");
        let many = rest.send(Method::DELETE, &secrets, &[], &json!({"ids": ["KEY", name]}).to_string()).await;
        assert_eq!(many.error(), (404, 1001, "secret_not_found"), "{name}");
    }

    let bindings = |account: &str| format!("/accounts/{account}/secrets_store/bindings");
    let new = |name: &str, store: &str, secret: &str| {
        json!({
            "consumer": {"kind": "worker", "name": "shop"},
            "name": name,
            "store_id": store,
            "secret_name": secret
        })
    };
    let denied = (400, 10021, "secrets store binding authorization failed, check permissions and secret scopes");
    for (store, secret) in [("default", "a.b"), ("a.b", "KEY"), ("none", "KEY"), ("default", "NONE"), ("", "KEY")] {
        assert_eq!(
            rest.post(&bindings(ACCOUNT), &new("API_KEY", store, secret)).await.error(),
            denied,
            "{store} {secret}"
        );
    }

    for account in ["nobody".to_owned(), "0".repeat(32)] {
        let response = rest.post(&bindings(&account), &new("API_KEY", "default", "KEY")).await;
        assert_eq!(
            (response.error().0, response.error().1),
            (404, 7003),
            "an account that is not there is told as everywhere"
        );
    }

    let response = rest.post(&bindings(ACCOUNT), &new("1st", "default", "KEY")).await;
    assert_eq!((response.error().0, response.error().1), (400, 1001));
    assert!(response.error().2.contains("a binding name"), "{response:?}");

    for path in
        ["robot/shop/API_KEY", "worker/shop/1st", "worker/.shop/API_KEY", "worker/shop/API_KEY", "worker/none/API_KEY"]
    {
        assert_eq!(
            rest.delete(&format!("{}/{path}", bindings(ACCOUNT))).await.error(),
            (404, 1000, "not_found"),
            "{path}"
        );
    }

    for position in ["0", "x", "1.x", "-1.1", "9.9", "99999999999999999999.1"] {
        assert_eq!(rest.get(&format!("/receipts/{position}")).await.error(), (404, 1000, "not_found"), "{position}");
    }
    node.stop().await;
}

#[tokio::test]
async fn retried_duplicate_is_not_answered_with_a_copy_of_an_older_value() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await;
    node.operator().write_secrets(create(vec![item("A", "old")])).await.unwrap();
    let rest = Rest::operator(&fixture, &node);
    let source = format!("/accounts/{}/secrets_store/stores/default/secrets/A", store.account_id);
    let duplicate = async |headers| {
        rest.send(Method::POST, &format!("{source}/duplicate"), headers, r#"{"name": "B", "scopes": ["workers"]}"#)
            .await
    };

    let copy = duplicate(FIRST_TRY).await.result()["id"].clone();
    assert_eq!(duplicate(RETRY).await.result()["id"], copy);
    assert_eq!(rest.patch(&source, &json!({"value": "new"})).await.result()["version"], 2);
    assert_eq!(duplicate(RETRY).await.error().0, 409);
    node.stop().await;
}
