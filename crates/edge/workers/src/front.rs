//! The *front*: the reverse proxy for all workers. It chooses a worker and a version for each request, and forwards the
//! request to that version's process.

mod bodies;
mod rewrite;
mod target;

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::Incoming,
    header::{self, HeaderName, HeaderValue},
    server::conn::http1,
    service::service_fn,
    upgrade::OnUpgrade,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime::config::WorkersLimits;
use seams::{Clock, timeout};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
};
use tokio_util::sync::CancellationToken;

use self::{
    bodies::{Download, Upload},
    rewrite::Address,
};
pub(crate) use self::{
    rewrite::CF_HEADER,
    target::{Target, Traffic},
};
use crate::{
    routing::{Miss, Routing, WorkerKey},
    shares::{choose_share, point_of_key},
};

/// How long in-flight requests may take to finish after their version is replaced, and at shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A request waits this long for a worker that is starting.
const START_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request header for sticky routing: requests with the same value get the same version of a deployment.
const VERSION_KEY: HeaderName = HeaderName::from_static("cloudflare-workers-version-key");
/// A request header that selects a deployed version by its id: `shop="ID"`.
const VERSION_OVERRIDES: HeaderName = HeaderName::from_static("cloudflare-workers-version-overrides");
/// The response header that names the version that served the request.
const SERVED_BY: HeaderName = HeaderName::from_static("cinnabar-worker-version");
/// Spreads requests over a worker's versions. Each version owns a range of the numbers 0 to 9,999, and request `n` goes
/// to the owner of `n * POINT_STRIDE % 10_000`. Any 10,000 consecutive requests hit each number once. All workers share
/// the counter `n`. The stride is large, so that the versions alternate.
const POINT_STRIDE: u32 = 6_181;
/// The pause after a failed `accept`. Without it, a process that has no file descriptors left would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Body = BoxBody<Bytes, hyper::Error>;
/// A connection's permit among `limits.connections_max`.
type Permit = Arc<OwnedSemaphorePermit>;

/// The routing table, which the supervisor publishes.
pub(crate) struct Table {
    pub(crate) routing: Arc<Routing>,
    pub(crate) workers: HashMap<WorkerKey, Versions>,
}

/// The processes that serve a worker.
pub(crate) struct Versions {
    /// The traffic shares in basis points, each with the process that serves it. If a share's version is not listening,
    /// a fallback version serves the share.
    pub(crate) shares: Vec<(u16, Option<Target>)>,
    /// The deployed versions that are listening. Only these can be requested by id.
    pub(crate) deployed: Vec<Target>,
    pub(crate) is_starting: bool,
}

pub(crate) struct Front {
    /// The current routing table, or `None` while there is no plan from the edge.
    tables: watch::Receiver<Option<Table>>,
    limits: WorkersLimits,
    clock: Arc<dyn Clock>,
    request_count: AtomicU32,
}

/// An error response from the front itself, not from a worker.
struct ErrorResponse {
    status: StatusCode,
    body: String,
}

impl Front {
    pub(crate) fn new(tables: watch::Receiver<Option<Table>>, limits: WorkersLimits, clock: Arc<dyn Clock>) -> Self {
        Self { tables, limits, clock, request_count: AtomicU32::new(0) }
    }

    /// Serves until `cancel` is cancelled, then drains in-flight requests.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, cancel: CancellationToken) {
        let permits = Arc::new(Semaphore::new(self.limits.connections_max as usize));
        let mut is_failing = false;

