//! Serves gRPC and HTTP on the connections of one listener.

use std::{io, sync::Arc, time::Duration};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, pending, ready, select},
    stream,
};
use runtime::{
    TokioSpawn,
    config::ConnectionLimits,
    listen::{Connection, KeepCallers, Peer},
    tls::PeerIdentity,
};
use seams::{Clock, Spawn};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{
    body::Body,
    service::Routes,
    transport::{Server, server::Connected},
};
use tower::util::{MapRequestLayer, MapResponseLayer};

/// The flow-control windows: 1 MiB for a stream and 4 MiB for a connection. With smaller ones, a pipelined stream would
/// wait for round trips.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// At shutdown, open connections have this long to finish before they are aborted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A stopping node keeps serving open connections for this long, to read requests in flight and to make busy HTTP/1
/// clients reconnect. New clients wait meanwhile, so this must be short.
pub(crate) const LINGER: Duration = Duration::from_millis(250);
/// An idle connection is pinged after this time, to detect dead clients. Their watches would otherwise keep counting
/// towards the limit on open watches.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// The connection is closed if a probe has no response after this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that can be aborted from outside.
pub(crate) trait Cut {
    /// Aborts the connection when `end` completes.
    fn abort_after(self, end: BoxFuture<'static, ()>) -> Self;
}

impl<S> Cut for Connection<S> {
    fn abort_after(self, end: BoxFuture<'static, ()>) -> Self {
        Connection::abort_after(self, end)
    }
}

/// Serves every connection of `incoming`, which must end after the token of `tasks` is cancelled. Then drains the open
/// calls.
pub(crate) fn serve<S>(
    name: &'static str,
    routes: Routes,
    limits: &ConnectionLimits,
    incoming: impl Stream<Item = io::Result<S>> + Send + 'static,
    tasks: &TokioSpawn,
    clock: Arc<dyn Clock>,
) where
    S: AsyncRead + AsyncWrite + Connected<ConnectInfo = Peer> + Cut + Unpin + Send + 'static,
{
    let cancel: CancellationToken = tasks.token().child_token();
    let cut = CancellationToken::new();
    let cutting = cut.clone();

    // At the maximum connection age, the client is notified and calls in progress finish. tonic's own grace period
    // would abort the connection silently. A watch can last forever, so it is aborted after one more request timeout.
    let age_max = limits.connection_age_max + limits.request_timeout;
    let timer = clock.clone();
    let waits_max = limits.streams_max;
    let open = TaskTracker::new();
    let lingering = stream::once(linger(open.clone())).filter_map(|()| ready(None));
    let incoming = incoming.map(move |connection| {
        // Subtract the time that the connection has already spent on the HTTP fast path.
        let age = connection.as_ref().map_or(Duration::ZERO, |connection| connection.connect_info().age());
        let expired = timer.sleep(age_max.saturating_sub(age));
        let stopped = cutting.clone().cancelled_owned();
        connection.map(|connection| {
            connection.connect_info().limit_waits(waits_max);
            connection.abort_after(Box::pin(open.track_future(select(expired, Box::pin(stopped)).map(drop))))
        })
    });

    let server = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(limits.http2_streams_max())
        .http2_max_pending_accept_reset_streams(Some(limits.http2_streams_max() as usize))
        .timeout(limits.request_timeout)
        .max_connection_age(limits.connection_age_max)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .layer(KeepCallers { connection_age_max: limits.connection_age_max, stop: cancel.clone() })
        .layer(MapRequestLayer::new(with_connection))
        .layer(MapResponseLayer::new(wire::add_error_details))
        .add_routes(routes)
        // Shut down when `incoming` ends. tonic's shutdown signal would drop connections that were accepted but not yet
        // served.
        .serve_with_incoming_shutdown(incoming.chain(lingering), pending());

    let serving = async move {
        let mut server = std::pin::pin!(server);
        let result = tokio::select! {
            result = &mut server => result,
            () = wait_for_cutoff(&cancel, &*clock) => {
                cut.cancel();
                server.await
            }
        };
        if let Err(error) = result {
            tracing::error!(name, %error, "a lookup listener stopped unexpectedly: restart this node");
        }
    };
    tasks.spawn(name, Box::pin(serving));
}

/// Waits until no connection is open, for at most [`LINGER`].
async fn linger(open: TaskTracker) {
    open.close();
    let _ = tokio::time::timeout(LINGER, open.wait()).await;
}

/// Completes [`DRAIN_TIMEOUT`] after the node begins to stop.
pub(crate) async fn wait_for_cutoff(stop: &CancellationToken, clock: &dyn Clock) {
    stop.cancelled().await;
    clock.sleep(DRAIN_TIMEOUT).await;
}

/// Adds the peer's authenticated certificate identity or uid to the request's extensions.
fn with_connection(mut request: http::Request<Body>) -> http::Request<Body> {
    if let Some(connection) = request.extensions().get::<Peer>().map(convert_peer) {
        request.extensions_mut().insert(connection);
    }
    request
}

/// Converts the identity of a peer for lookups. The certificate of a node does not count, because nodes are not
/// consumers.
pub(crate) fn convert_peer(peer: &Peer) -> lookup::ProvenPeer {
    let identity = match peer.identity() {
        Some(PeerIdentity::Consumer { consumer, .. }) => Some(consumer.clone()),
        Some(PeerIdentity::Node { .. }) | None => None,
    };
    let not_after = peer.certificate().map(|certificate| certificate.not_after);
    let address = peer.address().map(|address| address.ip().to_canonical());
    lookup::ProvenPeer { identity, not_after, uid: peer.uid(), pid: peer.pid(), address, has_called: peer.keeps_slot() }
}
