//! Decides which servers this edge trusts, using its replica of the node registry. Any node may relay the feed, because
//! the feed is signed. All other calls go only to control nodes.
//!
//! Before the first sync there is no replica, so the edge accepts the control nodes listed when it joined. Afterwards
//! it ignores that list, because a single malicious control node could have added unregistered servers to it.
//!
//! A server that is missing from the registry may be newer than the replica. The edge accepts it if the CA has
//! certified it as a control node or, for a relay, as any node. Otherwise an edge that was offline while all control
//! nodes were replaced could never replicate again. The risk is small, because the edge accepts only data signed by the
//! signer set.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use enrol::{Peer, Peers};
use lookup::Serving;
use runtime::tls::{PeerCertificate, ServerCheck};
use state::{
    Propagated, TypedKey,
    record::{NodeRecord, NodeRole},
};
use types::{ClusterId, NodeId};

const RELAY_ADVICE: &str = "If it is a relay, add its `relay.listen` address to `control.relays`";

/// Verifies a server against the latest replica of the registry.
pub(crate) struct UpstreamVerifier {
    cluster: ClusterId,
    serving: Arc<Serving>,
    peers: Peers,
    /// Accepts a registered key even if its certificate has expired or its CA is unknown. Replication and renewal need
    /// that, because they are how an edge catches up after a long time offline.
    allow_expired: bool,
    allow_any_role: bool,
    /// Set when neither a server nor its CA is known. A renewal fetches today's CAs, with a proof.
    renewal_wanted: Arc<AtomicBool>,
    saw_former_key: Arc<AtomicBool>,
    vouched_keys: Arc<crate::dial::VouchedKeys>,
}

impl UpstreamVerifier {
    /// Verifies control nodes.
    pub(crate) fn control(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self {
            cluster,
            serving,
            peers,
            allow_expired: false,
            allow_any_role: false,
            renewal_wanted: Arc::default(),
            saw_former_key: Arc::default(),
            vouched_keys: Arc::default(),
        }
    }

    pub(crate) fn reporting_to(self, upstreams: &crate::Upstreams) -> Self {
        Self {
            renewal_wanted: upstreams.renewal_wanted(),
            saw_former_key: upstreams.saw_former_key(),
            vouched_keys: upstreams.vouched_keys(),
            ..self
        }
    }

    /// Verifies servers that relay the feed.
    pub(crate) fn relay(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self { allow_any_role: true, ..Self::catch_up(cluster, serving, peers) }
    }

    /// Verifies control nodes that send the feed or renew this edge's certificate.
    pub(crate) fn catch_up(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self { allow_expired: true, ..Self::control(cluster, serving, peers) }
    }
}

impl ServerCheck for UpstreamVerifier {
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String> {
        let node = match server.identity.node() {
            Some(node) if server.identity.cluster() == self.cluster => node,
            Some(_) => return Err(format!("the server belongs to cluster {}", server.identity.cluster())),
            None => return Err("the server presented a consumer certificate".to_owned()),
        };

        let state = self.serving.newest_state();
        if !server.may_control() && state.as_ref().is_some_and(|state| is_former(state, node)) {
            return Err(format!("the server is node {node}, which was revoked or has left"));
        }

        let (record, initial_peer) = match state.map(|state| state.node(node)) {
            Some(Ok(record)) => (record, None),
            Some(Err(_)) => return Err(format!("cannot read this edge's record of node {node}")),
            None => (None, self.peers.find(node)),
        };

        // A restored node may have a CA that this edge does not trust.
        let is_vouched =
            |(key, expires): (&Vec<u8>, &types::UnixMillis)| server.continues(key) && self.serving.now() < *expires;
        if self.allow_expired && record.is_none() && self.vouched_keys.lock().iter().any(is_vouched) {
            return Ok(());
        }
        self.check_certificate(node, server, record.as_ref(), initial_peer, expired)
    }
}

