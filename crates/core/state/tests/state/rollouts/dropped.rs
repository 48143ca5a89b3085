//! Dropped candidates are retained and can be retried, and a secret can be exempt from the default plan.

use state::{SecretEdit, limits::DROPPED_MAX};

use super::*;

fn retry(fixture: &mut Fixture, name: &str) -> Option<Position> {
    let body = CommandBody::RetryRollout {
        account: account("acme"),
        store: store("main"),
        secret: secret(name),
        version: None,
        plan: None,
    };
    fixture.root(body).result.ok().map(|reply| reply.position)
}

fn delete_and_undelete(fixture: &mut Fixture, name: &str) {
    let account = account("acme");
    let store = store("main");
    let secret = secret(name);
    fixture.root(CommandBody::DeleteSecrets { account, store, secrets: vec![secret], force: false }).result.unwrap();
    fixture.apply(LEADER, None, CommandBody::PurgeCandidates).result.unwrap();
    fixture.root(CommandBody::Undelete { account, store, secret }).result.unwrap();
}

#[test]
fn rollout_retry_skips_secrets_with_newer_values() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    start(&mut fixture, &PAIR, plan(&[canary()]));
    delete_and_undelete(&mut fixture, "KEY");
    assert!(PAIR.iter().all(|name| fixture.follower.dropped(secret(name), Version::new(2)).unwrap().is_some()));

    retry(&mut fixture, "CERT").unwrap();
    assert_eq!(PAIR.map(|name| list_reached(&fixture, name)), [vec![2], vec![2]]);

    start(&mut fixture, &["KEY"], plan(&[]));
    assert_eq!(retry(&mut fixture, "KEY"), None);

    let id = retry(&mut fixture, "CERT").unwrap();
    fixture.root(steer(id, RolloutAction::Promote)).result.unwrap();
    assert_eq!(PAIR.map(|name| read_versions(&fixture, name)), [(2, 2), (3, 3)]);
}

#[test]
fn dropped_candidates_are_destroyed_after_retention_period() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    let id = start(&mut fixture, &PAIR, plan(&[canary()]));
    fixture.root(steer(id, RolloutAction::Abort)).result.unwrap();
    let account = account("acme");
    let store = store("main");
    let to = PointerMove::Rollback { to: Version::new(2) };
    fixture.root(CommandBody::MovePointer { account, store, secret: secret("KEY"), to, expect: None }).result.unwrap();

    for versions in [2, 1] {
        fixture.clock += fixture.state.limits(account).unwrap().undelete_window_ms * 2 / 3;
        fixture.apply(LEADER, None, CommandBody::PurgeCandidates).result.unwrap();
        assert_eq!(PAIR.map(|name| read_versions(&fixture, name)), [(1, versions), (2, 2)]);
    }

    assert_eq!(
        fixture
            .state
            .records()
            .filter(|(key, _)| matches!(key.keyspace(), Some(Keyspace::Value | Keyspace::Dropped)))
            .count(),
        3
    );
}

#[test]
fn dropped_candidates_do_not_evict_ordinary_versions() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    for _ in 0..3 {
        start(&mut fixture, &["KEY"], plan(&[]));
    }

    for _ in 0..100 {
        start(&mut fixture, &["KEY"], plan(&[canary()]));
    }
    assert_eq!(read_versions(&fixture, "KEY"), (4, 4 + DROPPED_MAX + 1));
}

#[test]
fn exempt_secret_skips_the_default_rollout_plan() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    let account = account("acme");
    let store = store("main");
    fixture.root(CommandBody::SetDefaultPlan { account, store, plan: plan(&[canary()]) }).result.unwrap();
    fixture
        .root(CommandBody::ChangeSecret {
            account,
            store,
            secret: secret("KEY"),
            edits: vec![SecretEdit::SetPlanExempt(true)],
        })
        .result
        .unwrap();
    delete_and_undelete(&mut fixture, "KEY");

    let CommandBody::SetValuesByPlan { values, .. } = make_write(&mut fixture, &PAIR, plan(&[])) else {
        unreachable!()
    };
    let write = |values| CommandBody::SetValues { account, store, values, create: Vec::new(), new_dek: None };
    fixture.root(write(values.clone())).result.unwrap_err();
    for value in values {
        fixture.root(write(vec![value])).result.unwrap();
    }
    assert_eq!(PAIR.map(|name| read_versions(&fixture, name)), [(1, 2), (2, 2)]);

    start(&mut fixture, &["KEY"], plan(&[canary()]));
    assert_eq!(list_reached(&fixture, "KEY"), [2]);
}

#[test]
fn conditional_batch_replaces_all_candidates_of_one_rollout() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    start(&mut fixture, &PAIR, plan(&[canary()]));

    let mut body = make_write(&mut fixture, &PAIR, plan(&[]));
    let CommandBody::SetValuesByPlan { values, .. } = &mut body else { panic!("another command") };
    for value in values {
        value.expect = Some(Version::new(2));
    }
    fixture.root(body).result.unwrap();

    let current = PAIR.map(|name| fixture.state.secret(store("main"), secret(name)).unwrap().unwrap().current.get());
    assert_eq!(current, [3, 3]);
}
