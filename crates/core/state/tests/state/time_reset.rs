//! Log time moves backwards only through the `ResetTime` command.

use state::{CommandBody, Grant, GrantScope, Role, State, record::NodeRole};
use types::{NodeId, UnixMillis};

use crate::fixture::{
    Fixture, account, dek, hash, new_dek, new_node, new_secret, operator, request, sealed, secret, store, token,
};

const DAY: u64 = 86_400_000;
const NOW: UnixMillis = UnixMillis::new(10 * DAY);
const SKEWED_MS: u64 = 400 * DAY;
const RESET: CommandBody = CommandBody::ResetTime { to: NOW };

fn create_token(fixture: &mut Fixture, name: &str, days: u64) {
    let grants = vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }];
    let expires = Some(UnixMillis::new(fixture.clock + days * DAY));
    fixture
        .root(CommandBody::CreateOperatorToken {
            token: token(name),
            hash: hash(name),
            name: name.parse().unwrap(),
            grants,
            expires,
        })
        .result
        .unwrap();
}

fn roll(fixture: &mut Fixture, name: &str, grace_days: u64) {
    let new = format!("{name}-2");
    let old_until = Some(UnixMillis::new(fixture.clock + grace_days * DAY));
    fixture
        .root(CommandBody::RollOperatorToken {
            replaces: token(name),
            token: token(&new),
            hash: hash(&new),
            expires: None,
            old_until,
        })
        .result
        .unwrap();
}

/// Builds a cluster that applied commands first at the correct time, and then with its clocks far ahead.
fn run_ahead() -> Fixture {
    let mut fixture = Fixture::bootstrapped_at(9);
    for (name, days) in [("ana", 90), ("expired", 1), ("revoked", 900), ("rolled-before", 900), ("rolled-since", 900)] {
        create_token(&mut fixture, name, days);
    }
    roll(&mut fixture, "rolled-before", 30);

    fixture.clock = SKEWED_MS;
    roll(&mut fixture, "rolled-since", 2);
    create_token(&mut fixture, "made-since", 3);
    fixture.root(CommandBody::RevokeOperatorToken { token: token("revoked") }).result.unwrap();

    let account = account("shop");
    let store = store("web");
    fixture.root(CommandBody::CreateAccount { account, name: "shop".parse().unwrap() }).result.unwrap();
    fixture.root(CommandBody::CreateStore { account, store, name: "web".parse().unwrap() }).result.unwrap();
    let items = vec![new_secret("DB", "workers", sealed(fixture.value_id(), dek("one"), 8))];
    fixture
        .root(CommandBody::CreateSecrets {
            account,
            store,
            items,
            new_dek: Some(new_dek(dek("one"), types::KekEpoch::new(1), None)),
        })
        .result
        .unwrap();
    fixture
}

#[test]
fn time_reset_revives_only_prematurely_expired_tokens() {
    let mut fixture = run_ahead();
    for name in ["expired", "revoked", "rolled-before"] {
        assert!(fixture.apply(operator(name), None, RESET).result.is_err(), "{name}");
        assert_eq!(fixture.state.last_time().get(), SKEWED_MS);
    }

    let applied = fixture.apply(operator("ana"), None, RESET);
    assert_eq!((applied.result.unwrap().time, applied.audit.unwrap().time), (NOW, NOW));

    let days_left = |name| {
        fixture
            .state
            .operator_by_token(hash(name))
            .unwrap()
            .map_or(0, |it| it.expires.unwrap().since(NOW).as_secs() / 86_400)
    };
    assert_eq!(
        ["ana", "expired", "revoked", "rolled-before", "rolled-since", "made-since"].map(days_left),
        [80, 0, 0, 0, 2, 3]
    );

    let written = fixture.state.secret(store("web"), secret("DB")).unwrap().unwrap();
    assert_eq!(written.inline_versions[0].created, NOW, "a later revocation must count this value as exposed");
}

/// The stale commands are one with a timestamp from before the reset, and a retry of the reset itself.
#[test]
fn stale_commands_do_not_move_log_time() {
    let mut fixture = run_ahead();
    let id = Some(request("one", "reset"));
    let first = fixture.apply(operator("root"), id, RESET).result.unwrap();
    assert_eq!(fixture.apply_as_node(CommandBody::Tick).result.unwrap().time, NOW);

    fixture.clock = State::make_stamp(1, NOW).get() + 5000;
    assert_eq!(fixture.apply(operator("root"), id, RESET).result.unwrap(), first);
    assert_eq!(fixture.state.last_time().get(), NOW.get() + 5000);
}

#[test]
fn large_time_reset_takes_several_commands() {
    let fixture = run_ahead();
    let mut state = fixture.state.clone();
    let mut index = fixture.log.len() as u64;
    let mut apply = |principal, body| {
        index += 1;
        state.apply(types::LogIndex::new(index), &fixture.command(principal, None, body)).unwrap().result.unwrap();
        state.time_reset().unwrap().is_some_and(|reset| reset.is_complete)
    };

    for number in 3..2200_u64 {
        let node = state::NewNode {
            public_key: number.to_be_bytes().into(),
            ..new_node(number, &format!("edge-{number}"), NodeRole::Edge)
        };
        apply(operator("root"), CommandBody::RegisterNode { node });
    }

    assert!(!apply(operator("root"), RESET));
    assert!(apply(state::Principal::Node { node: NodeId::new(1) }, CommandBody::ContinueTimeReset));
    assert!(state.each_node().all(|node| node.unwrap().1.created <= NOW));
}
