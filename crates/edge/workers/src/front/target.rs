//! The connections from the reverse proxy to one `workerd` process.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hyper::{
    Request, Response, Uri,
    body::{Body, Incoming},
    header::HeaderValue,
};
use hyper_util::client::legacy::Error;
use runtime::http::{HttpClient, SocketClient, socket_client};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::bodies::Upload;
use crate::process::{PROBE_SOCKET, WORKER_SOCKET};

/// How long an idle connection stays in the pool. `workerd` closes it after 5 s, and a request that raced with that
/// close would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// A request with a body larger than this does not use a pooled connection. `workerd` closes a connection if the worker
/// leaves a large body unread, so reusing that connection could fail.
const REUSE_BYTES_MAX: u64 = 16 << 10;

/// A handle for sending requests to one version's process. The process keeps running as long as a clone exists.
#[derive(Clone)]
pub(crate) struct Target(Arc<Clients>);

struct Clients {
    version: HeaderValue,
    pooled: SocketClient<Upload>,
    single_use: SocketClient<Upload>,
    counts: Arc<Counts>,
    _in_use: TaskTrackerToken,
}

/// Observes a target's traffic without keeping the target alive.
pub(crate) struct Traffic {
    users: TaskTracker,
    counts: Arc<Counts>,
    probes: HttpClient,
}

#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    responses: AtomicU64,
}

impl Target {
    /// Creates the clients for a process whose sockets are in `dir`.
    pub(crate) fn connect(version: &str, dir: &Path) -> (Self, Traffic) {
        let socket = dir.join(WORKER_SOCKET);
        let probes = HttpClient::for_socket(&dir.join(PROBE_SOCKET));
        let traffic = Traffic { users: TaskTracker::new(), counts: Arc::default(), probes };

        let clients = Clients {
            // An id is always a valid header value.
            version: HeaderValue::from_str(version).unwrap_or(HeaderValue::from_static("unknown")),
            pooled: socket_client(&socket, Some(IDLE_TIMEOUT)),
            single_use: socket_client(&socket, None),
            counts: traffic.counts.clone(),
            _in_use: traffic.users.token(),
        };
        traffic.users.close();

        (Self(Arc::new(clients)), traffic)
    }

    pub(super) fn version(&self) -> &HeaderValue {
        &self.0.version
    }

    pub(super) async fn send(&self, request: Request<Upload>) -> Result<Response<Incoming>, Error> {
        let is_small = request.body().size_hint().upper().is_some_and(|bytes| bytes <= REUSE_BYTES_MAX);
        self.0.counts.requests.fetch_add(1, Ordering::Relaxed);
        let response = if is_small { &self.0.pooled } else { &self.0.single_use }.request(request).await?;
        self.0.counts.responses.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }
}

impl Traffic {
    /// Completes when no routing table refers to the target and its last request has finished.
    pub(crate) async fn wait_until_unused(&self) {
        self.users.wait().await;
    }

    pub(crate) fn count_requests(&self) -> u64 {
        self.counts.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn count_responses(&self) -> u64 {
        self.counts.responses.load(Ordering::Relaxed)
    }

    /// Completes when the process's only thread is free to respond. The probe runs none of the worker's code.
    pub(crate) async fn probe(&self) {
        // An error does not indicate a hang: the process has exited, or the front is out of file descriptors.
        drop(self.probes.get(Uri::from_static("http://probe/")).await);
    }
}
