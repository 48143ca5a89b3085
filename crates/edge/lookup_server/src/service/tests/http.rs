//! Tests of the plain HTTP API: response headers, errors and long polls.

use std::time::Duration;

use http_body_util::BodyExt;
use lookup::{
    Authenticator, LocalUserRule, PeerPattern, ProvenPeer,
    fixture::{ACCOUNT, at},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::codegen::http::{Request, Response, StatusCode};

use super::grpc::{Grpc, grpc};
use crate::service::{FrameLimits, Service, ServiceOptions};

pub(super) struct Http {
    pub(super) grpc: Grpc,
    pub(super) service: Service,
}

impl Http {
    pub(super) async fn new(peers: Vec<LocalUserRule>) -> Self {
        let grpc = grpc(vec![], ServiceOptions::default()).await;
        let node = "edge-1".parse().unwrap();
        let stop = tokio_util::sync::CancellationToken::new();
        let authenticator = Authenticator::new(peers);
        let service = Service::new(grpc.fixture.lookup.clone(), authenticator, node, ServiceOptions::default(), stop);
        Self { grpc, service }
    }

    pub(super) async fn send_get(&self, path: &str, headers: &[(&str, &str)]) -> (StatusCode, Response<()>, Vec<u8>) {
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        send_get(self.service.clone(), path.to_owned(), headers).await
    }

    /// Returns the fast path's responses, and the text that it leaves for the HTTP server.
    async fn send_to_fast_path(&self, requests: &str) -> (String, String) {
        let long = Duration::from_secs(600);
        let limits = FrameLimits { hello_timeout: long, write_timeout: long, age_min: long, age_max: long };
        let (mut caller, mut server) = tokio::io::duplex(1 << 16);
        caller.write_all(requests.as_bytes()).await.unwrap();
        caller.shutdown().await.unwrap();

        let left = self
            .service
            .serve_plain_gets(&[], &mut server, limits, &self.service, &ProvenPeer::default(), &|_| ())
            .await;
        drop(server);
        let mut responses = String::new();
        caller.read_to_string(&mut responses).await.unwrap();
        (responses, String::from_utf8(left.unwrap_or_default().to_vec()).unwrap())
    }

    pub(super) fn token(&self) -> String {
        let request = self.grpc.with_token(());
        request.metadata().get("authorization").unwrap().to_str().unwrap().to_owned()
    }
}

pub(super) async fn send_get(
    service: Service,
    path: String,
    headers: Vec<(String, String)>,
) -> (StatusCode, Response<()>, Vec<u8>) {
    let mut request = Request::get(format!("http://edge{path}"));
    for (name, value) in headers {
        request = request.header(name, value);
    }

    let connection = ProvenPeer { uid: Some(7), ..ProvenPeer::default() };
    let response = service.handle_http(&request.extension(connection).body(()).unwrap(), &|| {}).await;
    let (head, body) = response.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes().to_vec();
    (head.status, Response::from_parts(head, ()), bytes)
}

pub(super) fn header<'a>(response: &'a Response<()>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[tokio::test]
async fn http_get_returns_raw_value_with_metadata_in_headers() {
    let mut http = Http::new(vec![]).await;
    let token = http.token();
    let authorized = [("authorization", token.as_str())];

    let (status, head, body) = http.send_get("/v1/secrets/API_KEY", &authorized).await;
    assert_eq!((status, &*body), (StatusCode::OK, &b"first"[..]));
    assert_eq!((header(&head, "cinnabar-version"), header(&head, "cache-control")), ("1", "no-store"));
    assert_eq!(header(&head, "cinnabar-position"), at(2).to_string());
    let tag = header(&head, "etag").to_owned();

    let (.., json) = http.send_get("/v1/secrets/API_KEY", &[authorized[0], ("accept", "application/json")]).await;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(
        (json["text"].as_str(), json["base64"].as_str(), json["version"].as_u64()),
        (Some("first"), None, Some(1))
    );

    let (status, _, body) = http.send_get("/v1/secrets/API_KEY", &[authorized[0], ("if-none-match", &tag)]).await;
    assert_eq!((status, body.len()), (StatusCode::NOT_MODIFIED, 0));
    for (second, expected) in
        [("*", StatusCode::NOT_MODIFIED), (&tag, StatusCode::NOT_MODIFIED), ("\"*\"", StatusCode::OK)]
    {
        let headers = [authorized[0], ("if-none-match", "\"other\""), ("if-none-match", second)];
        assert_eq!(http.send_get("/v1/secrets/API_KEY", &headers).await.0, expected, "{second}");
    }

    // A waiting caller gets the next value as soon as there is one.
    let headers = vec![("authorization".to_owned(), token.clone()), ("if-none-match".to_owned(), tag)];
    let pending = tokio::spawn(send_get(http.service.clone(), "/v1/secrets/API_KEY?wait=25s".to_owned(), headers));
    let secret = http.grpc.fixture.first();
    http.grpc.fixture.set(secret, "second");
    http.grpc.fixture.publish();
    let (status, _, body) = pending.await.unwrap();
    assert_eq!((status, &*body), (StatusCode::OK, &b"second"[..]));
    let (.., previous) = http.send_get("/v1/secrets/API_KEY?previous", &authorized).await;
    assert_eq!(previous, b"first");
}

/// A request that the fast path cannot serve is passed to the HTTP server.
#[tokio::test]
async fn fast_path_responses_match_the_http_server() {
    let http = Http::new(vec![]).await;
    let token = http.token();
    let get =
        |path: &str, more: &str| format!("GET /v1/secrets/{path} HTTP/1.1\r\nAuthorization: {token}\r\n{more}\r\n");
    let plain = get("API_KEY", "Connection: keep-alive\r\n");

    let (response, left) = http.send_to_fast_path(&plain).await;
    let (_, head, _) = http.send_get("/v1/secrets/API_KEY", &[("authorization", &token)]).await;
    let mut expected: Vec<_> =
        head.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
    expected.extend(["HTTP/1.1 200 OK", "content-length: 5", "", "first"].map(String::from));
    let mut lines: Vec<_> = response.lines().filter(|line| !line.starts_with("date: ")).collect();
    expected.sort();
    lines.sort_unstable();
    assert_eq!(lines, expected);
    assert_eq!(left, "");

    let headers = [
        "Content-Length: 1",
        "Transfer-Encoding: chunked",
        "Connection: close",
        "If-None-Match: *",
        "Accept: application/json",
        "Authorization: x",
    ];
    let mut others = headers.map(|header| get("API_KEY", &format!("{header}\r\n"))).to_vec();
    others.extend([
        get("API_KEY?previous", ""),
        get("NOTHING", ""),
        get("", ""),
        plain.replace("cbc_", "cbc_0"),
        plain[..30].to_owned(),
    ]);
    others.extend([plain.replace("GET", "HEAD"), plain.replace("1.1", "1.0")]);

    for other in others {
        assert_eq!(http.send_to_fast_path(&format!("{plain}{plain}{other}")).await, (response.repeat(2), other));
    }
}

#[tokio::test]
async fn consumer_is_inferred_from_the_requested_binding() {
    let any = LocalUserRule::new(7, ACCOUNT, PeerPattern::Any);
    let mut http = Http::new(vec![any]).await;
    assert_eq!(http.send_get("/v1/secrets/API_KEY", &[]).await.2, b"first");
    assert_eq!(http.send_get("/v1/consumers/worker/web/secrets/API_KEY", &[]).await.2, b"first");
    let (status, _, body) = http.send_get("/v1/secrets/NOTHING", &[]).await;
    assert!(status == StatusCode::FORBIDDEN && String::from_utf8_lossy(&body).contains("not_bound"), "{body:?}");
    assert_eq!(http.send_get("/v1/secrets", &[]).await.0, StatusCode::OK, "only one consumer has bindings");

    // The binding may be newer than this node's replica.
    let target = http.grpc.fixture.to_secret(http.grpc.fixture.first());
    http.grpc.fixture.bind("worker/web", "NEW", target);
    let pending = tokio::spawn(send_get(http.service.clone(), "/v1/secrets/NEW?min_position=1.3".to_owned(), vec![]));
    tokio::task::yield_now().await;
    http.grpc.fixture.publish();
    assert_eq!(pending.await.unwrap().2, b"first");

    http.grpc.fixture.consumer("worker/other");
    let target = http.grpc.fixture.to_secret(http.grpc.fixture.first());
    http.grpc.fixture.bind("worker/other", "API_KEY", target);
    http.grpc.fixture.publish();
    for path in ["/v1/secrets", "/v1/secrets/API_KEY"] {
        let (status, _, body) = http.send_get(path, &[]).await;
        assert!(
            status == StatusCode::BAD_REQUEST && String::from_utf8_lossy(&body).contains("/v1/consumers/"),
            "{path}: {body:?}"
        );
    }
}

#[tokio::test]
async fn unauthenticated_client_cannot_tell_which_secrets_exist() {
    let http = Http::new(vec![]).await;
    for path in
        ["/v1/secrets", "/v1/secrets/API_KEY", "/v1/secrets/NOTHING", "/v1/consumers/worker/web/secrets/API_KEY"]
    {
        assert_eq!(http.send_get(path, &[]).await.0, StatusCode::FORBIDDEN, "{path}");
        assert_eq!(
            http.send_get(path, &[("authorization", "Bearer cbc_nonsense")]).await.0,
            StatusCode::UNAUTHORIZED,
            "{path}"
        );
    }
}

#[tokio::test]
async fn long_poll_returns_504_before_grpc_timeout() {
    let http = Http::new(vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)]).await;
    let headers = [("if-none-match", "*"), ("grpc-timeout", "2S")];
    let mut pending = Box::pin(http.send_get("/v1/secrets/API_KEY?wait=25s", &headers));
    assert!(futures::FutureExt::now_or_never(&mut pending).is_none());

    http.grpc.fixture.clock.advance(Duration::from_secs(1));
    assert_eq!(pending.await.0, StatusCode::GATEWAY_TIMEOUT);
}

