//! A node replaces its registered keys.

use state::{
    CommandBody, NewSignerSet, RejectionKind,
    record::{MemberKey, SetSignature},
};
use types::{KekEpoch, KeyDomain, NodeId};

use crate::fixture::Fixture;

const CONTROL: NodeId = NodeId::new(1);
const EDGE: NodeId = NodeId::new(2);

fn replace(
    fixture: &mut Fixture,
    node: NodeId,
    old: u8,
    new: u8,
    signer_set: Option<NewSignerSet>,
) -> Result<(), RejectionKind> {
    let body = CommandBody::ReplaceNodeKeys {
        node,
        replaces: vec![old; 44],
        public_key: vec![new; 44],
        envelope_key: vec![new; 32],
        signer_set,
    };
    fixture.apply_as_node(body).result.map(drop).map_err(|rejection| rejection.kind)
}

fn replace_both() -> Fixture {
    let mut fixture = Fixture::bootstrapped_at(9);
    fixture.root(CommandBody::RequestNodeKeys { node: EDGE }).result.unwrap();
    replace(&mut fixture, EDGE, 2, 20, None).unwrap();
    fixture.apply_as_node(CommandBody::NoteOldNodeKey { node: EDGE }).result.unwrap();

    let signatures = vec![SetSignature { signer: CONTROL, signature: vec![0; 64] }];
    let set =
        NewSignerSet { version: 2, threshold: 1, keys: vec![MemberKey { node: CONTROL, key: [10; 32] }], signatures };
    replace(&mut fixture, CONTROL, 1, 10, Some(set)).unwrap();
    fixture
}

/// The rotation replaces both the current KEK epoch and the next one.
#[test]
fn replacing_node_keys_starts_kek_rotation() {
    let mut fixture = replace_both();
    fixture.root(CommandBody::RotateKek { domains: Vec::new(), reseal: false }).result.unwrap();

    assert_eq!(fixture.state.kek_rotation().unwrap().unwrap().replaces, [(KeyDomain::global(), KekEpoch::new(2))]);
    assert_eq!(fixture.follower.key_request(EDGE).unwrap(), None);
    assert_eq!(
        [CONTROL, EDGE].map(|node| fixture.state.replaced_keys(node).unwrap().unwrap().authority),
        [Some(1), None]
    );
    assert!(fixture.state.trust().unwrap().is_none());
}

/// The command must name the node's current key, and the new key must never have been used.
#[test]
fn invalid_node_key_replacement_is_rejected() {
    let mut fixture = replace_both();
    assert_eq!(replace(&mut fixture, EDGE, 2, 21, None), Err(RejectionKind::Precondition));
    for used in [2, 10] {
        assert_eq!(replace(&mut fixture, EDGE, 20, used, None), Err(RejectionKind::AlreadyExists));
    }
    assert_eq!(replace(&mut fixture, CONTROL, 10, 11, None), Err(RejectionKind::InvalidArgument));

    replace(&mut fixture, EDGE, 20, 21, None).unwrap();
    assert!(fixture.state.replaced_keys(EDGE).unwrap().unwrap().old_key_seen.is_some());

    fixture.root(CommandBody::RemoveNode { node: EDGE }).result.unwrap();
    assert_eq!(replace(&mut fixture, EDGE, 21, 22, None), Err(RejectionKind::Precondition));

    assert!(replace(&mut Fixture::bootstrapped_at(8), EDGE, 2, 20, None).is_err());
}
