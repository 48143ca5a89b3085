//! Fuzzes the REST API. One target covers the parsers for bodies, queries, headers and URLs. The other passes whole
//! requests directly to an in-process control node.
//!
//! **Additional invariants** for whole requests
//! 1. Every request gets a response other than 500 or 503, in an envelope whose `success` matches the status.
//! 2. A string that the request contains only as a secret's value never appears in the response.
//! 3. Reading a new secret by id or name returns the same metadata as the response that created it.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use control::{Control, ControlOptions, RestForm, RestRead, rest_forms};
use enrol::{BootstrapData, RecoveryKeys};
use feed::SigningKey;
use runtime::{OsEntropy, RealClock, RealDisk, config::ControlConfig, test_pki::TestPki};
use seal::{FileRoot, NodeKeyPair, OperatorToken, RecoveryKey};
use seams::Clock;
use serde_json::{Value, json};
use tonic::codegen::http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use types::{ClusterId, NodeId};

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new("rest_parts", part_seeds, fuzz_part).with_words(WORDS).with_limits(16 << 10, 1 << 20),
    // Allow extra allocations: the node's other threads allocate concurrently, and the audit log is read in
    // multi-megabyte chunks.
    Target::new("rest_request", request_seeds, fuzz_request)
        .with_words(WORDS)
        .with_limits(8 << 10, 96 << 20)
        .suite_inputs(200),
];

/// The value of every secret in these requests. No response may contain it.
const CANARY: &str = "s3cr3t-that-nobody-shows";
const ACCOUNTS: &str = "/client/v4/accounts";

const WORDS: &[&str] = &[
    "{",
    "}",
    "[",
    "]",
    ",",
    ":",
    "\"",
    "\\u0000",
    "\\ud800",
    "\\ud83d\\ude00",
    "1e999",
    "-1",
    "18446744073709551616",
    "null",
    "true",
    "\"name\"",
    "\"value\"",
    "\"scopes\"",
    "\"comment\"",
    "\"ids\"",
    "\"secret_ids\"",
    "\"consumer\"",
    "workers",
    "ai-gateway",
    "default",
    "KEY",
    "00112233445566778899aabbccddeeff",
    "/",
    "//",
    "/../",
    "%2f",
    "%2e%2e",
    "%00",
    "%ff",
    "%C3%A9",
    "?",
    "&",
    "=",
    "+",
    "#",
    ";",
    "page=",
    "per_page=",
    "order=created",
    "order=status",
    "direction=desc",
    "search=",
    "scopes[]=",
    "force=true",
    "since=2026-11-22T09:30:00%2B02:00",
    "before=9999-12-31",
    "limit=1000",
    "actor_email.not=",
    "consumer=worker/shop",
    "authorization: Bearer cbo_",
    "x-auth-key: ",
    "idempotency-key: ",
    "x-stainless-retry-count: 1",
    "\n",
    "DELETE ",
    "PATCH ",
    "/client/v4",
    "/accounts/acme/",
    "/secrets/KEY",
    "/versions",
    "/rollback",
    "/duplicate",
    "/quota",
    "\u{0}",
    "\u{202e}",
    "\u{e9}",
];

