//! Decides which servers this edge believes, by its own copy of the node registry. Any node may relay the feed, because
//! the feed is signed. All other calls go only to control nodes.
//!
//! Before the first sync, the edge has no copy. It then accepts the control nodes that it was told about when it
//! joined. Later it ignores that list, because a single malicious control node could have put servers on it that no
//! registry knows.
//!
//! If the registry does not have a server, the server may be newer than the edge's copy. The edge accepts it if the CA
//! has certified it as a control node, or for a relay as any node. Otherwise an edge that was off while all control
//! nodes were replaced could never follow again. The risk is small, because the edge believes only data that the signer
//! set has signed.

use std::sync::Arc;

use enrol::{Peer, Peers};
use lookup::Serving;
use runtime::tls::{PeerCertificate, ServerCheck};
use state::{
    Propagated, TypedKey,
    record::{NodeRecord, NodeRole},
};
use types::{ClusterId, NodeId};

const RELAY_ADVICE: &str = "If it is a relay, add its `relay.listen` address to `control.relays`";

/// Judges a server by the newest copy of the registry.
pub(crate) struct Upstream {
    cluster: ClusterId,
    serving: Arc<Serving>,
    peers: Peers,
    /// If this is true, a known control node may have an expired certificate. The edge needs that to renew its own
    /// certificate after the whole cluster was off for long.
    expired: bool,
    /// If this is true, the server may have any role.
    relaying: bool,
}

impl Upstream {
    /// Judges the servers that the edge takes for control nodes.
    pub(crate) fn control(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self { cluster, serving, peers, expired: false, relaying: false }
    }

    /// Judges the servers that may relay the feed.
    pub(crate) fn relay(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self { relaying: true, ..Self::control(cluster, serving, peers) }
    }

    /// Judges the servers that may renew this edge's certificate.
    pub(crate) fn renewal(cluster: ClusterId, serving: Arc<Serving>, peers: Peers) -> Self {
        Self { expired: true, ..Self::control(cluster, serving, peers) }
    }
}

impl ServerCheck for Upstream {
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String> {
        let node = match server.identity.node() {
            Some(node) if server.identity.cluster() == self.cluster => node,
            Some(_) => return Err(format!("the server belongs to cluster {}", server.identity.cluster())),
            None => return Err("the server presented a consumer certificate".to_owned()),
        };
        let served = self.serving.served_state();
        if !server.may_control() && served.as_ref().is_some_and(|served| is_former(&served.state, node)) {
            return Err(format!("the server is node {node}, which was revoked or has left"));
        }
        let (record, told) = match served.map(|served| served.state.node(node)) {
            Some(Ok(record)) => (record, None),
            Some(Err(_)) => return Err(format!("cannot read this edge's record of node {node}")),
            None => (None, self.peers.find(node)),
        };
        self.check_certificate(node, server, record.as_ref(), told, expired)
    }
}

/// The registry drops a revoked relay after a day, and its certificate may last longer. But the node with the highest
/// id always stays, so a lower id without a record is not that of a new node.
fn is_former(state: &Propagated, node: NodeId) -> bool {
    let has_later =
        || state.nodes(Some(&TypedKey::Node { node }.encode()), 1).is_ok_and(|later| !later.items.is_empty());
    matches!(state.node(node), Ok(None)) && has_later()
}

