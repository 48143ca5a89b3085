//! The relay listener. It forwards the feed to downstream nodes, and tunnels their calls to the control plane.
//!
//! `runtime` classifies the connections and runs the tunnels. This module checks each subscriber's certificate and
//! passes its stream to [`feed::Relay`], which checks the registry. As on a control node, the registered key
//! decides, even if its certificate is no longer valid.

use std::{path::PathBuf, sync::Arc, time::Duration};

use feed::{FrameServer, Relay, RelayOptions, RelayParts, Session};
use futures::StreamExt;
use lookup::Serving;
use runtime::{
    RealClock, TokioSpawn,
    config::RelayConfig,
    listen::{AcceptLimits, TlsConnection, Tunnels, accept_at_relay},
    tls::{PeerCertificate, Registered, ServerTls},
};
use seams::{Clock, Disk, Spawn};
use tokio::{net::TcpListener, runtime::Handle};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, NodeId};
use wire::internal::RefusedKind;

use crate::Upstreams;

const REVOCATION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the listener waits for its tasks at shutdown. Streams and tunnels stop immediately, and handshakes within a
/// second.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the relay that buffers the feed for subscribers. `dir` is the follower's directory.
pub(crate) fn open(
    config: &RelayConfig,
    cluster: ClusterId,
    node: NodeId,
    dir: PathBuf,
    clock: &Arc<dyn Clock>,
    disk: &Arc<dyn Disk>,
) -> Arc<Relay> {
    let mut options = RelayOptions::new(cluster, node, dir);
    options.stream.subscribers_max = config.subscribers_max;
    options.stream.window.bytes_max = usize::try_from(config.window_bytes.bytes()).unwrap_or(usize::MAX);

    let relay = Relay::open(
        options,
        RelayParts { clock: Arc::clone(clock), offload: Arc::new(Handle::current()), disk: Arc::clone(disk) },
    );
    relay.acks().pass_reports(runtime::tls::is_signed_by_node);
    relay
}

pub(crate) struct RelayListener {
    pub(crate) listener: TcpListener,
    pub(crate) tls: ServerTls,
    pub(crate) limits: AcceptLimits,
    pub(crate) tunnels_max: usize,
    pub(crate) nodes_only: bool,
    pub(crate) relay: Arc<Relay>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) upstreams: Upstreams,
}

impl RelayListener {
    /// Serves until `stop` is cancelled. If this node is revoked, it cancels `stop` itself.
    pub(crate) async fn serve(self, stop: CancellationToken) {
        let tasks = TokioSpawn::new(Handle::current(), stop);
        let Self { listener, tls, limits, tunnels_max, nodes_only, relay, serving, upstreams } = self;
        tls.set_registry(Arc::new(Registry(Arc::clone(&serving))));
        let tunnels =
            Tunnels { max: tunnels_max, nodes_only, list_upstreams: Box::new(move || upstreams.list_for_calls()) };
        let mut subscribers = accept_at_relay(listener, tls, limits, tunnels, &tasks);

        let accepting = async {
            while let Some(connection) = subscribers.next().await {
                let stop = tasks.token().child_token();
                let stream = serve_connection(connection, Arc::clone(&relay), Arc::clone(&serving));
                tasks.spawn(
                    "feed subscriber",
                    Box::pin(async move { stop.run_until_cancelled(stream).await.unwrap_or_default() }),
                );
            }
        };
        tokio::select! {
            biased;
            () = tasks.token().cancelled() => {}
            () = wait_for_revocation(&serving) => tracing::warn!("this relay has been revoked; closing its listener"),
            () = accepting => {}
        }

        drop(subscribers);
        if let Err(error) = tasks.drain(CLOSE_TIMEOUT).await {
            tracing::warn!(%error, "timed out closing the relay listener");
        }
    }
}

async fn wait_for_revocation(serving: &Serving) {
    while !serving.is_revoked() {
        serving.clock().sleep(REVOCATION_POLL_INTERVAL).await;
    }
}

async fn serve_connection(connection: TlsConnection, relay: Arc<Relay>, serving: Arc<Serving>) {
    let peer = connection.peer().clone();
    let server = FrameServer::new(connection, Arc::new(RealClock::new()));

    let Some((node, certificate)) =
        peer.certificate().and_then(|certificate| Some((certificate.identity.node()?, certificate)))
    else {
        return server.reject(RefusedKind::NotRegistered, "replication requires a node certificate".to_owned()).await;
    };

    peer.keep_slot();

    // Accept a certificate for a new key that replaces the node's registered key. The registry still has the old key
    // while the replacement is in progress, or after an older backup was restored.
    let registered = serving.newest_state().and_then(|state| Some(state.node(node).ok()??.public_key));
    let public_key =
        registered.filter(|key| certificate.continues(key)).unwrap_or_else(|| certificate.public_key.clone());
    let session = Session { public_key: Some(public_key), ..Session::new(node) };

    feed::serve_subscriber(server.link(peer.to_string()), relay, session).await;
    server.close().await;
}

/// Lets a registered node complete the TLS handshake even if the CA that issued its certificate is no longer trusted.
struct Registry(Arc<Serving>);

impl Registered for Registry {
    fn is_registered(&self, certificate: &PeerCertificate) -> bool {
        let Some(state) = self.0.newest_state() else { return false };
        let record = certificate.identity.node().and_then(|node| state.node(node).ok()?);
        record.is_some_and(|record| record.may_connect(certificate.continues(&record.public_key), state.generation()))
    }
}
