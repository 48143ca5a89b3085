//! Operators' tokens on all nodes. A token that was made at one node is valid at the others, and a token that was
//! revoked at one node is valid nowhere. This must also hold at followers that lag, and between two heartbeats every
//! follower does.

use std::time::Duration;

use client::Client;
use runtime::RealClock;
use seams::Clock;
use wire::{ErrorKind, v1};

use super::{create_secret, quorum::own_view};
use crate::harness::{Cluster, leader, show, with_store};

/// Longer than a node takes to reject an unknown token.
const A_MOMENT: Duration = Duration::from_millis(500);

fn new_token() -> v1::CreateTokenRequest {
    let everything = v1::TokenGrant { role: "super-administrator".to_owned(), ..Default::default() };
    v1::CreateTokenRequest { name: "tester".to_owned(), grants: vec![everything], ..Default::default() }
}

/// Uses a token in every way: reads, a node's own view, a change, and a change that was answered before.
async fn kinds(client: &Client, before: &str) -> Vec<Option<ErrorKind>> {
    let kind = |error: client::ClientError| error.kind();
    let stored =
        v1::CreateAccountRequest { name: "repeated".to_owned(), request_id: before.to_owned(), ..Default::default() };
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
async fn token_is_good_everywhere_once_made_and_nowhere_once_revoked_also_where_a_node_lags() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.three().await;
    let operator = cluster.client(&[1, 2, 3]);
    with_store(&operator).await;
    create_secret(&operator, "A").await;
    // Use another node each time, while the followers are behind.
    for here in 1..=3 {
        let there = here % 3 + 1;
        let made = cluster.client(&[here]).create_token(new_token()).await.unwrap();
        let holder = |node| cluster.client_with(&[node], &made.token);
        let before = format!("{here:032x}");
        for node in [there, here] {
            assert_eq!(kinds(&holder(node), &before).await, [None; 6], "made at {here}, shown at {node}");
        }
        cluster
            .client(&[there])
            .revoke_token(v1::RevokeTokenRequest { token_id: made.token_id, ..Default::default() })
            .await
            .unwrap();
        for node in 1..=3 {
            let rejected = kinds(&holder(node), &before).await;
            assert_eq!(rejected, [Some(ErrorKind::Unauthenticated); 6], "revoked at {there}, shown at {node}");
        }
    }

    // This node hears its leader but lags far behind, so it does not know the new token. It must get the newest state
    // before it rejects.
    let leads = leader(&operator).await;
    let operator = cluster.client(&[leads]);
    let lagging = leads % 3 + 1;
    cluster.hold_back(lagging, true);
    create_secret(&operator, "B").await;
    let made = operator.create_token(new_token()).await.unwrap();
    let thief = cluster.once_with(lagging, &made.token);
    let goes_on = async {
        RealClock::new().sleep(A_MOMENT).await;
        cluster.hold_back(lagging, false);
    };
    let (who, ()) = tokio::join!(thief.who_am_i(v1::WhoAmIRequest {}), goes_on);
    assert_eq!(who.unwrap().name, "tester");

    // The lagging node does not accept a revoked token either.
    cluster.hold_back(lagging, true);
    create_secret(&operator, "C").await;
    operator.revoke_token(v1::RevokeTokenRequest { token_id: made.token_id, ..Default::default() }).await.unwrap();
    // The timeout is longer than the node needs to find out that it cannot get the newest state.
    let responses = own_view(&thief.timeout(Duration::from_secs(3))).await;
    let kinds: Vec<_> = responses.iter().map(|response| response.as_ref().map(|(kind, _)| *kind)).collect();
    assert_eq!(kinds, [Some(ErrorKind::DeadlineExceeded); 4], "{responses:?}");
    cluster.hold_back(lagging, false);
    let responses = own_view(&thief).await;
    assert!(
        responses.iter().all(|response| matches!(response, Some((ErrorKind::Unauthenticated, _)))),
        "{responses:?}"
    );
    for node in nodes {
        node.stop().await;
    }
}
