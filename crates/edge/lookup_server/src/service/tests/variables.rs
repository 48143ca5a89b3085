//! Tests of `/v1/variables`. The scenarios of the client libraries cover rollouts.

use std::time::Duration;

use http::StatusCode;
use serde_json::{Value, json};

use super::http::{Http, header, send_get};

impl Http {
    async fn read_variables(&self, query: &str, etag: &str) -> (StatusCode, String, Value) {
        let token = self.token();
        let mut headers = vec![("authorization", &*token), ("cinnabar-instance", "one")];
        headers.extend((!etag.is_empty()).then_some(("if-none-match", etag)));
        let (status, head, body) = self.send_get(&format!("/v1/variables?{query}"), &headers).await;
        (status, header(&head, "etag").to_owned(), serde_json::from_slice(&body).unwrap_or_default())
    }
}

#[tokio::test]
async fn variables_are_those_that_exec_would_pass() {
    let mut http = Http::new(vec![]).await;
    let fixture = &mut http.grpc.fixture;
    for (name, value) in
        [("db-url", "pg://\"é\"\n"), ("BINARY", "a\0b"), ("LD_PRELOAD", "x"), ("A-B", "1"), ("A_B", "2")]
    {
        fixture.secret(name, "workers", value);
    }
    fixture.secret("OUT_OF_SCOPE", "dex", "x");
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();

    let (status, _, mut body) = http.read_variables("", "").await;
    let skipped = body["skipped"].take();
    assert_eq!(Vec::from_iter(skipped.as_object().unwrap().keys()), ["A_B", "LD_PRELOAD"]);
    assert_eq!(
        (status, &body["base64"], &body["candidates"]),
        (StatusCode::OK, &json!({ "BINARY": "YQBi" }), &json!([]))
    );
    assert_eq!(
        (&body["variables"]["API_KEY"], &body["variables"]["db_url"]),
        (&json!("first"), &json!("pg://\"é\"\n"))
    );
    assert!(!body.to_string().contains("OUT_OF_SCOPE"));
}

#[tokio::test]
async fn variables_that_are_too_large_together_are_rejected() {
    let mut http = Http::new(vec![]).await;
    let fixture = &mut http.grpc.fixture;
    for number in 0..256 {
        fixture.secret(&format!("LARGE_{number}"), "workers", &"x".repeat(65_536));
    }
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();

    let (_, _, body) = http.read_variables("", "").await;
    assert!(body["error"]["message"].as_str().unwrap().contains("16 MiB"), "{body}");
}

#[tokio::test]
async fn long_poll_returns_only_for_a_change_of_the_variables() {
    let mut http = Http::new(vec![]).await;
    let (_, etag, _) = http.read_variables("", "").await;

    http.grpc.fixture.secret("UNBOUND", "workers", "other");
    http.grpc.fixture.publish();
    assert_eq!(http.read_variables("", &etag).await, (StatusCode::NOT_MODIFIED, etag.clone(), Value::Null));

    let headers = vec![("authorization".to_owned(), http.token()), ("if-none-match".to_owned(), etag.clone())];
    let polling = tokio::spawn(send_get(http.service.clone(), "/v1/variables?wait=25s".to_owned(), headers));
    tokio::task::yield_now().await;
    let first = http.grpc.fixture.first();
    http.grpc.fixture.set(first, "second");
    http.grpc.fixture.publish();

    let (status, head, body) = polling.await.unwrap();
    let body: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((status, &body["variables"]), (StatusCode::OK, &json!({ "API_KEY": "second" })));
    assert_ne!(header(&head, "etag"), etag);
}

#[tokio::test]
async fn follower_never_gets_an_older_position() {
    let http = Http::new(vec![]).await;
    let (_, etag, _) = http.read_variables("", "").await;
    let mut pending = Box::pin(http.read_variables("min_position=1.999", &etag));
    let (status, _, body) = loop {
        match futures::FutureExt::now_or_never(&mut pending) {
            Some(response) => break response,
            None => http.grpc.fixture.clock.advance(Duration::from_secs(1)),
        }
    };
    assert_eq!((status, &body["error"]["kind"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("not_synced")));
}

#[tokio::test]
async fn invalid_reports_are_rejected() {
    let http = Http::new(vec![]).await;
    for (query, etag) in
        [("using=nonsense", ""), ("failure=x", "\"1\""), ("using=1&failure=x", ""), ("previous", ""), ("program=x", "")]
    {
        assert_eq!(http.read_variables(query, etag).await.0, StatusCode::BAD_REQUEST, "{query}");
    }
    let (status, ..) = http.send_get("/v1/variables?using=", &[("authorization", &http.token())]).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "the instance has no name");
}
