//! A control node without a quorum: which leader it names, which questions it still answers, and for how long.

use std::time::Duration;

use client::Client;
use runtime::RealClock;
use seams::Clock;
use wire::{
    ErrorKind, PublicError,
    v1::{self, secrets_client::SecretsClient},
};

use super::{comment, create_secret};
use crate::harness::{Cluster, Node, files, leader, rejected, until, with_store};

/// Half of the time that a call waits for a leader.
const AT_ONCE: Duration = Duration::from_secs(15);
/// Longer than an election takes, and shorter than the lease, which is a minute.
const A_WHILE: Duration = Duration::from_secs(30);

/// The leader's name, from every answer of a node that contains one.
async fn named(operator: &Client) -> Vec<String> {
    let mut named = vec![operator.status(v1::ShowStatusRequest {}).await.unwrap().leader];
    let members = operator.cluster_members(v1::ClusterMembersRequest {}).await.unwrap().members;
    named.extend(members.into_iter().filter(|member| member.leader).map(|member| member.name));
    let fleet = operator.list_fleet(v1::ListFleetRequest::default()).await.unwrap().nodes;
    named.extend(fleet.into_iter().filter(|node| node.connected_to == "leader").map(|node| node.node_name));
    named.retain(|name| !name.is_empty());
    named
}

/// Asks a node four questions that it answers from its own view. Each `None` stands for a response.
pub(super) async fn own_view(operator: &Client) -> Vec<Option<(ErrorKind, String)>> {
    let told = |error: client::ClientError| (error.kind(), error.error.message);
    let (status, members, cluster, fleet) = tokio::join!(
        operator.status(v1::ShowStatusRequest {}),
        operator.cluster_members(v1::ClusterMembersRequest {}),
        operator.cluster_status(v1::ClusterStatusRequest {}),
        operator.list_fleet(v1::ListFleetRequest::default()),
    );
    vec![
        status.map_err(told).err(),
        members.map_err(told).err(),
        cluster.map_err(told).err(),
        fleet.map_err(told).err(),
    ]
}

/// Creates a token that may read its account, but may not ask for the members of the cluster.
async fn reporter(operator: &Client, name: &str) -> String {
    let grant = v1::TokenGrant { role: "reporter".into(), ..Default::default() };
    operator
        .create_token(v1::CreateTokenRequest { name: name.into(), grants: vec![grant], ..Default::default() })
        .await
        .unwrap()
        .token
}

/// Waits until a call of this principal is on the node's disk. The node keeps it there for the audit log, because no
/// quorum can write now.
async fn until_noted(cluster: &Cluster, node: u64, principal: &str) {
    let dir = cluster.fixture(node).data().join("notes");
    let holds = |(_, content): &(_, Vec<u8>)| content.windows(principal.len()).any(|part| part == principal.as_bytes());
    until("the refusal is on the disk", async || files(&dir).iter().any(holds).then_some(())).await;
}

/// Waits until the audit log counts exactly one rejected call by a token's holder.
async fn until_audited(operator: &Client, principal: &str, call: &str) {
    let filter = v1::AuditFilter { principal: principal.into(), outcome: "noted".into(), ..Default::default() };
    until("the audit log has the refusals", async || {
        let request = v1::ListAuditRequest { filter: Some(filter.clone()), ..Default::default() };
        let rows = operator.list_audit(request).await.ok()?.entries.into_iter().flat_map(|entry| entry.calls);
        let found: u64 = rows.filter(|row| row.call == call && row.refusal == "denied").map(|row| row.count).sum();
        (found == 1).then_some(())
    })
    .await;
}

async fn until_ready(node: &Node<'_>) {
    until("it is ready", async || node.control.readiness().is_ready().then_some(())).await;
}

