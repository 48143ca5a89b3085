//! Members, their roles and their tokens.

use client::Client;
use wire::{ErrorKind, v1};

use crate::harness::{
    ACCOUNT, Fixture, Node, bind, create, create_store, item, rejected, scope_list, show, with_store,
};

fn role(role: &str, account: &str, store: &str) -> v1::TokenGrant {
    v1::TokenGrant { role: role.into(), account: account.into(), store: store.into(), ..Default::default() }
}

fn member(account: &str, name: &str) -> Option<v1::MemberRef> {
    Some(v1::MemberRef { account: account.into(), name: name.into() })
}

async fn add_member(client: &Client, who: Option<v1::MemberRef>, roles: &[v1::TokenGrant]) -> v1::RoleMember {
    let request = v1::CreateMemberRequest { member: who, roles: roles.to_vec(), ..Default::default() };
    client.create_member(request).await.unwrap().member.unwrap()
}

fn token_request(who: Option<v1::MemberRef>, permission: &str, reach: &[(&str, &str)]) -> v1::CreateTokenRequest {
    let reach = reach.iter().map(|(account, store)| v1::TokenReach {
        account: (*account).into(),
        store: (*store).into(),
        ..Default::default()
    });
    v1::CreateTokenRequest { member: who, permission: permission.into(), reach: reach.collect(), ..Default::default() }
}

async fn client_with_new_token(node: &Node<'_>, by: &Client, request: v1::CreateTokenRequest) -> (String, Client) {
    let created = by.create_token(request).await.unwrap();
    (created.token_id, node.client(&created.token))
}

fn grant(who: Option<v1::MemberRef>, role: v1::TokenGrant) -> v1::GrantRoleRequest {
    v1::GrantRoleRequest { member: who, role: Some(role), ..Default::default() }
}

fn names(list: &v1::ListMembersReply) -> Vec<&str> {
    list.members.iter().map(|member| member.name.as_str()).collect()
}

