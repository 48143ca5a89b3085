//! Adds and removes members and hands over leadership, through the public API. The simulation and `consensus` test lost
//! disks.

use std::sync::Arc;

use client::Client;
use consensus::{AuditLog, AuditOptions};
use prost::Message;
use runtime::RealDisk;
use state::{AuditEntry, AuditOutcome, AuditPrincipal, ChangePhase, MemberChange};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use wire::{
    ErrorKind,
    internal::{self, peers_client::PeersClient},
    v1,
};

use crate::harness::{CLUSTER, Cluster, leader, rejected, until};

fn removal(node: u64) -> v1::ClusterRemoveRequest {
    v1::ClusterRemoveRequest { node: format!("control-{node}"), force: false }
}

fn transfer(node: u64) -> v1::ClusterTransferRequest {
    v1::ClusterTransferRequest { node: format!("control-{node}") }
}

/// Waits until the audit log has one more finished removal.
async fn until_removed(operator: &Client, before: usize) {
    until("the removal is done", async || (removals(operator).await > before).then_some(())).await;
}

/// The number of finished removals in the audit log.
async fn removals(operator: &Client) -> usize {
    let entries = operator.list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;
    let targets = entries.into_iter().filter_map(|entry| entry.target);
    targets.filter(|target| target.membership == "remove { force: false }: done").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_control_node_is_dropped_from_signer_set() {
    let cluster = Cluster::new(3).await;
    let mut nodes = cluster.start_three_voters().await;
    let operator = cluster.client(&[1, 2]);
    let new_leader = operator.cluster_transfer(transfer(2)).await.unwrap().member.unwrap();
    assert_eq!(new_leader.node_id, 2);
    assert_eq!(leader(&cluster.client(&[1])).await, 2);

    // A follower receives the request for its own removal.
    let removed = cluster.client(&[3]).cluster_remove(removal(3)).await.unwrap().member.unwrap();
    assert_eq!((removed.node_id, removed.role()), (3, v1::MemberRole::Unspecified));

    // If the follower misses the response, it forwards the same removal again.
    let token = seal::OperatorToken::parse(&cluster.fixture(1).first_token()).unwrap().hash().to_vec();
    let retry = internal::HandOverRequest {
        cluster: CLUSTER.as_bytes().to_vec(),
        from: 3,
        to: 1,
        operation: "cluster.remove".into(),
        message: v1::ClusterRemoveRequest { node: "3".into(), force: false }.encode_to_vec(),
        token,
        peer: "127.0.0.1:1".into(),
        request: "again".into(),
        within_ms: 10_000,
        ..Default::default()
    };
    let mut peer = PeersClient::new(cluster.channel(3, 1));
    let outcome = peer.hand_over(retry.clone()).await.unwrap().into_inner().outcome;
    assert!(matches!(outcome, Some(internal::hand_over_reply::Outcome::Reply(_))), "{outcome:?}");

    // A failed call would look like a lost response.
    let unknown = internal::HandOverRequest { operation: "cluster.unknown".into(), ..retry };
    let outcome = peer.hand_over(unknown).await.unwrap().into_inner().outcome;
    assert!(matches!(outcome, Some(internal::hand_over_reply::Outcome::Error(_))), "{outcome:?}");
    cluster.add_voter(&operator, 3).await;

    // A caller requests the removal again, and disconnects as soon as the change has begun.
    let before = removals(&operator).await;
    let caller = cluster.client(&[1]);
    let pending_removal = tokio::spawn(async move { caller.cluster_remove(removal(3)).await });
    until("the removal is begun", async || {
        let entries = operator.list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;
        let newest =
            entries.into_iter().filter_map(|entry| entry.target).find(|target| !target.membership.is_empty())?;
        newest.membership.starts_with("remove").then_some(())
    })
    .await;
    pending_removal.abort();
    until_removed(&operator, before).await;

    let revoke = |node: &str| v1::RevokeNodeRequest { node: node.into(), ..Default::default() };
    let message = rejected(operator.revoke_node(revoke("control-2")).await, ErrorKind::Precondition);
    assert!(message.contains("control-2 is still a member"), "{message}");

    // The leader receives the request for its own removal. The last voter cannot be removed.
    let removed = cluster.client(&[2]).cluster_remove(removal(2)).await.unwrap().member.unwrap();
    assert_eq!((removed.node_id, removed.role()), (2, v1::MemberRole::Unspecified));
    let last = cluster.client(&[1]);
    let message = rejected(last.cluster_remove(removal(1)).await, ErrorKind::Precondition);
    assert!(message.contains("is the last voter"), "{message}");

    last.revoke_node(revoke("control-3")).await.unwrap();
    let add = v1::ClusterAddRequest { node: "control-3".into(), address: String::new() };
    rejected(last.cluster_add(add).await, ErrorKind::Precondition);

    while let Some(node) = nodes.pop() {
        node.stop().await;
    }

    let state = cluster.state().await;
    let set = |version| state.signer_set_by_version(version).unwrap().unwrap();
    let nodes = |version| set(version).keys.iter().map(|member| member.node.get()).collect::<Vec<_>>();
    // Node 3 was removed, added and removed again, and then node 2 was removed. The revocation changed nothing.
    assert_eq!([1, 2, 3, 4, 5, 6].map(nodes), [vec![1], vec![1, 2, 3], vec![1, 2], vec![1, 2, 3], vec![1, 2], vec![1]]);
    assert_eq!(state.settings().unwrap().unwrap().signer_set, 6);
    for version in 1..6 {
        feed::verify_successor(CLUSTER, &set(version), &set(version + 1)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_are_audited_and_resumable() {
    let cluster = Cluster::new(3).await;
    let [first, second] = [cluster.start(1).await, cluster.start(2).await];
    first.ready().await;

    // A node that has not been added reports that it is not ready, and serves no requests.
    let text = "cinnabar cluster add control-2 --address";
    until(text, async || second.control.readiness().report().contains(text).then_some(())).await;
    rejected(cluster.client(&[2]).cluster_members(v1::ClusterMembersRequest {}).await, ErrorKind::Unavailable);
    let mut health = HealthClient::new(cluster.channel(1, 2));
    let mut serves = async || {
        health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status() == ServingStatus::Serving
    };
    assert!(!serves().await);

    let operator = cluster.client(&[1]);
    cluster.add_voter(&operator, 2).await;
    second.ready().await;
    until("it says that it serves", async || serves().await.then_some(())).await;
    let members = cluster.client(&[2]).cluster_members(v1::ClusterMembersRequest {}).await.unwrap().members;
    assert_eq!(members.iter().filter(|member| member.role() == v1::MemberRole::Voter).count(), 2);

    operator.cluster_transfer(transfer(2)).await.unwrap();
    operator.cluster_promote(v1::ClusterPromoteRequest { node: "control-3".into() }).await.unwrap_err();
    operator.cluster_remove(v1::ClusterRemoveRequest { force: true, ..removal(2) }).await.unwrap();
    let unknown = seal::OperatorToken::generate(&runtime::OsEntropy);
    cluster.client_with(&[1], unknown.text().expose()).cluster_remove(removal(2)).await.unwrap_err();
    first.stop().await;
    second.stop().await;

    let head = cluster.state().await.audit_head().unwrap();
    let log = AuditLog::open(Arc::new(RealDisk), AuditOptions::new(cluster.fixture(1).data().join("audit"))).unwrap();
    let stored = log.read(0..u64::MAX, usize::MAX).unwrap();
    drop(log);

    assert!(
        stored
            .windows(2)
            .all(|pair| AuditEntry::decode(&pair[1].1).unwrap().previous == AuditEntry::hash_of(&pair[0].1))
    );
    assert_eq!(
        stored.last().map(|(sequence, entry)| (*sequence, AuditEntry::hash_of(entry))),
        Some((head.sequence, head.hash))
    );

    let changes: Vec<_> =
        stored.iter().filter_map(|(_, entry)| membership_change(&AuditEntry::decode(entry).unwrap())).collect();
    let expected = [
        (2, "add", "done"),
        (2, "promote", "done"),
        (2, "transfer", "done"),
        (3, "promote", "failed"),
        (2, "remove", "done"),
    ];
    let expected: Vec<_> = expected
        .into_iter()
        .flat_map(|(node, change, result)| [(node, change, "asked"), (node, change, result)])
        .collect();
    assert_eq!(changes, expected);

    // Simulate a crash halfway through a removal: node 2 is no longer a member, but still a signer. Repeating the
    // command completes the removal.
    cluster.restore_signers().await;
    let left = cluster.start(1).await;
    left.ready().await;
    operator.cluster_remove(removal(2)).await.unwrap();
    let message = rejected(operator.cluster_remove(removal(2)).await, ErrorKind::Precondition);
    assert!(message.contains("is not a member"), "{message}");
    left.stop().await;
    assert_eq!(cluster.signers().await, [1, 3]);
}

/// Reads a change of the membership from an audit entry: the node, the change and its phase.
fn membership_change(entry: &AuditEntry) -> Option<(u64, &'static str, &'static str)> {
    let (change, phase) = entry.target.member.clone()?;
    assert!(matches!(&entry.principal, AuditPrincipal::Operator { name, .. } if name.to_string() == "first-operator"));
    assert!(matches!(entry.outcome, AuditOutcome::Done { .. }) && !entry.origin.peer.is_empty());

    let phase = match phase {
        ChangePhase::Asked => "asked",
        ChangePhase::Done => "done",
        ChangePhase::Failed { reason } => {
            assert!(!reason.is_empty());
            "failed"
        }
    };
    let change = match change {
        MemberChange::Add { address } => {
            assert!(address.starts_with("127.0.0.1:"));
            "add"
        }
        MemberChange::Promote => "promote",
        MemberChange::Remove { force } => {
            assert!(force);
            "remove"
        }
        MemberChange::Transfer => "transfer",
    };
    Some((entry.target.node.unwrap().get(), change, phase))
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_after_all_nodes_change_address() {
    let cluster = Cluster::new(3).await;
    for node in cluster.start_three_voters().await {
        node.stop().await;
    }
    for node in 1..=3 {
        cluster.change_address(node);
    }

    for configured in [true, false] {
        cluster.configure_peer_addresses(configured);
        let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start(3).await];
        for node in &nodes {
            node.ready().await;
        }

        let now = [1, 2, 3].map(|node| cluster.address(node).to_string());
        until("the log holds where all are", async || {
            let members = cluster.client(&[1]).cluster_members(v1::ClusterMembersRequest {}).await.ok()?.members;
            members.iter().map(|member| &member.address).eq(&now).then_some(())
        })
        .await;

        for node in nodes {
            node.stop().await;
        }
    }
}
