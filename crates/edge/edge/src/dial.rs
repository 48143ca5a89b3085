//! Opens the edge's stream to a relay or a control node.
//!
//! Each dial opens a new connection, so it uses the latest certificate and never reuses a broken connection. The TLS
//! handshake negotiates the transport. That is normally the frame protocol of the `feed` crate. It is gRPC
//! (`dial/grpc.rs`) if the stream is tunnelled through a relay, because a relay serves frames itself.

mod grpc;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use runtime::{
    RealClock,
    config::HostPort,
    tls::{ALPN_FEED, ClientTls, ClientTlsStream, ConnectError, PeerCertificate},
};
use seams::{Dial, DialError, Link, LinkClosed, RecvHalf};
use types::NodeId;
use wire::internal::{RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message};

/// The initial timeout for connecting and the TLS handshake, enough for their two round trips at any distance. It
/// doubles after each timeout, because a burst of connecting edges can keep a healthy server busy for longer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The longest timeout for connecting and the TLS handshake. An edge with only one upstream always uses this value.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The addresses at which an edge reaches the control plane. Clones share the list and its status, such as which
/// upstream is active.
#[derive(Clone)]
pub struct Upstreams(Arc<UpstreamList>);

struct UpstreamList {
    /// The relays, the configured control nodes, and then the discovered ones.
    addresses: Mutex<Vec<HostPort>>,
    configured: usize,
    relays: usize,
    /// The index of the upstream that sent the last checkpoint.
    active: AtomicUsize,
    /// Set when a connection shows that this edge's certificate or CA list is outdated.
    renewal_wanted: Arc<AtomicBool>,
    /// Set when a server presents a key that the registry has replaced or revoked.
    saw_former_key: Arc<AtomicBool>,
    /// The TLS keys that the recovery key has signed, each with its expiry.
    vouched_keys: Arc<VouchedKeys>,
    probe: Probe,
}

pub(crate) type VouchedKeys = Mutex<BTreeMap<Vec<u8>, types::UnixMillis>>;

/// Tracks whether calls reach a control node through the relays.
#[derive(Default)]
pub(crate) struct Probe {
    /// Requests an immediate probe. Set when a stream opens or a call fails.
    pub(crate) is_wanted: AtomicBool,
    /// True if the last two probes failed. A single failure is ignored, because a control node may be restarting.
    pub(crate) is_failing: AtomicBool,
}

impl Upstreams {
    /// Creates the list. `relays` are in order of preference, and `endpoints` are the control nodes.
    pub fn new(relays: Vec<HostPort>, endpoints: Vec<HostPort>) -> Self {
        let relay_count = relays.len();
        let addresses = [relays, endpoints].concat();
        Self(Arc::new(UpstreamList {
            configured: addresses.len(),
            addresses: Mutex::new(addresses),
            relays: relay_count,
            active: AtomicUsize::new(0),
            renewal_wanted: Arc::default(),
            saw_former_key: Arc::default(),
            vouched_keys: Arc::default(),
            probe: Probe::default(),
        }))
    }

    pub(crate) fn set_discovered(&self, discovered: impl Iterator<Item = HostPort>) {
        let mut addresses = self.0.addresses.lock();
        addresses.truncate(self.0.configured);
        for address in discovered {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }

    /// Lists the addresses to try for a call to a control node, starting with the active upstream. Relays tunnel the
    /// call.
    pub(crate) fn list_for_calls(&self) -> Vec<HostPort> {
        let mut addresses = self.0.addresses.lock().clone();
        if let Some(up_to_active) = addresses.get_mut(..=self.0.active.load(Ordering::Relaxed)) {
            up_to_active.rotate_right(1);
        }
        addresses
    }

    pub(crate) fn saw_former_key(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.saw_former_key)
    }

    pub(crate) fn vouched_keys(&self) -> Arc<VouchedKeys> {
        Arc::clone(&self.0.vouched_keys)
    }

    pub(crate) fn probe(&self) -> &Probe {
        &self.0.probe
    }

    pub(crate) fn renewal_wanted(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.renewal_wanted)
    }
}

/// Opens replication streams. Peers are indexed with the relays first, and then the control nodes.
pub struct FeedDial {
    upstreams: Upstreams,
    control_tls: ClientTls,
    relay_tls: ClientTls,
    /// The number of consecutive connect timeouts, by upstream.
    timeouts: Mutex<BTreeMap<usize, u32>>,
}

impl FeedDial {
    /// `control_tls` decides which servers count as control nodes, and `relay_tls` which count as relays.
    pub fn new(upstreams: Upstreams, control_tls: ClientTls, relay_tls: ClientTls) -> Self {
        Self { upstreams, control_tls, relay_tls, timeouts: Mutex::default() }
    }

