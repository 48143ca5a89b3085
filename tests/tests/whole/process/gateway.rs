//! `cinnabar server gateway` beside a real edge. Tests that need neither process are in the `gateway` crate.

use std::{convert::Infallible, fs, net::SocketAddr, path::PathBuf};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tests::process::{Cli, Cluster, Ports, Server, until};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
};

const SECRET: &str = "default/main_openai_default";
const FIRST: &str = "sk-first-Q7vXw2LpZ9rT";
const SECOND: &str = "sk-second-n4KdH8mBc3Ys";

/// A request that the mock upstream is holding. Dropping it makes the upstream respond with the `authorization` header.
struct Arrival {
    authorization: String,
    _hold: oneshot::Sender<()>,
}

struct Fixture {
    gateway: Server,
    cli: Cli,
    file: PathBuf,
    listen: SocketAddr,
    arrivals: mpsc::Receiver<Arrival>,
    _ports: Ports,
    cluster: Cluster,
}

impl Fixture {
    /// Starts the gateway before its consumer exists.
    async fn start() -> Self {
        let mut cluster = Cluster::prepare(1);
        cluster.configure_edge(1, |config| config.control.reads_every = "100ms".parse().unwrap());
        cluster.start_control().await;
        cluster.start_edge(1).await;
        let cli = cluster.cli().await;

        let mut ports = Ports::default();
        let listen = ports.claim().unwrap();
        let health = ports.claim().unwrap();
        let (upstream, arrivals) = start_upstream().await;
        let file = cluster.data().join("gateway.toml");
        let text = format!(
            "account = '{}'\nlisten = '{listen}'\nhealth = '{health}'\n[log]\nfilter = 'trace'\n\
             [[upstream]]\nname = 'openai'\nurl = 'http://{upstream}'\ncallers = ['container/shop']\n",
            cluster.account()
        );
        fs::write(&file, text).unwrap();

        let socket = cluster.edge_config(1).listen.unix.path;
        let arguments = ["server", "gateway", "--config", file.to_str().unwrap(), "--edge", socket.to_str().unwrap()];
        let gateway = Server::start("gateway", &arguments, &[], &cluster.logs().join("gateway.log"), Some(health));
        Self { gateway, cli, file, listen, arrivals, _ports: ports, cluster }
    }

    /// Stores the first key, and returns the token of `container/shop`.
    async fn set_up(&self) -> String {
        self.cluster.operator().create_defaults().await;
        assert_eq!(
            self.cli.pipe(FIRST.as_bytes(), &["secret", "create", SECRET, "--scope", "ai_gateway"]).await.code,
            0
        );
        self.cli.ok(&["consumer", "create", "gateway/main"]).await;
        self.cli.ok(&["consumer", "bind", "gateway/main", "--store", "default"]).await;
        self.cli.ok(&["consumer", "create", "container/shop"]).await;

        let (_, token) = self.create_token(&[]).await;
        self.until_readiness(200, "edge ready").await;
        token
    }

    async fn create_token(&self, more: &[&str]) -> (String, String) {
        let json = self
            .cli
            .ok(&[&["--format", "json", "consumer", "token", "create", "container/shop", "--wait"], more].concat())
            .await
            .json();
        (json["token_id"].as_str().unwrap().to_owned(), json["token"].as_str().unwrap().to_owned())
    }

