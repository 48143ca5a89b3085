//! These tests use a local server that records requests and returns canned responses.

use std::{
    fs,
    sync::{Arc, Mutex},
};

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use super::*;

const TOKEN: &str = "t0p-s3cret-token";
const ACCOUNT: &str = "0123456789abcdef0123456789abcdef";

struct MockApi {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
    ca: std::path::PathBuf,
    _dir: tempfile::TempDir,
}

impl MockApi {
    /// Responds to successive requests with these status lines and bodies.
    async fn start(responses: Vec<(&'static str, String)>) -> Self {
        let certified = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        fs::write(&ca, certified.cert.pem()).unwrap();

        let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(runtime::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let recorded = requests.clone();

        tokio::spawn(async move {
            for (status, body) in responses {
                let (stream, _) = listener.accept().await.unwrap();
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };

                let mut request = Vec::new();
                let mut buffer = [0; 1024];
                while !request.ends_with(b"\r\n\r\n") {
                    match stream.read(&mut buffer).await {
                        Ok(count) if count > 0 => request.extend_from_slice(&buffer[..count]),
                        _ => break,
                    }
                }
                recorded.lock().unwrap().push(String::from_utf8(request).unwrap());

                let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
                let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });

        Self { port, requests, ca, _dir: dir }
    }

    fn api(&self) -> Api {
        Api::new(
            &format!("https://localhost:{}/client/v4/", self.port),
            Some(&self.ca),
            Zeroizing::new(TOKEN.to_owned()),
        )
        .unwrap()
    }

    async fn secrets(&self) -> Result<Vec<RemoteSecret>, Failure> {
        self.api().secrets(ACCOUNT, "5t0re", Duration::from_secs(30)).await
    }
}

fn page(names: &[&str]) -> String {
    let secrets: Vec<_> = names
        .iter()
        .map(|name| {
            serde_json::json!({
                "id": "x",
                "name": name,
                "store_id": "y",
                "status": "active",
                "scopes": ["workers"],
                "comment": "c"
            })
        })
        .collect();
    serde_json::json!({"success": true, "errors": [], "messages": [], "result": secrets, "result_info": {"page": 1}})
        .to_string()
}

#[tokio::test]
async fn pagination_stops_at_empty_page() {
    let server =
        MockApi::start(vec![("200 OK", page(&["A", "B"])), ("200 OK", page(&["C"])), ("200 OK", page(&[]))]).await;

    let found = server.secrets().await.unwrap();
    let names: Vec<_> = found
        .iter()
        .map(|found| (found.name.as_str(), found.scopes.as_ref().unwrap().join(","), found.comment.as_deref()))
        .collect();
    let scopes = "workers".to_owned();
    let comment = Some("c");
    assert_eq!(names, [("A", scopes.clone(), comment), ("B", scopes.clone(), comment), ("C", scopes, comment)]);

    let requests = server.requests.lock().unwrap().clone();
    for (number, request) in requests.iter().enumerate() {
        let line = format!(
            "GET /client/v4/accounts/{ACCOUNT}/secrets_store/stores/5t0re/secrets?page={}&per_page=100 HTTP/1.1\r\n",
            number + 1
        );
        assert!(request.starts_with(&line), "{request}");
        assert!(request.contains(&format!("authorization: Bearer {TOKEN}\r\n")), "{request}");
        assert!(request.contains(&format!("host: localhost:{}\r\n", server.port)), "{request}");
    }
    assert_eq!(requests.len(), 3);
}

#[tokio::test]
async fn server_text_cannot_control_the_terminal() {
    let secret = |name: &str| {
        let result = serde_json::json!([
            {"name": name, "scopes": ["workers\u{1b}[2J"], "comment": "for\u{1b}]0;x\u{7}\nthe web"}
        ]);
        ("200 OK", serde_json::json!({"success": true, "result": result}).to_string())
    };

    let found = MockApi::start(vec![secret("A"), ("200 OK", page(&[]))]).await.secrets().await.unwrap();
    let scopes = Some(vec!["workers[2J".to_owned()]);
    let comment = Some("for]0;x\nthe web".to_owned());
    assert_eq!(found, [RemoteSecret { name: "A".to_owned(), scopes, comment }]);

    let rejected = MockApi::start(vec![secret("A\u{1b}[2J")]).await.secrets().await.unwrap_err().to_string();
    assert!(rejected.contains("cannot be used here") && !rejected.contains('\u{1b}'), "{rejected}");
}

#[tokio::test]
async fn pagination_stops_at_repeated_page() {
    let server =
        MockApi::start(vec![("200 OK", page(&["A"])), ("200 OK", page(&["A"])), ("200 OK", page(&["A"]))]).await;

    assert_eq!(server.secrets().await.unwrap().len(), 1);
    assert_eq!(server.requests.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn api_errors_map_to_exit_codes_without_leaking_token() {
    let rejected = concat!(
        r#"{"success":false,"errors":[{"code":10000,"message":"Authentication error\u001b[2J"}],"#,
        r#""messages":[],"result":null}"#
    );

    for (status, body, code, expected) in [
        ("401 Unauthorized", rejected, 4, "Authentication error[2J [code 10000]"),
        ("403 Forbidden", rejected, 4, "code 10000"),
        (
            "404 Not Found",
            r#"{"success":false,"errors":[{"code":1001,"message":"store_not_found"}]}"#,
            3,
            "store_not_found",
        ),
        ("429 Too Many Requests", rejected, 6, "429"),
        ("503 Service Unavailable", "<html>", 6, "503"),
        ("200 OK", "<html>", 1, "https://HOST/client/v4"),
        ("200 OK", r#"{"success":false,"errors":[]}"#, 1, "200"),
        ("301 Moved Permanently", "", 1, "a redirect"),
    ] {
        let server = MockApi::start(vec![(status, body.to_owned())]).await;

        let failure = server.secrets().await.unwrap_err();
        let text = failure.to_string();
        assert!(
            failure.code() == code && text.contains(expected) && !text.contains(TOKEN),
            "{status}: {} {text}",
            failure.code()
        );
    }
}

#[tokio::test]
async fn oversized_api_response_is_rejected() {
    let server = MockApi::start(vec![("200 OK", page(&[&"x".repeat(PAGE_BYTES_MAX)]))]).await;
    let failure = server.secrets().await.unwrap_err();
    assert_eq!(failure.code(), 6, "{failure}");
}

#[tokio::test]
async fn token_is_not_sent_to_untrusted_server() {
    let server = MockApi::start(vec![("200 OK", page(&[]))]).await;
    let other = MockApi::start(Vec::new()).await;
    let url = format!("https://localhost:{}/client/v4", server.port);
    let api = Api::new(&url, Some(&other.ca), Zeroizing::new(TOKEN.to_owned())).unwrap();

    let failure = api.secrets(ACCOUNT, "5t0re", Duration::from_secs(30)).await.unwrap_err();
    assert!(failure.code() == 6 && failure.to_string().contains("--ca"), "{failure}");
    assert!(server.requests.lock().unwrap().is_empty());
}

#[test]
fn invalid_api_url_is_not_echoed() {
    let failure =
        Api::new("https://user:s3cret@localhost/client/v4", None, Zeroizing::default()).err().unwrap().to_string();
    assert!(failure.contains("--from-api") && !failure.contains("s3cret"), "{failure}");
}

#[test]
fn invalid_api_url_is_rejected() {
    let api = |url: &str| Api::new(url, None, Zeroizing::default()).map(|_| ());
    for url in [
        "http://h/client/v4",
        "h/client/v4",
        "https://u@h/client/v4",
        "https://h/client/v4?a=b",
        "https:///x",
        "ftp://h",
    ] {
        assert_eq!(api(url).err().map(|failure| failure.code()), Some(2), "{url}");
    }
}

#[tokio::test]
async fn malformed_id_is_rejected_before_any_request() {
    let server = MockApi::start(Vec::new()).await;

    for (account, store) in [("", "s"), ("a", ""), ("a/../b", "s"), ("a", "s?x"), ("a", "two words")] {
        let failure = server.api().secrets(account, store, Duration::from_secs(1)).await.unwrap_err();
        assert_eq!(failure.code(), 2, "{account:?} {store:?}");
    }

    assert!(server.requests.lock().unwrap().is_empty());
}
