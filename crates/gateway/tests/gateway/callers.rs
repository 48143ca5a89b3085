//! Tests the rights and limits of callers, and the choice of their key.

use std::{os::unix::fs::MetadataExt, sync::Arc};

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::net::{TcpStream, UnixStream};

use crate::fixture::{BLOG, CHAT, CHUNKED, Fixture, KEY, SHOP, Wire};

const BILLING: &str = "[[upstream]]\nname = 'billing'\nurl = 'http://127.0.0.1:PORT/api'\nallow = ['GET /invoices/*']\nheaders = { \
     cf-access-client-id = '{ID}', cf-access-client-secret = 'v1 {SECRET}' }\ncallers = ['container/shop']\n";

#[tokio::test]
async fn caller_needs_a_valid_token_and_a_place_among_the_callers() {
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
    let mut old = Wire::new(TcpStream::connect(fixture.gateway.http).await.unwrap());
    old.send("GET / HTTP/1.0\r\n\r\n").await;
    assert!(old.read_to_end().await.contains("proxy_http_version 1.1"));
    fixture.assert_upstream_untouched().await;
}

#[tokio::test]
async fn token_of_a_pod_goes_to_the_edge_and_never_to_an_upstream() {
    // Its claims are `{"aud":["cinnabar:1:lookup"]}`.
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
async fn alias_chooses_among_listed_keys_and_an_own_key_replaces_them() {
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
async fn header_rule_answers_at_its_socket_without_a_token_and_masks_each_secret() {
    // Only root can give a file to a group that is not its own.
    let group = if nix::unistd::geteuid().is_root() { 4242 } else { nix::unistd::getgid().as_raw() };
    let fixture = Fixture::start(&format!("{BILLING}socket = 'FOLDER/billing'\ngroup = '{group}'")).await;
    fixture.store("ID", "first-value");
    fixture.store("SECRET", KEY);
    let socket = fixture.dir.path().join("billing");
    let file = socket.metadata().unwrap();
    assert_eq!((file.mode() & 0o777, file.gid()), (0o660, group));
    let call = async |path: &str| {
        let mut caller = Wire::new(UnixStream::connect(&socket).await.unwrap());
        let headers = "connection: close\r\ncf-access-client-id: forged\r\ncf_access_client_id: forged\r\nauthorization: \
             Basic dXNlcg==\r\n";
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
    upstream.answer("200 OK", &format!("content-length: {}\r\n", head.len())).await;
    upstream.send(&head).await;
    let echo = caller.read_to_end().await;
    assert!(echo.contains("cf-access-client-id: ***********\r\n") && !echo.contains(KEY), "{echo}");
}

#[tokio::test]
async fn open_requests_are_limited_for_each_caller_until_their_streams_end() {
    let fixture = Fixture::start("[limits]\nopen_requests_max = 1").await;
    let (caller, mut upstream) = fixture.open_stream().await;
    assert!(fixture.call(CHAT, "").await.expect_rejection(429, "too_many_open").await.contains("retry-after: 1\r\n"));
    let _other = fixture.call_with(CHAT, &format!("x-api-key: {BLOG}\r\n")).await;
    fixture.accept().await;
    upstream.send_chunk("").await;
    caller.read_to_end().await;
    fixture.open_stream().await;
}

#[tokio::test]
async fn request_stays_open_while_its_upload_goes_on_after_the_answer() {
    let fixture = Fixture::start("[limits]\nopen_requests_max = 1").await;
    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    upstream.send("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nearly").await;
    caller.read_through("early").await;
    fixture.call(CHAT, "").await.expect_rejection(429, "too_many_open").await;
    caller.send_chunk("").await;
    upstream.read_through("0\r\n\r\n").await;
    // The key is looked up only for a request that has a place.
    fixture.call(CHAT, "cf-aig-byok-alias: team\r\n").await.expect_rejection(424, "key_missing").await;
}

#[tokio::test]
async fn preset_takes_the_paths_of_its_providers_own_sdk() {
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
async fn requests_in_a_minute_are_limited_for_each_caller() {
    let fixture = Fixture::start("[limits]\nrequests_per_minute = 1").await;
    fixture.relay("200 OK", "", "").await;
    assert!(fixture.call(CHAT, "").await.expect_rejection(429, "too_fast").await.contains("retry-after: "));
    let _other = fixture.call_with(CHAT, &format!("x-api-key: {BLOG}\r\n")).await;
    fixture.accept().await;
}

#[tokio::test]
async fn body_is_limited_whether_its_length_is_announced_or_not() {
    let fixture = Fixture::start("[limits]\nbody_max = '8B'").await;
    // Some clients read nothing before they have sent everything.
    let mut caller = fixture.call(CHAT, "content-length: 16000000\r\n").await;
    caller.send(&"x".repeat(16_000_000)).await;
    caller.expect_rejection(413, "too_large").await;
    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    caller.send_chunk("12345678").await;
    upstream.read_through("12345678\r\n").await;
    caller.send_chunk("9").await;
    caller.expect_rejection(413, "too_large").await;
    assert_eq!(upstream.read_to_end().await, "", "the upstream must not take the body for whole");
}

#[tokio::test]
async fn upstream_gets_the_key_over_tls_1_2_but_only_with_a_trusted_certificate() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, own.cert.pem()).unwrap();
    let fixture = Fixture::start_with(Some(ca_file.path()), &BILLING.replace("http:", "https:")).await;
    fixture.store("ID", "first-value");
    fixture.store("SECRET", KEY);
    let greet = async |made: &rcgen::CertifiedKey<rcgen::KeyPair>| {
        let config = ServerConfig::builder_with_provider(runtime::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS12]);
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let config =
            config.unwrap().with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap();
        tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(fixture.upstream.accept().await.unwrap().0).await
    };
    let caller = fixture.call("GET /billing/invoices/1", "").await;
    assert!(greet(&other).await.is_err());
    assert!(caller.expect_rejection(502, "bad_certificate").await.contains("CA:FALSE"));
    let _caller = fixture.call("GET /billing/invoices/1", "").await;
    Wire::new(greet(&own).await.unwrap()).read_through(KEY).await;
}
