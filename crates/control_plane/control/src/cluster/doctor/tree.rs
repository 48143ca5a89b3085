//! Attributes the problems of downstream nodes to their relay. The doctor then reports one dead relay, instead of every
//! edge behind it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::NodeId;

use super::survey::{Contact, Node};
use crate::cluster::live::DEPTH_MAX;

/// If a node went silent more than this long before its relay did, the relay is not blamed for the node's silence.
const SHARED_OUTAGE_WINDOW: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Blame {
    /// The nodes that are silent or behind only because an upstream relay is.
    pub(super) excused: BTreeSet<NodeId>,
    /// For each relay that is the root cause of an outage, the number of downstream nodes that it affects.
    pub(super) affected: BTreeMap<NodeId, usize>,
}

pub(super) fn assign_blame(nodes: &[Node]) -> Blame {
    let by_id: BTreeMap<NodeId, &Node> = nodes.iter().map(|node| (node.id, node)).collect();
    let find_cause = |node: &&Node| by_id.get(&node.relay?).copied().filter(|relay| shares_problem(node, relay));

    let mut blame = Blame::default();
    for node in nodes {
        let top = std::iter::successors(find_cause(&node), find_cause).take(DEPTH_MAX).last();
        // Outdated reports can make two relays appear to be each other's upstream. Neither is then the root cause, so
        // each is reported separately.
        if let Some(top) = top.filter(|top| find_cause(top).is_none()) {
            blame.excused.insert(node.id);
            *blame.affected.entry(top.id).or_default() += 1;
        }
    }
    blame
}

fn shares_problem(node: &Node, relay: &Node) -> bool {
    match (node.contact, relay.contact) {
        (Contact::Silent(Some(own)), Contact::Silent(Some(upstream))) => own <= upstream + SHARED_OUTAGE_WINDOW,
        (Contact::Silent(_), Contact::Silent(_)) => true,
        (Contact::Connected, _) if node.lag.is_none() => node.machine.stale && relay.machine.stale,
        _ => node.lag.is_some() && relay.lag.is_some(),
    }
}
