//! Operators' tokens can be named by id or by name.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, Fixture, rejected, with_store};

async fn new_token(client: &Client, name: &str, role: &str, account: &str) -> v1::TokenReply {
    let grant = v1::TokenGrant { role: role.to_owned(), account: account.to_owned(), ..Default::default() };
    client
        .create_token(v1::CreateTokenRequest { name: name.to_owned(), grants: vec![grant], ..Default::default() })
        .await
        .unwrap()
}

fn revoke(token: &str) -> v1::RevokeTokenRequest {
    v1::RevokeTokenRequest { token_id: token.to_owned(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_token_by_name_requires_unique_name() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    let first = new_token(&operator, "ci", "reporter", ACCOUNT).await;
    let second = new_token(&operator, "ci", "reporter", ACCOUNT).await;

    let ambiguous = rejected(operator.revoke_token(revoke("ci")).await, ErrorKind::Precondition);
    assert!(ambiguous.contains(&first.token_id) && ambiguous.contains(&second.token_id), "{ambiguous}");
    operator.revoke_token(revoke(&first.token_id)).await.unwrap();

    // A retry gets the first response, although no token has the name by then.
    let request = v1::RevokeTokenRequest { request_id: "a".repeat(32), ..revoke("ci") };
    for _ in 0..2 {
        operator.revoke_token(request.clone()).await.unwrap();
    }
    rejected(node.client(&second.token).who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    let unknown = rejected(operator.revoke_token(revoke("ci")).await, ErrorKind::NotFound);
    assert!(unknown.contains("no token has this id or name"), "{unknown}");

    // Somebody may paste the token itself. The error must not repeat it.
    let pasted = operator.revoke_token(revoke(&second.token)).await.unwrap_err();
    assert!(
        !format!("{pasted:?} {pasted} {}", pasted.error).contains(&second.token[8..24]),
        "the error repeats a token"
    );

    // A token outside of the caller's reach looks unknown, by name and by id.
    let beyond = new_token(&operator, "beyond", "super-administrator", "").await;
    let within = new_token(&operator, "within", "admin", ACCOUNT).await;
    let admin = node.client(&within.token);
    rejected(admin.revoke_token(revoke("beyond")).await, ErrorKind::NotFound);
    rejected(admin.revoke_token(revoke(&beyond.token_id)).await, ErrorKind::NotFound);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthorized_token_operation_adds_nothing_to_raft_log() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    let grant = v1::TokenGrant { role: "reporter".into(), account: ACCOUNT.into(), ..Default::default() };
    let request = v1::CreateTokenRequest {
        name: "reader".into(),
        grants: vec![grant],
        permission: "read".into(),
        ..Default::default()
    };
    let reader = node.client(&operator.create_token(request).await.unwrap().token);
    let foreign = new_token(&operator, "foreign", "super-administrator", "").await;

    let mut responses = Vec::new();
    for token in ["0123456789abcdef0123456789abcdef", &foreign.token_id] {
        let message = rejected(reader.revoke_token(revoke(token)).await, ErrorKind::NotFound);
        let roll = v1::RollTokenRequest { token_id: token.to_owned(), ..Default::default() };
        assert_eq!(rejected(reader.roll_token(roll).await, ErrorKind::NotFound), message);
        responses.push(message.replace(token, "ID"));
    }
    assert_eq!(responses[0], responses[1], "a foreign token is as unknown as none");

    let filter = v1::AuditFilter { principal: "reader".into(), outcome: "refused".into(), ..Default::default() };
    let entries =
        operator.list_audit(v1::ListAuditRequest { filter: Some(filter), ..Default::default() }).await.unwrap().entries;
    assert_eq!(entries, [], "each of its own");
    node.stop().await;
}
