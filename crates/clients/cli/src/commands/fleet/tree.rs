//! Renders `status --tree`. Edges in the same state share a line, so that a thousand of them fit on a screen.

use std::collections::BTreeMap;

use display::{
    format_position, format_time, role_name, some_or_dash,
    tree::{Branch, SyncStatus, describe_below},
};
use wire::v1::{FleetNode, NodeRole};

pub(super) const HEADERS: [&str; 5] = ["node", "role", "holds", "behind", "state"];
/// Up to this many edges with the same upstream and sync status are listed individually.
const UNGROUPED_MAX: usize = 5;
/// The heading for the nodes whose upstream is not known.
const NO_UPSTREAM: &str = "(no upstream)";

type Line = [String; 5];

/// One line of the tree: a single node or a group of edges. The numbers are indices into the list of nodes.
enum Item {
    One(usize),
    Group(Vec<usize>),
}

pub(super) fn draw(tree: &[Branch<'_>], all: bool) -> Vec<Line> {
    let mut followers = BTreeMap::<Option<usize>, Vec<usize>>::new();
    for (index, branch) in tree.iter().enumerate() {
        followers.entry(branch.parent).or_default().push(index);
    }

    let roots = followers.remove(&None).unwrap_or_default();
    let (controls, orphans): (Vec<_>, Vec<_>) =
        roots.into_iter().partition(|root| tree[*root].node.role() == NodeRole::Control);

    let mut drawing = Drawing { tree, followers, all, lines: Vec::new() };
    for control in controls {
        drawing.lines.push(drawing.describe_one(control));
        let below = drawing.followers.remove(&Some(control)).unwrap_or_default();
        drawing.draw_followers(below);
    }

    if !orphans.is_empty() {
        drawing.lines.push([NO_UPSTREAM, "", "", "", ""].map(str::to_owned));
        drawing.draw_followers(orphans);
    }
    drawing.lines
}

struct Drawing<'a> {
    tree: &'a [Branch<'a>],
    followers: BTreeMap<Option<usize>, Vec<usize>>,
    all: bool,
    lines: Vec<Line>,
}

impl Drawing<'_> {
    /// Draws these nodes and their descendants.
    fn draw_followers(&mut self, followers: Vec<usize>) {
        // A stack with one entry per tree level: its line prefix, and the items still to be drawn.
        let mut levels = vec![(String::new(), self.group(followers).into_iter())];
        while let Some((margin, items)) = levels.last_mut() {
            let Some(item) = items.next() else {
                levels.pop();
                continue;
            };

            let (fork, stem) = if items.len() == 0 { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            let mut line = match &item {
                Item::One(index) => self.describe_one(*index),
                Item::Group(indices) => self.describe_group(indices),
            };
            line[0] = format!("{margin}{fork}{}", line[0]);
            self.lines.push(line);

            if let Item::One(index) = item
                && let Some(below) = self.followers.remove(&Some(index))
            {
                let margin = format!("{margin}{stem}");
                levels.push((margin, self.group(below).into_iter()));
            }
        }
    }

    /// Orders nodes with followers first, then unhealthy edges, then the remaining edges.
    fn group(&self, followers: Vec<usize>) -> Vec<Item> {
        let mut items = Vec::new();
        let mut edges = BTreeMap::<SyncStatus, Vec<usize>>::new();
        for index in followers {
            if self.tree[index].feeds() {
                items.push(Item::One(index));
            } else {
                edges.entry(SyncStatus::of(self.tree[index].node)).or_default().push(index);
            }
        }

        for group in edges.into_values() {
            if self.all || group.len() <= UNGROUPED_MAX {
                items.extend(group.into_iter().map(Item::One));
            } else {
                items.push(Item::Group(group));
            }
        }
        items
    }

    fn describe_one(&self, index: usize) -> Line {
        let Branch { node, below, .. } = self.tree[index];
        let mut state = Vec::from_iter(self.describe_state(index));
        if below.nodes > 0 {
            let verb = if SyncStatus::of(node) == SyncStatus::Silent { "served" } else { "serves" };
            state.push(format!("{verb} {}", describe_below(below)));
        }

        let is_leader = node.role() == NodeRole::Control && !node.connected_to.is_empty();
        let role = if is_leader { "control (leader)" } else { role_name(node.role()) };
        [
            node.node_name.clone(),
            role.to_owned(),
            format_position(node.durable),
            some_or_dash(node.lag_revisions),
            state.join("; "),
        ]
    }

    /// Describes several edges by the one that is furthest behind.
    fn describe_group(&self, indices: &[usize]) -> Line {
        let lag = |index: &usize| self.tree[*index].node.lag_revisions.unwrap_or(u64::MAX);
        let worst = indices.iter().copied().max_by_key(lag).unwrap_or_default();
        let [_, role, holds, behind, state] = self.describe_one(worst);
        [format!("{} and {} more", self.tree[indices[0]].node.node_name, indices.len() - 1), role, holds, behind, state]
    }

    fn describe_state(&self, index: usize) -> Option<String> {
        let Branch { node, parent, .. } = self.tree[index];
        let is_cut_off = parent.is_some_and(|parent| SyncStatus::of(self.tree[parent].node) == SyncStatus::Silent);
        match SyncStatus::of(node) {
            _ if node.role() == NodeRole::Control => None,
            // This node's relay is cut off from the control nodes, so the node may be healthy but unable to report.
            SyncStatus::Silent if is_cut_off => Some("unknown: last seen through this relay".to_owned()),
            SyncStatus::Silent => Some(describe_silence(node)),
            SyncStatus::Behind => Some("behind".to_owned()),
            SyncStatus::UpToDate => Some("up to date".to_owned()),
        }
    }
}

