//! Days of fleet churn: the registry never fills up, and the replica at each edge does not grow.

mod support;

use std::time::Duration;

use state::{CommandBody, KekStep, Keyspace, limits::ENVELOPES_MAX, read_all_pages};
use types::{KekEpoch, KeyDomain, NodeId};

use self::support::{Cluster, LEADER, join_and_leave, new_edge};
use crate::fixture::{envelope, operator};

#[test]
fn edge_churn_does_not_grow_replica() {
    join_and_leave(75);
}

/// This holds even after the node's record has been deleted from the registry.
#[test]
fn revoked_nodes_stay_in_node_list() {
    let mut cluster = Cluster::bootstrap();
    for number in 3..=12 {
        cluster.apply(LEADER, CommandBody::RegisterNode { node: new_edge(number, &format!("edge-{number}")) }).unwrap();
    }
    for node in [3, 4, 5, 6, 7, 11].map(NodeId::new) {
        cluster
            .apply(operator("root"), CommandBody::RevokeNode { node, epochs: Vec::new(), signer_set: None })
            .unwrap();
    }
    cluster.apply(LEADER, CommandBody::LeaveCluster { node: NodeId::new(9) }).unwrap();

    cluster.now = cluster.now.plus(Duration::from_secs(86_400));
    cluster.apply(LEADER, CommandBody::UnlistNodes { nodes: cluster.state.list_node_ids(None) }).unwrap();
    assert_eq!(cluster.count(Keyspace::Node), 5);

    for size in 1..=12 {
        let all: Vec<_> =
            read_all_pages(|after| cluster.state.nodes_with_all_revoked(after, size)).map(Result::unwrap).collect();
        assert_eq!(
            Vec::from_iter(all.iter().map(|(node, _)| node.get())),
            [1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12],
            "pages of {size}"
        );
        assert!(all[2].1.revoked.is_some() && !all[2].1.labels.is_empty());
    }
}

#[test]
fn destroying_kek_deletes_envelopes_in_batches() {
    let mut cluster = Cluster::bootstrap();
    let domain = KeyDomain::global();
    let numbers = 3..3 + ENVELOPES_MAX as u64;
    for number in numbers.clone() {
        cluster.apply(LEADER, CommandBody::RegisterNode { node: new_edge(number, &format!("edge-{number}")) }).unwrap();
    }
    cluster.step_epoch(1, KekStep::AddEnvelopes { envelopes: numbers.map(envelope).collect() });

    cluster.replace_epoch(1);
    assert!(cluster.state.has_envelopes(&domain, KekEpoch::new(1)));

    cluster.step_epoch(1, KekStep::Destroy);
    assert!(!cluster.state.has_envelopes(&domain, KekEpoch::new(1)));
}
