//! Issuer rules, and the lifecycle of the logins and admissions that they grant.

mod kubernetes;
mod ownership;
mod people;
mod read_grants;
mod store_search;
mod support;

use state::{
    Admission, CommandBody, EnrolNode, FEATURE_LEVEL_MAX, Keyspace, NewJoinToken, Permission, RuleRef, TokenHolder,
    begin_generation,
    record::{IssuerKey, IssuerKeys, IssuerRecord, IssuerSettings, NodeRole, Preset, PublicKey, RuleResult},
};
use types::{KeyDomain, NodeId, UnixMillis};

use self::support::{LEADER, LIFETIME_MS, expire_logins, login_result, make_login, match_rule, member, rule_ref, shop};
use crate::{
    fixture::{Fixture, hash, new_node, operator, token},
    generations::{generation_plan, signature},
};

#[test]
fn rule_without_identifying_claim_is_rejected() {
    let mut fixture = Fixture::with_issuers();
    for (preset, claim) in [
        (Preset::Github, "/ref"),
        (Preset::Github, "/sub"),
        (Preset::Github, "/repository"),
        (Preset::Gitlab, "/project_path"),
        (Preset::Kubernetes, "/kubernetes.io/namespace"),
        (Preset::Generic, "/aud"),
        (Preset::Generic, "/email"),
        (Preset::Generic, "/hasgroups"),
    ] {
        assert_eq!(fixture.add_rule(preset, claim, login_result(1, 1)), "rule_too_wide", "{claim}");
    }
    assert_eq!(fixture.add_rule(Preset::Generic, "/https:~1~1example.com~1groups", login_result(1, 1)), "done");
}

#[test]
fn conflicting_issuer_settings_are_rejected() {
    let mut fixture = Fixture::with_issuers();
    let mut put = |issuer: &str, key: &str, client_id: Option<&str>| {
        let url = "https://kubernetes.default".to_owned();
        let client_id = client_id.map(str::to_owned);
        let settings = Box::new(IssuerSettings {
            url,
            preset: Preset::Generic,
            fetches_keys: false,
            ca_pem: None,
            client_id,
            scopes: vec![],
        });
        let keys = vec![IssuerKey { id: key.into(), public: PublicKey::Es256 { x: key.into(), y: key.into() } }];
        let published = IssuerKeys { keys, endpoints: None };
        fixture.attempt(
            operator("root"),
            CommandBody::PutIssuer { issuer: issuer.parse().unwrap(), settings, published, replace: true },
        )
    };

    assert_eq!([put("prod", "one", None), put("stage", "two", None), put("prod", "one", None)], ["done"; 3]);
    assert_eq!([put("third", "two", None), put("prod", "two", None)], ["issuer_has_twin"; 2]);
    assert_eq!(put("prod", "one", Some("people")), "issuer_differs");
}

#[test]
fn edges_receive_only_rules_for_existing_consumers() {
    let mut fixture = Fixture::with_issuers();
    let count = |fixture: &Fixture| {
        fixture.follower.records().filter(|(key, _)| key.keyspace() == Some(Keyspace::LookupRule)).count()
    };

    assert_eq!(fixture.add_rule(Preset::Github, "/repository_id", login_result(1, 1)), "done");
    assert_eq!(fixture.add_rule(Preset::Kubernetes, "/sub", RuleResult::Consumer(shop())), "done");
    assert_eq!(count(&fixture), 1);

    let edition = fixture.follower.issuers_edition().unwrap();
    fixture.root(CommandBody::DeleteConsumer { consumer: shop() }).result.unwrap();
    assert_eq!((count(&fixture), fixture.state.rule(&rule_ref(Preset::Kubernetes))), (0, Ok(None)));
    assert_ne!(fixture.follower.issuers_edition().unwrap(), edition);
}

#[test]
fn rule_limits_rate_and_number_of_logins() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Github, "/repository_id", login_result(3, 2));
    assert_eq!(["a", "b", "c"].map(|name| fixture.log_in(name)), ["done", "done", "logins_too_fast"]);

    fixture.clock += 60_000;
    assert_eq!(["c", "d"].map(|name| fixture.log_in(name)), ["done", "too_many_logins"]);

    fixture.root(CommandBody::RevokeOperatorToken { token: token("a") }).result.unwrap();
    assert_eq!(fixture.log_in("d"), "done");
    assert_eq!(fixture.state.totals().unwrap().operator_tokens, 1);
}

