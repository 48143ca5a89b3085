//! Writes through every node: while another node is down, when it comes back, and when the leader is killed.

use futures::StreamExt;
use hyper::Method;
use serde_json::json;
use wire::{
    ErrorKind,
    internal::{self, peers_client::PeersClient},
    v1,
};

use super::{comment, create_secret, holds};
use crate::{
    harness::{
        ACCOUNT, CLUSTER, Cluster, create, delete, item, leader, rejected, secret, set, until, with_store, write_one,
    },
    http::Rest,
};

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_when_one_node_fails() {
    let cluster = Cluster::new(3).await;
    cluster.snapshots_every(30);
    let mut nodes = cluster.start_three_voters().await;
    with_store(&cluster.client(&[1])).await;

    for node in 1..=3 {
        let operator = cluster.client(&[node]);
        create_secret(&operator, &format!("FROM_{node}")).await;
        assert!(holds(&operator, &format!("FROM_{node}")).await, "who wrote at node {node} reads it there");
    }
    for node in 1..=3 {
        let operator = cluster.client(&[node]);
        for from in 1..=3 {
            assert!(holds(&operator, &format!("FROM_{from}")).await, "node {node} knows what node {from} acknowledged");
        }
    }

    // One node is down for longer than the others keep their logs, and comes back at another address.
    nodes.pop().unwrap().stop().await;
    let others = cluster.client(&[1, 2]);
    let edit = |nth: u32| others.change_secret(comment("FROM_1", &format!("edit {nth}")));
    let mut edits = futures::stream::iter((0..150).map(edit)).buffer_unordered(16);
    while let Some(edited) = edits.next().await {
        edited.unwrap();
    }
    create_secret(&others, "MISSED").await;

    let before = cluster.change_address(3);
    nodes.push(cluster.start(3).await);
    nodes[2].ready().await;
    let there = cluster.client(&[3]);
    assert!(holds(&there, "MISSED").await);
    create_secret(&there, "MOVED").await;

    let known = there.cluster_members(v1::ClusterMembersRequest {}).await.unwrap();
    let address = known.members.iter().find(|member| member.node_id == 3).map(|member| member.address.clone()).unwrap();
    assert_ne!(address, before, "the members know where it is now");

    let old_leader = leader(&there).await;
    let survivors: Vec<u64> = (1..=3).filter(|node| *node != old_leader).collect();
    nodes.remove(old_leader as usize - 1).kill();
    create_secret(&cluster.client(&survivors), "AFTER").await;

    // All nodes stop and start again. None of them may wait forever for a leader that is gone.
    for node in nodes {
        node.stop().await;
    }
    let mut nodes = Vec::new();
    for node in 1..=3 {
        nodes.push(cluster.start(node).await);
    }
    for node in &nodes {
        node.ready().await;
    }
    assert!(holds(&cluster.client(&[old_leader]), "AFTER").await);

    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_node_forwards_writes_to_unlocked_node() {
    let cluster = Cluster::new(3).await;
    cluster.register_edges(&[9]).await;
    cluster.fixture(2).lock();
    cluster.fixture(3).lock();
    let mut nodes = cluster.start_three_voters().await;
    with_store(&cluster.client(&[1])).await;
    let at_locked = cluster.client_without_retries(2);
    assert!(!at_locked.status(v1::ShowStatusRequest {}).await.unwrap().unlocked);

    let created = create_secret(&at_locked, "A").await;
    assert_eq!((created.name.as_str(), created.current_version), ("A", 1));
    assert!(holds(&at_locked, "A").await, "who wrote here reads it here");

    let filter = v1::AuditFilter { actions: vec!["create-secrets".into()], ..Default::default() };
    let audited = at_locked
        .list_audit(v1::ListAuditRequest { filter: Some(filter), ..Default::default() })
        .await
        .unwrap()
        .entries;
    let peer = audited[0].peer.strip_suffix(" via node:2").expect("the audit log names the node between");
    assert!(peer.starts_with("127.0.0.1:") && !peer.contains(' '), "{peer}");

    // Every node recognises a retry by its request id.
    let change = |value: &str| v1::WriteSecretsRequest { request_id: format!("{:032x}", 7), ..set("A", value) };
    assert_eq!(at_locked.write_secrets(change("second")).await.unwrap().secrets[0].version, 2);
    for node in [2, 3, 1] {
        let again = cluster.client_without_retries(node).write_secrets(change("second")).await.unwrap();
        assert_eq!(again.secrets[0].version, 2, "at node {node}");
    }
    rejected(cluster.client_without_retries(3).write_secrets(change("another")).await, ErrorKind::RequestReused);

    let copy = v1::DuplicateSecretRequest { source: secret("A"), name: "COPY".into(), ..Default::default() };
    assert_eq!(cluster.client_without_retries(3).duplicate_secret(copy).await.unwrap().secret.unwrap().name, "COPY");

    // The other node's error is passed on unchanged. An unknown token gets no further than this node.
    rejected(at_locked.write_secrets(create(vec![item("A", "again")])).await, ErrorKind::Precondition);
    let unknown = seal::OperatorToken::generate(&runtime::OsEntropy);
    let unauthenticated = cluster.client_with(&[2], unknown.text().expose());
    rejected(unauthenticated.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Unauthenticated);

    let reader = v1::TokenGrant { role: "reporter".into(), ..Default::default() };
    let token = v1::CreateTokenRequest { name: "reader".into(), grants: vec![reader], ..Default::default() };
    let token = cluster.client(&[1]).create_token(token).await.unwrap().token;
    rejected(cluster.client_with(&[2], &token).write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Denied);

    // The node that rejects a request notes that for the audit log.
    let filter = v1::AuditFilter { principal: "reader".into(), outcome: "denied".into(), ..Default::default() };
    let noted = until("the rejection is noted", async || {
        let request = v1::ListAuditRequest { filter: Some(filter.clone()), ..Default::default() };
        at_locked.list_audit(request).await.unwrap().entries.into_iter().flat_map(|entry| entry.calls).next()
    })
    .await;
    assert_eq!((noted.call.as_str(), noted.count), ("secrets.write", 1));
    assert!(noted.peer.ends_with(" via node:2"), "{}", noted.peer);

    // Of two identical first attempts, one is rejected, even if they are concurrent.
    let rest = Rest::operator(cluster.fixture(1), &nodes[1]);
    let secrets = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets");
    for round in 0..8 {
        let body = json!([{"name": format!("RACE_{round}"), "value": "v", "scopes": ["workers"]}]).to_string();
        let first = async || rest.send(Method::POST, &secrets, &[("x-stainless-retry-count", "0")], &body).await.status;
        let (one, other) = tokio::join!(first(), first());
        assert_eq!([one, other].iter().filter(|status| status.is_success()).count(), 1, "{one} and {other}");
    }

    // Only a control node may forward a write.
    let request =
        internal::HandOverRequest { cluster: CLUSTER.as_bytes().to_vec(), from: 9, to: 1, ..Default::default() };
    let edges = PeersClient::new(cluster.channel(9, 1)).hand_over(request).await.unwrap_err();
    assert_eq!(wire::PublicError::from_status(&edges).kind, ErrorKind::Denied, "{edges:?}");

    // The only unlocked node stops. The other two form a quorum, and their error names the cause.
    nodes.remove(0).stop().await;
    leader(&cluster.client(&[2, 3])).await;
    let message = rejected(at_locked.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Locked);
    assert!(message.contains("cannot reach an unlocked control node"), "{message}");
    at_locked.change_secret(comment("A", "needs no key")).await.unwrap();

    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_never_describes_a_retry_by_its_stale_state() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let all = [1, 2, 3].map(|node| cluster.client(&[node]));
    with_store(&all[0]).await;
    create_secret(&all[0], "REPLACED").await;
    for client in &all {
        assert!(holds(client, "REPLACED").await);
    }
    let leader_id = leader(&all[0]).await;
    let operator = cluster.client(&[leader_id]);
    let lagging = leader_id % 3 + 1;

    // The lagging node lacks one secret, and has another id for the other.
    cluster.pause_apply(lagging, true);
    operator.write_secrets(delete(&["REPLACED"], true)).await.unwrap();
    let mut sent = Vec::new();
    for (name, id) in [("NEW", "1"), ("REPLACED", "2")] {
        create_secret(&operator, name).await;
        let put = v1::SecretPut { name: name.into(), value: "2".into(), ..Default::default() };
        let request = v1::WriteSecretsRequest { request_id: id.repeat(32), ..write_one(put) };
        sent.push((operator.write_secrets(request.clone()).await.unwrap(), request));
    }

    let there = cluster.client_without_retries(lagging);
    let retries = sent.iter().map(|(_, request)| there.write_secrets(request.clone()));
    for result in futures::future::join_all(retries).await {
        let error = result.unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::Unavailable), "{}", error.error);
    }
    cluster.pause_apply(lagging, false);
    for (first, request) in sent {
        assert_eq!(cluster.client(&[lagging]).write_secrets(request).await.unwrap().secrets, first.secrets);
    }

    for node in nodes {
        node.stop().await;
    }
}