/// Input layout: the parser's index in `rest_forms` (1 byte), then the request part.
fn part_seeds() -> Vec<Vec<u8>> {
    let samples: [&[&str]; 11] = [
        &[r#"{"name":"default"}"#, r#"[{"name":"two"}]"#],
        &[
            r#"[{"name":"KEY","value":"v","scopes":["workers"]}]"#,
            r#"{"name":"KEY","value":"a\nb","scopes":["workers","ai-gateway"],"comment":"of the shop"}"#,
            r#"[{"name":"A","value":"1","scopes":["dex"],"comment":null},{"name":"B","value":"2","scopes":["access","containers","websearch"],"tag":[1]}]"#,
        ],
        &[r#"{"value":"new","scopes":["access"],"comment":""}"#, r#"{"comment":"c"}"#, "{}"],
        &[r#"{"name":"COPY","scopes":["workers"],"comment":""}"#, r#"{"name":"COPY"}"#],
        &[
            r#"{"ids":["00112233445566778899aabbccddeeff"]}"#,
            r#"{"secret_ids":["A"]}"#,
            r#"["A","B"]"#,
            r#"[{"id":"A"}]"#,
        ],
        &[
            r#"{"consumer":{"kind":"worker","name":"shop"},"name":"API_KEY","store_id":"default","secret_name":"KEY"}"#,
            r#"{"consumer":{"kind":"gateway","name":"a.b"},"name":"$","store_id":"default"}"#,
        ],
        &[r#"{"version":1}"#, "", "null"],
        &[
            "page=2&per_page=10&order=created&direction=desc&search=a+b%20c&scopes=workers&scopes=ai_gateway,dex&scopes[]=access&force=true",
            "since=2026-11-22T09%3A30%3A00%2B02%3A00&before=2026-11-23&limit=5&wait_seconds=1&consumer=worker%2Fshop",
        ],
        &[
            "x-stainless-retry-count: 1\nuser-agent: wrangler/4.86.0",
            "idempotency-key: order 17",
            "idempotency-key: 00112233445566778899aabbccddeeff",
            "authorization: Bearer cbo_x",
            "x-auth-email: a@example\nx-auth-key: k",
        ],
        &["/client/v4//accounts/acme///secrets_store/stores?search=//", "https://localhost:7400/client/v4/user", "*"],
        &[
            r#"{"store":{"store":"shop"},"put":[{"name":"A","value":"v","etag":"\"1\""},{"name":"B","base64":"/wA="}]}"#,
            r#"{"store":{"store":"shop"},"delete":[{"name":"A"}],"dry_run":true,"plan":{"soak_ms":"5000"}}"#,
        ],
    ];
    assert_eq!(samples.len(), rest_forms().len(), "a part without a seed");

    // The first JSON write indexes the descriptors, which must not be charged to an input.
    drop(rest_forms().last().map(|form| (form.read)(b"{}")));

    let mut seeds = Vec::new();
    for (index, texts) in samples.iter().enumerate() {
        seeds.extend(texts.iter().map(|text| [&[index as u8], text.as_bytes()].concat()));
    }
    seeds
}

/// The first byte selects the parser. A part that a client copies from a response must parse to the same value.
fn fuzz_part(bytes: &[u8]) -> Outcome {
    let Some((index, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let RestForm { name, read } = &rest_forms()[usize::from(*index) % rest_forms().len()];

    match read(bytes) {
        Ok(RestRead { said, again }) => {
            if let Some(again) = again {
                match read(&again) {
                    Ok(RestRead { said: twice, .. }) => {
                        assert_eq!(twice, said, "{name}: the echoed value parses differently")
                    }
                    Err(error) => panic!("{name}: the echoed value is rejected: {error}"),
                }
            }

            // Only the length of the text counts as behaviour. If its content did, nearly every input would seem new.
            Outcome::Read(format!("{name} {}", said.len().checked_ilog2().unwrap_or_default()))
        }
        Err(error) => Outcome::Rejected(format!("{name}: {error}")),
    }
}

/// Input layout: `METHOD URL`, header lines, an empty line, and the body.
fn request_seeds() -> Vec<Vec<u8>> {
    // Start the node now, so that its startup allocations are not charged to an input.
    Node::shared();

    let acme = format!("{ACCOUNTS}/acme");
    let secrets = format!("{acme}/secrets_store/stores/default/secrets");
    let item = |name: &str| json!({"name": name, "value": CANARY, "scopes": ["workers"], "comment": "of the shop"});
    let bind = json!({
        "consumer": {"kind": "worker", "name": "shop"},
        "name": "API_KEY",
        "store_id": "default",
        "secret_name": "KEY"
    });

    let texts = [
        format!("GET {acme}/secrets_store/stores?per_page=10&page=1\n"),
        format!("POST {acme}/secrets_store/stores\n\n{}", json!({"name": "spare"})),
        format!("DELETE {acme}/secrets_store/stores/spare\nx-stainless-retry-count: 0\n\n"),
        format!(
            "POST {secrets}\ncontent-type: text/plain;charset=UTF-8\nuser-agent: wrangler/4.86.0\n\n{}",
            json!([item("KEY")])
        ),
        format!("POST {secrets}\nx-stainless-retry-count: 0\n\n{}", json!([item("A"), item("B")])),
        format!("POST {secrets}\nidempotency-key: order 17\n\n{}", item("C")),
        format!("GET {secrets}?order=created&direction=desc&search=KEY&scopes=workers&scopes=dex\n"),
        format!("GET {secrets}/KEY\n"),
        format!("PATCH {secrets}/KEY\n\n{}", json!({"value": CANARY, "scopes": ["workers", "dex"], "comment": ""})),
        format!("GET {secrets}/KEY/versions\n"),
        format!("POST {secrets}/KEY/rollback\n\n"),
        format!("POST {secrets}/KEY/duplicate\n\n{}", json!({"name": "COPY", "scopes": ["workers"], "comment": ""})),
        format!("DELETE {secrets}/COPY\nx-stainless-retry-count: 1\n"),
        format!("DELETE {secrets}?force=true\n\n{}", json!({"ids": ["A", "B"]})),
        format!("POST {acme}/secrets_store/bindings\n\n{bind}"),
        format!("GET {acme}/secrets_store/bindings?consumer=worker/shop&page=1\n"),
        format!("DELETE {acme}/secrets_store/bindings/worker/shop/API_KEY\n"),
        format!("GET {acme}/secrets_store/quota\nx-auth-email: a@example\n"),
        format!(
            "GET {acme}/logs/audit?since=2026-01-01&before=2100-01-01T00:00:00%2B02:00&limit=3&action_type.not=view\n"
        ),
        format!("GET {acme}/logs/audit/3/history?limit=2\n"),
        format!("GET {acme}/audit_logs?page=1&per_page=2&direction=asc&action.type=create\n"),
        "GET /client/v4//user/tokens/verify\n".to_owned(),
        "GET /client/v4/memberships?page=1\n".to_owned(),
        // Do not add a wait parameter: it could block for the full request timeout.
        "GET /client/v4/receipts/1.1\n".to_owned(),
    ];
    texts.map(String::into_bytes).into()
}

/// Parses an input into a request. Returns `None` if it is not valid HTTP.
fn request(bytes: &[u8], token: &str) -> Option<Request<Bytes>> {
    let (head, body) = match bytes.windows(2).position(|pair| pair == b"\n\n") {
        Some(end) => (&bytes[..end], &bytes[end + 2..]),
        None => (bytes, &b""[..]),
    };
    let mut lines = head.split(|byte| *byte == b'\n');
    let first = lines.next()?;
    let space = first.iter().position(|byte| *byte == b' ')?;

    let mut request = Request::new(Bytes::copy_from_slice(body));
    *request.method_mut() = Method::from_bytes(&first[..space]).ok()?;
    *request.uri_mut() = Uri::try_from(&first[space + 1..]).ok()?;

    for line in lines {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
        let name = HeaderName::from_bytes(&line[..colon]);
        let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii());
        if let (Ok(name), Ok(value)) = (name, value) {
            request.headers_mut().append(name, value);
        }
    }

    let has_credentials = ["authorization", "x-auth-key"].iter().any(|name| request.headers().contains_key(*name));
    if !has_credentials {
        request.headers_mut().insert("authorization", HeaderValue::try_from(format!("Bearer {token}")).ok()?);
    }
    Some(request)
}

static NODE: Mutex<Option<Arc<Node>>> = Mutex::new(None);

/// Stops the node, if one was started, and removes its directory.
pub fn stop_node() {
    drop(NODE.lock().unwrap_or_else(PoisonError::into_inner).take());
}

struct RestResponse {
    status: StatusCode,
    body: Value,
}

type RestHandler =
    dyn Fn(Request<Bytes>) -> futures::future::BoxFuture<'static, tonic::codegen::http::Response<Bytes>> + Send + Sync;

/// A control node with the account `acme` and its store `default`. The field order stops its tasks before its
/// directory is removed.
struct Node {
    runtime: tokio::runtime::Runtime,
    handler: Arc<RestHandler>,
    token: String,
    control: Control,
    dir: tempfile::TempDir,
}

impl Node {
    fn shared() -> Arc<Self> {
        let mut node = NODE.lock().unwrap_or_else(PoisonError::into_inner);
        let node = node.get_or_insert_with(|| {
            let node = Self::start();
            node.ensure_fixtures();
            Arc::new(node)
        });
        node.clone()
    }

    fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let cluster = ClusterId::from_bytes([0xc1; 16]);
        let id = NodeId::new(1);

        // Generate the node's keys.
        let pki = TestPki::ensure(&path("pki"), cluster, RealClock::new().wall()).expect("a CA");
        FileRoot::create(&RealDisk, &OsEntropy, &path("root.key")).expect("a root key");
        let write = |name: &str, bytes: &[u8]| runtime::write_secret_file(&path(name), bytes).expect("a file");
        write("signing.key", &SigningKey::generate(&OsEntropy).to_file_bytes());
        write("node.key", &NodeKeyPair::generate(&OsEntropy).expect("a key").to_file_bytes());

        // Write the bootstrap data.
        let token = OperatorToken::generate(&OsEntropy);
        let (authority_certificate, authority_key) = pki.authority().expect("an authority");
        let recovery = RecoveryKey::generate(&OsEntropy).expect("a recovery key").public();
        let recovery =
            RecoveryKeys { signing: recovery.signing, envelope: recovery.opening.encode(), first_set: Vec::new() };
        std::fs::create_dir_all(path("data")).expect("a directory");
        let bootstrap =
            BootstrapData { cluster, operator_token: token.hash(), authority_certificate, authority_key, recovery };
        write("data/founding", &bootstrap.encode().expect("the bootstrap data"));

        let mut config = ControlConfig::default();
        config.backups.every = runtime::config::DurationOrNever::NEVER;
        config.node.id = Some(id);
        config.node.cluster = Some(cluster);
        config.node.data_dir = path("data");
        config.listen.grpc = "127.0.0.1:0".parse().expect("an address");
        config.listen.health = config.listen.grpc;
        config.tls = pki.node(id).expect("a certificate");
        config.keys.root = path("root.key");
        config.keys.signing = path("signing.key");
        config.keys.node = path("node.key");

        // Turn the limits off, because the test sends many requests.
        config.rates.writes_per_second = 0;
        config.rates.failed_logins_per_minute = 0;
        config.rates.failed_logins_in_all_per_minute = 0;

        let metrics = runtime::telemetry::init_metrics().expect("one recorder for this process");
        let control = runtime.block_on(Control::start(ControlOptions::new(config, metrics))).expect("a control node");
        let handler: Arc<RestHandler> = Arc::new(control.rest());
        Self { runtime, handler, token: token.text().expose().to_owned(), control, dir }
    }

    fn handle(&self, request: Request<Bytes>) -> RestResponse {
        let what = format!("{} {}", request.method(), request.uri());
        let response = self.runtime.block_on((self.handler)(request));

        let status = response.status();
        let headers = response.headers();
        assert!(!matches!(status.as_u16(), 500 | 503), "{what}: {status}: {:?}", response.body());
        assert!(headers.contains_key("cf-ray"), "{what}: no label");

        let grpc = headers.get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if what.starts_with("HEAD ") || grpc {
            return RestResponse { status, body: Value::Null };
        }

        let body: Value =
            serde_json::from_slice(response.body()).unwrap_or_else(|error| panic!("{what}: no JSON: {error}"));
        if body.get("openapi").is_none() {
            assert_eq!(body["success"], status.is_success(), "{what}: {status} {body}");
            let errors = body["errors"].as_array().map(Vec::len);
            assert_eq!(errors, Some(usize::from(!status.is_success())), "{what}: {status} {body}");
            assert!(status.is_success() || body["result"].is_null(), "{what}: {body}");
            let count = body["result"].as_array().map_or(0, Vec::len);
            assert!(count <= 4000, "{what}: {count} entries");
        }
        RestResponse { status, body }
    }

    fn send(&self, text: &str) -> RestResponse {
        self.handle(request(text.as_bytes(), &self.token).expect("a request"))
    }

    /// Creates the account and its stores again if an input has deleted them.
    fn ensure_fixtures(&self) {
        if self.send(&format!("GET {ACCOUNTS}/acme\n")).status != 200 {
            self.create_account();
        }

        for store in ["default", "spare"] {
            let created =
                self.send(&format!("POST {ACCOUNTS}/acme/secrets_store/stores\n\n{}", json!({ "name": store })));
            assert!([200, 400, 409].contains(&created.status.as_u16()), "{}", created.body);
        }
    }

    /// Creates the account over gRPC, because REST cannot create accounts or consumers.
    fn create_account(&self) {
        use wire::v1;
        self.runtime.block_on(async {
            let client = self.client();
            let new = v1::CreateAccountRequest { name: "acme".into(), ..Default::default() };
            client.create_account(new).await.expect("an account");

            let shop =
                v1::ConsumerRef { account: "acme".into(), kind: v1::ConsumerKind::Worker.into(), name: "shop".into() };
            let new = v1::CreateConsumerRequest { consumer: Some(shop), request_id: String::new() };
            client.create_consumer(new).await.expect("a consumer");
        });
    }

    fn client(&self) -> client::Client {
        let ca_pem = std::fs::read_to_string(self.dir.path().join("pki/ca.pem")).expect("the CA");
        let tls = client::Tls { ca_pem, ..Default::default() };
        let config = client::Config::tls([self.control.address().to_string()], tls);
        let token = client::Token::new(self.token.clone()).expect("a token");
        client::Client::new(config.token(token)).expect("a client")
    }
}

/// Sends one request and checks the invariants.
fn fuzz_request(bytes: &[u8]) -> Outcome {
    let node = Node::shared();
    let Some(request) = request(bytes, &node.token) else { return Outcome::Rejected("no HTTP".into()) };
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let must_hide_canary = has_canary_only_as_value(&request);

    let response = node.handle(request);
    let body = response.body.to_string();
    assert!(!must_hide_canary || !body.contains(CANARY), "a value is shown: {body}");

    let code = &response.body["errors"][0]["code"];
    let message = &response.body["errors"][0]["message"];
    if response.status.is_success() && method == Method::POST && path.ends_with("/secrets") {
        assert_reads_back(&node, &path, &response);
    }
    if response.status.is_success() && method == Method::DELETE && path.rsplit('/').nth(1) == Some("stores") {
        node.ensure_fixtures();
    }

    let entries = response.body["result"].as_array().map_or(0, |result| result.len().min(3));
    Outcome::Read(format!("{method} {} {code} {} {entries}", response.status, message.as_str().unwrap_or_default()))
}

/// Whether the canary appears only as a secret's value. A response may echo any other part of the request.
fn has_canary_only_as_value(request: &Request<Bytes>) -> bool {
    let Ok(body) = std::str::from_utf8(request.body()) else { return false };
    let head = format!("{} {:?}", request.uri(), request.headers());
    !head.contains(CANARY) && body.matches(CANARY).count() == body.matches(&format!("\"value\":\"{CANARY}\"")).count()
}

fn assert_reads_back(node: &Node, path: &str, created: &RestResponse) {
    let result = &created.body["result"];
    let all = result.as_array().cloned().unwrap_or_else(|| vec![result.clone()]);

    // Skip deleted secrets: a retried request gets its original response, even if the secret was deleted since.
    for secret in all.into_iter().filter(|secret| secret["status"] != "deleted").take(3) {
        for key in ["id", "name"] {
            let name = secret[key].as_str().unwrap_or_default();
            let shown = node.send(&format!("GET {path}/{name}\n"));
            assert_eq!(shown.body["result"]["id"], secret["id"], "{path}/{name}: {}", shown.body);
            for field in ["name", "store_id", "created"] {
                assert_eq!(shown.body["result"][field], secret[field], "{path}/{name}");
            }
        }
    }
}
