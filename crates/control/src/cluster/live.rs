//! Finds out on which edges a position is live, and waits until it is live on all of them.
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
/// A walk up the tree ends after this many relays. Reports of different ages can form a circle.
pub(crate) const DEPTH_MAX: usize = 64;

impl Core {
    /// Call this before showing a status that depends on who holds `position`, because nodes report a change at once
    /// only when they are asked. The response to a write must not call it: each change would then cost a response from
    /// each node.
    pub(crate) async fn refresh_receipts(&self, position: Position) {
        self.publisher.acks().refresh(position).await;
    }

    /// Waits until `position` is live on every edge that counts. The wait also goes on while another running control
    /// node is silent here, because its edges are unknown then. It is safe to cancel this.
    pub(crate) async fn wait_live(&self, position: Position, domain: Option<&KeyDomain>) -> Liveness {
        let mut heard = self.standings.subscribe();
        loop {
            heard.read_latest();
            if self.heard_elsewhere().is_empty() {
                let live = self
                    .publisher
                    .acks()
                    .wait_live(position, |node| counts_for_receipts(&self.consensus.local_state(), node, domain))
                    .await;
                if self.heard_elsewhere().is_empty() {
                    return live;
                }
            }
            timeout(&*self.clock, POLL_INTERVAL, heard.changed()).await;
        }
    }

    /// Lists the other members that are silent here but heard by another node. It is unknown here what their
    /// subscribers hold.
    pub(crate) fn heard_elsewhere(&self) -> Vec<NodeId> {
        let elsewhere = self.standings.heard_elsewhere(self.node);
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

    /// Returns the position that every edge that counts holds. It is none if there is no such edge, if one of them has
    /// reported nothing yet, or if there may be edges that this node does not know.
    pub(crate) fn live_everywhere(&self, state: &State, domain: Option<&KeyDomain>) -> Option<Position> {
        if !self.heard_elsewhere().is_empty() {
            return None;
        }
        let rows = self.publisher.acks().rows().into_iter();
        let counted = rows.filter(|row| row.active && counts_for_receipts(state, row.node, domain));
        counted.map(|row| row.durable).min().flatten()
    }

    /// Does the same as [`Core::live_everywhere`], but returns none as soon as it finds an edge that lacks the change
    /// at `changed`. Right after a write, nearly every edge is behind. So the cost of a write does not grow with the
    /// number of edges.
    pub(crate) fn live_since(&self, state: &State, changed: Position, domain: Option<&KeyDomain>) -> Option<Position> {
        match self.publisher.acks().find_behind(changed, |node| counts_for_receipts(state, node, domain)) {
            Some(_) => None,
            None => self.live_everywhere(state, domain),
        }
    }

    /// Names up to `most` edges that do not hold `position` yet, and up to `most` relays behind which such edges are.
    pub(crate) fn name_missing(
        &self,
        position: Position,
        domain: Option<&KeyDomain>,
        most: usize,
    ) -> (Vec<String>, Vec<v1::MissingBehindRelay>) {
        let state = self.consensus.local_state();
        let rows: BTreeMap<NodeId, AckRow> =
            self.publisher.acks().rows().into_iter().map(|row| (row.node, row)).collect();
        let is_missing =
            |row: &&AckRow| row.active && row.durable < Some(position) && counts_for_receipts(&state, row.node, domain);
        let missing: Vec<&AckRow> = rows.values().filter(is_missing).collect();
        let is_silent = |relay: &NodeId| rows.get(relay).is_none_or(|row| !row.connected);
        let mut counts = BTreeMap::<NodeId, u32>::new();
        // An edge that has fallen silent behind a relay that is well has a reason of its own.
        for relay in missing.iter().filter_map(|row| row.relay.filter(|relay| row.connected || is_silent(relay))) {
            let above = std::iter::successors(Some(relay), |relay| rows.get(relay)?.relay).take(DEPTH_MAX);
            *counts.entry(above.take_while(is_silent).last().unwrap_or(relay)).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, edges)| std::cmp::Reverse(*edges));
        let describe = |(relay, edges)| v1::MissingBehindRelay {
            relay: self.name_nodes([relay]).concat(),
            edges,
            silent: is_silent(&relay),
        };
        (
            self.name_nodes(missing.iter().map(|row| row.node).take(most)),
            counts.into_iter().take(most).map(describe).collect(),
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

/// Returns the key domain whose edges count for a change in this store, or none if all edges count. They do while the
/// store moves, because the edges of its former domain still serve some of its values.
pub(crate) fn find_counted_domain(state: &State, store: StoreId) -> Option<KeyDomain> {
    if state.domains().len() < 2
        || state.reseals().ok()?.iter().any(|(of, job)| *of == Some(store) && job.ended.is_none())
    {
        return None;
    }
    state.domain_of_store(store).ok()
}

/// Returns true if a receipt waits for this node: it must be a registered edge of the domain that is not revoked. The
/// acknowledgements say which edges were seen lately.
pub(crate) fn counts_for_receipts(state: &State, node: NodeId, domain: Option<&KeyDomain>) -> bool {
    let is_edge =
        state.node(node).ok().flatten().is_some_and(|record| record.revoked.is_none() && record.role == NodeRole::Edge);
    is_edge && domain.is_none_or(|domain| state.domains_of_node(node).is_ok_and(|held| held.contains(domain)))
}
