//! Loads an edge's identity and TLS configurations at startup.

use std::sync::Arc;

use enrol::{Layout, Peers, Reload};
use keeper::NodeKeys;
use lookup::Serving;
use runtime::{
    config::EdgeConfig,
    tls::{CertifiedRole, ClientCertificates, ClientTls, Expect, NodeSigner, PeerIdentity, ServerTls, TlsIdentity},
};
use types::{ClusterId, NodeId};

use crate::{EdgeError, anchor::load_anchor, upstream::UpstreamVerifier};

/// Who this node is, and whom it trusts before it has a replica.
pub(super) struct NodeIdentity {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) tls: TlsIdentity,
    /// The TLS configuration of the lookup listeners.
    pub(super) server_tls: ServerTls,
    pub(super) signer: Arc<NodeSigner>,
    pub(super) peers: Peers,
    pub(super) anchor: feed::Anchor,
}

impl NodeIdentity {
    pub(super) fn load(config: &EdgeConfig, keys: &NodeKeys) -> Result<Self, EdgeError> {
        let tls = keys.tls_identity(&config.tls)?;
        let server_tls = ServerTls::load(&tls, ClientCertificates::Optional)?;
        let (cluster, node) = read_certified_ids(config, &server_tls)?;
        let signer = Arc::new(NodeSigner::load(&tls)?);
        check_role(config, &server_tls)?;

        let peers = Peers::read(&Layout::edge(config).peers)?;
        let anchor = load_anchor(&config.keys.signers, cluster)?;
        Ok(Self { cluster, node, tls, server_tls, signer, peers, anchor })
    }
}

/// TLS for connections between this node and other nodes.
pub(super) struct PeerTls {
    pub(super) control: ClientTls,
    pub(super) relay: ClientTls,
    pub(super) catch_up: ClientTls,
    /// Accepts any server, so only for requests that hold nothing secret.
    pub(super) unverified: ClientTls,
    /// Set if this node relays.
    pub(super) relay_listener: Option<ServerTls>,
}

impl PeerTls {
    /// Loads the TLS configurations. They verify upstreams against the node registry in the served state.
    pub(super) fn load(
        config: &EdgeConfig,
        identity: &NodeIdentity,
        serving: &Arc<Serving>,
        upstreams: &crate::Upstreams,
    ) -> Result<Self, EdgeError> {
        let load_client = |new_verifier: fn(ClusterId, Arc<Serving>, Peers) -> UpstreamVerifier| {
            let verifier =
                new_verifier(identity.cluster, Arc::clone(serving), identity.peers.clone()).reporting_to(upstreams);
            ClientTls::load(&identity.tls, Expect::AcceptedBy(Arc::new(verifier))).map(ClientTls::for_node_calls)
        };
        let control = load_client(UpstreamVerifier::control)?;
        let relay = load_client(UpstreamVerifier::relay)?;
        let catch_up = load_client(UpstreamVerifier::catch_up)?;
        let unverified = ClientTls::load(&identity.tls, Expect::unverified(identity.cluster))?.for_node_calls();

        let relay_listener = if config.relay.is_some() {
            Some(ServerTls::load(&identity.tls, ClientCertificates::Required)?)
        } else {
            None
        };
        Ok(Self { control, relay, catch_up, unverified, relay_listener })
    }
}

/// Returns a callback for each component that must load a renewed certificate.
pub(super) fn list_reloaders(identity: &NodeIdentity, tls: &PeerTls) -> Vec<Reload> {
    let mut reloaders: Vec<Reload> = Vec::new();
    for server in [Some(identity.server_tls.clone()), tls.relay_listener.clone()].into_iter().flatten() {
        reloaders.push(Box::new(move |renewed| server.reload(renewed)));
    }
    for client in [tls.control.clone(), tls.relay.clone(), tls.catch_up.clone(), tls.unverified.clone()] {
        reloaders.push(Box::new(move |renewed| client.reload(renewed)));
    }

    let signer = Arc::clone(&identity.signer);
    reloaders.push(Box::new(move |renewed| signer.reload(renewed)));
    reloaders
}

/// Reads the cluster id and the node id from the certificate. Fails if the configuration specifies different ids.
fn read_certified_ids(config: &EdgeConfig, tls: &ServerTls) -> Result<(ClusterId, NodeId), EdgeError> {
    let own = tls.own_certificate().identity;
    let wanted = config.node.id.or(own.node()).unwrap_or_default();
    let cluster = match own {
        PeerIdentity::Node { cluster, node } if node == wanted => cluster,
        _ => return Err(EdgeError::Certificate { path: config.tls.cert.clone(), node: wanted }),
    };

    match config.node.cluster {
        Some(configured) if configured != cluster => Err(EdgeError::OtherCluster { configured, certified: cluster }),
        _ => Ok((cluster, wanted)),
    }
}

/// Checks the certificate's role against `relay.only`. A node that should hold no keys must not run with an edge's
/// identity, because the control plane wraps KEKs for edges.
fn check_role(config: &EdgeConfig, tls: &ServerTls) -> Result<(), EdgeError> {
    match (tls.own_certificate().role, config.only_relays()) {
        (Some(CertifiedRole::Relay), false) => Err(EdgeError::JoinedAsRelay),
        (Some(CertifiedRole::Edge), true) => Err(EdgeError::JoinedAsEdge),
        _ => Ok(()),
    }
}
