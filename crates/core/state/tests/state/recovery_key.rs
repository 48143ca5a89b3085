//! Commands that race with the replacement of the recovery key.

use std::time::Duration;

use state::{
    AuthorityShare, CommandBody, EnvelopeHolder, Modifier, NewRecoveryKey, Principal, RecoveryEnvelopes, RejectionKind,
    record::{EnvelopeRecord, LinkStatement, RecoveryLink, RecoveryRecord},
};
use types::{KekEpoch, KeyDomain, NodeId};

use crate::fixture::{self, Fixture};

const FIRST: u8 = 9;

fn seal_for(key: u8) -> RecoveryEnvelopes {
    let envelope = EnvelopeRecord { bytes: vec![key; 40] };
    RecoveryEnvelopes {
        signing_key: [key; 32],
        keks: vec![(KeyDomain::global(), KekEpoch::new(1), envelope.clone())],
        authority: AuthorityShare { number: 1, envelope },
    }
}

fn replace(fixture: &mut Fixture, from: u8, to: u8, envelopes: RecoveryEnvelopes) -> Result<(), RejectionKind> {
    let statement = LinkStatement::new(fixture::init().cluster, [from; 32], [to; 32], &[to; 32]);
    let new = NewRecoveryKey {
        key: RecoveryRecord { signing_key: [to; 32], envelope_key: vec![to; 32], first_set: Vec::new() },
        link: RecoveryLink { statement, signature: vec![0; 64] },
        confirmed_by: None,
        is_reviewed: false,
        envelopes,
    };
    fixture.root(CommandBody::ReplaceRecoveryKey(Box::new(new))).result.map(drop).map_err(|rejection| rejection.kind)
}

fn recover(fixture: &mut Fixture, name: &str, key: u8) -> Result<(), RejectionKind> {
    let expires = fixture.state.last_time().plus(Duration::from_secs(3600));
    let body = CommandBody::RecoverAccess { token: fixture::token(name), hash: fixture::hash(name), expires };
    let mut command = fixture.command(Principal::Node { node: NodeId::new(1) }, None, body);
    command.modifiers.push(Modifier::ExpectRecoveryKey([key; 32]));
    fixture.apply_command(&command).result.map(drop).map_err(|rejection| rejection.kind)
}

#[test]
fn key_changes_only_together_with_all_its_envelopes() {
    let mut fixture = Fixture::bootstrapped_at(12);
    let incomplete = RecoveryEnvelopes { keks: Vec::new(), ..seal_for(10) };
    assert_eq!(replace(&mut fixture, FIRST, 10, incomplete), Err(RejectionKind::Reseal));
    assert_eq!(replace(&mut fixture, FIRST, 10, seal_for(FIRST)), Err(RejectionKind::Reseal));
    assert_eq!(fixture.follower.recovery().unwrap().unwrap().signing_key, [FIRST; 32]);

    replace(&mut fixture, FIRST, 10, seal_for(10)).unwrap();
    let sealed = Some(seal_for(10).authority.envelope);
    assert_eq!(fixture.follower.recovery_envelope(&KeyDomain::global(), KekEpoch::new(1)).unwrap(), sealed);
    assert_eq!(fixture.state.authority().unwrap().unwrap().envelope(EnvelopeHolder::Recovery), sealed.as_ref());
    assert!(fixture.state.is_known_withdrawal(fixture.state.recovery_job().unwrap().unwrap().position));
}

#[test]
fn former_key_neither_returns_nor_names_another_successor() {
    let mut fixture = Fixture::bootstrapped_at(12);
    replace(&mut fixture, FIRST, 10, seal_for(10)).unwrap();

    assert_eq!(replace(&mut fixture, FIRST, 11, seal_for(11)), Err(RejectionKind::Precondition));
    assert_eq!(replace(&mut fixture, 10, FIRST, seal_for(FIRST)), Err(RejectionKind::InvalidArgument));
    assert_eq!(replace(&mut fixture, 10, 10, seal_for(10)), Err(RejectionKind::InvalidArgument));
}

#[test]
fn former_key_keeps_no_token_whichever_command_comes_first() {
    let mut fixture = Fixture::bootstrapped_at(12);
    recover(&mut fixture, "early", FIRST).unwrap();
    replace(&mut fixture, FIRST, 10, seal_for(10)).unwrap();

    assert_eq!(fixture.state.operator_by_id(fixture::token("early")).unwrap(), None);
    assert_eq!(recover(&mut fixture, "late", FIRST), Err(RejectionKind::Precondition));
    recover(&mut fixture, "owner", 10).unwrap();
}

#[test]
fn review_stays_due_through_a_second_replacement() {
    let mut fixture = Fixture::bootstrapped_at(12);
    recover(&mut fixture, "thief", FIRST).unwrap();
    replace(&mut fixture, FIRST, 10, seal_for(10)).unwrap();
    replace(&mut fixture, 10, 11, seal_for(11)).unwrap();
    assert!(fixture.state.recovery_job().unwrap().unwrap().needs_review);
}

#[test]
fn no_token_from_before_the_level_replaces_the_key_without_a_control_node() {
    let mut fixture = Fixture::bootstrapped_at(11);
    let to = types::FeatureLevel::new(12);
    fixture
        .apply_as_node(CommandBody::UpdateNode { node: NodeId::new(1), address: None, feature_level: to })
        .result
        .unwrap();
    fixture.root(CommandBody::RaiseFeatureLevel { to }).result.unwrap();

    assert_eq!(replace(&mut fixture, FIRST, 10, seal_for(10)), Err(RejectionKind::Denied));
    assert!(fixture.state.recovery_use().unwrap().unwrap().admits(None, Some(NodeId::new(1))));
}
