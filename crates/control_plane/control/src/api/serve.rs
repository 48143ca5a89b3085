//! Serves all gRPC services and REST on one port, behind the admission layer. The framed protocols of the
//! replication stream and of Raft's appends use the same port.

use std::{io, sync::Arc, time::Duration};

use axum::{BoxError, Router};
use runtime::{
    config::ConnectionLimits,
    health::Readiness,
    listen::{KeepCallers, TlsConnection},
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::util::MapResponseLayer;
use wire::{
    FEED_MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX,
    internal::{
        enrol_server::EnrolServer, feed_server::FeedServer, reads_server::ReadsServer, runners_server::RunnersServer,
        scripts_server::ScriptsServer, succession_server::SuccessionServer, usage_server::UsageServer,
    },
};

use crate::{
    api::{
        admission::{Access, guard_routes},
        json, reflection, rest,
        services::{Services, history, peers::PeersService, public, serve_in_frames},
    },
    cluster::{peers::RaftService, scripts},
    core::Core,
};

/// The server accepts this much unread data on an HTTP/2 stream, and on a whole connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The grace period for open connections at shutdown. After it they are closed, even if a client keeps a stream open.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
/// The keepalive interval and timeout. It is short, because an edge on a dead connection receives no writes until it
/// reconnects. Until then, clients that wait for a write to reach every edge are blocked.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The maximum size of a join or login request. It is twice what a certificate request, two keys and a signed token
/// need together.
const JOIN_BYTES_MAX: usize = 16 * 1024;
/// The maximum size of any other request, which is also the default of gRPC libraries.
const DEFAULT_BYTES_MAX: usize = 4 << 20;

/// The only public service that admits unauthenticated clients.
const LOGINS: &str = "Logins";

/// Builds the public API, without the admission layer.
fn build_public_routes(core: &Arc<Core>) -> Router {
    let mut router = Router::new();
    for name in public::list_services() {
        let service = match name {
            LOGINS => continue,
            "Secrets" => public::build_service(core, name, REQUEST_BYTES_MAX),
            "Workers" => public::build_service(core, name, scripts::MESSAGE_BYTES_MAX)
                .layer(axum::middleware::from_fn_with_state(core.clone(), super::large::limit_grpc)),
            _ => public::build_service(core, name, DEFAULT_BYTES_MAX),
        };
        router = router.merge(service);
    }
    router
}

/// Builds the unauthenticated part of the public API, without the admission layer.
fn build_login_routes(core: &Arc<Core>) -> Routes {
    public::build_service(core, LOGINS, JOIN_BYTES_MAX).into()
}

/// Returns the API for the dashboard, which calls it within this process.
pub(crate) fn build_dashboard_routes(core: &Arc<Core>) -> Router {
    let public = build_public_routes(core).merge(build_login_routes(core).into_axum_router());
    guard_routes(core, Access::Browsers, public.merge(public::build_page_service(core, DEFAULT_BYTES_MAX)))
}

/// Returns an empty set of gRPC routes. Unlike `Routes::default`, it has no fallback, so REST handles all unknown
/// paths.
fn routes() -> Routes {
    Routes::from(Router::new())
}

/// Builds all services, grouped by who may call them.
fn build_routes(core: &Arc<Core>, raft: RaftService, peers: PeersService, readiness: Readiness) -> Router {
    let services = || Services(core.clone());
    let service_names = reflection::list_services();

    let scripts = ScriptsServer::new(services())
        .max_decoding_message_size(scripts::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(scripts::MESSAGE_BYTES_MAX);
    let for_nodes = routes()
        .add_service(ReadsServer::new(services()))
        .add_service(RunnersServer::new(services()))
        .add_service(scripts);
    let for_nodes = for_nodes.add_service(UsageServer::new(services()));

    let feed = FeedServer::new(services())
        .max_decoding_message_size(FEED_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(FEED_MESSAGE_BYTES_MAX);
    let for_all = routes()
        .add_service(peers.into_server())
        // Enrolment serves clients with a join token or the recovery key, and nodes whose certificate has expired. It
        // is available before the node is up, if there is a quorum.
        .add_service(EnrolServer::new(services()).max_decoding_message_size(JOIN_BYTES_MAX))
        // Evidence of an outdated history may come from a node that this one does not know.
        .add_service(history::build_server(services()))
        .add_service(SuccessionServer::new(services()).max_decoding_message_size(JOIN_BYTES_MAX))
        // The Raft service is available before the node is up, because no quorum can form without it.
        .add_service(raft.into_server())
        .add_service(lookup_server::HealthService::build_server(service_names, readiness, core.tasks.token().clone()));

    let guard = |access, routes: Routes| guard_routes(core, access, routes.into_axum_router());
    rest::router(core)
        .merge(json::router(core))
        .merge(guard_routes(core, Access::Callers, reflection::router()))
        .merge(guard_routes(core, Access::Callers, build_public_routes(core)))
        .merge(guard(Access::Nodes, for_nodes))
        .merge(guard(Access::AllOnceUp, build_login_routes(core).add_service(feed)))
        .merge(guard(Access::All, for_all))
}

pub(crate) async fn serve(
    core: Arc<Core>,
    raft: RaftService,
    peers: PeersService,
    readiness: Readiness,
    connections: ReceiverStream<io::Result<TlsConnection>>,
    limits: ConnectionLimits,
) -> Result<(), BoxError> {
    let routes = build_routes(&core, raft.clone(), peers, readiness);
    let cancelled = core.tasks.token().clone();
    let force_close = CancellationToken::new();

    // Framed connections bypass the HTTP server.
    let close_signal = force_close.clone();
    let feed_core = core.clone();
    let connections = connections.filter_map(move |connection| match connection {
        Ok(connection) if connection.is_feed() => {
            serve_in_frames(&feed_core, connection);
            None
        }
        Ok(connection) if connection.is_appends() => {
            raft.serve_in_frames(connection);
            None
        }
        other => Some(other.map(|connection| {
            connection.peer().limit_waits(limits.streams_max);
            connection.join_small_writes().abort_on(close_signal.clone())
        })),
    });

    let server = tonic::transport::Server::builder()
        .accept_http1(true)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(limits.http2_streams_max())
        .http2_max_pending_accept_reset_streams(Some(limits.http2_streams_max() as usize))
        .max_connection_age(limits.connection_age_max)
        .layer(KeepCallers { connection_age_max: limits.connection_age_max, stop: cancelled.clone() })
        .layer(MapResponseLayer::new(wire::add_error_details))
        .add_routes(routes.into())
        .serve_with_incoming_shutdown(connections, cancelled.clone().cancelled_owned());

    let mut server = std::pin::pin!(server);
    tokio::select! {
        result = &mut server => return Ok(result?),
        () = async {
            cancelled.cancelled().await;
            core.clock.sleep(SHUTDOWN_GRACE).await;
        } => force_close.cancel(),
    }
    Ok(server.await?)
}
