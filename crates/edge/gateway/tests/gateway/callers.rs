//! Caller authentication, permissions and limits, and key selection.

use std::{os::unix::fs::MetadataExt, sync::Arc};

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::net::{TcpStream, UnixStream};

use crate::fixture::{BLOG, CHAT, CHUNKED, Fixture, KEY, RawConnection, SHOP};

const BILLING: &str = "[[upstream]]\n\
    name = 'billing'\n\
    url = 'http://127.0.0.1:PORT/api'\n\
    allow = ['GET /invoices/*']\n\
    headers = { cf-access-client-id = '{ID}', cf-access-client-secret = 'v1 {SECRET}' }\n\
    callers = ['container/shop']\n";

#[tokio::test]
async fn caller_must_be_authenticated_and_allowed() {
    let fixture = Fixture::start(BILLING).await;

    for headers in [
        "",
        "authorization: Bearer sk-own\r\n",
        "cf-aig-authorization: Bearer \r\n",
        &format!("x-api-key: {SHOP:0<9000}\r\n"),
    ] {
        fixture.call_with("GET /nothing", headers).await.expect_rejection(401, "no_token").await;
    }

    fixture.call(CHAT, "cf-aig-authorization: Bearer cbc_wrong\r\n").await.expect_rejection(401, "bad_token").await;
    fixture
        .call_with("GET /billing/invoices/1", &format!("x-api-key: {BLOG}\r\n"))
        .await
        .expect_rejection(403, "caller_not_allowed")
        .await;
    fixture.call("GET /nothing/models", "").await.expect_rejection(404, "no_upstream").await;

    let mut old = RawConnection::new(TcpStream::connect(fixture.gateway.http).await.unwrap());
    old.send("GET / HTTP/1.0\r\n\r\n").await;
    assert!(old.read_to_end().await.contains("proxy_http_version 1.1"));

    fixture.assert_upstream_untouched().await;
}

#[tokio::test]
async fn pod_token_is_never_sent_upstream() {
    // A JWT with the claims `{"aud":["cinnabar:1:lookup"]}`.
    const POD: &str = "eyJhbGciOiJFUzI1NiJ9.eyJhdWQiOlsiY2lubmFiYXI6MTpsb29rdXAiXX0.c2ln";
    let fixture = Fixture::start("").await;
    fixture.call_with(CHAT, &format!("x-api-key: {POD}\r\n")).await.expect_rejection(401, "bad_token").await;

    let headers =
        format!("cf-aig-authorization: Bearer {SHOP}\r\nauthorization: Bearer {POD}\r\nx-note: was {POD}\r\n");
    let _caller = fixture.call_with(CHAT, &headers).await;
    let (_, head) = fixture.accept().await;
    assert!(head.contains(KEY) && !head.contains(POD), "{head}");
}

#[tokio::test]
async fn request_headers_select_which_provider_key_is_sent() {
    let fixture = Fixture::start("").await;
    fixture.store("main_openai_team", "sk-of-the-team");
    fixture.store("main_openai_other", "sk-of-others");

    fixture.call(CHAT, "cf-aig-byok-alias: other\r\n").await.expect_rejection(400, "unknown_alias").await;

    let to_gateway = format!("cf-aig-authorization: Bearer {SHOP}\r\n");
    for (headers, key, is_payer_sent) in [
        (format!("x-api-key: {SHOP}\r\napi-key: placeholder\r\ncf-aig-byok-alias: team\r\n"), "sk-of-the-team", false),
        (format!("{to_gateway}authorization: Bearer {SHOP}\r\n"), KEY, false),
        (format!("{to_gateway}authorization: Bearer sk-own\r\nx-api-key: {SHOP}\r\n"), "sk-own", true),
    ] {
        let _caller = fixture.call_with(CHAT, &format!("{headers}openai-project: own\r\n")).await;
        let (_, head) = fixture.accept().await;
        assert!(
            head.contains(&format!("authorization: Bearer {key}\r\n"))
                && !head.contains("cbc_")
                && !head.contains("api-key"),
            "{head}"
        );
        assert_eq!(head.contains("openai-project"), is_payer_sent, "{head}");
    }
}

#[tokio::test]
async fn unix_socket_caller_needs_no_token() {
    // Only root can assign the socket to an arbitrary group. Other users test with their own group.
    let group = if nix::unistd::geteuid().is_root() { 4242 } else { nix::unistd::getgid().as_raw() };
    let fixture = Fixture::start(&format!("{BILLING}socket = 'DIR/billing'\ngroup = '{group}'")).await;
    fixture.store("ID", "first-value");
    fixture.store("SECRET", KEY);

    let socket = fixture.dir.path().join("billing");
    let file = socket.metadata().unwrap();
    assert_eq!((file.mode() & 0o777, file.gid()), (0o660, group));

    let call = async |path: &str| {
        let mut caller = RawConnection::new(UnixStream::connect(&socket).await.unwrap());
        let headers = "connection: close\r\ncf-access-client-id: forged\r\ncf_access_client_id: forged\r\n\
            authorization: Basic dXNlcg==\r\n";
        caller.send(&format!("GET {path} HTTP/1.1\r\n{headers}\r\n")).await;
        caller
    };
    call("/admin").await.expect_rejection(403, "path_not_allowed").await;

    let caller = call("/invoices/7").await;
    let (mut upstream, head) = fixture.accept().await;
    let secret = format!("cf-access-client-secret: v1 {KEY}\r\n");
    for line in
        ["GET /api/invoices/7 ", "cf-access-client-id: first-value\r\n", &secret, "authorization: Basic dXNlcg==\r\n"]
    {
        assert!(head.contains(line) && !head.contains("forged"), "{head}");
    }

    upstream.respond("200 OK", &format!("content-length: {}\r\n", head.len())).await;
    upstream.send(&head).await;
    let echo = caller.read_to_end().await;
    assert!(echo.contains("cf-access-client-id: ***********\r\n") && !echo.contains(KEY), "{echo}");
}