#[test]
fn login_cannot_create_access_that_outlives_it() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Github, "/repository_id", login_result(1, 1));
    fixture.log_in("job");

    let login_expiry = UnixMillis::new(fixture.clock + LIFETIME_MS);
    let token_id = token("new");
    let hash = hash("new");
    let for_shop = |expires| CommandBody::CreateConsumerToken { consumer: shop(), token: token_id, hash, expires };
    let holder = TokenHolder::Member(member());
    let roll = |name| CommandBody::RollOperatorToken {
        replaces: token(name),
        token: token_id,
        hash,
        expires: None,
        old_until: None,
    };
    let join_token = |role| CommandBody::CreateJoinToken {
        hash,
        token: NewJoinToken {
            id: token_id,
            role,
            name: None,
            labels: Default::default(),
            uses: 1,
            expires: login_expiry,
        },
    };

    let rule = rule_ref(Preset::Generic);
    let claims = [("/sub".to_owned(), "me".to_owned())].into();
    let IssuerRecord { settings, published, .. } = fixture.state.issuer(&rule.issuer).unwrap().unwrap();
    let replace_keys =
        CommandBody::PutIssuer { issuer: rule.issuer.clone(), settings: Box::new(settings), published, replace: true };

    for (body, outcome) in [
        (replace_keys, "login_makes_no_rule"),
        (CommandBody::CreateRule { rule, claims, result: login_result(1, 1) }, "login_makes_no_rule"),
        (join_token(NodeRole::Control), "login_admits_no_control_node"),
        (join_token(NodeRole::Edge), "done"),
        (for_shop(None), "token_outlives_login"),
        (for_shop(Some(UnixMillis::new(login_expiry.get() + 1))), "token_outlives_login"),
        (for_shop(Some(login_expiry)), "done"),
        (
            CommandBody::CreateToken {
                token: token_id,
                hash,
                holder,
                permission: Permission::Edit,
                reach: Vec::new(),
                expires: Some(login_expiry),
            },
            "login_makes_no_token",
        ),
        (roll("root"), "login_makes_no_token"),
        (CommandBody::RevokeOperatorToken { token: token("root") }, "last_administrator_token"),
    ] {
        assert_eq!(fixture.attempt(operator("job"), body), outcome);
    }
    assert_eq!(fixture.attempt(operator("root"), roll("job")), "login_cannot_be_rolled");
}

/// Deleting the login's member, or restoring a backup, has the same effect.
#[test]
fn deleting_a_rule_revokes_its_logins() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Github, "/repository_id", login_result(1, 1));
    fixture.log_in("old");
    let late = make_login(&fixture.state, "late");

    fixture.root(CommandBody::DeleteRule { rule: rule_ref(Preset::Github) }).result.unwrap();
    fixture.add_rule(Preset::Github, "/repository_id", login_result(1, 1));
    assert_eq!([fixture.attempt(LEADER, late), fixture.log_in("new")], ["no_rule", "done"]);
    assert_eq!((fixture.knows_login("old"), fixture.knows_login("new")), (false, true));

    let restored = begin_generation(&fixture.state, &generation_plan(), signature).unwrap().state;
    assert_eq!(restored.operator(hash("new")), Ok(None));
    assert!(restored.rule(&rule_ref(Preset::Github)).unwrap().is_some());

    fixture.root(CommandBody::DeleteMember { member: member() }).result.unwrap();
    assert!(!fixture.knows_login("new"));
}

#[test]
fn expired_logins_leave_nothing_behind() {
    expire_logins(300);
}

/// Also checks that the machine of a revoked edge cannot rejoin.
#[test]
fn pod_token_can_be_used_only_once() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Kubernetes, "/sub", RuleResult::Edge([KeyDomain::global()].into()));
    let matched = match_rule(&fixture.state, Preset::Kubernetes);
    let expires = UnixMillis::new(fixture.clock + 600_000);
    let admit = |fixture: &mut Fixture, node: u64, machine: &str, jti: &str| {
        let node = new_node(node, "worker-1", NodeRole::Edge);
        let enrol =
            Box::new(EnrolNode { token: hash(jti), node, envelopes: Vec::new(), authority: None, signer_set: None });
        let admission = Box::new(Admission { matched: matched.clone(), machine: hash(machine), expires });
        fixture.attempt(LEADER, CommandBody::AdmitEdge { admission, enrol })
    };

    assert_eq!(admit(&mut fixture, 3, "uid-a", "one"), "done");
    assert_eq!(admit(&mut fixture, 3, "uid-a", "one"), "done", "the edge has missed the response");
    assert_eq!(admit(&mut fixture, 4, "uid-a", "one"), "pod_token_spent");

    fixture.root(CommandBody::RemoveNode { node: NodeId::new(3) }).result.unwrap();
    assert_eq!(admit(&mut fixture, 4, "uid-a", "two"), "done");

    fixture
        .root(CommandBody::RevokeNode { node: NodeId::new(4), epochs: Vec::new(), signer_set: None })
        .result
        .unwrap();
    assert_eq!(admit(&mut fixture, 5, "uid-a", "three"), "machine_revoked");
    assert_eq!(admit(&mut fixture, 5, "uid-b", "three"), "done");

    fixture.clock = expires.get();
    fixture.apply(LEADER, None, CommandBody::Tick).result.unwrap();
    assert!(fixture.state.records().all(|(key, _)| key.keyspace() != Some(Keyspace::SpentToken)));
    assert_eq!(admit(&mut fixture, 6, "uid-c", "one"), "pod_token_spent");
}

#[test]
fn replacing_an_issuer_outdates_backups() {
    let mut fixture = Fixture::with_issuers();
    assert_eq!(fixture.state.last_backup_invalidation().unwrap(), None);

    let mut bodies = fixture.log.iter().map(|command| command.body.clone());
    let Some(CommandBody::PutIssuer { issuer, settings, published, .. }) =
        bodies.find(|body| matches!(body, CommandBody::PutIssuer { .. }))
    else {
        panic!("no issuer was added")
    };
    fixture.root(CommandBody::PutIssuer { issuer, settings, published, replace: true }).result.unwrap();
    assert!(fixture.state.last_backup_invalidation().unwrap().is_some());
}
