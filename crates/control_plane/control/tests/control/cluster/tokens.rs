//! Creating or revoking an operator token at one node takes effect at all nodes. This must also hold at followers that
//! lag, as every follower does between two heartbeats.

use std::time::Duration;

use client::Client;
use runtime::RealClock;
use seams::Clock;
use wire::{ErrorKind, v1};

use super::{create_secret, quorum::own_view};
use crate::harness::{Cluster, leader, show, until, with_store};

/// How long the lagging node's state machine stays paused. It is longer than a node takes to reject an unknown token.
const APPLY_DELAY: Duration = Duration::from_millis(500);

fn new_token() -> v1::CreateTokenRequest {
    let everything = v1::TokenGrant { role: "super-administrator".to_owned(), ..Default::default() };
    v1::CreateTokenRequest { name: "tester".to_owned(), grants: vec![everything], ..Default::default() }
}

/// Uses a token in every way: reads, a node's local view, a write, and a retried write.
async fn error_kinds(client: &Client, request_id: &str) -> Vec<Option<ErrorKind>> {
    let kind = |error: client::ClientError| error.kind();
    let stored = v1::CreateAccountRequest {
        name: format!("a{request_id}"),
        request_id: request_id.to_owned(),
        ..Default::default()
    };
    vec![
        client.who_am_i(v1::WhoAmIRequest {}).await.map_err(kind).err(),
        show(client, "A").await.map_err(kind).err(),
        client.status(v1::ShowStatusRequest {}).await.map_err(kind).err(),
        client.cluster_members(v1::ClusterMembersRequest {}).await.map_err(kind).err(),
        client.list_nodes(v1::ListNodesRequest::default()).await.map_err(kind).err(),
        client.create_account(stored).await.map_err(kind).err(),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn token_changes_take_effect_on_lagging_nodes() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let operator = cluster.client(&[1, 2, 3]);
    with_store(&operator).await;
    create_secret(&operator, "A").await;

    // Use a different node each time, while the followers are behind.
    for here in 1..=3 {
        let there = here % 3 + 1;
        let created = cluster.client(&[here]).create_token(new_token()).await.unwrap();
        let holder = |node| cluster.client_with(&[node], &created.token);
        let request_id = format!("{here:032x}");
        for node in [there, here] {
            assert_eq!(error_kinds(&holder(node), &request_id).await, [None; 6], "made at {here}, shown at {node}");
        }

        cluster
            .client(&[there])
            .revoke_token(v1::RevokeTokenRequest { token_id: created.token_id, ..Default::default() })
            .await
            .unwrap();
        for node in 1..=3 {
            let rejected = error_kinds(&holder(node), &request_id).await;
            assert_eq!(rejected, [Some(ErrorKind::Unauthenticated); 6], "revoked at {there}, shown at {node}");
        }
    }

    // This node is connected to the leader but lags far behind, so it does not know the new token. It must catch up
    // before it rejects a token.
    let leader_id = leader(&operator).await;
    let operator = cluster.client(&[leader_id]);
    let lagging = leader_id % 3 + 1;
    cluster.pause_apply(lagging, true);
    create_secret(&operator, "B").await;
    let created = operator.create_token(new_token()).await.unwrap();

    let thief = cluster.token_client_without_retries(lagging, &created.token);
    let resume = async {
        RealClock::new().sleep(APPLY_DELAY).await;
        cluster.pause_apply(lagging, false);
    };
    let (who, ()) = tokio::join!(thief.who_am_i(v1::WhoAmIRequest {}), resume);
    assert_eq!(who.unwrap().name, "tester");

    // The lagging node does not accept a revoked token either.
    cluster.pause_apply(lagging, true);
    create_secret(&operator, "C").await;
    operator.revoke_token(v1::RevokeTokenRequest { token_id: created.token_id, ..Default::default() }).await.unwrap();

    // The timeout is longer than the node needs to find out that it cannot get the newest state. A node that has no
    // leader uses its own state, so an election spoils an attempt.
    let impatient = cluster.token_client_without_retries(lagging, &created.token).timeout(Duration::from_secs(3));
    until("the node to wait for the newest state", async || {
        let responses = own_view(&impatient).await;
        responses.iter().all(|response| matches!(response, Some((ErrorKind::DeadlineExceeded, _)))).then_some(())
    })
    .await;

    cluster.pause_apply(lagging, false);
    let responses = own_view(&thief).await;
    assert!(
        responses.iter().all(|response| matches!(response, Some((ErrorKind::Unauthenticated, _)))),
        "{responses:?}"
    );

    for node in nodes {
        node.stop().await;
    }
}
