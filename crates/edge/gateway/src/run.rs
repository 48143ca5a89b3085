//! Runs the gateway: listeners and connections, the readiness probe, reloading and draining.

use std::{convert::Infallible, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures::{Stream, StreamExt, future::BoxFuture};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use runtime::{
    RealClock, TokioSpawn,
    config::ConnectionLimits,
    follow::{Cause, Follower, Notice},
    health::{self, Check, Readiness},
    http::{BUFFER_BYTES_MAX, TrustError, pooled_client},
    listen::{
        AcceptLimits, BrowserConnection, Connection, UnixConnection, UnixSocket, accept_browsers, accept_unix,
        bind_tcp, bind_unix_for_group,
    },
    telemetry::Metrics,
};
use seams::Spawn;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    runtime::Handle,
};
use tokio_util::sync::CancellationToken;
use wire::PublicError;

use crate::{
    GatewayConfig,
    activity::Activity,
    edge::{Edge, remote::RemoteLink},
    forward::{Gateway, Origin},
    request::Callers,
    threads::{ServingThread, ServingThreads},
    upstream::{Socket, Upstreams},
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An idle connection is closed this long after its request times out, so that the caller receives the 504.
const IDLE_CLOSE_DELAY: Duration = Duration::from_secs(1);
const LINGER: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("{key}: {message}")]
    Config { key: &'static str, message: String },
    #[error(transparent)]
    Listen(#[from] runtime::listen::BindError),
    #[error("group {group} (upstream.group) does not exist: create it with groupadd")]
    NoGroup { group: String },
    #[error(transparent)]
    Socket(io::Error),
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// A handle to a running gateway.
pub struct Running {
    pub http: SocketAddr,
    pub health: SocketAddr,
    upstreams: Arc<RwLock<Upstreams>>,
    _threads: Arc<ServingThreads>,
    startup_config: GatewayConfig,
    tasks: TokioSpawn,
}

/// Starts the gateway without waiting for the edge. Until the edge responds, `/readyz` fails and requests get 503.
/// `edge_proxy` applies only to remote edges.
pub fn run(
    config: GatewayConfig,
    edge_proxy: Option<client::Proxy>,
    metrics: Metrics,
) -> BoxFuture<'static, Result<Running, RunError>> {
    Box::pin(async move {
        let upstreams = Upstreams::new(&config).map_err(|(key, message)| RunError::Config { key, message })?;

        let (http, http_address) = bind_tcp("listen", config.listen).await?;
        let (health, health_address) = bind_tcp("health", config.health).await?;
        let sockets = upstreams.sockets().map(|socket| Ok((Arc::new(socket.clone()), bind_socket(socket)?)));
        let sockets = sockets.collect::<Result<Vec<_>, RunError>>()?;

        let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
        let readiness = Readiness::new();
        let upstreams = Arc::new(RwLock::new(upstreams));
        let callers = Arc::new(Callers::new(&config.limits));

        // Each serving thread gets its own `Gateway`.
        let remote = RemoteLink::new(&config, edge_proxy, http_address.port())
            .map_err(|message| RunError::Config { key: "edge", message })?;
        let make_edge = || Edge::new(&config, remote.clone());
        let make_gateway = || {
            let edge = make_edge();
            let client = pooled_client(config.ca_file.as_deref())?;
            Ok(Gateway::new(&config, edge, upstreams.clone(), callers.clone(), client))
        };
        let threads = Arc::new(ServingThreads::start(&tasks, make_gateway)?);

        let limits = AcceptLimits::from(&ConnectionLimits {
            connections_max: config.limits.connections_max as usize,
            ..Default::default()
        });
        serve_listener(
            &threads,
            None,
            accept_browsers(http, None, limits.clone(), &tasks),
            BrowserConnection::move_to_current_runtime,
            &tasks,
        );
        for (socket, bound) in sockets {
            serve_listener(
                &threads,
                Some(socket),
                accept_unix(bound, &limits, &tasks),
                UnixConnection::move_to_current_runtime,
                &tasks,
            );
        }

        tokio::spawn(tasks.token().clone().run_until_cancelled_owned(probe_edge(make_edge(), readiness.check("edge"))));
        tokio::spawn(health::serve(health, readiness, metrics, tasks.token().clone()));

        Ok(Running {
            http: http_address,
            health: health_address,
            upstreams,
            _threads: threads,
            startup_config: config,
            tasks,
        })
    })
}

impl Running {
    /// Applies the upstreams of a validated configuration to all subsequent requests.
    pub fn replace_upstreams(&self, config: &GatewayConfig) {
        // All other settings need a restart, including the gateway's name, which prefixes its secret names.
        let merged = GatewayConfig { upstream: config.upstream.clone(), ..self.startup_config.clone() };
        let upstreams = match Upstreams::new(&merged) {
            Ok(upstreams) => upstreams,
            Err((key, message)) => {
                return tracing::error!(
                    key,
                    message,
                    "the new upstreams need a restart; the old ones remain in effect"
                );
            }
        };

        for socket in upstreams.sockets().filter(|socket| !self.is_bound(socket)) {
            tracing::warn!(socket = %socket.path.display(), "adding a socket or changing its group requires a restart");
        }
        *self.upstreams.write() = upstreams;
    }

    /// Whether the socket was bound at startup, with the same group.
    fn is_bound(&self, socket: &Socket) -> bool {
        self.startup_config
            .upstream
            .iter()
            .any(|old| old.socket.as_ref() == Some(&socket.path) && old.group.as_ref() == Some(&socket.group))
    }

    /// Stops accepting requests and waits for those in flight. Any that remain after `limits.drain_max` are aborted.
    pub async fn shutdown(self) {
        if self.tasks.drain(self.startup_config.limits.drain_max).await.is_err() {
            tracing::warn!("aborted requests still open after limits.drain_max");
        }
    }
}

fn bind_socket(socket: &Socket) -> Result<UnixSocket, RunError> {
    let by_name = || nix::unistd::Group::from_name(&socket.group).ok().flatten().map(|group| group.gid.as_raw());
    let group =
        socket.group.parse().ok().or_else(by_name).ok_or_else(|| RunError::NoGroup { group: socket.group.clone() })?;
    bind_unix_for_group(&socket.listen(), Some(group)).map_err(RunError::Socket)
}

fn serve_listener<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    threads: &Arc<ServingThreads>,
    socket: Option<Arc<Socket>>,
    mut incoming: impl Stream<Item = io::Result<Connection<S>>> + Unpin + Send + 'static,
    move_to_current_runtime: fn(Connection<S>) -> io::Result<Connection<S>>,
    tasks: &TokioSpawn,
) {
    let threads = threads.clone();
    let accept_loop = async move {
        while let Some(accepted) = incoming.next().await {
            let Ok(stream) = accepted else { continue };
            let origin = Origin { socket: socket.clone(), peer: stream.peer().clone(), activity: Activity::default() };

            let ServingThread { gateway, tasks } = threads.choose();
            let gateway = gateway.clone();
            let stop = tasks.token().child_token();
            let serving = async move {
                match move_to_current_runtime(stream) {
                    Ok(stream) => serve_connection(gateway, origin, stream, stop).await,
                    Err(error) => tracing::warn!(%error, "cannot serve a connection"),
                }
            };
            tasks.spawn("connection", Box::pin(serving));
        }
    };

    tasks.spawn("listener", Box::pin(accept_loop));
}