    async fn until_readiness(&self, status: u16, words: &str) {
        until(words, async || match self.gateway.health("/readyz") {
            Ok((got, text)) if got == status && text.contains(words) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    async fn until_logs(&self, words: &str) {
        until(
            words,
            async || if self.gateway.log().contains(words) { Ok(()) } else { Err("it is not in the log".into()) },
        )
        .await;
    }

    /// Sends a request in the background. The task returns the status and the body.
    fn call(&self, token: &str) -> tokio::task::JoinHandle<(u16, String)> {
        let request = Request::get(format!("/v1/{}/main/openai/models?user=in-the-query", self.cluster.account()));
        let request = request.header("x-api-key", token).body(Empty::<Bytes>::new()).unwrap();
        let listen = self.listen;

        tokio::spawn(async move {
            let stream = TokioIo::new(TcpStream::connect(listen).await.unwrap());
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request).await.unwrap().into_parts();
            (head.status.as_u16(), String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
        })
    }

    async fn expect_rejection(&mut self, token: &str, status: u16, words: &str) {
        tokio::select! {
            response = self.call(token) => {
                let is_expected = response.as_ref().is_ok_and(|(got, text)| *got == status && text.contains(words));
                assert!(is_expected, "{response:?}");
            }
            _ = self.arrivals.recv() => panic!("the request has reached the upstream"),
        }
    }

    async fn expect_key(&mut self, token: &str, key: &str) {
        let mut call = self.call(token);
        tokio::select! {
            response = &mut call => panic!("the gateway rejected the request: {response:?}"),
            arrival = self.arrivals.recv() => assert_eq!(arrival.unwrap().authorization, format!("Bearer {key}")),
        }
        assert_eq!(call.await.unwrap(), (200, format!("Bearer {}", "*".repeat(key.len()))));
    }
}

async fn start_upstream() -> (SocketAddr, mpsc::Receiver<Arrival>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (sender, arrivals) = mpsc::channel(1);
    let address = listener.local_addr().unwrap();

    let echo = service_fn(move |request: Request<Incoming>| {
        let sender = sender.clone();
        let header = request.headers()["authorization"].to_str().unwrap().to_owned();
        async move {
            let (hold, released) = oneshot::channel();
            sender.send(Arrival { authorization: header.clone(), _hold: hold }).await.unwrap();
            let _ = released.await;
            Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(header)))
        }
    });

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), echo.clone()));
        }
    });
    (address, arrivals)
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_applies_rotation_and_revocation_on_next_request() {
    let mut fixture = Fixture::start().await;
    fixture.until_readiness(503, "gateway/main").await;
    let token = fixture.set_up().await;
    fixture.expect_key(&token, FIRST).await;

    assert_eq!(fixture.cli.pipe(SECOND.as_bytes(), &["secret", "set", SECRET, "--wait"]).await.code, 0);
    fixture.expect_key(&token, SECOND).await;

    let (id, revoked) = fixture.create_token(&[]).await;
    fixture.expect_key(&revoked, SECOND).await;
    fixture.cli.ok(&["consumer", "token", "revoke", "container/shop", &id, "--wait"]).await;
    // One caller's invalid tokens do not affect other callers.
    for _ in 0..200 {
        fixture.expect_rejection(&revoked, 401, "this token is unknown").await;
    }
    fixture.expect_key(&token, SECOND).await;

    fixture.cli.ok(&["account", "create", "other"]).await;
    fixture.cli.ok(&["consumer", "create", "container/shop", "--account", "other"]).await;
    let (_, foreign) = fixture.create_token(&["--account", "other"]).await;
    fixture.expect_rejection(&foreign, 401, "another account").await;

    until("the gateway to be shown as a reader", async || {
        let rows = fixture.cli.ok(&["--format", "json", "secret", "usage", SECRET]).await.json();
        if rows[0]["consumer"] == "gateway/main" && rows[0]["last_read"].is_string() {
            Ok(())
        } else {
            Err(rows.to_string())
        }
    })
    .await;

    fixture.cli.ok(&["consumer", "unbind", "gateway/main", "--store", "default", "--wait"]).await;
    fixture.expect_rejection(&token, 424, "cinnabar consumer bind gateway/main --store default").await;

    let metrics = fixture.gateway.health("/metrics").unwrap().1;
    let log = fixture.gateway.log();
    for line in [
        r#"cinnabar_gateway_requests_total{caller="container/shop",upstream="openai",status="200",outcome="answered"} 4"#,
        r#"cinnabar_gateway_requests_total{caller="",upstream="",status="401",outcome="bad_token"} 201"#,
        r#"cinnabar_gateway_open_requests{caller="container/shop"} 0"#,
        r#"cinnabar_gateway_masked_total{upstream="openai"} 4"#,
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }

    assert!(
        log.lines().any(|line| line.contains(r#""caller":"container/shop""#) && line.contains(r#""key_version":2"#)),
        "{log}"
    );
    for hidden in [FIRST, SECOND, &token, &revoked, "in-the-query"] {
        assert!(!log.contains(hidden) && !metrics.contains(hidden), "{hidden}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_survives_control_plane_and_edge_outages() {
    let mut fixture = Fixture::start().await;
    let token = fixture.set_up().await;

    fixture.cluster.take_control().kill();
    fixture.expect_key(&token, FIRST).await;

    fixture.cluster.take_edge(1).kill();
    fixture.expect_rejection(&token, 503, "edge_away").await;
    fixture.until_readiness(503, "cannot reach the edge").await;

    fixture.cluster.start_edge(1).await;
    fixture.expect_key(&token, FIRST).await;
    fixture.until_readiness(200, "edge ready").await;

    // The gateway loses its permission although its connection is already open.
    fixture.cluster.configure_edge(1, |config| config.peer.clear());
    fixture.cluster.edge(1).reload();
    fixture.until_readiness(503, "[[peer]]").await;
    fixture.expect_rejection(&token, 424, "[[peer]]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_finishes_open_requests_across_reload_and_shutdown() {
    let mut fixture = Fixture::start().await;
    let token = fixture.set_up().await;
    let open = fixture.call(&token);
    let held = fixture.arrivals.recv().await.unwrap();

    fs::write(&fixture.file, fs::read_to_string(&fixture.file).unwrap().replace("container/shop", "container/blog"))
        .unwrap();
    fixture.gateway.reload();
    fixture.until_logs("reloaded the rules").await;
    fixture.expect_rejection(&token, 403, "caller_not_allowed").await;

    fixture.gateway.terminate();
    until("the port to close", async || {
        TcpStream::connect(fixture.listen).await.err().ok_or_else(|| "it is open".to_owned())
    })
    .await;

    drop(held);
    assert_eq!(open.await.unwrap().0, 200);
    assert!(fixture.gateway.until_exit().await.success());
}
