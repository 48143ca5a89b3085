//! Every command that changes a store's access review is found by the audit search for that store.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*, strategy::ValueTree, test_runner::TestRunner};
use state::{
    AccessItem, CommandBody, Grant, GrantScope, MemberRef, NewApp, NewJoinToken, NewLogin, Permission, Role, State,
    StoreSearch, TokenHolder,
    record::{BoundTo, LoginTerms, NodeRole, Preset, RuleResult},
    review::{AccessPath, Reviewer, ValueAccess},
};
use types::{ConsumerRef, KekEpoch, ScopeSet, StoreId, UnixMillis};

use super::support::{LEADER, LIFETIME_MS, match_rule, rule_ref};
use crate::fixture::{
    Fixture, account, dek, hash, new_dek, new_secret, operator, scopes, sealed, secret, store, token,
};

const STORES: [&str; 2] = ["prod", "stage"];
const KINDS: u8 = 30;

/// The kind of a command, and numbers that choose its arguments.
type Step = [u8; 4];

/// Lists each path on which an entry can read or change the store.
fn review(state: &State, store: StoreId) -> BTreeSet<(AccessItem, AccessPath, bool, bool)> {
    let mut reviewer = Reviewer::new(state);
    let mut paths = BTreeSet::new();
    for entry in state.list_access(UnixMillis::new(0)).unwrap() {
        for path in entry.paths {
            let ValueAccess { reads, changes } = reviewer.access_to_store(&path, account("acme"), store).unwrap();
            if reads || changes {
                paths.insert((entry.item.clone(), path, reads, changes));
            }
        }
    }
    paths
}

fn make_command(fixture: &mut Fixture, [kind, a, b, c]: Step) -> CommandBody {
    let acme = account("acme");
    let store_name = STORES[usize::from(a % 2)];
    let store = store(store_name);
    let consumer = ConsumerRef::parse(acme, ["worker/prod", "worker/job"][usize::from(b % 2)]).unwrap();
    let member = MemberRef { account: None, name: ["ana", "bob"][usize::from(c % 2)].parse().unwrap() };

    let role = [Role::Deployer, Role::Admin, Role::Reporter][usize::from(b % 3)];
    let scope =
        [GrantScope::Store(acme, store), GrantScope::Account(acme), GrantScope::Cluster][usize::from(a % 3)].clone();
    let grant = Grant { role, scope };

    let name = ["one", "two"][usize::from(c % 2)];
    let other = ["two", "one"][usize::from(c % 2)];
    let rule = rule_ref(Preset::Github);
    let claims = [("/repository_id".to_owned(), (a % 2).to_string())].into();

    match kind % KINDS {
        0 => CommandBody::CreateMember { member, grants: vec![grant] },
        1 => CommandBody::DeleteMember { member },
        2 => CommandBody::GrantRole { member, grant },
        3 => CommandBody::RevokeRole { member, grant },
        4 | 5 => {
            let own = TokenHolder::Own { name: name.parse().unwrap(), grants: vec![grant] };
            let holder = if kind % KINDS == 4 { own } else { TokenHolder::Member(member) };
            let permission = Permission::Edit;
            CommandBody::CreateToken {
                token: token(name),
                hash: hash(name),
                holder,
                permission,
                reach: vec![],
                expires: None,
            }
        }
        6 => CommandBody::RollOperatorToken {
            replaces: token(name),
            token: token(other),
            hash: hash(other),
            expires: None,
            old_until: None,
        },
        7 => CommandBody::RevokeOperatorToken { token: token(name) },
        8 => CommandBody::CreateConsumer { consumer },
        9 => CommandBody::DeleteConsumer { consumer },
        10 => CommandBody::CreateConsumerToken { consumer, token: token(name), hash: hash(name), expires: None },
        11 => CommandBody::RollConsumerToken {
            consumer,
            replaces: token(name),
            token: token(other),
            hash: hash(other),
            expires: None,
            old_until: None,
        },
        12 => CommandBody::RevokeConsumerToken { consumer, token: token(name) },
        13 => CommandBody::CreateReadGrant { consumer, member, expires: None },
        14 => CommandBody::RevokeReadGrant { consumer, member },
        15 | 16 => {
            let target = if c % 2 == 0 { BoundTo::Store(store) } else { BoundTo::Secret(secret(store_name)) };
            CommandBody::Bind { consumer, name: "BOUND".parse().unwrap(), store, target, replace: true }
        }
        17 => CommandBody::Unbind { consumer, name: "BOUND".parse().unwrap() },
        18 => CommandBody::CreateRule { rule, claims, result: RuleResult::Consumer(consumer) },
        19 => {
            let terms = LoginTerms { member, lifetime_ms: LIFETIME_MS, logins_max: 100, logins_per_minute: 100 };
            CommandBody::CreateRule { rule, claims, result: RuleResult::Login(terms) }
        }
        20 => CommandBody::DeleteRule { rule },
        21 => make_login(fixture),
        22 => CommandBody::RevokeLogins { user: "job".parse().unwrap() },
        23 => {
            let app = NewApp { consumer, store, reuse: true, edits: vec![], secrets: vec![], new_dek: None };
            CommandBody::CreateApp(Box::new(app))
        }
        24 if c % 2 == 0 => CommandBody::DeleteApp { consumer },
        24 => CommandBody::UndeleteApp { consumer },
        25 => {
            let scopes = scopes(["workers", "containers"][usize::from(c % 2)]).within(ScopeSet::default());
            CommandBody::EditStore { account: acme, store, scopes }
        }
        26 => CommandBody::DeleteSecrets { account: acme, store, secrets: vec![secret(store_name)], force: true },
        27 => CommandBody::Undelete { account: acme, store, secret: secret(store_name) },
        28 => {
            let expires = UnixMillis::new(LIFETIME_MS);
            let labels = [].into();
            let token = NewJoinToken { id: token(name), role: NodeRole::Edge, name: None, labels, uses: 1, expires };
            CommandBody::CreateJoinToken { token, hash: hash(name) }
        }
        _ => CommandBody::RevokeJoinToken { token: token(name) },
    }
}

