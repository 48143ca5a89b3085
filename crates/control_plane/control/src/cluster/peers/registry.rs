//! Decides which nodes are control nodes of this cluster.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use ::enrol::Peers;
use consensus::Consensus;
use parking_lot::Mutex;
use runtime::{
    config::HostPort,
    tls::{CertifiedRole, PeerCertificate, Registered},
};
use state::record::NodeRole;
use types::{ClusterId, NodeId, NodeName};

use crate::core::Core;

/// A node accepts unknown peers only after it has had no leader for this long, which outlasts an election or a brief
/// network failure.
const STRANDED_AFTER: Duration = Duration::from_secs(5);

/// Why a caller is trusted as a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerTrust {
    /// The caller is in the registry. A new node that has not replicated the registry yet also trusts the list of peers
    /// that it received when it joined.
    Known,
    /// The caller is trusted by its certificate alone, because this node has not replicated the caller's registration
    /// yet.
    CertificateOnly,
    /// Like `CertificateOnly`, but this node believes that it is the only voter. That belief is wrong if its disk was
    /// rolled back to a time before other voters joined. The caller is allowed only to report such a rollback.
    Witness,
}

/// Authenticates peers against the newest applied state. The peer list saved in the identity directory is also trusted
/// in two cases: until the state contains this node, and during a repair, when the state may be older than the list.
pub(crate) struct Registry {
    cluster: ClusterId,
    saved_peers: Peers,
    /// The new addresses of nodes that moved while there was no quorum to record them (`[voters] moved`).
    moved: BTreeMap<NodeName, HostPort>,
    /// For each moved node, the address that the Raft log had when this node first called it.
    old_addresses: Mutex<BTreeMap<NodeId, String>>,
    /// Weak, because the core and its consensus own this registry.
    core: OnceLock<Weak<Core>>,
}

impl Registry {
    pub(crate) fn new(cluster: ClusterId, saved_peers: Peers, moved: BTreeMap<NodeName, HostPort>) -> Self {
        Self { cluster, saved_peers, moved, old_addresses: Mutex::default(), core: OnceLock::new() }
    }

    /// Connects the registry to `core`, so that peers are checked against the replicated state from now on.
    pub(crate) fn watch(&self, core: &Arc<Core>) {
        // Only the code that started consensus calls this, and only once, so the cell is still empty.
        let _ = self.core.set(Arc::downgrade(core));
    }

    /// Returns `None` before the node has started, and after it was dropped.
    fn consensus(&self) -> Option<Consensus> {
        Some(self.core.get()?.upgrade()?.consensus.clone())
    }

    /// Returns true if the registry contains this node itself. The peer list received at join is obsolete from then on,
    /// because each of those peers is either in the registry or was removed from it.
    fn has_caught_up(&self) -> bool {
        let core = self.core.get().and_then(Weak::upgrade);
        core.is_some_and(|core| matches!(core.consensus.local_state().node(core.node), Ok(Some(_))))
    }

    fn is_repairing(&self) -> bool {
        self.consensus().is_some_and(|consensus| !consensus.is_intact())
    }

    /// Decides whether to trust an unregistered peer by its certificate. An attacker with the CA key could create such
    /// a certificate, so two more conditions apply. The peer's id must exceed all registered ids, as a newly joined
    /// node's would. And this node must be unable to catch up without the peer.
    fn check_unregistered(&self, node: NodeId, certificate: &PeerCertificate) -> Result<PeerTrust, String> {
        let unknown = |why: &str| Err(format!("this node has no record of node {node} yet, {why}"));
        let Some(core) = self.core.get().and_then(Weak::upgrade) else { return unknown("and is still starting") };
        if certificate.role != Some(CertifiedRole::Control) {
            return unknown("and the CA did not certify it as a control node");
        }
        if certificate.is_expired(core.now()) {
            return unknown("and its certificate is no longer valid");
        }

        let state = core.consensus.local_state();
        let was_dropped = self.is_repairing() && self.saved_peers.0.iter().any(|peer| peer.node > node);
        if was_dropped || node <= state.highest_node().map_err(|error| error.to_string())? {
            return unknown("but has records of higher node ids, so that node may have been removed");
        }
        if state.trust().map_err(|error| error.to_string())?.is_some_and(|trust| trust.exposed.is_some()) {
            return unknown("and cannot trust its certificate alone, because a CA rotation is pending");
        }

        let led_by_unknown = core
            .consensus
            .status()
            .leader
            .is_some_and(|leader| leader != core.node && matches!(state.node(leader), Ok(None)));
        if core.time_without_leader() < STRANDED_AFTER && !led_by_unknown {
            if core.consensus.membership().voters.iter().map(|(voter, _)| *voter).eq([core.node]) {
                return Ok(PeerTrust::Witness);
            }
            return unknown("and is waiting for the current leader to replicate it");
        }
        Ok(PeerTrust::CertificateOnly)
    }

