//! Exports of the audit log at nodes whose own copy has gaps.

use client::Client;
use futures::StreamExt;
use wire::v1::{self, export_audit_reply::Part};

use super::{comment, create_secret};
use crate::harness::{Cluster, with_store};

/// Each round makes 150 writes and restarts a node, so its duration depends on the machine.
const ROUNDS_MAX: usize = 20;

async fn export(client: &Client, since_ms: u64) -> Vec<v1::AuditEntry> {
    let filter = Some(v1::AuditFilter { since_ms, ..Default::default() });
    let mut parts = client.export_audit(v1::ExportAuditRequest { filter, after: None }).await.unwrap();
    let mut entries = Vec::new();
    while let Some(part) = parts.next().await.unwrap() {
        if let Part::Entry(entry) = part {
            entries.push(entry);
        }
    }
    entries
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_export_fetches_missing_entries_from_peers() {
    let cluster = Cluster::new(4).await;
    cluster.snapshots_every(30);
    let mut nodes = cluster.start_three_voters().await;
    let others = cluster.client(&[1, 2]);
    with_store(&others).await;
    create_secret(&cluster.client(&[3]), "A").await;

    // The leader compacts its log in the background, so node 3 may still find its entries there.
    let mut missing = Vec::new();
    for _ in 0..ROUNDS_MAX {
        nodes.pop().unwrap().stop().await;
        let edit = async |nth: u32| drop(others.change_secret(comment("A", &nth.to_string())).await.unwrap());
        futures::stream::iter(0..150).for_each_concurrent(8, edit).await;

        nodes.push(cluster.start(3).await);
        nodes[2].ready().await;
        others.change_secret(comment("A", "back")).await.unwrap();
        let request = v1::ListAuditRequest { limit: 1000, ..Default::default() };
        missing = cluster.client(&[3]).list_audit(request).await.unwrap().missing;
        if !missing.is_empty() {
            break;
        }
    }
    let gap = missing.pop().expect("node 3 has caught up from a snapshot");

    // The new node must accept whichever voter leads.
    others.cluster_transfer(v1::ClusterTransferRequest { node: "2".into() }).await.unwrap();
    nodes.push(cluster.start(4).await);
    cluster.add_voter(&others, 4).await;
    nodes[3].ready().await;

    let whole = export(&others, 0).await;
    assert_eq!(whole[0].sequence, 1);
    for since_ms in [0, whole[gap.first.midpoint(gap.last) as usize].time_ms] {
        let expected: Vec<_> = whole.iter().filter(|entry| entry.time_ms >= since_ms).cloned().collect();
        for node in [3, 4] {
            assert!(
                export(&cluster.client(&[node]), since_ms).await.starts_with(&expected),
                "node {node} since {since_ms}"
            );
        }
    }
}
