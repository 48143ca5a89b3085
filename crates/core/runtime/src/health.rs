//! Serves `/livez`, `/readyz` and `/metrics` over plain HTTP/1, on loopback unless configured otherwise.
//!
//! `/livez` succeeds unless a [`Check`] requests a restart. `/readyz` succeeds when every check is ready, and load
//! balancers route by it. This is a server's only listener that needs no credentials, so it reveals only check names,
//! their states, and numbers.
//!
//! **Invariants**
//! 1. A new check is not ready, and a server without checks is not ready either. So a server that forgets to set a
//!    check never looks ready.
//! 2. The number of connections is bounded. At the limit, a new connection evicts the oldest, because probes are short.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use futures::future::BoxFuture;
use seams::Spawn;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use types::NodeName;

use crate::{TokioSpawn, telemetry::Metrics};

/// The state of each check, by name.
type Checks = watch::Sender<BTreeMap<&'static str, CheckState>>;

#[derive(Debug)]
enum CheckState {
    Ready,
    /// Ready, with a warning for the operator.
    Limited(String),
    NotReady(String),
    /// Not ready, and the process should be restarted or moved.
    NotAlive(String),
}

#[derive(Clone, Debug, Default)]
pub struct Readiness(Checks);

/// One named condition for readiness.
#[derive(Clone, Debug)]
pub struct Check {
    name: &'static str,
    checks: Checks,
}

impl Readiness {
    /// Starts with no checks and therefore not ready, because the port may be open before the server adds them.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a check, which is not ready yet.
    pub fn check(&self, name: &'static str) -> Check {
        let check = Check { name, checks: self.0.clone() };
        check.not_ready("starting");
        check
    }

    /// True if there is at least one check, and every check is ready.
    pub fn is_ready(&self) -> bool {
        let checks = self.0.borrow();
        !checks.is_empty()
            && !checks.values().any(|state| matches!(state, CheckState::NotReady(_) | CheckState::NotAlive(_)))
    }

    pub fn is_alive(&self) -> bool {
        !self.0.borrow().values().any(|state| matches!(state, CheckState::NotAlive(_)))
    }

    /// Adds a warning to the report, or removes it.
    pub fn set_warning(&self, name: &'static str, warning: Option<String>) {
        self.0.send_if_modified(|checks| match warning {
            Some(reason) => checks.insert(name, CheckState::Limited(reason)).is_none(),
            None => checks.remove(name).is_some(),
        });
    }

    /// Waits until [`Readiness::is_ready`] returns `is_ready`.
    pub async fn wait_until(&self, is_ready: bool) {
        let mut changes = self.0.subscribe();
        while self.is_ready() != is_ready && changes.changed().await.is_ok() {}
    }

    /// Logs one line when the node first becomes ready.
    pub fn log_when_ready(&self, node: NodeName, tasks: &TokioSpawn) {
        let readiness = self.clone();
        let stop = tasks.token().clone();
        let log = async move {
            if stop.run_until_cancelled(readiness.wait_until(true)).await.is_some() {
                tracing::info!(%node, "the node is ready");
            }
        };
        tasks.spawn("log readiness", Box::pin(log));
    }

    /// Returns one line for each check, ordered by name: `[+] disk ready`, `[!] feed ready, but reason`, or
    /// `[-] feed not ready: reason`.
    pub fn report(&self) -> String {
        let checks = self.0.borrow();
        let lines = checks.iter().map(|(name, state)| match state {
            CheckState::Ready => format!("[+] {name} ready\n"),
            CheckState::Limited(reason) => format!("[!] {name} ready, but {reason}\n"),
            CheckState::NotReady(reason) | CheckState::NotAlive(reason) => format!("[-] {name} not ready: {reason}\n"),
        });
        lines.collect()
    }
}

impl Check {
    /// Reports that the condition holds.
    pub fn ready(&self) {
        self.set(CheckState::Ready);
    }

    /// Reports ready, with a warning. The reason is publicly readable.
    pub fn ready_with_limits(&self, reason: impl Into<String>) {
        self.set(CheckState::Limited(reason.into()));
    }

    /// Reports that the condition does not hold. Anyone can read the reason, so it must not name secrets or stores.
    pub fn not_ready(&self, reason: impl Into<String>) {
        self.set(CheckState::NotReady(reason.into()));
    }

    /// Makes both `/readyz` and `/livez` fail, so that the process gets restarted. Never use this for a failure that
    /// can affect all nodes simultaneously, because they would all be restarted.
    pub fn not_alive(&self, reason: impl Into<String>) {
        self.set(CheckState::NotAlive(reason.into()));
    }

    fn set(&self, state: CheckState) {
        self.checks.send_modify(|checks| drop(checks.insert(self.name, state)));
    }
}

/// The connection limit of the health port: enough for a scraper, a few probes and an operator.
const CONNECTIONS_MAX: usize = 32;

/// Maximum connection lifetime. A scraper that uses keep-alive must reconnect after it.
const CONNECTION_TIMEOUT: Duration = if cfg!(test) { Duration::from_millis(200) } else { Duration::from_secs(10) };

