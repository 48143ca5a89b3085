//! The HTTP server in front of all workers: it chooses a worker and a version for each request, and hands it on.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{
    HeaderMap, Request, Response, StatusCode, Uri, Version,
    body::Incoming,
    header::{self, HeaderName, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use parking_lot::Mutex;
use seams::Clock;
use tokio::net::{TcpListener, UnixStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use types::RoutePattern;

use crate::routes::{choose_share, point_of_key};

/// A caller who sends this header always gets the same version of a deployment.
const KEY: HeaderName = HeaderName::from_static("cloudflare-workers-version-key");
/// Chooses a version by its id: `shop="ID"`.
const OVERRIDES: HeaderName = HeaderName::from_static("cloudflare-workers-version-overrides");
/// Scripts read the caller's address here.
const CALLER: HeaderName = HeaderName::from_static("cf-connecting-ip");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// Each answer says which version made it.
const ANSWERED_BY: HeaderName = HeaderName::from_static("cinnabar-worker-version");
/// Hop-by-hop headers, which a proxy must not forward.
const OF_CONNECTION: [HeaderName; 6] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
];
/// This stride visits each point from 0 to 9,999 once, in large jumps. So versions get their exact shares, evenly over time.
const STEP: u32 = 6_181;
/// Without this pause after a failed `accept`, a process that has no file descriptors left would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) type Body = BoxBody<Bytes, hyper::Error>;
pub(crate) type AccountTable = Vec<WorkerTable>;

/// Routes to a worker, and the versions that answer.
#[derive(Clone)]
pub(crate) struct WorkerTable {
    pub(crate) name: String,
    pub(crate) routes: Vec<RoutePattern>,
    pub(crate) shares: Vec<(u16, Target)>,
    /// All running versions, by id.
    pub(crate) versions: HashMap<String, Target>,
    /// One of its versions does not start.
    pub(crate) has_fault: bool,
}

/// A version that listens.
#[derive(Clone)]
pub(crate) struct Target {
    version: HeaderValue,
    client: Client<Socket, Incoming>,
}

impl Target {
    pub(crate) fn new(version: &str, socket: PathBuf) -> Self {
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).set_host(false).build(Socket(socket.into()));
        // An id is always a valid header value.
        Self { version: HeaderValue::from_str(version).unwrap_or(HeaderValue::from_static("unknown")), client }
    }
}

/// The workers of all accounts, by account id.
type Table = BTreeMap<String, AccountTable>;

pub(crate) struct Front {
    table: ArcSwap<Table>,
    /// Held while the table is changed.
    changing: Mutex<()>,
    /// These routes come from the configuration, and go before those of the workers.
    routes: Vec<(RoutePattern, String)>,
    next: AtomicU32,
}

impl Front {
    pub(crate) fn new(routes: Vec<(RoutePattern, String)>) -> Self {
        Self { table: ArcSwap::default(), changing: Mutex::default(), routes, next: AtomicU32::new(0) }
    }

    /// Sends the account's requests by this table from now on.
    pub(crate) fn set_table(&self, account: &str, workers: AccountTable) {
        let _alone = self.changing.lock();
        let mut accounts = Table::clone(&self.table.load());
        accounts.insert(account.to_owned(), workers);
        self.table.store(Arc::new(accounts));
    }

    /// The version that answers a request.
    fn choose_target(&self, host: &str, path: &str, headers: &HeaderMap) -> Result<Target, (StatusCode, String)> {
        let table = self.table.load();
        let Some(worker) = self.find_worker(&table, host, path) else {
            let message = "no worker answers here: a worker is reached as http://NAME.localhost, by any other host that begins with its name, or by its routes";
            return Err((StatusCode::NOT_FOUND, format!("{message}\n")));
        };
        let wanted = headers.get(OVERRIDES).and_then(|value| value.to_str().ok()).and_then(|text| version_for(text, &worker.name));
        if let Some(target) = wanted.and_then(|version| worker.versions.get(version)) {
            return Ok(target.clone());
        }
        let point = match headers.get(KEY) {
            Some(key) => point_of_key(key.as_bytes()),
            // The remainder is below 10,000.
            None => (u64::from(self.next.fetch_add(1, Ordering::Relaxed)) * u64::from(STEP) % 10_000) as u16,
        };
        choose_share(&worker.shares, point).cloned().ok_or_else(|| {
            let state = if worker.has_fault { "does not start: the log of `cinnabar worker run` says why" } else { "is starting" };
            (StatusCode::SERVICE_UNAVAILABLE, format!("the worker {} {state}\n", worker.name))
        })
    }