/// Each token's own permission and reach still limit what it can do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_inherit_the_roles_of_their_member() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    create_store(&operator, "side").await;

    let ann = member("", "ann@example.com");
    let created = add_member(&operator, ann.clone(), &[role("reporter", ACCOUNT, "")]).await;
    assert_eq!((created.account_id.as_str(), created.roles.len()), ("", 1));
    let (_, edits) = client_with_new_token(&node, &operator, token_request(ann.clone(), "edit", &[])).await;
    let (_, reads) = client_with_new_token(&node, &operator, token_request(ann.clone(), "read", &[])).await;
    let (narrow, side) =
        client_with_new_token(&node, &operator, token_request(ann.clone(), "", &[(ACCOUNT, "side")])).await;
    rejected(edits.write_secrets(create(vec![item("A", "a")])).await, ErrorKind::Denied);

    // Grant the member another role. Each of its tokens gains the role immediately, within the token's permission and
    // reach.
    operator.grant_role(grant(ann.clone(), role("admin", ACCOUNT, ""))).await.unwrap();
    edits.write_secrets(create(vec![item("A", "a")])).await.unwrap();

    // A caller who may not bind gets the permission error, even if the secret also lacks the scope.
    edits
        .write_secrets(create(vec![v1::SecretPut { scopes: Some(scope_list(&["dex"])), ..item("D", "d") }]))
        .await
        .unwrap();
    let message = rejected(edits.bind(bind("web", "D", "D")).await, ErrorKind::Denied);
    assert!(message.contains("may not bind"), "{message}");

    let message = rejected(reads.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Denied);
    assert!(message.contains("this token is read-only, so it may not manage secrets"), "{message}");
    show(&reads, "A").await.unwrap();

    rejected(show(&side, "A").await, ErrorKind::NotFound);
    rejected(side.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::NotFound);
    let in_side = v1::WriteSecretsRequest { store: crate::harness::store("side"), ..create(vec![item("B", "b")]) };
    side.write_secrets(in_side).await.unwrap();

    let who = reads.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    assert_eq!((who.name.as_str(), who.permission.as_str()), ("ann@example.com", "read"));
    assert_eq!((who.roles, who.account_ids.len()), (vec!["admin".to_owned(), "reporter".to_owned()], 1));

    let listed = operator.list_tokens(v1::ListTokensRequest::default()).await.unwrap().tokens;
    let one = listed.iter().find(|token| token.token_id == narrow).unwrap();
    assert_eq!(one.member, ann);
    assert_eq!((one.permission.as_str(), one.reach.len(), one.grants.len()), ("edit", 1, 2));
    assert!(one.grants.iter().all(|grant| !grant.store.is_empty()), "the roles are shown within the reach: {one:?}");

    // Revoking the role removes it from all tokens.
    let revoke =
        v1::RevokeRoleRequest { member: ann.clone(), role: Some(role("admin", ACCOUNT, "")), ..Default::default() };
    assert_eq!(operator.revoke_role(revoke.clone()).await.unwrap().member.unwrap().roles.len(), 1);
    rejected(operator.revoke_role(revoke).await, ErrorKind::NotFound);
    rejected(edits.write_secrets(create(vec![item("C", "c")])).await, ErrorKind::Denied);

    let gone =
        operator.delete_member(v1::DeleteMemberRequest { member: ann.clone(), ..Default::default() }).await.unwrap();
    assert_eq!(gone.tokens, 3);
    for client in [edits, reads, side] {
        rejected(client.who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    }
    rejected(operator.show_member(v1::ShowMemberRequest { member: ann }).await, ErrorKind::NotFound);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn account_administrator_manages_only_own_members() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    operator.create_account(v1::CreateAccountRequest { name: "rival".into(), ..Default::default() }).await.unwrap();

    let boss = v1::CreateTokenRequest {
        name: "boss".into(),
        grants: vec![role("super-administrator", ACCOUNT, "")],
        ..Default::default()
    };
    let (boss_id, boss) = client_with_new_token(&node, &operator, boss).await;
    let everywhere = add_member(&operator, member("", "everywhere"), &[role("super-administrator", "", "")]).await;
    add_member(&operator, member("rival", "other"), &[role("admin", "", "")]).await;

    // Neither the member nor its role names an account, so both default to the caller's only account.
    let dev = add_member(&boss, member("", "dev"), &[role("admin", "", "")]).await;
    assert_eq!(dev.account_id, dev.roles[0].account);
    assert!(!dev.account_id.is_empty() && everywhere.account_id.is_empty());

    let listed = boss.list_members(v1::ListMembersRequest::default()).await.unwrap();
    assert_eq!(names(&listed), ["dev"]);
    let all = operator.list_members(v1::ListMembersRequest::default()).await.unwrap();
    assert_eq!(all.members.len(), 3);
    assert_eq!(all.members[0].name, "everywhere", "of the cluster first");

    for foreign in [member("rival", "other"), member("rival", "nobody")] {
        rejected(boss.show_member(v1::ShowMemberRequest { member: foreign.clone() }).await, ErrorKind::NotFound);
        rejected(boss.create_token(token_request(foreign, "edit", &[])).await, ErrorKind::NotFound);
    }
    rejected(boss.create_token(token_request(member("", "everywhere"), "edit", &[])).await, ErrorKind::NotFound);

    // An administrator of an account can grant nothing outside of it.
    for foreign in [role("super-administrator", "rival", ""), role("reporter", "nowhere", "")] {
        rejected(boss.grant_role(grant(member("", "dev"), foreign)).await, ErrorKind::NotFound);
    }

    let (dev_token, dev) = client_with_new_token(&node, &boss, token_request(member("", "dev"), "edit", &[])).await;
    rejected(dev.grant_role(grant(member("", "dev"), role("super-administrator", "", ""))).await, ErrorKind::Denied);
    rejected(dev.list_tokens(v1::ListTokensRequest::default()).await, ErrorKind::Denied);

    let ids = |list: v1::ListTokensReply| {
        list.tokens.into_iter().map(|token| token.token_id).collect::<std::collections::BTreeSet<_>>()
    };
    let own = ids(boss.list_tokens(v1::ListTokensRequest::default()).await.unwrap());
    assert_eq!(own, [boss_id, dev_token.clone()].into());
    boss.revoke_token(v1::RevokeTokenRequest { token_id: "dev".into(), ..Default::default() }).await.unwrap();
    rejected(dev.who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_token_roll_is_applied_once() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    add_member(&operator, member("", "ci"), &[role("admin", ACCOUNT, "")]).await;
    let (id, old) = client_with_new_token(&node, &operator, token_request(member("", "ci"), "edit", &[])).await;

    let roll =
        |keep_id, grace_ms| v1::RollTokenRequest { token_id: id.clone(), keep_id, grace_ms, ..Default::default() };
    rejected(operator.roll_token(roll(true, 1000)).await, ErrorKind::InvalidArgument);

    // The new token gets another id, and the old one stays valid for a while.
    let next = operator.roll_token(roll(false, 3_600_000)).await.unwrap();
    assert_ne!(next.token_id, id);
    let new = node.client(&next.token);
    for client in [&old, &new] {
        client.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    }

    // The new token keeps the id, and the old one is revoked immediately. A retry returns it again.
    let request = v1::RollTokenRequest { request_id: "b".repeat(32), ..roll(true, 0) };
    let kept = operator.roll_token(request.clone()).await.unwrap();
    assert_eq!(kept.token_id, id);
    rejected(old.who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    node.client(&kept.token).who_am_i(v1::WhoAmIRequest {}).await.unwrap();

    let again = operator.roll_token(request).await.unwrap();
    assert_eq!((again.token_id, again.token), (id.clone(), kept.token.clone()));
    node.client(&kept.token).who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    rejected(node.client(&next.token).roll_token(roll(true, 0)).await, ErrorKind::NotFound);
    node.stop().await;
}