fn make_login(fixture: &Fixture) -> CommandBody {
    let rule = fixture.state.rule(&rule_ref(Preset::Github)).unwrap();
    let Some(RuleResult::Login(terms)) = rule.map(|rule| rule.result) else { return CommandBody::Tick };

    let id = format!("login{}", fixture.log.len());
    CommandBody::LogIn(Box::new(NewLogin {
        matched: match_rule(&fixture.state, Preset::Github),
        name: format!("{}/job", terms.member.name).parse().unwrap(),
        member: terms.member,
        token: token(&id),
        hash: hash(&id),
    }))
}

fn start_with_stores() -> Fixture {
    let mut fixture = Fixture::with_issuers();
    let acme = account("acme");
    let key = new_dek(dek("key"), KekEpoch::new(1), None);
    fixture.root(CommandBody::MintDek { account: acme, dek: key, grace: true }).result.unwrap();

    for name in STORES {
        fixture
            .root(CommandBody::CreateStore { account: acme, store: store(name), name: name.parse().unwrap() })
            .result
            .unwrap();
        let items = vec![new_secret(name, "store", sealed(fixture.value_id(), dek("key"), 8))];
        fixture
            .root(CommandBody::CreateSecrets { account: acme, store: store(name), items, new_dek: None })
            .result
            .unwrap();
    }
    fixture
}

#[test]
fn search_finds_every_change_of_a_review() {
    let mut runner = TestRunner::deterministic();
    let mut actions = BTreeSet::new();

    for _ in 0..40 {
        let mut fixture = start_with_stores();
        for step in vec(any::<Step>(), 150).new_tree(&mut runner).unwrap().current() {
            let body = make_command(&mut fixture, step);
            let principal = if matches!(body, CommandBody::LogIn(_)) { LEADER } else { operator("root") };
            let before = fixture.state.clone();
            let Some(entry) = fixture.apply(principal, None, body).audit else { continue };

            for name in
                STORES.into_iter().filter(|name| review(&before, store(name)) != review(&fixture.state, store(name)))
            {
                // Neither search knows the present bindings, and the second knows only the name of a store that is gone.
                let by_id = StoreSearch::by_id_only(Some(account("acme")), store(name));
                let by_name = StoreSearch::new(&fixture.state, Some(account("acme")), None, name.parse().ok()).unwrap();
                assert!(by_id.matches(&entry), "{name} by id: {entry:#?}");
                let had_name = before.store(store(name)).unwrap().is_some();
                assert!(by_name.matches(&entry) || !had_name, "{name} by name: {entry:#?}");
                actions.insert(entry.action.name());
            }
        }
    }
    assert!(actions.len() >= 24, "too few commands changed a review: {actions:?}");
}

#[test]
fn search_skips_access_to_other_stores() {
    let mut fixture = start_with_stores();
    let acme = account("acme");
    let search = StoreSearch::new(&fixture.state, Some(acme), Some(store("prod")), "prod".parse().ok()).unwrap();

    for (role, scope, is_found) in [
        (Role::Deployer, GrantScope::Store(acme, store("stage")), false),
        (Role::Reporter, GrantScope::Account(acme), false),
        (Role::Deployer, GrantScope::Account(acme), true),
    ] {
        let body =
            CommandBody::GrantRole { member: super::support::member(), grant: Grant { role, scope: scope.clone() } };
        assert_eq!(search.matches(&fixture.root(body).audit.unwrap()), is_found, "{role:?} {scope:?}");
    }
}
