//! A gateway with a mock edge, and raw access to the caller's and the upstream's connections.

use std::{collections::HashMap, path::Path, sync::Arc, time::Duration};

use gateway::{GatewayConfig, Running};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    time::timeout,
};
use wire::{ErrorKind, PublicError, frames, v1};

pub(crate) const KEY: &str = "sk-Q7vXw2LpZ9rTn4KdH8mB";
/// The token of `container/shop`. The mock edge reads the consumer's name from the letters before the zeros.
pub(crate) const SHOP: &str = "cbc_shop0000000000000000000000";
pub(crate) const BLOG: &str = "cbc_blog0000000000000000000000";
pub(crate) const CHAT: &str = "POST /openai/chat/completions";
pub(crate) const CHUNKED: &str = "transfer-encoding: chunked\r\n";
/// The mock edge serves this key as a rollout candidate, and restores [`KEY`] when a failure is reported.
pub(crate) const CANDIDATE: &str = "sk-candidate-Zr8mWq3T";
/// A key that simulates a rotation between two lookups. After serving it once, the mock edge sets all secrets to
/// [`KEY`].
pub(crate) const OUTGOING: &str = "sk-outgoing-Lm4xT9";
const TIMEOUT: Duration = Duration::from_secs(60);

type Secrets = Arc<Mutex<HashMap<String, String>>>;

pub(crate) struct Fixture {
    pub(crate) gateway: Running,
    pub(crate) upstream: TcpListener,
    pub(crate) dir: TempDir,
    secrets: Secrets,
    prefix: String,
}

impl Fixture {
    /// Points the `openai` preset at the test's upstream. In `extra_config`, `PORT` expands to the upstream's port and
    /// `DIR` to a temporary directory.
    pub(crate) async fn start(extra_config: &str) -> Self {
        Self::start_with(None, extra_config).await
    }

    pub(crate) async fn start_with(ca_file: Option<&Path>, extra_config: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();

        let text = format!(
            "listen = '127.0.0.1:0'\nhealth = '127.0.0.1:0'\nedge = 'DIR/edge'\n[[upstream]]\nname = 'openai'\n\
             url = 'http://127.0.0.1:PORT/v1'\ncallers = ['container/*']\naliases = ['team']\n{extra_config}"
        );
        let text = text
            .replace("PORT", &upstream.local_addr().unwrap().port().to_string())
            .replace("DIR", dir.path().to_str().unwrap());
        let mut config: GatewayConfig = runtime::config::parse("gateway.toml".as_ref(), &text).unwrap();
        config.ca_file = ca_file.map(Path::to_owned);

        let secrets = Secrets::new(Mutex::new([("main_openai_default".to_owned(), KEY.to_owned())].into()));
        tokio::spawn(run_mock_edge(UnixListener::bind(&config.edge).unwrap(), secrets.clone()));

        let prefix = format!("/v1/{}/main", config.account);
        let gateway = gateway::run(config, None, runtime::telemetry::init_metrics().unwrap()).await.unwrap();
        Self { gateway, upstream, dir, secrets, prefix }
    }

    pub(crate) fn store(&self, name: &str, value: &str) {
        self.secrets.lock().insert(name.to_owned(), value.to_owned());
    }

    /// Sends the head of a request as `container/shop`. The path in `line` begins at the name of the upstream.
    pub(crate) async fn call(&self, line: &str, headers: &str) -> RawConnection {
        self.call_with(line, &format!("authorization: Bearer {SHOP}\r\n{headers}")).await
    }

    pub(crate) async fn call_with(&self, line: &str, headers: &str) -> RawConnection {
        let mut caller = RawConnection::new(TcpStream::connect(self.gateway.http).await.unwrap());
        let line = line.replacen(" /", &format!(" {}/", self.prefix), 1).replace("PREFIX", &self.prefix);
        caller.send(&format!("{line} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n")).await;
        caller
    }

    /// Returns the upstream's end of the next request, and the head of that request.
    pub(crate) async fn accept(&self) -> (RawConnection, String) {
        let mut upstream =
            RawConnection::new(timeout(TIMEOUT, self.upstream.accept()).await.expect("a request").unwrap().0);
        let head = upstream.read_through("\r\n\r\n").await;
        (upstream, head)
    }

    /// Sends a request, has the upstream return this response, and returns everything that the caller receives.
    pub(crate) async fn relay(&self, status: &str, headers: &str, body: &str) -> String {
        let caller = self.call(CHAT, "").await;
        let (mut upstream, _) = self.accept().await;
        upstream.respond(status, &format!("content-length: {}\r\n{headers}", body.len())).await;
        upstream.send(body).await;
        caller.read_to_end().await
    }

    /// Starts a streaming response, and returns the caller's and the upstream's connections.
    pub(crate) async fn open_stream(&self) -> (RawConnection, RawConnection) {
        let mut caller = self.call(CHAT, "").await;
        let (mut upstream, _) = self.accept().await;
        upstream.respond("200 OK", CHUNKED).await;

        let head = caller.read_through("\r\n\r\n").await;
        assert!(head.contains("x-accel-buffering: no") && head.contains(CHUNKED), "{head}");
        (caller, upstream)
    }

