//! Arranges the fleet as a replication tree, and summarises the status of each subtree.

use std::collections::{BTreeMap, BTreeSet};

use wire::v1::{FleetNode, MissingBehindRelay, NodeRole};

/// The replication status of an edge or relay, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncStatus {
    /// No control node receives this node's reports, so its position and upstream may be out of date.
    Silent,
    Behind,
    UpToDate,
}

impl SyncStatus {
    pub fn of(node: &FleetNode) -> Self {
        match node.lag_revisions {
            _ if node.role() != NodeRole::Control && node.connected_to.is_empty() => Self::Silent,
            Some(0) => Self::UpToDate,
            _ => Self::Behind,
        }
    }
}

/// Counts all nodes below one node, at any depth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubtreeSummary {
    pub nodes: u64,
    pub behind: u64,
    pub silent: u64,
    /// The largest lag among the nodes that are not silent.
    pub lag_revisions_max: Option<u64>,
}

/// A node and its location in the tree.
#[derive(Clone, Copy, Debug)]
pub struct Branch<'a> {
    pub node: &'a FleetNode,
    /// The index of the node's upstream in the list of branches. `None` for a control node, or if the upstream is
    /// unknown.
    pub parent: Option<usize>,
    pub depth: usize,
    pub below: SubtreeSummary,
}

impl Branch<'_> {
    /// Whether the node is a control node or relay, or has downstream nodes.
    pub fn feeds(&self) -> bool {
        self.node.role() != NodeRole::Edge || self.below.nodes > 0
    }
}

/// Lists every node once, in depth-first pre-order. Control nodes are the first roots, followed by nodes without a
/// known upstream.
pub fn arrange(nodes: &[FleetNode]) -> Vec<Branch<'_>> {
    let mut sorted: Vec<&FleetNode> = nodes.iter().collect();
    sorted.sort_by_key(|&node| {
        (node.role() != NodeRole::Control, node.role() == NodeRole::Edge, node.node_name.len(), &node.node_name)
    });

    // Group the nodes by their upstream.
    let known: BTreeSet<u64> = nodes.iter().map(|node| node.node_id).collect();
    let find_upstream = |node: &FleetNode| match node.role() {
        NodeRole::Control => None,
        _ => known.get(&node.upstream_id).copied(),
    };
    let mut followers = BTreeMap::<Option<u64>, Vec<&FleetNode>>::new();
    for &node in &sorted {
        followers.entry(find_upstream(node)).or_default().push(node);
    }

    let mut tree = Vec::<Branch<'_>>::new();
    let mut visited = BTreeSet::new();
    // Each node reports its own upstream, and some reports are out of date. If A used to replicate from B, and B now
    // replicates from A, the two can appear as a cycle that no root leads to. So after the real roots, treat each
    // unvisited node as a root.
    for root in followers.remove(&None).unwrap_or_default().into_iter().chain(sorted) {
        let mut stack = vec![(root, None)];
        while let Some((node, parent)) = stack.pop() {
            if visited.insert(node.node_id) {
                let index = Some(tree.len());
                stack.extend(
                    followers.get(&Some(node.node_id)).into_iter().flatten().rev().map(|&follower| (follower, index)),
                );
                let depth = parent.map_or(0, |parent: usize| tree[parent].depth + 1);
                tree.push(Branch { node, parent, depth, below: SubtreeSummary::default() });
            }
        }
    }

    count_below(&mut tree);
    tree
}

fn count_below(tree: &mut [Branch<'_>]) {
    for index in (0..tree.len()).rev() {
        let Branch { node, parent: Some(parent), below, .. } = tree[index] else { continue };
        let sum = &mut tree[parent].below;
        let status = SyncStatus::of(node);

        sum.nodes += below.nodes + 1;
        sum.behind += below.behind + u64::from(status == SyncStatus::Behind);
        sum.silent += below.silent + u64::from(status == SyncStatus::Silent);
        sum.lag_revisions_max = sum.lag_revisions_max.max(below.lag_revisions_max);
        if status != SyncStatus::Silent {
            sum.lag_revisions_max = sum.lag_revisions_max.max(node.lag_revisions);
        }
    }
}

/// Describes the nodes below one node, such as `100 nodes, 2 behind, 1 silent`.
pub fn describe_below(below: SubtreeSummary) -> String {
    let mut text = format!("{} {}", below.nodes, if below.nodes == 1 { "node" } else { "nodes" });
    for (count, status) in [(below.behind, "behind"), (below.silent, "silent")] {
        if count > 0 {
            text.push_str(&format!(", {count} {status}"));
        }
    }
    text
}

/// Describes how many edges below each relay have not received a write, such as `100 behind relay-2 (silent)`. Lists at
/// most `limit` relays.
pub fn describe_missing(relays: &[MissingBehindRelay], limit: usize) -> String {
    let describe = |relay: &MissingBehindRelay| {
        format!("{} behind {}{}", relay.edges, relay.relay, if relay.silent { " (silent)" } else { "" })
    };
    let named = relays.iter().take(limit).map(describe).collect::<Vec<_>>().join(", ");
    if relays.len() > limit { format!("{named}, and more behind other relays") } else { named }
}

/// Names the edges that a wait has left out, as in `edge-2 is away`.
pub fn describe_away(reply: &wire::v1::WaitLiveReply) -> String {
    let count = reply.edges_away as usize;
    let who = if reply.away.is_empty() { count.to_string() } else { types::join_first_of(&reply.away, 8, count) };
    format!("{who} {} away", if count == 1 { "is" } else { "are" })
}
