//! The connections from the front to one process.

use std::{
    io,
    path::Path,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Empty;
use hyper::{
    Request, Response, Uri,
    body::{Body, Incoming},
    header::HeaderValue,
};
use hyper_util::{
    client::legacy::{
        Client, Error,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::UnixStream,
};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::bodies::Upload;
use crate::process::{PROBE_SOCKET, WORKER_SOCKET};

/// `workerd` closes a connection after 5 s without a request. One that is closed just as it is used would fail its request.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// `workerd` closes a connection if the worker has left much of a body unread. So a connection is reused only after bodies up to this size.
const REUSE_BYTES_MAX: u64 = 16 << 10;

/// A version that listens. Its process stays as long as a clone of this exists.
#[derive(Clone)]
pub(crate) struct Target(Arc<Clients>);

struct Clients {
    version: HeaderValue,
    reusing: Client<Socket, Upload>,
    single_use: Client<Socket, Upload>,
    counts: Arc<Counts>,
    _in_use: TaskTrackerToken,
}

/// Watches a target without holding it.
pub(crate) struct Traffic {
    users: TaskTracker,
    counts: Arc<Counts>,
    probes: Client<Socket, Empty<Bytes>>,
}

#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    answers: AtomicU64,
}

impl Target {
    /// The process has its sockets in `folder`.
    pub(crate) fn connect(version: &str, folder: &Path) -> (Self, Traffic) {
        let socket = |name| Socket(folder.join(name).into());
        let mut reusing = Client::builder(TokioExecutor::new());
        reusing.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_MAX);
        let mut single_use = Client::builder(TokioExecutor::new());
        single_use.pool_max_idle_per_host(0);
        let traffic = Traffic { users: TaskTracker::new(), counts: Arc::default(), probes: single_use.build(socket(PROBE_SOCKET)) };
        let clients = Clients {
            // An id is always a valid header value.
            version: HeaderValue::from_str(version).unwrap_or(HeaderValue::from_static("unknown")),
            reusing: reusing.build(socket(WORKER_SOCKET)),
            single_use: single_use.build(socket(WORKER_SOCKET)),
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
        let response = if is_small { &self.0.reusing } else { &self.0.single_use }.request(request).await?;
        self.0.counts.answers.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }
}

impl Traffic {
    /// Completes when no table names the target any more, and its last request has ended.
    pub(crate) async fn wait_until_unused(&self) {
        self.users.wait().await;
    }

    pub(crate) fn count_requests(&self) -> u64 {
        self.counts.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn count_answers(&self) -> u64 {
        self.counts.answers.load(Ordering::Relaxed)
    }

    /// Completes when the process's one thread is free to answer. No code of the worker runs for this.
    pub(crate) async fn probe(&self) {
        // An error is no sign of a hang: the process has ended, or the front has no file descriptor left.
        drop(self.probes.get(Uri::from_static("http://probe/")).await);
    }
}

/// Connects to one socket, whatever address is asked for.
#[derive(Clone)]
struct Socket(Arc<Path>);

impl tower::Service<Uri> for Socket {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = self.0.clone();
        Box::pin(async move { Ok(TokioIo::new(Stream(UnixStream::connect(path).await?))) })
    }
}

/// A connection that drops what is written after `workerd` has closed it.
///
/// The answer may be waiting to be read, and hyper would give up on it at the failed write. If there is none, the read fails instead.
struct Stream(UnixStream);

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes).map(|written| match written {
            Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => Ok(bytes.len()),
            written => written,
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