async fn until_reported(node: &Node<'_>, text: &str) {
    until(text, async || node.control.readiness().report().contains(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_quorum_names_no_leader_and_answers_from_its_own_view_until_its_lease_is_over() {
    let cluster = Cluster::new(4).await;
    let mut nodes: Vec<Option<Node<'_>>> = cluster.three().await.into_iter().map(Some).collect();
    with_store(&cluster.client(&[1])).await;
    create_secret(&cluster.client(&[1]), "A").await;
    // Two of three nodes are killed and come back. The node that is left was the leader in the first round, and a
    // follower in the second. Each round has its own token, because a note of the first round may still be on the same
    // disk in the second.
    let rounds = [(true, "first-nosy"), (false, "second-nosy")];
    for (as_leader, name) in rounds {
        let nosy = reporter(&cluster.client(&[1, 2, 3]), name).await;
        let leads = leader(&cluster.client(&[1, 2, 3])).await;
        let left = if as_leader { leads } else { leads % 3 + 1 };
        let operator = cluster.once(left);
        let node = nodes[left as usize - 1].take().unwrap();
        until_ready(&node).await;
        let with = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
        assert!(with.leaderless_ms.is_none() && with.members.iter().any(|row| row.progress.is_some()), "{with:?}");
        nodes.iter_mut().filter_map(Option::take).for_each(Node::kill);

        // The node answers within the caller's deadline and says what it knows: nothing was proposed. On a busy machine
        // the deadline may pass first, and then the test asks again.
        let mut edits = SecretsClient::new(cluster.channel(9, left));
        until("the node's own words", async || {
            let mut hasty = tonic::Request::new(comment("A", "x"));
            hasty.metadata_mut().insert("grpc-timeout", "3S".parse().unwrap());
            hasty
                .metadata_mut()
                .insert("authorization", format!("Bearer {}", cluster.fixture(1).first_token()).parse().unwrap());
            let error = PublicError::from_status(&edits.edit(hasty).await.unwrap_err());
            let is_own = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
                && !error.request_id.is_empty();
            (is_own && !error.message.starts_with("no response")).then_some(())
        })
        .await;

        rejected(cluster.once_with(left, &nosy).cluster_members(v1::ClusterMembersRequest {}).await, ErrorKind::Denied);

        cluster.let_pass(left, A_WHILE);
        until_reported(&node, "[-] majority not ready: no leader with a quorum for ").await;
        assert!(!node.control.readiness().is_ready());
        assert_eq!(named(&operator).await, Vec::<String>::new());
        let clock = RealClock::new();
        let without = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
        assert!(clock.monotonic() < AT_ONCE, "{:?}", clock.monotonic());
        assert!(without.leaderless_ms.is_some_and(|ms| u128::from(ms) >= A_WHILE.as_millis()), "{without:?}");
        let rows: Vec<_> = without.members.iter().map(|row| (row.member.as_ref().unwrap(), row.progress)).collect();
        assert!(
            rows.len() == 3 && rows.iter().all(|(member, progress)| !member.leader && progress.is_none()),
            "{without:?}"
        );

        // The node would not hear of a revocation. So after its lease it accepts no token.
        cluster.let_pass(left, A_WHILE * 2);
        for response in own_view(&operator).await {
            let (kind, message) = response.expect("a token that may be revoked is believed");
            assert_eq!(kind, ErrorKind::Unavailable, "{message}");
            assert!(message.contains("try another control node") && message.contains("/readyz"), "{message}");
        }
        let missing = (1..=3)
            .filter(|other| *other != left)
            .map(|other| format!("control-{other}"))
            .collect::<Vec<_>>()
            .join(", ");
        until_reported(&node, &format!("; unreachable from this node: {missing}")).await;

        // The rejections must survive a kill.
        until_noted(&cluster, left, name).await;
        node.kill();
        for node in 1..=3 {
            nodes[node as usize - 1] = Some(cluster.start(node).await);
        }
        for node in nodes.iter().flatten() {
            until_ready(node).await;
        }
        assert_eq!(own_view(&operator).await, vec![None; 4]);
    }
    for (_, name) in rounds {
        until_audited(&cluster.client(&[1, 2, 3]), name, "cluster.members").await;
    }

    // Two of four are no quorum either, though the follower still hears the leader.
    nodes.push(Some(cluster.start(4).await));
    let operator = cluster.client(&[1]);
    if leader(&operator).await != 1 {
        // The new node knows only the address of node 1.
        operator.cluster_transfer(v1::ClusterTransferRequest { node: "control-1".into() }).await.unwrap();
    }
    cluster.grow(&operator, 4).await;
    let leads = leader(&operator).await;
    let left = leads % 4 + 1;
    assert_eq!(own_view(&cluster.once(left)).await, vec![None; 4]);
    for (number, node) in (1..).zip(&mut nodes) {
        if number != leads && number != left {
            node.take().unwrap().kill();
        }
    }
    assert_eq!(own_view(&cluster.once(left)).await, vec![None; 4]);
    nodes.into_iter().flatten().for_each(Node::kill);
}
