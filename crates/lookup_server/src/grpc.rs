//! This module serves gRPC and HTTP on the connections of one listener.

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
/// When the node stops, open connections have this long to end. After that they are cut.
const CONNECTIONS_END_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that stops serves its open connections as usual for this long. So it reads the requests that are on their
/// way, and its answers tell busy clients of HTTP/1 to connect again. New callers wait meanwhile, so this must be
/// short.
pub(crate) const LINGER: Duration = Duration::from_millis(250);
/// A silent connection is probed after this time. Otherwise the watches of clients that are gone would keep their
/// permits.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// The connection is closed if a probe has no response after this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that can be cut from outside.
pub(crate) trait Cut {
    /// Makes the connection break when `end` completes.
    fn cut_after(self, end: BoxFuture<'static, ()>) -> Self;
}

impl<S> Cut for Connection<S> {
    fn cut_after(self, end: BoxFuture<'static, ()>) -> Self {
        Connection::cut_after(self, end)
    }
}

/// Serves every connection of `incoming`, which must end after the token of `tasks` is cancelled. Then it lets open
/// calls end.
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
    // The client learns of the end when the connection has reached its maximum age, and calls under way finish. tonic's
    // own grace would cut the connection without a word. A watch can last for ever, so it is cut after the time that a
    // call may take.
    let age_max = limits.connection_age_max + limits.request_timeout;
    let timer = clock.clone();
    let open = TaskTracker::new();
    let lingering = stream::once(linger(open.clone())).filter_map(|()| ready(None));
    let incoming = incoming.map(move |connection| {
        // A connection may have been served on the fast path before.
        let age = connection.as_ref().map_or(Duration::ZERO, |connection| connection.connect_info().age());
        let old = timer.sleep(age_max.saturating_sub(age));
        let stopped = cutting.clone().cancelled_owned();
        connection.map(|connection| {
            connection.cut_after(Box::pin(open.track_future(select(old, Box::pin(stopped)).map(drop))))
        })
    });
    let server = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(limits.streams_max)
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
        // The end of the stream begins the shutdown. A signal would drop connections that were accepted, but not served
        // yet.
        .serve_with_incoming_shutdown(incoming.chain(lingering), pending());
    let serving = async move {
        let mut server = std::pin::pin!(server);
        let ended = tokio::select! {
            ended = &mut server => ended,
            () = wait_for_cutoff(&cancel, &*clock) => {
                cut.cancel();
                server.await
            }
        };
        if let Err(error) = ended {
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

/// Completes when the node stops and open connections have had their time to end.
pub(crate) async fn wait_for_cutoff(stop: &CancellationToken, clock: &dyn Clock) {
    stop.cancelled().await;
    clock.sleep(CONNECTIONS_END_TIMEOUT).await;
}

/// Gives the services the identity that the transport has proved.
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
