//! A control node without a quorum: which leader it reports, which requests it still serves, and for how long.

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

/// A response within this time shows that the call did not wait for a leader, which takes twice as long.
const PROMPT_RESPONSE_MAX: Duration = Duration::from_secs(15);
/// Half of the one-minute lease, which is still longer than an election takes.
const HALF_LEASE: Duration = Duration::from_secs(30);

/// Collects the leader's name from every response that contains one.
async fn reported_leaders(operator: &Client) -> Vec<String> {
    let mut names = vec![operator.status(v1::ShowStatusRequest {}).await.unwrap().leader];
    let members = operator.cluster_members(v1::ClusterMembersRequest {}).await.unwrap().members;
    names.extend(members.into_iter().filter(|member| member.leader).map(|member| member.name));
    let fleet = operator.list_fleet(v1::ListFleetRequest::default()).await.unwrap().nodes;
    names.extend(fleet.into_iter().filter(|node| node.connected_to == "leader").map(|node| node.node_name));
    names.retain(|name| !name.is_empty());
    names
}

/// Sends four queries that a node serves from its local view. Returns each one's error, or `None` on success.
pub(super) async fn own_view(operator: &Client) -> Vec<Option<(ErrorKind, String)>> {
    let describe = |error: client::ClientError| (error.kind(), error.error.message);
    let (status, members, cluster, fleet) = tokio::join!(
        operator.status(v1::ShowStatusRequest {}),
        operator.cluster_members(v1::ClusterMembersRequest {}),
        operator.cluster_status(v1::ClusterStatusRequest {}),
        operator.list_fleet(v1::ListFleetRequest::default()),
    );
    vec![
        status.map_err(describe).err(),
        members.map_err(describe).err(),
        cluster.map_err(describe).err(),
        fleet.map_err(describe).err(),
    ]
}

/// Creates a token that may read its account, but may not list the members of the cluster.
async fn reporter(operator: &Client, name: &str) -> String {
    let grant = v1::TokenGrant { role: "reporter".into(), ..Default::default() };
    operator
        .create_token(v1::CreateTokenRequest { name: name.into(), grants: vec![grant], ..Default::default() })
        .await
        .unwrap()
        .token
}

/// Waits until the node has spooled an audit note about this principal to disk. Without a quorum, the note cannot reach
/// the audit log yet.
async fn until_noted(cluster: &Cluster, node: u64, principal: &str) {
    let dir = cluster.fixture(node).data().join("notes");
    let holds = |(_, content): &(_, Vec<u8>)| content.windows(principal.len()).any(|part| part == principal.as_bytes());
    until("the rejection is on the disk", async || files(&dir).iter().any(holds).then_some(())).await;
}