    /// Checks that no request has reached the upstream: sends a new request, and expects it to be the first to arrive.
    pub(crate) async fn assert_upstream_untouched(&self) {
        let _caller = self.call("GET /openai/models/first", "").await;
        let (_, head) = self.accept().await;
        assert!(head.starts_with("GET /v1/models/first "), "{head}");
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

/// One end of a connection.
pub(crate) struct RawConnection(Box<dyn Duplex>);

impl RawConnection {
    pub(crate) fn new(stream: impl AsyncRead + AsyncWrite + Unpin + 'static) -> Self {
        Self(Box::new(stream))
    }

    pub(crate) async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Sends one chunk of a chunked body. An empty chunk ends the body.
    pub(crate) async fn send_chunk(&mut self, text: &str) {
        self.send(&format!("{:x}\r\n{text}\r\n", text.len())).await;
    }

    /// Sends a response head with `connection: close`, so that each request uses a new connection.
    pub(crate) async fn respond(&mut self, status: &str, headers: &str) {
        self.send(&format!("HTTP/1.1 {status}\r\nconnection: close\r\n{headers}\r\n")).await;
    }

    pub(crate) async fn read_through(&mut self, end: &str) -> String {
        let mut read = String::new();
        while !read.ends_with(end) {
            let byte = timeout(TIMEOUT, self.0.read_u8()).await.ok().and_then(Result::ok);
            read.push(byte.unwrap_or_else(|| panic!("{end:?} did not come after {read:?}")).into());
        }
        read
    }

    /// Waits until the other side has closed or reset the connection.
    pub(crate) async fn read_to_end(mut self) -> String {
        let mut read = Vec::new();
        let _ = timeout(TIMEOUT, self.0.read_to_end(&mut read)).await.expect("the connection ends");
        String::from_utf8(read).unwrap()
    }

    pub(crate) async fn expect_rejection(self, status: u16, code: &str) -> String {
        let response = self.read_to_end().await;
        assert_rejection(&response, status, code);
        response
    }
}

/// Checks that the response is an error in the form that the SDKs print.
pub(crate) fn assert_rejection(response: &str, status: u16, code: &str) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{status} {code}: {response}");
    let json: serde_json::Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    let error = &json["error"];
    assert!(
        json["type"] == "error" && error["code"] == code && error["type"].is_string() && error["message"].is_string(),
        "{response}"
    );
}

async fn run_mock_edge(listener: UnixListener, secrets: Secrets) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(serve_edge_connection(stream, secrets.clone()));
    }
}

async fn serve_edge_connection(mut stream: UnixStream, secrets: Secrets) {
    stream.read_exact(&mut [0; 8]).await.unwrap();
    let mut position = v1::Position::default();

    while let Some(request) = read_frame(&mut stream).await {
        let mut reply = v1::StreamReply { tag: request.tag, ..Default::default() };
        if let Some(v1::IdentifyRequest { consumer, token }) = request.identify {
            let name = token
                .strip_prefix("cbc_")
                .filter(|name| name.ends_with('0'))
                .map(|name| name.trim_end_matches('0').to_owned());
            let owner = |name| v1::ConsumerRef { kind: v1::ConsumerKind::Container.into(), name, ..consumer.unwrap() };
            reply.identity = Some(v1::Identity {
                consumer: name.map(owner),
                refusal: "this token is unknown".to_owned(),
                position: None,
            });
        } else if request.failure.is_some() {
            secrets.lock().insert(request.get.unwrap().wanted.unwrap().secret, KEY.to_owned());
        } else {
            let value = secrets.lock().get(&request.get.unwrap().wanted.unwrap().secret).cloned();
            let fallback_version = u64::from(value.as_deref() == Some(CANDIDATE));
            let found = value.map(|value| v1::Found {
                value: value.into(),
                version: 1 + fallback_version,
                fallback_version,
                position: Some(position),
                ..Default::default()
            });

            if found.as_ref().is_some_and(|found| found.value == OUTGOING.as_bytes()) {
                for value in secrets.lock().values_mut().filter(|value| *value == OUTGOING) {
                    KEY.clone_into(value);
                }
                position.revision += 1;
            }
            reply.outcome = Some(found.ok_or_else(|| PublicError::new(ErrorKind::Absent, "absent")).into());
        }

        let mut bytes = Vec::new();
        frames::append(&reply, &mut bytes);
        let _ = stream.write_all(&bytes).await;
    }
}

async fn read_frame(stream: &mut UnixStream) -> Option<v1::StreamRequest> {
    let mut frame = vec![0; stream.read_u32().await.ok()? as usize];
    assert!(frame.len() <= frames::REQUEST_BYTES_MAX);
    stream.read_exact(&mut frame).await.ok()?;
    frames::decode(&frame).ok()
}