impl Upstream {
    /// Judges a certificate by the node's record in the registry, or by what the edge was told about the node when it
    /// joined.
    fn check_certificate(
        &self,
        node: NodeId,
        server: &PeerCertificate,
        record: Option<&NodeRecord>,
        told: Option<&Peer>,
        expired: bool,
    ) -> Result<(), String> {
        let known_key = match (record, told) {
            (Some(record), _) if record.role != NodeRole::Control && !self.relaying => {
                return Err(format!("the server is node {node}, which is not a control node. {RELAY_ADVICE}"));
            }
            (Some(record), _) if record.revoked.is_some() => {
                return Err(format!("the server is node {node}, which was revoked"));
            }
            (Some(record), _) => Some(&record.public_key),
            (None, Some(peer)) => Some(&peer.public_key),
            (None, None) => None,
        };
        if !server.may_control() && !self.relaying {
            return Err(format!(
                "the server is node {node}, but its certificate is not for a control node. {RELAY_ADVICE}"
            ));
        }
        match known_key {
            Some(key) if !server.continues(key) => Err(format!(
                "the server's key is not the one registered for node {node}. If the control plane was restored \
                 twice, restore it again with --supersede. If it is a new cluster, empty this edge's data \
                 directory and rejoin"
            )),
            Some(_) if expired && !self.expired => Err(format!(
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

    fn upstream(told: &[(u64, &[u8])], expired: bool) -> Upstream {
        let serving =
            Arc::new(Serving::new(Arc::new(ManualClock::default()), Arc::new(KeyRing::with_cache(CLUSTER, 1))));
        let peer = |(node, key): &(u64, &[u8])| Peer {
            node: NodeId::new(*node),
            address: "c:1".into(),
            public_key: key.to_vec(),
        };
        let peers = Peers(told.iter().map(peer).collect());
        if expired { Upstream::renewal(CLUSTER, serving, peers) } else { Upstream::control(CLUSTER, serving, peers) }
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
    fn upstream_is_judged_by_the_registry_and_an_expired_one_only_renews() {
        let judged = |record: Option<NodeRecord>, told: &[(u64, &[u8])], expired, renewing| {
            let upstream = upstream(told, renewing);
            let server = node(CLUSTER, 7);
            upstream.check_certificate(
                NodeId::new(7),
                &server,
                record.as_ref(),
                upstream.peers.find(NodeId::new(7)),
                expired,
            )
        };
        let relayed = |record: Option<NodeRecord>| {
            Upstream { relaying: true, ..upstream(&[], false) }.check_certificate(
                NodeId::new(7),
                &node(CLUSTER, 7),
                record.as_ref(),
                None,
                false,
            )
        };
        let control = || Some(record(NodeRole::Control, KEY, false));
        let cases = [
            ("a control node", judged(control(), &[], false, false), ""),
            ("an edge", judged(Some(record(NodeRole::Edge, KEY, false)), &[], false, false), "not a control node"),
            (
                "an edge, told of as a control node",
                judged(Some(record(NodeRole::Edge, KEY, false)), &[(7, KEY)], false, false),
                "not a control node",
            ),
            ("a revoked one", judged(Some(record(NodeRole::Control, KEY, true)), &[(7, KEY)], false, true), "revoked"),
            (
                "another key",
                judged(Some(record(NodeRole::Control, b"other", false)), &[(7, KEY)], false, false),
                "not the one registered",
            ),
            ("expired, for the feed", judged(control(), &[], true, false), "has expired"),
            ("expired, for renewing", judged(control(), &[], true, true), ""),
            ("an edge that relays", relayed(Some(record(NodeRole::Edge, KEY, false))), ""),
            ("a revoked relay", relayed(Some(record(NodeRole::Relay, KEY, true))), "revoked"),
            (
                "a relay with another key",
                relayed(Some(record(NodeRole::Relay, b"other", false))),
                "not the one registered",
            ),
            ("told of", judged(None, &[(7, KEY)], false, false), ""),
            ("told of, expired, for renewing", judged(None, &[(7, KEY)], true, true), ""),
            ("told of with another key", judged(None, &[(7, b"other")], false, true), "not the one registered"),
            ("newer than the copy", judged(None, &[(8, KEY)], false, false), ""),
            ("newer than the copy, expired", judged(None, &[], true, true), "not in this edge's registry yet"),
        ];
        for (what, verdict, expected) in cases {
            match verdict {
                Ok(()) => assert_eq!(expected, "", "{what} was let through"),
                Err(why) => assert!(!expected.is_empty() && why.contains(expected), "{what}: {why}"),
            }
        }
    }

    #[test]
    fn node_without_a_record_is_a_former_one_unless_its_id_is_above_all_others() {
        let listed = (TypedKey::Node { node: NodeId::new(7) }.encode(), record(NodeRole::Edge, KEY, false).encode());
        let state = Propagated::from_records(state::ChainHead::default(), [listed]);
        assert_eq!([6, 7, 8].map(|node| is_former(&state, NodeId::new(node))), [true, false, false]);
    }

    #[test]
    fn upstream_of_another_cluster_or_without_a_node_is_rejected() {
        let judge = upstream(&[], false);
        let other = judge.check_server(&node(ClusterId::from_bytes([2; 16]), 7), false).unwrap_err();
        assert!(other.contains("belongs to cluster 0202"), "{other}");
        let consumer = types::ConsumerRef::parse(types::AccountId::from_bytes([9; 16]), "worker/web").unwrap();
        let consumer =
            judge.check_server(&certificate(PeerIdentity::Consumer { cluster: CLUSTER, consumer }), false).unwrap_err();
        assert!(consumer.contains("a consumer certificate"), "{consumer}");
    }
}