#[tokio::test]
async fn long_poll_waits_for_a_missing_secret() {
    let http = Http::new(vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)]).await;
    let mut pending = Box::pin(http.send_get("/v1/consumers/worker/web/secrets/NOTHING?wait=10s", &[]));
    assert!(futures::FutureExt::now_or_never(&mut pending).is_none());

    http.grpc.fixture.clock.advance(Duration::from_secs(10));
    assert_eq!(pending.await.0, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn long_poll_ends_on_peer_rule_removal_or_shutdown() {
    let rule = || vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)];
    let http = Http::new(rule()).await;
    let begin_wait = || {
        let headers = vec![("if-none-match".to_owned(), "*".to_owned())];
        let mut pending = Box::pin(send_get(http.service.clone(), "/v1/secrets/API_KEY?wait=25s".to_owned(), headers));
        assert!(futures::FutureExt::now_or_never(&mut pending).is_none());
        pending
    };

    let pending = begin_wait();
    http.service.authenticator.replace_rules(vec![]);
    assert_eq!(pending.await.0, StatusCode::FORBIDDEN);

    http.service.authenticator.replace_rules(rule());
    let pending = begin_wait();
    http.service.stop.cancel();
    assert_eq!(pending.await.0, StatusCode::NOT_MODIFIED);
}

#[tokio::test]
async fn account_in_path_must_match_caller() {
    let http = Http::new(vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)]).await;
    let token = http.token();
    for headers in [&[("authorization", token.as_str())][..], &[]] {
        for (account, is_own) in
            [(ACCOUNT.to_string(), true), ("ef".repeat(16), false), ("production".to_owned(), false)]
        {
            for rest in ["secrets", "secrets/API_KEY"] {
                let (status, ..) = http.send_get(&format!("/v1/accounts/{account}/{rest}"), headers).await;
                assert_eq!(status, if is_own { StatusCode::OK } else { StatusCode::FORBIDDEN }, "{account}/{rest}");
            }
        }
    }

    let plain = format!("GET /v1/accounts/production/secrets/API_KEY HTTP/1.1\r\nAuthorization: {token}\r\n\r\n");
    assert_eq!(http.send_to_fast_path(&plain).await, (String::new(), plain));
}
