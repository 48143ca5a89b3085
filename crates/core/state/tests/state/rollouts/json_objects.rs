//! Commands about JSON objects that were planned on an outdated state, or meet a rollout.

use state::{Command, Modifier, Rejection, RejectionKind, SecretEdit};

use super::*;
use crate::fixture::operator;

fn mark(fixture: &mut Fixture, checked: u64, non_objects: &[u64]) -> Result<(), Rejection> {
    let non_objects = non_objects.iter().copied().map(Version::new).collect();
    let edits = vec![SecretEdit::MarkJsonObject { checked: Version::new(checked), non_objects }];
    let body =
        CommandBody::ChangeSecret { account: account("acme"), store: store("main"), secret: secret("KEY"), edits };
    fixture.root(body).result.map(drop)
}

fn merge(fixture: &mut Fixture, base: u64, plan: RolloutPlan) -> Result<(), Rejection> {
    let body = make_write(fixture, &["KEY"], plan);
    let modifiers = vec![Modifier::JsonObjects([secret("KEY")].into()), Modifier::MergedFrom(Version::new(base))];
    let command = Command { modifiers, ..fixture.command(operator("root"), None, body) };
    fixture.apply_command(&command).result.map(drop)
}

#[test]
fn outdated_plans_are_sent_back_to_the_proposer() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    start(&mut fixture, &["KEY"], plan(&[]));
    assert_eq!(mark(&mut fixture, 1, &[]).unwrap_err().kind, RejectionKind::Reseal, "version 2 was not checked");
    mark(&mut fixture, 2, &[]).unwrap();

    let unchecked = make_write(&mut fixture, &["KEY"], plan(&[]));
    assert_eq!(fixture.root(unchecked).result.unwrap_err().kind, RejectionKind::Reseal);

    merge(&mut fixture, 2, plan(&[canary()])).unwrap();
    assert_eq!(merge(&mut fixture, 2, plan(&[canary()])).unwrap_err().kind, RejectionKind::Reseal);
    merge(&mut fixture, 3, plan(&[canary()])).unwrap();
}

#[test]
fn field_write_does_not_split_a_rollout_of_several_secrets() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    start(&mut fixture, &PAIR, plan(&[canary()]));
    mark(&mut fixture, 2, &[]).unwrap();
    assert_eq!(merge(&mut fixture, 2, plan(&[canary()])).unwrap_err().kind, RejectionKind::Precondition);
}

#[test]
fn candidate_of_a_marked_secret_must_be_an_object() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    let rollout = start(&mut fixture, &["KEY"], plan(&[canary()]));
    assert_eq!(mark(&mut fixture, 2, &[2]).unwrap_err().kind, RejectionKind::Precondition);

    fixture.root(steer(rollout, RolloutAction::Abort)).result.unwrap();
    mark(&mut fixture, 2, &[2]).unwrap();
    let retry = CommandBody::RetryRollout {
        account: account("acme"),
        store: store("main"),
        secret: secret("KEY"),
        version: None,
        plan: None,
    };
    assert!(fixture.root(retry).result.unwrap_err().to_string().contains("not a JSON object"));
}