/// How often buffered metric samples are added to their histograms. This happens even if nobody scrapes `/metrics`.
const FOLD_INTERVAL: Duration = Duration::from_secs(5);

/// Serves until `cancel` is cancelled, and then closes open connections.
pub fn serve(
    listener: TcpListener,
    readiness: Readiness,
    metrics: Metrics,
    cancel: CancellationToken,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let listener = BoundedListener { listener, open: VecDeque::new() };
        let router = Router::new()
            .route("/livez", get(livez))
            .route("/readyz", get(readyz))
            .route("/metrics", get(render_metrics))
            .with_state((readiness, metrics.clone()));

        let serving = axum::serve(listener, router).with_graceful_shutdown(cancel.cancelled_owned());
        tokio::select! {
            biased;
            result = serving.into_future() => result,
            () = metrics.fold_regularly(FOLD_INTERVAL) => Ok(()),
        }
    })
}

async fn livez(State((readiness, _)): State<(Readiness, Metrics)>) -> impl IntoResponse {
    if readiness.is_alive() {
        (StatusCode::OK, "alive\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, readiness.report())
    }
}

async fn readyz(State((readiness, _)): State<(Readiness, Metrics)>) -> impl IntoResponse {
    let status = if readiness.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, readiness.report())
}

async fn render_metrics(State((_, metrics)): State<(Readiness, Metrics)>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics.render())
}

/// A listener that closes its oldest connection when it reaches [`CONNECTIONS_MAX`].
struct BoundedListener {
    listener: TcpListener,
    /// One cancellation token per open connection, oldest first. Cancelling a token closes its connection. A connection
    /// that closes by itself cancels its token.
    open: VecDeque<CancellationToken>,
}

impl axum::serve::Listener for BoundedListener {
    type Io = TimedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TimedConnection, SocketAddr) {
        let (stream, address) = axum::serve::Listener::accept(&mut self.listener).await;

        self.open.retain(|connection| !connection.is_cancelled());
        if self.open.len() >= CONNECTIONS_MAX
            && let Some(oldest) = self.open.pop_front()
        {
            oldest.cancel();
        }

        let token = CancellationToken::new();
        self.open.push_back(token.clone());
        (TimedConnection::new(stream, token), address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection with its deadline.
struct TimedConnection {
    stream: TcpStream,
    /// Completes when the connection times out or is evicted.
    expiry: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_expired: bool,
    _cancel_on_drop: DropGuard,
}

impl TimedConnection {
    fn new(stream: TcpStream, token: CancellationToken) -> Self {
        let evicted = token.clone().cancelled_owned();
        let expiry = Box::pin(async move { drop(timeout(CONNECTION_TIMEOUT, evicted).await) });
        Self { stream, expiry, is_expired: false, _cancel_on_drop: token.drop_guard() }
    }

    /// Whether the connection must close. If not, registers the task to be woken when it must.
    fn is_expired(&mut self, cx: &mut Context<'_>) -> bool {
        // A future must not be polled again after it has completed.
        self.is_expired = self.is_expired || self.expiry.as_mut().poll(cx).is_ready();
        self.is_expired
    }
}

impl AsyncRead for TimedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_expired(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TimedConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_expired(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::telemetry::init_metrics;

    async fn request(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())
            .await
            .unwrap();

        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn health_responds_despite_idle_connection_flood() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Readiness::new(), init_metrics().unwrap(), CancellationToken::new()));

        let mut silent = Vec::new();
        for _ in 0..2 * CONNECTIONS_MAX {
            silent.push(TcpStream::connect(address).await.unwrap());
        }

        assert!(request(address, "/livez").await.starts_with("HTTP/1.1 200"));
        let oldest = silent[0].read(&mut [0]).await;
        assert!(matches!(oldest, Ok(0) | Err(_)), "it had to make room");
    }

    #[tokio::test]
    async fn readyz_succeeds_only_when_all_checks_are_ready() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let readiness = Readiness::new();
        let cancel = CancellationToken::new();
        let server = tokio::spawn(serve(listener, readiness.clone(), init_metrics().unwrap(), cancel.clone()));

        assert!(request(address, "/readyz").await.starts_with("HTTP/1.1 503"), "nothing to check yet");

        let disk = readiness.check("disk");
        let feed = readiness.check("feed");
        assert!(request(address, "/livez").await.starts_with("HTTP/1.1 200"));

        disk.ready();
        let response = request(address, "/readyz").await;
        assert!(
            response.starts_with("HTTP/1.1 503")
                && response.ends_with("[+] disk ready\n[-] feed not ready: starting\n"),
            "{response}"
        );

        feed.ready();
        assert!(request(address, "/readyz").await.starts_with("HTTP/1.1 200"));

        feed.not_ready("not synced yet");
        assert!(request(address, "/readyz").await.contains("feed not ready: not synced yet"));

        metrics::counter!("cinnabar_health_test_total").increment(2);
        assert!(request(address, "/metrics").await.contains("cinnabar_health_test_total 2"));
        assert!(request(address, "/secrets").await.starts_with("HTTP/1.1 404"));

        cancel.cancel();
        server.await.unwrap().unwrap();
    }
}