    /// Finds the worker by a route of the configuration, by a route of its own, or by the first part of the host.
    fn find_worker<'a>(&self, table: &'a Table, host: &str, path: &str) -> Option<&'a WorkerTable> {
        let workers = || table.values().flatten();
        let configured = self.routes.iter().filter(|(route, _)| route.matches(host, path)).max_by_key(|(route, _)| route.rank());
        if let Some((_, name)) = configured {
            return workers().find(|worker| worker.name == *name);
        }
        let own = workers().flat_map(|worker| worker.routes.iter().map(move |route| (route, worker)));
        if let Some((_, worker)) = own.filter(|(route, _)| route.matches(host, path)).max_by_key(|(route, _)| route.rank()) {
            return Some(worker);
        }
        let name = host.split('.').next()?;
        workers().find(|worker| worker.name.eq_ignore_ascii_case(name))
    }

    async fn answer(&self, from: SocketAddr, mut request: Request<Incoming>) -> Response<Body> {
        let host =
            request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).or_else(|| request.uri().host()).unwrap_or_default();
        let host = without_port(host).to_ascii_lowercase();
        let target = match self.choose_target(&host, request.uri().path(), request.headers()) {
            Ok(target) => target,
            Err((status, message)) => return refusal(status, &message),
        };
        // The caller may ask for another protocol, such as WebSocket.
        let upgrades = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
        rewrite_request(&mut request, from, upgrades.is_some());
        let mut response = match target.client.request(request).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(%error, host, "a worker did not answer");
                return refusal(StatusCode::BAD_GATEWAY, "the worker did not answer: it may have crashed, and will be restarted\n");
            }
        };
        if let Some(caller) = upgrades.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            let worker = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                if let (Ok(caller), Ok(worker)) = futures::join!(caller, worker) {
                    // Copy until either side closes.
                    let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(caller), &mut TokioIo::new(worker)).await;
                }
            });
        }
        response.headers_mut().insert(ANSWERED_BY, target.version);
        response.map(BodyExt::boxed)
    }
}

/// Serves until `cancel` is cancelled, then lets open requests end.
pub(crate) async fn serve(listener: TcpListener, front: Arc<Front>, clock: Arc<dyn Clock>, cancel: CancellationToken) {
    let connections = TaskTracker::new();
    while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Too many open files, or a caller who is gone already: the next one may fare better.
                tracing::warn!(%error, "a connection was not accepted");
                clock.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (front, cancel) = (front.clone(), cancel.clone());
        connections.spawn(async move {
            let service = service_fn(move |request| {
                let front = front.clone();
                async move { Ok::<_, std::convert::Infallible>(front.answer(from, request).await) }
            });
            let connection = http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).with_upgrades();
            let mut connection = std::pin::pin!(connection);
            tokio::select! {
                _ = &mut connection => return,
                () = cancel.cancelled() => connection.as_mut().graceful_shutdown(),
            }
            let _ = connection.await;
        });
    }
    connections.close();
    connections.wait().await;
}

/// Rewrites the caller's request for the hop to the worker.
fn rewrite_request(request: &mut Request<Incoming>, from: SocketAddr, upgrades: bool) {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    // The client takes the address of the connection from here, which is the same for all, and sends the path alone.
    let uri = Uri::builder().scheme("http").authority("worker").path_and_query(path).build();
    *request.uri_mut() = uri.unwrap_or_default();
    *request.version_mut() = Version::HTTP_11;
    let headers = request.headers_mut();
    for name in OF_CONNECTION.iter().filter(|name| !upgrades || **name != header::CONNECTION) {
        headers.remove(name);
    }
    let caller = find_caller_address(from.ip().to_canonical(), headers);
    if let Ok(address) = HeaderValue::from_str(&caller.to_string()) {
        headers.insert(CALLER, address);
    }
}