/// Whether `node` was removed from the registry. A revoked relay's record is removed after a day, but its certificate
/// may still be valid, so it must not be mistaken for a new node.
///
/// Node ids only increase, and the record with the highest id is always kept. So a node without a record was removed if
/// the registry contains a higher id.
fn is_former(state: &Propagated, node: NodeId) -> bool {
    let has_later =
        || state.nodes(Some(&TypedKey::Node { node }.encode()), 1).is_ok_and(|later| !later.items.is_empty());
    matches!(state.node(node), Ok(None)) && has_later()
}

impl UpstreamVerifier {
    /// Checks a certificate against the node's registry record, or against the peer list from enrolment.
    fn check_certificate(
        &self,
        node: NodeId,
        server: &PeerCertificate,
        record: Option<&NodeRecord>,
        initial_peer: Option<&Peer>,
        expired: bool,
    ) -> Result<(), String> {
        if record.is_some_and(|record| record.revoked.is_some() || !server.continues(&record.public_key)) {
            self.saw_former_key.store(true, Ordering::Relaxed);
        }

        let known_key = match (record, initial_peer) {
            (Some(record), _) if record.role != NodeRole::Control && !self.allow_any_role => {
                return Err(format!("the server is node {node}, which is not a control node. {RELAY_ADVICE}"));
            }
            (Some(record), _) if record.revoked.is_some() => {
                return Err(format!("the server is node {node}, which was revoked"));
            }
            (Some(record), _) => Some(&record.public_key),
            (None, Some(peer)) => Some(&peer.public_key),
            (None, None) => None,
        };

        if !server.may_control() && !self.allow_any_role {
            return Err(format!(
                "the server is node {node}, but its certificate is not for a control node. {RELAY_ADVICE}"
            ));
        }

        if known_key.is_none() && expired {
            self.renewal_wanted.store(true, Ordering::Relaxed);
        }
        match known_key {
            Some(key) if !server.continues(key) => Err(format!(
                "the server's key is not the one registered for node {node}. If it is a new cluster, empty this \
                 edge's data directory and rejoin"
            )),
            Some(_) if expired && !self.allow_expired => Err(format!(
                "the certificate of node {node} has expired, or its CA is not trusted. If this lasts more than a \
                 few minutes, compare both nodes' clocks with `chronyc tracking`"
            )),
            None if expired => Err(format!(
                "the server is node {node}, which is not in this edge's registry yet, and its certificate has \
                 expired or its CA is not trusted"
            )),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use runtime::tls::PeerIdentity;
    use seal::KeyRing;
    use seams::sim::ManualClock;
    use types::{FeatureLevel, UnixMillis};

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
    const KEY: &[u8] = b"the registered key";

    fn upstream(initial_peers: &[(u64, &[u8])], renewing: bool) -> UpstreamVerifier {
        let serving =
            Arc::new(Serving::new(Arc::new(ManualClock::default()), Arc::new(KeyRing::with_cache(CLUSTER, 1))));
        let peer = |(node, key): &(u64, &[u8])| Peer {
            node: NodeId::new(*node),
            address: "c:1".into(),
            public_key: key.to_vec(),
        };
        let peers = Peers(initial_peers.iter().map(peer).collect());
        if renewing {
            UpstreamVerifier::catch_up(CLUSTER, serving, peers)
        } else {
            UpstreamVerifier::control(CLUSTER, serving, peers)
        }
    }

    fn certificate(identity: PeerIdentity) -> PeerCertificate {
        let at = UnixMillis::new(1);
        PeerCertificate {
            identity,
            role: None,
            endorsements: Default::default(),
            public_key: KEY.to_vec(),
            names: Vec::new(),
            not_before: at,
            not_after: at,
        }
    }

    fn node(cluster: ClusterId, node: u64) -> PeerCertificate {
        certificate(PeerIdentity::Node { cluster, node: NodeId::new(node) })
    }

    fn record(role: NodeRole, key: &[u8], revoked: bool) -> NodeRecord {
        NodeRecord {
            name: "n".parse().unwrap(),
            role,
            public_key: key.to_vec(),
            envelope_key: Vec::new(),
            labels: BTreeMap::new(),
            created: UnixMillis::new(1),
            revoked: revoked.then_some(UnixMillis::new(2)),
            address: None,
            feature_level: FeatureLevel::new(1),
        }
    }

    #[test]
    fn server_certificate_is_checked_against_registry() {
        let verify = |record: Option<NodeRecord>, initial_peers: &[(u64, &[u8])], expired, renewing| {
            let upstream = upstream(initial_peers, renewing);
            let server = node(CLUSTER, 7);
            upstream.check_certificate(
                NodeId::new(7),
                &server,
                record.as_ref(),
                upstream.peers.find(NodeId::new(7)),
                expired,
            )
        };
        let verify_relay = |record: Option<NodeRecord>| {
            UpstreamVerifier { allow_any_role: true, ..upstream(&[], false) }.check_certificate(
                NodeId::new(7),
                &node(CLUSTER, 7),
                record.as_ref(),
                None,
                false,
            )
        };
        let control = || Some(record(NodeRole::Control, KEY, false));

        let cases = [
            ("a control node", verify(control(), &[], false, false), ""),
            ("an edge", verify(Some(record(NodeRole::Edge, KEY, false)), &[], false, false), "not a control node"),
            (
                "an edge, told of as a control node",
                verify(Some(record(NodeRole::Edge, KEY, false)), &[(7, KEY)], false, false),
                "not a control node",
            ),
            ("a revoked one", verify(Some(record(NodeRole::Control, KEY, true)), &[(7, KEY)], false, true), "revoked"),
            (
                "another key",
                verify(Some(record(NodeRole::Control, b"other", false)), &[(7, KEY)], false, false),
                "not the one registered",
            ),
            ("expired, for the feed", verify(control(), &[], true, false), "has expired"),
            ("expired, for renewing", verify(control(), &[], true, true), ""),
            ("an edge that relays", verify_relay(Some(record(NodeRole::Edge, KEY, false))), ""),
            ("a revoked relay", verify_relay(Some(record(NodeRole::Relay, KEY, true))), "revoked"),
            (
                "a relay with another key",
                verify_relay(Some(record(NodeRole::Relay, b"other", false))),
                "not the one registered",
            ),
            ("told of", verify(None, &[(7, KEY)], false, false), ""),
            ("told of, expired, for renewing", verify(None, &[(7, KEY)], true, true), ""),
            ("told of with another key", verify(None, &[(7, b"other")], false, true), "not the one registered"),
            ("newer than the copy", verify(None, &[(8, KEY)], false, false), ""),
            ("newer than the copy, expired", verify(None, &[], true, true), "not in this edge's registry yet"),
        ];

        for (what, verdict, expected) in cases {
            match verdict {
                Ok(()) => assert_eq!(expected, "", "{what} was let through"),
                Err(why) => assert!(!expected.is_empty() && why.contains(expected), "{what}: {why}"),
            }
        }
    }

    #[test]
    fn gap_in_node_ids_means_node_was_removed() {
        let listed = (TypedKey::Node { node: NodeId::new(7) }.encode(), record(NodeRole::Edge, KEY, false).encode());
        let state = Propagated::from_records(state::ChainHead::default(), [listed]);
        assert_eq!([6, 7, 8].map(|node| is_former(&state, NodeId::new(node))), [true, false, false]);
    }

    #[test]
    fn foreign_cluster_and_consumer_certificates_are_rejected() {
        let verifier = upstream(&[], false);
        let other = verifier.check_server(&node(ClusterId::from_bytes([2; 16]), 7), false).unwrap_err();
        assert!(other.contains("belongs to cluster 0202"), "{other}");

        let consumer = types::ConsumerRef::parse(types::AccountId::from_bytes([9; 16]), "worker/web").unwrap();
        let consumer = verifier
            .check_server(&certificate(PeerIdentity::Consumer { cluster: CLUSTER, consumer }), false)
            .unwrap_err();
        assert!(consumer.contains("a consumer certificate"), "{consumer}");
    }
}
