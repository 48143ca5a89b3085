//! What different credentials can plan and apply.

use wire::v1::{self, access_step::Request};

use super::{Fixture, apply_as, assert_has, file};

/// The pipeline's member is in the file, and may manage the whole cluster. Only being a login limits it.
const PIPELINE: &str = "[members.\"cluster:ci\"]\nroles = \"reporter\"\n\
     [rules.\"github/ci\"]\nmember = \"cluster:ci\"\nclaims.repository_id = 1\n";

#[tokio::test(flavor = "multi_thread")]
async fn login_stops_before_any_change_if_a_step_needs_a_token() {
    let fixture = Fixture::start().await;
    fixture.operate("role grant ci super-administrator").await;
    fixture.apply(0, "", &file(PIPELINE)).await;
    let job = fixture.log_in("1").await;
    let before = fixture.export().await;

    let with_app = |more: &str| file(&format!("{PIPELINE}[members.ana]\n[apps.shop]\n{more}"));
    for (changed, message) in [
        (with_app("readers = [\"ana\"]"), "an operator token that never expires, with deployer"),
        (
            with_app("[rules.\"github/shop\"]\nconsumer = \"shop\"\nclaims.repository_id = 7"),
            "an operator token that never expires, with super-administrator for the cluster",
        ),
        (with_app("roles.\"cluster:ci\" = \"admin\""), "a login cannot change the roles of its own member ci"),
        (with_app("").replace("\"reporter\"", "[]"), "a login cannot change the roles of its own member ci"),
    ] {
        assert_has(&apply_as(&job, 4, "--prune", &changed).await.stderr, &["nothing was changed", message]);
        assert_eq!(fixture.export().await, before);
    }

    apply_as(&job, 0, "--prune", &with_app("roles.ana = \"admin\"")).await;
    let log = fixture.operate("--format json audit list --action grant-role").await;
    assert_has(&log, &["ci/repo:acme/shop", "admin@acme/shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_never_removes_the_callers_way_in() {
    let fixture = Fixture::start().await;
    let member = "[members.ana]\nroles = \"super-administrator\"";
    fixture.apply(0, "", &file(member)).await;
    let ana = fixture.with_token("ana", "-a acme --member ana").await;
    let before = fixture.export().await;

    for (body, message) in [
        ("[apps.shop]", "would revoke the token or login that you are using"),
        ("[apps.shop]\n[members.ana]\nroles = \"admin\"", "would take a role from your own member ana"),
    ] {
        assert_has(&apply_as(&ana, 4, "--prune", &file(body)).await.stderr, &[message]);
        assert_eq!(fixture.export().await, before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reviewer_gets_the_administrators_plan_but_cannot_apply_it() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[members.old]\n[apps.old]\nroles.old = \"deployer\"")).await;
    let reviewer = fixture.with_token("reviewer", "reviewer --grant reviewer").await;
    let before = fixture.export().await;

    let changed = file(&format!("{PIPELINE}[members.ana]\n[apps.shop]\nroles.ana = \"admin\"\nreaders = [\"ana\"]"));
    let expected = fixture.apply(0, "--prune --dry-run", &changed).await.stdout;
    assert_eq!(apply_as(&reviewer, 0, "--prune --dry-run", &changed).await.stdout, expected);

    assert_has(&apply_as(&reviewer, 4, "--prune", &changed).await.stderr, &["admin and deployer for its project"]);
    assert_eq!(fixture.export().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_who_cannot_list_members_leaves_them_alone() {
    let fixture = Fixture::start().await;
    let with_role = file("[members.ana]\n[apps.shop]\nroles.ana = \"deployer\"");
    fixture.apply(0, "", &with_role).await;
    let team = fixture.with_token("team", "team --grant admin@acme --grant deployer@acme").await;

    assert_has(&apply_as(&team, 4, "--dry-run", &with_role).await.stderr, &["reviewer for the account"]);
    let plan = apply_as(&team, 0, "--prune", &file("[apps.shop]\n[apps.new]")).await.stdout;
    assert_has(&plan, &["not compared: members, roles and rules", "changes in access that you may not list"]);
    assert!(!plan.contains("first-operator"), "{plan}");
    apply_as(&team, 4, "--dry-run --exit-code", &file("[apps.shop]\n[apps.new]")).await;
    assert_has(&fixture.export().await, &["roles.ana = \"deployer\""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_does_not_reveal_what_the_caller_cannot_list() {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme role grant ana reporter@acme\naccount create other\n-a other store create taken").await;
    let grants = vec![v1::TokenGrant { role: "reporter".into(), account: "acme".into(), ..Default::default() }];
    let request = v1::CreateTokenRequest { name: "reporter".into(), grants, ..Default::default() };
    let token = fixture.client.create_token(request).await.unwrap().token;
    let reporter = fixture.client.token(client::Token::new(token).unwrap());

    let create_member = |name: &str| {
        let member = Some(v1::MemberRef { account: "acme".into(), name: name.into() });
        Request::CreateMember(v1::CreateMemberRequest { member, ..Default::default() })
    };
    let create_store = |name: &str| {
        Request::CreateStore(v1::CreateStoreRequest {
            account: "other".into(),
            name: name.into(),
            ..Default::default()
        })
    };
    for pair in [[create_member("ana"), create_member("bob")], [create_store("taken"), create_store("free")]] {
        let steps = pair.map(|request| v1::AccessStep { request: Some(request) }).into();
        let request = v1::PreviewAccessRequest { account: "acme".into(), steps, ..Default::default() };
        let previews = reporter.preview_access(request).await.unwrap().steps;
        assert!(previews[0].error.is_some());
        assert_eq!(previews[0], previews[1]);
    }
}