/// Waits until the audit log counts exactly one rejected call by a token's holder.
async fn until_audited(operator: &Client, principal: &str, call: &str) {
    let filter = v1::AuditFilter { principal: principal.into(), outcome: "noted".into(), ..Default::default() };
    until("the audit log has the rejections", async || {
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
async fn isolated_node_reports_status_until_lease_expires() {
    let cluster = Cluster::new(4).await;
    let mut nodes: Vec<Option<Node<'_>>> = cluster.start_three_voters().await.into_iter().map(Some).collect();
    with_store(&cluster.client(&[1])).await;
    create_secret(&cluster.client(&[1]), "A").await;

    // Two of three nodes are killed and come back. The node that is left was the leader in the first round, and a
    // follower in the second. Each round has its own token, because a note of the first round may still be on the same
    // disk in the second.
    let rounds = [(true, "first-nosy"), (false, "second-nosy")];
    for (as_leader, name) in rounds {
        let reporter_token = reporter(&cluster.client(&[1, 2, 3]), name).await;
        let leader_id = leader(&cluster.client(&[1, 2, 3])).await;
        let survivor = if as_leader { leader_id } else { leader_id % 3 + 1 };
        let operator = cluster.client_without_retries(survivor);
        let node = nodes[survivor as usize - 1].take().unwrap();

        until_ready(&node).await;
        let with_quorum = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
        assert!(
            with_quorum.leaderless_ms.is_none() && with_quorum.members.iter().any(|row| row.progress.is_some()),
            "{with_quorum:?}"
        );
        for other in nodes.iter_mut().filter_map(Option::take) {
            other.kill();
        }

        // The node responds within the caller's deadline that nothing was proposed. On a busy machine the deadline may
        // pass first, so the test retries.
        let mut edits = SecretsClient::new(cluster.channel(9, survivor));
        until("the node's own words", async || {
            let mut request = tonic::Request::new(comment("A", "x"));
            request.metadata_mut().insert("grpc-timeout", "3S".parse().unwrap());
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {}", cluster.fixture(1).first_token()).parse().unwrap());

            let error = PublicError::from_status(&edits.change(request).await.unwrap_err());
            let is_own = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
                && !error.request_id.is_empty();
            (is_own && !error.message.starts_with("no response")).then_some(())
        })
        .await;

        rejected(
            cluster
                .token_client_without_retries(survivor, &reporter_token)
                .cluster_members(v1::ClusterMembersRequest {})
                .await,
            ErrorKind::Denied,
        );

        cluster.advance_time(survivor, HALF_LEASE);
        until_reported(&node, "[-] majority not ready: no leader with a quorum for ").await;
        assert!(!node.control.readiness().is_ready());
        assert_eq!(reported_leaders(&operator).await, Vec::<String>::new());

        let clock = RealClock::new();
        let without_quorum = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
        assert!(clock.monotonic() < PROMPT_RESPONSE_MAX, "{:?}", clock.monotonic());
        assert!(
            without_quorum.leaderless_ms.is_some_and(|ms| u128::from(ms) >= HALF_LEASE.as_millis()),
            "{without_quorum:?}"
        );
        let rows: Vec<_> =
            without_quorum.members.iter().map(|row| (row.member.as_ref().unwrap(), row.progress)).collect();
        assert!(
            rows.len() == 3 && rows.iter().all(|(member, progress)| !member.leader && progress.is_none()),
            "{without_quorum:?}"
        );

        // Without a quorum, the node cannot learn of revocations, so it accepts no token once its lease has expired.
        cluster.advance_time(survivor, HALF_LEASE * 2);
        for response in own_view(&operator).await {
            let (kind, message) = response.expect("a token that may be revoked is believed");
            assert_eq!(kind, ErrorKind::Unavailable, "{message}");
            assert!(message.contains("try another control node") && message.contains("/readyz"), "{message}");
        }

        let missing = (1..=3)
            .filter(|other| *other != survivor)
            .map(|other| format!("control-{other}"))
            .collect::<Vec<_>>()
            .join(", ");
        until_reported(&node, &format!("; unreachable from this node: {missing}")).await;

        // Wait until the rejections are on disk, so that they are audited even though the node is killed.
        until_noted(&cluster, survivor, name).await;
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

    // Two of four are not a quorum either, although the follower still receives the leader's heartbeats.
    nodes.push(Some(cluster.start(4).await));
    let operator = cluster.client(&[1]);
    if leader(&operator).await != 1 {
        // Make node 1 the leader, because the new node knows no other address.
        operator.cluster_transfer(v1::ClusterTransferRequest { node: "control-1".into() }).await.unwrap();
    }
    cluster.add_voter(&operator, 4).await;

    let leader_id = leader(&operator).await;
    let survivor = leader_id % 4 + 1;
    assert_eq!(own_view(&cluster.client_without_retries(survivor)).await, vec![None; 4]);

    for (number, node) in (1..).zip(&mut nodes) {
        if number != leader_id && number != survivor {
            node.take().unwrap().kill();
        }
    }
    assert_eq!(own_view(&cluster.client_without_retries(survivor)).await, vec![None; 4]);

    for node in nodes.into_iter().flatten() {
        node.kill();
    }
}