        while let Some(Ok(permit)) = cancel.run_until_cancelled(permits.clone().acquire_owned()).await {
            match cancel.run_until_cancelled(listener.accept()).await {
                Some(Ok((stream, from))) => {
                    is_failing = false;
                    tokio::spawn(self.clone().serve_connection(stream, from, Arc::new(permit), cancel.clone()));
                }
                Some(Err(error)) => {
                    // Too many open files, or the client has already disconnected. The next `accept` may succeed.
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "cannot accept a connection");
                    }
                    self.clock.sleep(ACCEPT_PAUSE).await;
                }
                None => break,
            }
        }

        // Wait for the last connection to close, by acquiring all permits.
        drop(listener);
        timeout(&*self.clock, DRAIN_TIMEOUT, permits.acquire_many(self.limits.connections_max)).await;
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
        permit: Permit,
        cancel: CancellationToken,
    ) {
        let service = service_fn(move |request: Request<Incoming>| {
            let front = self.clone();
            let permit = permit.clone();
            async move {
                let request = request.map(|body| Upload::new(body, front.clock.clone()));
                Ok::<_, std::convert::Infallible>(
                    front.proxy_request(from, request, permit).await.unwrap_or_else(ErrorResponse::into_response),
                )
            }
        });

        // With a timer, hyper closes a connection that has sent no complete head for 30 s.
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut connection = std::pin::pin!(connection);

        tokio::select! {
            _ = &mut connection => return,
            () = cancel.cancelled() => connection.as_mut().graceful_shutdown(),
        }
        let _ = connection.await;
    }

    async fn proxy_request(
        &self,
        from: SocketAddr,
        mut request: Request<Upload>,
        permit: Permit,
    ) -> Result<Response<Body>, ErrorResponse> {
        let address = Address::read(&request)
            .ok_or_else(|| ErrorResponse::new(StatusCode::BAD_REQUEST, "the request needs one valid host"))?;
        let target = self.wait_for_target(&address, request.headers()).await?;

        // The client may request a protocol upgrade, such as to WebSocket.
        let upgrade = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
        rewrite::rewrite_request(&mut request, &address, from.ip().to_canonical());

        let timed_out = || {
            ErrorResponse::new(StatusCode::GATEWAY_TIMEOUT, "the Worker did not respond within limits.answer_timeout")
        };
        let result =
            timeout(&*self.clock, self.limits.answer_timeout, target.send(request)).await.ok_or_else(timed_out)?;
        let mut response = result.map_err(|error| {
            tracing::debug!(error = &error as &dyn std::error::Error, host = address.host, "a Worker did not respond");
            ErrorResponse::new(
                StatusCode::BAD_GATEWAY,
                "the Worker did not respond: check the `cinnabar worker run` log for a crash or hang",
            )
        })?;

        if let Some(caller) = upgrade
            && response.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            let worker = hyper::upgrade::on(&mut response);
            tokio::spawn(join_connections(caller, worker, permit, target.clone()));
        } else {
            rewrite::remove_hop_headers(response.headers_mut());
        }
        response.headers_mut().insert(SERVED_BY, target.version().clone());
        Ok(response.map(|body| Download { body, _target: target }.boxed()))
    }

    async fn wait_for_target(&self, address: &Address, headers: &HeaderMap) -> Result<Target, ErrorResponse> {
        let point = match headers.get(VERSION_KEY) {
            Some(key) => point_of_key(key.as_bytes()),
            // The cast is lossless, because the remainder is below 10,000.
            None => {
                (u64::from(self.request_count.fetch_add(1, Ordering::Relaxed)) * u64::from(POINT_STRIDE) % 10_000)
                    as u16
            }
        };

        // While the worker is starting, try again with each new routing table.
        let mut tables = self.tables.clone();
        let found = async {
            loop {
                let chosen = choose_target(tables.borrow_and_update().as_ref(), address, headers, point).transpose();
                if chosen.is_some() || tables.changed().await.is_err() {
                    return chosen;
                }
            }
        };

        let starting = || Err(ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, "the Worker is starting"));
        timeout(&*self.clock, START_WAIT_TIMEOUT, found).await.flatten().unwrap_or_else(starting)
    }
}

/// Chooses the process that serves a request. Returns `None` while the worker is starting.
fn choose_target(
    table: Option<&Table>,
    address: &Address,
    headers: &HeaderMap,
    point: u16,
) -> Result<Option<Target>, ErrorResponse> {
    let unavailable = |message: &str| ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, message);
    let table = table
        .ok_or_else(|| unavailable("no Workers are running: see the /readyz endpoint of `cinnabar worker run`"))?;

    let worker = table.routing.find_worker(&address.host, &address.path).map_err(|miss| match miss {
        Miss::Contested => {
            unavailable("several accounts claim this host: assign it to one with [[account]] in workers.toml")
        }
        Miss::NoWorker => ErrorResponse::new(
            StatusCode::NOT_FOUND,
            "no Worker matches this request: use one of its routes, or http://NAME.localhost unless it has \
             workers_dev = false",
        ),
    })?;

    let failed =
        || unavailable(&format!("the Worker {0} failed to start: see `cinnabar worker versions {0}`", worker.name));
    let versions = table.workers.get(worker).ok_or_else(failed)?;

    let wanted = read_override(headers, &worker.name);
    let wanted = wanted.and_then(|id| versions.deployed.iter().find(|target| *target.version() == id));
    match wanted.or_else(|| choose_share(&versions.shares, point)?.as_ref()) {
        Some(target) => Ok(Some(target.clone())),
        None if versions.is_starting => Ok(None),
        None => Err(failed()),
    }
}

/// Parses the version id that the client requests: `shop="ID", other="ID"`. wrangler prints ids with dashes.
fn read_override(headers: &HeaderMap, worker: &str) -> Option<String> {
    let entries = headers
        .get_all(VERSION_OVERRIDES)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','));
    let (_, id) = entries.filter_map(|entry| entry.trim().split_once('=')).find(|(name, _)| *name == worker)?;
    Some(id.replace(['"', '-'], "").to_ascii_lowercase())
}

/// Copies bytes in both directions of an upgraded connection, such as a WebSocket. Until the connection closes,
/// `_permit` counts it toward the connection limit and `_target` keeps the worker's process running.
async fn join_connections(caller: OnUpgrade, worker: OnUpgrade, _permit: Permit, _target: Target) {
    if let (Ok(caller), Ok(worker)) = futures::join!(caller, worker) {
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(caller), &mut TokioIo::new(worker)).await;
    }
}

impl ErrorResponse {
    fn new(status: StatusCode, message: &str) -> Self {
        Self { status, body: format!("{message}\n") }
    }

    fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Full::new(Bytes::from(self.body)).map_err(|never| match never {}).boxed());
        *response.status_mut() = self.status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_override_applies_only_to_the_named_worker() {
        let mut headers = HeaderMap::new();
        headers.append(VERSION_OVERRIDES, HeaderValue::from_static(r#"api="1", my-shop="0A-2b""#));
        headers.append(VERSION_OVERRIDES, HeaderValue::from_static("blog=3"));

        assert_eq!(
            ["my-shop", "blog", "shop"].map(|worker| read_override(&headers, worker)),
            [Some("0a2b".into()), Some("3".into()), None]
        );
    }
}
