//! The dashboard's listener. It has a port and a certificate of its own, because browsers cannot use those of the API.
//!
//! It serves HTTP/1.1 with the limits of `[connections]`. After its first successful operation, a connection cannot be
//! evicted as unauthenticated, so a flood of new connections does not disconnect signed-in users. Each request has the
//! connection's [`Peer`](runtime::listen::Peer) in its extensions.

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use axum::{BoxError, Router, body::Body};
use futures::{StreamExt, stream};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime::{
    TokioSpawn,
    config::{ConnectionLimits, DashboardConfig},
    listen::{AcceptLimits, BrowserConnection, KeepCallers, accept_browsers},
    tls::{BrowserTls, TlsError},
};
use seams::Spawn;
use tokio::{
    net::TcpListener,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tower::ServiceExt;

/// The size of a connection's read buffer, which also limits the request head.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The grace period for in-flight requests at shutdown. It is short, so that requests that wait for edges do not delay
/// the shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The certificate's file is read this often.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on {address} (dashboard.listen)")]
    Bind { address: SocketAddr, source: io::Error },
    #[error("cannot use dashboard.cert and dashboard.key")]
    Tls(#[from] TlsError),
    #[error("{key}: {problem}")]
    Config { key: &'static str, problem: String },
}

/// A dashboard that has bound its port, but is not serving yet.
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    origin: String,
    tls: Option<BrowserTls>,
}

/// A running dashboard. It also stops when it is dropped.
pub struct Server {
    tasks: TokioSpawn,
    _stop: DropGuard,
}

impl Listener {
    pub async fn bind(config: &DashboardConfig) -> Result<Self, ListenError> {
        let tls = match (config.cert.as_deref(), config.key.as_deref()) {
            (Some(cert), Some(key)) => Some(BrowserTls::new(cert, key)?),
            _ => None,
        };

        let bind_error = |source| ListenError::Bind { address: config.listen, source };
        let (socket, _) = runtime::listen::bind_tcp("dashboard.listen", config.listen)
            .await
            .map_err(|error| bind_error(error.source))?;
        let address = socket.local_addr().map_err(bind_error)?;
        let origin = config.origin(address).map_err(|(key, problem)| ListenError::Config { key, problem })?;
        Ok(Self { socket, address, origin, tls })
    }

    /// Returns the public origin, such as `https://secrets.example.com`.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    /// Serves the pages. `operations` are the gRPC services of a control node.
    pub fn serve(self, operations: Router, limits: &ConnectionLimits) -> Server {
        let stop = CancellationToken::new();
        let tasks = TokioSpawn::new(tokio::runtime::Handle::current(), stop.clone());
        let keep_callers = KeepCallers { connection_age_max: limits.connection_age_max, stop: stop.clone() };
        let pages = crate::router(&self.origin, operations.layer(keep_callers));

        if let Some(tls) = self.tls.clone() {
            let is_failing = reload_certificate(&tls, false);
            tasks.spawn("follow the certificate", Box::pin(watch_certificate(tls, is_failing, stop.clone())));
        }

        let mut connections = accept_browsers(self.socket, self.tls, AcceptLimits::from(limits), &tasks);
        let spawner = tasks.clone();
        let limits = limits.clone();
        let accepting = async move {
            while let Some(Some(Ok(connection))) = spawner.token().run_until_cancelled(connections.next()).await {
                spawner.spawn(
                    "browser",
                    Box::pin(serve_browser(connection, pages.clone(), limits.clone(), spawner.token().clone())),
                );
            }
        };
        tasks.spawn("dashboard", Box::pin(accepting));

        tracing::info!(address = %self.address, url = self.origin, "the dashboard is serving");
        Server { tasks, _stop: stop.drop_guard() }
    }
}

impl Server {
    /// Closes the port and drains in-flight requests. The control node completes an accepted write even if its request
    /// is aborted.
    pub async fn shutdown(self) {
        if let Err(undrained) = self.tasks.drain(STOP_TIMEOUT).await {
            tracing::debug!(%undrained, "dashboard shutdown aborted requests in progress");
        }
    }
}

async fn serve_browser(
    connection: BrowserConnection,
    pages: Router,
    limits: ConnectionLimits,
    stop: CancellationToken,
) {
    let peer = connection.peer().clone();
    let time_limit = limits.request_timeout;
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        pages.clone().oneshot(request.map(|body| with_body_timeout(Body::new(body), time_limit)))
    });

    let mut builder = http1::Builder::new();
    // The header timeout also closes idle connections.
    builder.timer(TokioTimer::new()).header_read_timeout(time_limit).max_buf_size(BUFFER_BYTES_MAX);
    let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));

    // Errors are not logged: browsers disconnect all the time, and unauthenticated clients must not flood the log.
    if !matches!(stop.run_until_cancelled(timeout(limits.connection_age_max, &mut serving)).await, Some(Ok(_))) {
        serving.as_mut().graceful_shutdown();
        let _ = timeout(time_limit, serving).await;
    }
}

/// Wraps `body` so that reading it fails after `time_limit`. The error prevents a partial body from being treated as
/// complete.
fn with_body_timeout(body: Body, time_limit: Duration) -> Body {
    let deadline = Instant::now() + time_limit;
    Body::from_stream(stream::try_unfold(body.into_data_stream(), move |mut rest| async move {
        let part = timeout_at(deadline, rest.next()).await?.transpose()?;
        Ok::<_, BoxError>(part.map(|part| (part, rest)))
    }))
}

/// Reloads the certificate when it is renewed. A failed reload is retried, because the new key file may be written just
/// after the new certificate.
async fn watch_certificate(tls: BrowserTls, mut is_failing: bool, stop: CancellationToken) {
    while timeout(POLL_INTERVAL, stop.cancelled()).await.is_err() {
        is_failing = reload_certificate(&tls, is_failing);
    }
}

/// Reloads the certificate if it was renewed. Returns true if loading failed.
fn reload_certificate(tls: &BrowserTls, was_failing: bool) -> bool {
    let loaded = tls.reload_if_renewed();
    match &loaded {
        Ok(is_renewed) if *is_renewed || was_failing => {
            tracing::info!("the dashboard uses the certificate in dashboard.cert")
        }
        Err(error) if !was_failing => {
            tracing::error!(error = types::with_causes(error), "cannot load the dashboard's certificate; will retry");
        }
        _ => {}
    }
    loaded.is_err()
}