/// A proxy on this machine reports the caller's address in the last entry of `X-Forwarded-For`.
fn find_caller_address(from: IpAddr, headers: &HeaderMap) -> IpAddr {
    let forwarded =
        headers.get_all(FORWARDED_FOR).iter().next_back().and_then(|value| value.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
    forwarded.filter(|_| from.is_loopback()).unwrap_or(from)
}

fn refusal(status: StatusCode, message: &str) -> Response<Body> {
    let body = Full::new(Bytes::copy_from_slice(message.as_bytes())).map_err(|never| match never {}).boxed();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// The version that a header asks for: `shop="ID", other="ID"`.
fn version_for<'a>(text: &'a str, worker: &str) -> Option<&'a str> {
    text.split(',')
        .filter_map(|part| part.trim().split_once('='))
        .find(|(name, _)| *name == worker)
        .map(|(_, version)| version.trim_matches('"'))
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.is_empty() => name,
        _ => host,
    }
}

/// Connects to one socket, whatever address is asked for.
#[derive(Clone)]
struct Socket(Arc<std::path::Path>);

impl tower::Service<Uri> for Socket {
    type Response = TokioIo<UnixStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = self.0.clone();
        Box::pin(async move { Ok(TokioIo::new(UnixStream::connect(path).await?)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(name: &str, routes: &[&str]) -> WorkerTable {
        WorkerTable {
            name: name.to_owned(),
            routes: routes.iter().map(|route| route.parse().unwrap()).collect(),
            shares: Vec::new(),
            versions: HashMap::new(),
            has_fault: false,
        }
    }

    #[test]
    fn worker_is_found_by_the_closest_route_and_else_by_its_name() {
        let front = Front::new(vec![("old.example.com/*".parse().unwrap(), "shop".to_owned())]);
        front.set_table("a", vec![worker("shop", &["example.com/*"]), worker("api", &["example.com/api/*", "*.example.com/*"])]);
        let table = front.table.load();
        let found = |host: &str, path: &str| front.find_worker(&table, host, path).map(|worker| worker.name.as_str());
        assert_eq!(found("example.com", "/"), Some("shop"));
        assert_eq!(found("example.com", "/api/1"), Some("api"));
        assert_eq!(found("www.example.com", "/"), Some("api"));
        assert_eq!(found("old.example.com", "/"), Some("shop"), "the configuration goes first");
        assert_eq!(found("shop.localhost", "/"), Some("shop"));
        assert_eq!(found("127.0.0.1", "/"), None);
    }

    #[test]
    fn caller_behind_a_proxy_on_this_machine_is_the_one_that_the_proxy_names() {
        let mut headers = HeaderMap::new();
        let caller = |from: &str, headers: &HeaderMap| find_caller_address(from.parse().unwrap(), headers).to_string();
        assert_eq!(caller("127.0.0.1", &headers), "127.0.0.1");
        headers.append(FORWARDED_FOR, HeaderValue::from_static("203.0.113.1"));
        headers.append(FORWARDED_FOR, HeaderValue::from_static("10.0.0.1, 2001:db8::7"));
        assert_eq!(caller("127.0.0.1", &headers), "2001:db8::7");
        assert_eq!(caller("198.51.100.4", &headers), "198.51.100.4", "anyone can send this header");
        headers.append(FORWARDED_FOR, HeaderValue::from_static("unknown"));
        assert_eq!(caller("::1", &headers), "::1");
    }

    #[test]
    fn host_loses_its_port_and_an_override_names_its_worker() {
        assert_eq!(["a.b:80", "a.b", "[::1]:8787", "[::1]"].map(without_port), ["a.b", "a.b", "[::1]", "[::1]"]);
        assert_eq!(version_for(r#"api="1", shop="2""#, "shop"), Some("2"));
        assert_eq!(version_for("api=1", "shop"), None);
    }
}