async fn serve_connection(
    gateway: Arc<Gateway>,
    origin: Origin,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    stop: CancellationToken,
) {
    let closed_cleanly = tokio::select! {
        biased;
        // Errors are not logged here: the caller caused them, or the request's log line already has them.
        served = serve_requests(&gateway, &origin, &mut stream, &stop) => served.is_ok(),
        // Dropping the connection also cancels its upstream request.
        () = origin.activity.wait_until_idle(gateway.limits.idle_timeout + IDLE_CLOSE_DELAY) => false,
    };

    if closed_cleanly {
        // Discard remaining input before closing. If the caller is still sending a rejected body, closing now would
        // reset the connection before the caller reads the error.
        let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    }
}

async fn serve_requests(
    gateway: &Gateway,
    origin: &Origin,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    stop: &CancellationToken,
) -> hyper::Result<()> {
    let service =
        service_fn(move |request| async move { Ok::<_, Infallible>(gateway.handle_request(origin, request).await) });
    let mut connection =
        pin!(http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).serve_connection(TokioIo::new(stream), service));

    tokio::select! {
        biased;
        served = &mut connection => return served,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}

struct EdgeError(PublicError);

impl Cause for EdgeError {
    fn is_same_cause(&self, earlier: &Self) -> bool {
        self.0.kind == earlier.0.kind
    }
}

/// Keeps `/readyz` up to date. Logs once when the edge fails and once when it recovers.
async fn probe_edge(edge: Edge, check: Check) {
    let mut follower = Follower::new(Arc::new(RealClock::new()), PROBE_INTERVAL);
    let on_notice = |notice: Notice<'_, EdgeError>| match notice {
        Notice::Lost(EdgeError(error)) => {
            tracing::warn!(
                error = error.message,
                "requests are failing because the gateway cannot read from the edge; retrying"
            );
            check.not_ready(&error.message);
        }
        Notice::Regained => tracing::info!("reads from the edge resumed"),
    };

    loop {
        if follower.try_next(async { edge.probe().await.map_err(EdgeError) }, &on_notice).await.is_some() {
            check.ready();
        }
    }
}