    /// Checks that the holder of `certificate` is an unrevoked control node. The certificate is signed by the CA, but
    /// may have expired. The reason for a rejection is logged and sent to the rejected node.
    pub(super) fn may_call(&self, certificate: &PeerCertificate) -> Result<(NodeId, PeerTrust), String> {
        let node = self
            .find_node_id(certificate)
            .ok_or_else(|| format!("{} is not a node of this cluster", certificate.identity))?;
        let record = match self.consensus() {
            Some(consensus) => consensus.local_state().node(node).map_err(|error| error.to_string())?,
            // The saved peers may have been revoked since the start.
            None if self.core.get().is_some_and(|core| core.strong_count() == 0) => {
                return Err("this node has stopped".to_owned());
            }
            None => None,
        };
        if !certificate.may_control() {
            return Err(format!("the CA certified node {node} for a role other than control node"));
        }

        let is_state_outdated = self.is_repairing() || record.is_none() && !self.has_caught_up();
        let saved = if is_state_outdated { self.saved_peers.find(node) } else { None };
        match (record, saved) {
            (Some(record), _) if record.revoked.is_some() => Err(format!("node {node} was revoked")),
            (Some(record), _) if record.role != NodeRole::Control => Err(format!("node {node} is not a control node")),
            (Some(record), _) if certificate.continues(&record.public_key) => Ok((node, PeerTrust::Known)),
            (_, Some(saved)) if certificate.continues(&saved.public_key) => Ok((node, PeerTrust::Known)),
            (Some(_), _) | (None, Some(_)) => Err(format!("node {node} is registered with a different key")),
            (None, None) => self.check_unregistered(node, certificate).map(|trust| (node, trust)),
        }
    }

    /// Returns the certificate's node id, if it is a node certificate of this cluster.
    fn find_node_id(&self, certificate: &PeerCertificate) -> Option<NodeId> {
        if certificate.identity.cluster() == self.cluster { certificate.identity.node() } else { None }
    }

    /// Returns a member's current address, which may be newer than the one that the caller has.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        let consensus = self.consensus()?;
        let known = consensus.membership().address(node).map(str::to_owned)?;
        if self.moved.is_empty() {
            // Ignore the log's address during a repair, when the membership in the log may be years old.
            return consensus.is_intact().then_some(known);
        }

        let name = consensus.local_state().node(node).ok().flatten().map(|record| record.name);
        let Some(moved) = name.and_then(|name| self.moved.get(&name)) else { return Some(known) };

        // Once quorum is restored, each node announces its new address, and the log takes precedence again.
        let mut old_addresses = self.old_addresses.lock();
        let has_announced = *old_addresses.entry(node).or_insert_with(|| known.clone()) != known;
        Some(if has_announced { known } else { moved.to_string() })
    }
}

impl Registered for Registry {
    fn is_registered(&self, certificate: &PeerCertificate) -> bool {
        let Some(node) = self.find_node_id(certificate) else { return false };
        let Some(consensus) = self.consensus() else { return false };
        let state = consensus.local_state();
        let record = state.node_even_former(node).ok().flatten();
        record.is_some_and(|record| record.may_connect(certificate.continues(&record.public_key), state.generation()))
    }
}