fn describe_silence(node: &FleetNode) -> String {
    if node.seen_ms == 0 { "not seen yet".to_owned() } else { format!("silent since {}", format_time(node.seen_ms)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_node(node_id: u64, name: &str, upstream_id: u64, lag: Option<u64>) -> FleetNode {
        let role = if name.starts_with("relay") { NodeRole::Relay } else { NodeRole::Edge };
        let connected_to = if lag.is_some() { "somebody".to_owned() } else { String::new() };
        FleetNode {
            node_id,
            node_name: name.into(),
            role: role.into(),
            upstream_id,
            connected_to,
            lag_revisions: lag,
            ..Default::default()
        }
    }

    #[test]
    fn large_tree_groups_edges_by_upstream_and_status() {
        let mut nodes = vec![
            FleetNode { role: NodeRole::Control.into(), ..make_node(1, "control-1", 0, Some(0)) },
            make_node(2, "relay-1", 1, Some(0)),
            make_node(3, "relay-2", 0, None),
            make_node(4, "relay-3", 2, Some(0)),
            make_node(5, "circle-a", 6, None),
            make_node(6, "circle-b", 5, None),
        ];
        nodes.extend((1..=900).map(|n| make_node(100 + n, &format!("edge-{n}"), 4, Some(u64::from(n == 17)))));
        nodes.extend((901..=1000).map(|n| make_node(100 + n, &format!("edge-{n}"), 3, None)));

        let tree = display::tree::arrange(&nodes);
        let lines: Vec<String> =
            draw(&tree, false).iter().map(|[node, _, _, _, state]| format!("{node}: {state}")).collect();

        let expected = [
            "control-1: serves 902 nodes, 1 behind",
            "└─ relay-1: up to date; serves 901 nodes, 1 behind",
            "   └─ relay-3: up to date; serves 900 nodes, 1 behind",
            "      ├─ edge-17: behind",
            "      └─ edge-1 and 898 more: up to date",
            "(no upstream): ",
            "├─ relay-2: not seen yet; served 100 nodes, 100 silent",
            "│  └─ edge-901 and 99 more: unknown: last seen through this relay",
            "└─ circle-a: not seen yet; served 1 node, 1 silent",
            "   └─ circle-b: unknown: last seen through this relay",
        ];
        assert_eq!(lines, expected);
        assert_eq!(draw(&tree, true).len(), nodes.len() + 1);
    }
}
