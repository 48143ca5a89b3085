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

/// A node accepts unknown peers only after it has had no leader for this long. An election or a short network failure
/// is no reason.
const STRANDED_AFTER: Duration = Duration::from_secs(5);

/// The reason why a caller counts as a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The registry contains the caller. If the registry does not contain this node itself yet, it is enough that this
    /// node was told of the caller when it joined.
    Known,
    /// Only its certificate says so, because it was registered after the newest state that this node has.
    Vouched,
    /// The same, but this node is the only voter. It listens only for a report that its disk predates the other voters.
    Witness,
}

/// Decides by the newest applied state. Until that contains this node itself, the peers in its identity directory
/// count, too. They also count during a repair, when the state may be older than they are.
pub(crate) struct Registry {
    cluster: ClusterId,
    told: Peers,
    /// The operator names these new addresses of nodes that moved while there was no quorum to record it
    /// (`[voters] moved`).
    moved: BTreeMap<NodeName, HostPort>,
    /// For each of these nodes, the address that the log had when the node was first called.
    left: Mutex<BTreeMap<NodeId, String>>,
    consensus: OnceLock<Consensus>,
    /// Says how long there has been no leader. The core owns this registry, so the reference back to it is weak.
    core: OnceLock<Weak<Core>>,
}

impl Registry {
    pub(crate) fn new(cluster: ClusterId, told: Peers, moved: BTreeMap<NodeName, HostPort>) -> Self {
        Self { cluster, told, moved, left: Mutex::default(), consensus: OnceLock::new(), core: OnceLock::new() }
    }

    /// Uses the state of `core` from now on.
    pub(crate) fn watch(&self, core: &Arc<Core>) {
        // Only the code that started consensus calls this, and only once, so both cells are still empty.
        let _ = self.consensus.set(core.consensus.clone());
        let _ = self.core.set(Arc::downgrade(core));
    }

    /// Returns true if the registry contains this node itself. The peers from joining no longer count then: each of
    /// them is in the registry now, or was removed from it.
    fn has_caught_up(&self) -> bool {
        let core = self.core.get().and_then(Weak::upgrade);
        core.is_some_and(|core| matches!(core.consensus.local_state().node(core.node), Ok(Some(_))))
    }

    fn is_repairing(&self) -> bool {
        self.consensus.get().is_some_and(|consensus| !consensus.is_intact())
    }

    /// Checks whether to accept a node that is not in the registry, only because the CA certified it. Someone who has
    /// stolen the CA's key could certify any node, so the certificate alone is not enough. The node's number must be
    /// higher than all in the registry, because numbers rise and are never reused. And this node must be unable to
    /// catch up without it.
    fn check_vouched(&self, node: NodeId, certificate: &PeerCertificate) -> Result<Standing, String> {
        let unknown = |why: &str| Err(format!("this node has no record of node {node} yet, {why}"));
        let Some(core) = self.core.get().and_then(Weak::upgrade) else { return unknown("and is still starting") };
        if certificate.role != Some(CertifiedRole::Control) {
            return unknown("and the CA did not certify it as a control node");
        }
        if certificate.is_expired(core.now()) {
            return unknown("and its certificate is no longer valid");
        }
        let state = core.consensus.local_state();
        let was_dropped = self.is_repairing() && self.told.0.iter().any(|peer| peer.node > node);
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
                return Ok(Standing::Witness);
            }
            return unknown("and is waiting for the current leader to replicate it");
        }
        Ok(Standing::Vouched)
    }

    /// Checks that the holder of `certificate` is a control node in good standing. The CA has signed the certificate,
    /// but it may have expired. The reason for a rejection goes to the log and to the rejected node.
    pub(super) fn may_call(&self, certificate: &PeerCertificate) -> Result<(NodeId, Standing), String> {
        let node = certificate.identity.node().filter(|_| certificate.identity.cluster() == self.cluster);
        let node = node.ok_or_else(|| format!("{} is not a node of this cluster", certificate.identity))?;
        let record = match self.consensus.get() {
            Some(consensus) => consensus.local_state().node(node).map_err(|error| error.to_string())?,
            None => None,
        };
        if !certificate.may_control() {
            return Err(format!("the CA certified node {node} for a role other than control node"));
        }
        let is_state_outdated = self.is_repairing() || record.is_none() && !self.has_caught_up();
        let told = if is_state_outdated { self.told.find(node) } else { None };
        match (record, told) {
            (Some(record), _) if record.revoked.is_some() => Err(format!("node {node} was revoked")),
            (Some(record), _) if record.role != NodeRole::Control => Err(format!("node {node} is not a control node")),
            (Some(record), _) if certificate.continues(&record.public_key) => Ok((node, Standing::Known)),
            (_, Some(told)) if certificate.continues(&told.public_key) => Ok((node, Standing::Known)),
            (Some(_), _) | (None, Some(_)) => Err(format!("node {node} is registered with a different key")),
            (None, None) => self.check_vouched(node, certificate).map(|standing| (node, standing)),
        }
    }

    /// Returns the current address of a member, which may be newer than the one that its caller has.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        let consensus = self.consensus.get()?;
        let known = consensus.membership().address(node).map(str::to_owned)?;
        if self.moved.is_empty() {
            // During a repair, the membership in the log may be years old.
            return consensus.is_intact().then_some(known);
        }
        let name = consensus.local_state().node(node).ok().flatten().map(|record| record.name);
        let Some(moved) = name.and_then(|name| self.moved.get(&name)) else { return Some(known) };
        let mut left = self.left.lock();
        // Once there is a quorum again, each node reports its new address. From then on, the address in the log counts.
        let has_told = *left.entry(node).or_insert_with(|| known.clone()) != known;
        Some(if has_told { known } else { moved.to_string() })
    }
}

impl Registered for Registry {
    fn is_registered(&self, certificate: &PeerCertificate) -> bool {
        let node = certificate.identity.node().filter(|_| certificate.identity.cluster() == self.cluster);
        let Some((node, consensus)) = node.zip(self.consensus.get()) else { return false };
        let record = consensus.local_state().node(node).ok().flatten();
        record.is_some_and(|record| record.revoked.is_none() && certificate.continues(&record.public_key))
    }
}
