//! Checks whether the other voters can form a healthy quorum without this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::{
    Runtime,
    network::{decode_forward, encode_forward},
    peer::{PeerRpc, call_within},
    voter::Voter,
};

/// A peer counts as healthy only if it is this many times faster than this node.
const SPEEDUP_MIN: u32 = 10;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct HealthRequest {
    /// A follower sets this if its large messages reach a quorum, but not the leader of this term.
    pub(super) unreachable_in_term: Option<u64>,
}

/// The response to [`PeerRpc::Health`]. It must fit into a small packet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PeerHealth {
    pub(super) term: u64,
    /// False while the peer is being repaired or shutting down, and after it has resigned.
    is_available: bool,
    /// The longest that a write to disk or a batch of entries has recently taken.
    peak_latency: Duration,
    /// The voters that responded when the peer last polled them.
    reaches: BTreeSet<u64>,
}

impl<R: Runtime> Voter<R> {
    pub(crate) fn report_health(&self, request: HealthRequest) -> PeerHealth {
        let vitals = &self.core.vitals;
        if request.unreachable_in_term.is_some() {
            vitals.activity.lock().unreachable_in_term = request.unreachable_in_term;
        }

        let term = self.raft.metrics().borrow_watched().current_term;
        PeerHealth {
            term,
            is_available: self.core.integrity.is_intact() && !self.is_shutting_down() && !vitals.is_backing_off(),
            peak_latency: vitals.disk.peak_latency().max(vitals.apply.peak_latency()),
            reaches: self.clocks.lock().list_responders().map(NodeId::get).collect(),
        }
    }

    /// Fetches the other voters' health. Omits those that do not respond.
    pub(super) async fn survey_voters(&self) -> BTreeMap<u64, PeerHealth> {
        let voters = self.members().voters;
        let others = voters.iter().filter(|(voter, _)| *voter != self.node);
        join_all(others.map(|(voter, address)| self.fetch_health(*voter, address, HealthRequest::default())))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub(super) async fn fetch_health(
        &self,
        voter: NodeId,
        address: &str,
        request: HealthRequest,
    ) -> Option<(u64, PeerHealth)> {
        let response = call_within::<R>(
            &*self.transport,
            voter,
            address,
            PeerRpc::Health,
            encode_forward(&request),
            self.timing.election_min,
        );
        Some((voter.get(), decode_forward("health response", response.await.ok()?).ok()?))
    }

    /// Lists the peers that reach a quorum of voters that are all much faster than `own_latency`.
    pub(super) fn list_successors(&self, peers: &BTreeMap<u64, PeerHealth>, own_latency: Duration) -> Vec<u64> {
        let is_healthy = |node: &u64| {
            peers.get(node).is_some_and(|peer| peer.is_available && peer.peak_latency <= own_latency / SPEEDUP_MIN)
        };

        let reaches_quorum = |(node, peer): &(&u64, &PeerHealth)| {
            let supporters = peer.reaches.iter().chain([*node]).copied().filter(is_healthy).collect();
            is_healthy(node) && self.is_quorum(&supporters)
        };
        peers.iter().filter(reaches_quorum).map(|(node, _)| *node).collect()
    }
}