    async fn open(&self, peer: usize) -> Result<Link<SubscribeUp, SubscribeDown>, DialError> {
        let address = self.upstreams.0.addresses.lock().get(peer).cloned();
        let Some(to) = &address else {
            return Err(DialError { peer: "nobody".to_owned(), source: "no such upstream is configured".into() });
        };

        let stream =
            self.connect(peer, to).await.map_err(|error| DialError { peer: to.to_string(), source: error.into() })?;
        // An outage has ended, so renewal need not wait for its backoff.
        if self.control_tls.has_expired_certificate() {
            self.upstreams.0.renewal_wanted.store(true, Ordering::Relaxed);
        }

        let session = stream.get_ref().1;
        let server =
            session.peer_certificates().and_then(|chain| PeerCertificate::read(chain.first()?).ok()?.identity.node());

        // Use the transport that ALPN negotiated.
        let link = if session.alpn_protocol() == Some(ALPN_FEED) {
            feed::subscribe_in_frames(stream, to.to_string(), Arc::new(RealClock::new()))
        } else {
            grpc::subscribe(stream, to)
        };

        let receiver = UpstreamReceiver {
            receiver: link.receiver,
            upstreams: self.upstreams.clone(),
            peer,
            server,
            is_welcomed: false,
        };
        Ok(Link { receiver: Box::new(receiver), ..link })
    }

    async fn connect(&self, peer: usize, to: &HostPort) -> Result<ClientTlsStream, ConnectError> {
        let tls = if peer < self.relays() { &self.relay_tls } else { &self.control_tls };
        let timeouts = self.timeouts.lock().get(&peer).map_or(0, |count| *count.min(&2));
        let limit = if self.peers() == 1 {
            CONNECT_TIMEOUT_MAX
        } else {
            (CONNECT_TIMEOUT * (1 << timeouts)).min(CONNECT_TIMEOUT_MAX)
        };

        let connected = tls.connect_for_feed(to, limit).await;
        let timed_out = matches!(connected, Err(ConnectError::Timeout { .. }));
        self.timeouts.lock().insert(peer, if timed_out { timeouts + 1 } else { 0 });

        // The configuration may list a relay as a control node. So if the handshake with a supposed control node
        // fails, treat it as a relay and tunnel through it.
        if peer >= self.relays()
            && matches!(connected, Err(ConnectError::Handshake { .. }))
            && let Ok(tunnel) = tls.connect(to).await
        {
            tracing::warn!(
                %to,
                "this address appears to be a relay, so replication is being tunnelled: move it from \
                 control.endpoints to control.relays"
            );
            return Ok(tunnel);
        }

        connected
    }
}

impl Dial<SubscribeUp, SubscribeDown> for FeedDial {
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        Box::pin(self.open(peer))
    }

    fn peers(&self) -> usize {
        self.upstreams.0.addresses.lock().len()
    }

    fn relays(&self) -> usize {
        self.upstreams.0.relays
    }
}

/// Wraps a stream to check the server's identity and record its status in [`Upstreams`].
struct UpstreamReceiver {
    receiver: Box<dyn RecvHalf<SubscribeDown>>,
    upstreams: Upstreams,
    peer: usize,
    /// The node that the server's certificate names.
    server: Option<NodeId>,
    /// False while this is a spare stream.
    is_welcomed: bool,
}

impl RecvHalf<SubscribeDown> for UpstreamReceiver {
    fn count_received_bytes(&self) -> u64 {
        self.receiver.count_received_bytes()
    }

    fn recv(&mut self) -> BoxFuture<'_, Result<SubscribeDown, LinkClosed>> {
        Box::pin(async move {
            let received = self.receiver.recv().await?;

            match &received.message {
                // The server must announce the node id in its certificate, because this edge will name that id as its
                // upstream in signed reports.
                Some(Message::Welcome(welcome)) if self.server != Some(NodeId::new(welcome.node)) => {
                    return Err(LinkClosed {
                        reason: format!(
                            "the server claims to be node {}, but its certificate does not match",
                            welcome.node
                        ),
                    });
                }
                Some(Message::Welcome(_)) => {
                    self.is_welcomed = true;
                    self.upstreams.probe().is_wanted.store(true, Ordering::Relaxed);
                }
                Some(Message::Checkpoint(_)) if self.is_welcomed => {
                    self.upstreams.0.active.store(self.peer, Ordering::Relaxed)
                }
                Some(Message::Refused(rejected))
                    if matches!(rejected.kind(), RefusedKind::Expired | RefusedKind::NotRegistered) =>
                {
                    self.upstreams.0.renewal_wanted.store(true, Ordering::Relaxed);
                }
                _ => {}
            }

            Ok(received)
        })
    }
}