#[tokio::test]
async fn concurrent_request_limit_is_per_caller() {
    let fixture = Fixture::start("[limits]\nopen_requests_max = 1").await;
    let (caller, mut upstream) = fixture.open_stream().await;
    assert!(fixture.call(CHAT, "").await.expect_rejection(429, "too_many_open").await.contains("retry-after: 1\r\n"));

    let _other = fixture.call_with(CHAT, &format!("x-api-key: {BLOG}\r\n")).await;
    fixture.accept().await;

    upstream.send_chunk("").await;
    caller.read_to_end().await;
    fixture.open_stream().await;
}

/// The upload counts even after the upstream has sent its response.
#[tokio::test]
async fn unfinished_upload_counts_toward_the_concurrency_limit() {
    let fixture = Fixture::start("[limits]\nopen_requests_max = 1").await;
    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    upstream.send("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nearly").await;
    caller.read_through("early").await;

    fixture.call(CHAT, "").await.expect_rejection(429, "too_many_open").await;

    caller.send_chunk("").await;
    upstream.read_through("0\r\n\r\n").await;
    // The key is looked up only after a permit is acquired, so this error shows that the permit was released.
    fixture.call(CHAT, "cf-aig-byok-alias: team\r\n").await.expect_rejection(424, "key_missing").await;
}

#[tokio::test]
async fn preset_accepts_provider_sdk_paths() {
    let table = |name: &str, base: &str| {
        format!("[[upstream]]\nname = '{name}'\nurl = 'http://127.0.0.1:PORT{base}'\ncallers = ['*']\n")
    };
    let fixture =
        Fixture::start(&[table("groq", "/openai/v1"), table("azure-openai", "/openai/deployments")].concat()).await;

    for (name, sent, arrives) in [
        ("groq", "/openai/v1", "/openai/v1"),
        ("groq", "", "/openai/v1"),
        ("azure-openai", "/openai/deployments/gpt4", "/openai/deployments/gpt4"),
        ("azure-openai", "/deployments/gpt4", "/openai/deployments/gpt4"),
    ] {
        fixture.store(&format!("main_{name}_default"), KEY);
        let _caller = fixture.call(&format!("POST /{name}{sent}/chat/completions"), "").await;
        let (_, head) = fixture.accept().await;
        assert!(head.starts_with(&format!("POST {arrives}/chat/completions ")), "{head}");
    }
}

#[tokio::test]
async fn rate_limit_is_per_caller() {
    let fixture = Fixture::start("[limits]\nrequests_per_minute = 1").await;
    fixture.relay("200 OK", "", "").await;
    assert!(fixture.call(CHAT, "").await.expect_rejection(429, "too_fast").await.contains("retry-after: "));

    let _other = fixture.call_with(CHAT, &format!("x-api-key: {BLOG}\r\n")).await;
    fixture.accept().await;
}

#[tokio::test]
async fn body_limit_applies_with_and_without_content_length() {
    let fixture = Fixture::start("[limits]\nbody_max = '8B'").await;

    // Act like a client that sends the whole body before it reads the response.
    let mut caller = fixture.call(CHAT, "content-length: 16000000\r\n").await;
    caller.send(&"x".repeat(16_000_000)).await;
    caller.expect_rejection(413, "too_large").await;

    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    caller.send_chunk("12345678").await;
    upstream.read_through("12345678\r\n").await;
    caller.send_chunk("9").await;
    caller.expect_rejection(413, "too_large").await;
    assert_eq!(upstream.read_to_end().await, "", "the body must not appear complete to the upstream");
}

#[tokio::test]
async fn tls_1_2_upstream_requires_a_trusted_certificate() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, own.cert.pem()).unwrap();
    let fixture = Fixture::start_with(Some(ca_file.path()), &BILLING.replace("http:", "https:")).await;
    fixture.store("ID", "first-value");
    fixture.store("SECRET", KEY);

    let accept_tls = async |identity: &rcgen::CertifiedKey<rcgen::KeyPair>| {
        let config = ServerConfig::builder_with_provider(runtime::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS12]);
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let config =
            config.unwrap().with_no_client_auth().with_single_cert(vec![identity.cert.der().clone()], key).unwrap();
        tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(fixture.upstream.accept().await.unwrap().0).await
    };

    let caller = fixture.call("GET /billing/invoices/1", "").await;
    assert!(accept_tls(&other).await.is_err());
    assert!(caller.expect_rejection(502, "bad_certificate").await.contains("CA:FALSE"));

    let _caller = fixture.call("GET /billing/invoices/1", "").await;
    RawConnection::new(accept_tls(&own).await.unwrap()).read_through(KEY).await;
}
