//! Finds the nodes whose trouble is only that of a relay above them, so that a dead relay makes one case and not a
//! hundred.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::NodeId;

use super::survey::{Contact, Node};
use crate::cluster::live::DEPTH_MAX;

/// A node that fell silent this much earlier than its relay has a reason of its own.
const TOGETHER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Blame {
    /// These nodes are silent or behind because a relay above them is.
    pub(super) excused: BTreeSet<NodeId>,
    /// The number of such nodes for each relay that has no such excuse itself.
    pub(super) affected: BTreeMap<NodeId, usize>,
}

pub(super) fn assign_blame(nodes: &[Node]) -> Blame {
    let by_id: BTreeMap<NodeId, &Node> = nodes.iter().map(|node| (node.id, node)).collect();
    let find_cause = |node: &&Node| by_id.get(&node.relay?).copied().filter(|relay| shares_trouble(node, relay));
    let mut blame = Blame::default();
    for node in nodes {
        let top = std::iter::successors(find_cause(&node), find_cause).take(DEPTH_MAX).last();
        // In a circle nobody is on top, and each node keeps its own case.
        if let Some(top) = top.filter(|top| find_cause(top).is_none()) {
            blame.excused.insert(node.id);
            *blame.affected.entry(top.id).or_default() += 1;
        }
    }
    blame
}

fn shares_trouble(node: &Node, relay: &Node) -> bool {
    match (node.contact, relay.contact) {
        (Contact::Silent(Some(own)), Contact::Silent(Some(above))) => own <= above + TOGETHER_TIMEOUT,
        (Contact::Silent(_), Contact::Silent(_)) => true,
        (Contact::Heard, _) if node.lag.is_none() => node.machine.stale && relay.machine.stale,
        _ => node.lag.is_some() && relay.lag.is_some(),
    }
}
