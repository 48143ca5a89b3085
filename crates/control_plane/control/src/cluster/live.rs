//! A position is *live* on an edge that has acknowledged it. This module counts such edges, and waits for all of them.
//!
//! For a change in one store, only the edges of its key domain count. The functions here take that domain, or none for
//! all edges.

use std::{collections::BTreeMap, time::Duration};

use feed::{AckRow, Liveness};
use seams::timeout;
use state::{State, record::NodeRole};
use types::{KeyDomain, NodeId, Position, StoreId};
use wire::v1;

use super::watermarks::PeerCalls;
use crate::core::Core;

/// Check this often whether a silent control node is still a member.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of steps when following a node's chain of upstream relays. Without a limit the walk could loop
/// forever, because an outdated report can make two relays appear to be each other's upstream.
pub(crate) const DEPTH_MAX: usize = 64;

impl Core {
    /// Requests fresh acknowledgements of `position`, which nodes send promptly only on demand. Call this before
    /// returning a replication status. The write path must not call it, or each write would cost a response from every
    /// node.
    pub(crate) async fn refresh_receipts(&self, position: Position) {
        self.publisher.acks().refresh(position).await;
    }

    /// Waits until every edge that counts for receipts has acknowledged `position`. Also waits while this node cannot
    /// reach another running control node, because the positions of that node's edges are then unknown. Cancel safe.
    pub(crate) async fn wait_live(&self, position: Position, domain: Option<&KeyDomain>) -> Liveness {
        let mut peer_changes = self.peer_reports.subscribe();
        loop {
            peer_changes.read_latest();
            if self.connected_elsewhere().is_empty() {
                let live = self
                    .publisher
                    .acks()
                    .wait_live(position, |node| counts_for_receipts(&self.consensus.local_state(), node, domain))
                    .await;
                if self.connected_elsewhere().is_empty() {
                    return live;
                }
            }

            timeout(&*self.clock, POLL_INTERVAL, peer_changes.changed()).await;
        }
    }

    /// Lists the control nodes that send no reports to this node, but are connected to one of its peers. Their
    /// subscribers' positions are unknown.
    pub(crate) fn connected_elsewhere(&self) -> Vec<NodeId> {
        let elsewhere = self.peer_reports.connected_elsewhere(self.node);
        if elsewhere.is_empty() {
            return Vec::new();
        }
        self.other_members().into_iter().filter(|node| elsewhere.contains(node)).collect()
    }

    /// Counts the edges on which `position` is live now.
    pub(crate) fn count_live(&self, position: Position, domain: Option<&KeyDomain>) -> Liveness {
        let state = self.consensus.local_state();
        self.publisher.acks().count_live(position, |node| counts_for_receipts(&state, node, domain))
    }

    /// Returns the lowest position among the edges that count for receipts. Returns `None` if there is no such edge, if
    /// one has not reported yet, or if there may be edges unknown to this node.
    pub(crate) fn live_everywhere(&self, state: &State, domain: Option<&KeyDomain>) -> Option<Position> {
        if !self.connected_elsewhere().is_empty() {
            return None;
        }

        let rows = self.publisher.acks().rows().into_iter();
        let counted = rows.filter(|row| row.active && counts_for_receipts(state, row.node, domain));
        counted.map(|row| row.durable).min().flatten()
    }

    /// Like [`Core::live_everywhere`], but returns `None` at the first edge that has not reached the position
    /// `changed`. Right after a write nearly every edge is behind, so this early exit keeps writes cheap in a large
    /// fleet.
    pub(crate) fn live_since(&self, state: &State, changed: Position, domain: Option<&KeyDomain>) -> Option<Position> {
        match self.publisher.acks().find_behind(changed, |node| counts_for_receipts(state, node, domain)) {
            Some(_) => None,
            None => self.live_everywhere(state, domain),
        }
    }

    /// Names up to `limit` edges that do not hold `position` yet, and up to `limit` relays upstream of such edges.
    pub(crate) fn name_missing(
        &self,
        position: Position,
        domain: Option<&KeyDomain>,
        limit: usize,
    ) -> (Vec<String>, Vec<v1::MissingBehindRelay>) {
        let state = self.consensus.local_state();
        let rows: BTreeMap<NodeId, AckRow> =
            self.publisher.acks().rows().into_iter().map(|row| (row.node, row)).collect();
        let is_missing =
            |row: &&AckRow| row.active && row.durable < Some(position) && counts_for_receipts(&state, row.node, domain);
        let missing: Vec<&AckRow> = rows.values().filter(is_missing).collect();

        let is_silent = |relay: &NodeId| rows.get(relay).is_none_or(|row| !row.connected);
        let mut counts = BTreeMap::<NodeId, u32>::new();
        // A silent edge behind a healthy relay has failed independently, so it does not count against the relay.
        for relay in missing.iter().filter_map(|row| row.relay.filter(|relay| row.connected || is_silent(relay))) {
            let upstreams = std::iter::successors(Some(relay), |relay| rows.get(relay)?.relay).take(DEPTH_MAX);
            *counts.entry(upstreams.take_while(is_silent).last().unwrap_or(relay)).or_default() += 1;
        }

        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, edges)| std::cmp::Reverse(*edges));
        let describe = |(relay, edges)| v1::MissingBehindRelay {
            relay: self.name_nodes([relay]).concat(),
            edges,
            silent: is_silent(&relay),
        };
        (
            self.name_nodes(missing.iter().map(|row| row.node).take(limit)),
            counts.into_iter().take(limit).map(describe).collect(),
        )
    }

    pub(crate) fn name_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let state = self.consensus.local_state();
        let name = |node: NodeId| {
            state
                .node_even_former(node)
                .ok()
                .flatten()
                .map_or_else(|| node.to_string(), |record| record.name.to_string())
        };
        nodes.into_iter().map(name).collect()
    }
}

/// Returns the key domain whose edges must acknowledge a write to this store, or `None` if all edges must. While the
/// store may be moving to another domain, all edges must, because those of its former domain still serve some of its
/// values.
pub(crate) fn find_counted_domain(state: &State, store: StoreId) -> Option<KeyDomain> {
    if !state.has_several_domains() || state.is_resealing(Some(store)).ok()? || state.is_resealing(None).ok()? {
        return None;
    }
    state.domain_of_store(store).ok()
}

/// Whether receipts wait for this node: true for a registered, unrevoked edge of the domain. The acknowledgement table
/// separately excludes edges that were not seen recently.
pub(crate) fn counts_for_receipts(state: &State, node: NodeId, domain: Option<&KeyDomain>) -> bool {
    let is_edge =
        state.node(node).ok().flatten().is_some_and(|record| record.revoked.is_none() && record.role == NodeRole::Edge);
    is_edge && domain.is_none_or(|domain| state.domains_of_node(node).is_ok_and(|held| held.contains(domain)))
}
