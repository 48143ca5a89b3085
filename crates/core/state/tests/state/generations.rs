//! A restored state continues in a new generation.

use state::{
    AuditEntry, AuditPrincipal, CommandBody, CommandKind, EnvelopeHolder, GenerationError, GenerationPlan, Key,
    Keyspace, RESTORE_REVISION_GAP, SignedGeneration, State, Statement, StatementError, TypedKey, Write,
    begin_generation,
    record::{EnvelopeRecord, MemberKey, NodeRole},
};
use types::{Generation, KekEpoch, KeyDomain, NodeId, Position, Revision, UnixMillis};

use crate::fixture::{Fixture, account, count_session_records, hash, new_node, operator};

const NEW: NodeId = NodeId::new(9);

pub(crate) fn signature(bytes: &[u8]) -> [u8; 64] {
    std::array::from_fn(|offset| bytes[offset % bytes.len()])
}

fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture
        .root(CommandBody::CreateAccount { account: account("main"), name: "main".parse().unwrap() })
        .result
        .unwrap();
    fixture
}

pub(crate) fn generation_plan() -> GenerationPlan {
    let envelope = TypedKey::Envelope {
        domain: KeyDomain::global(),
        epoch: KekEpoch::new(1),
        recipient: EnvelopeHolder::Node(NEW),
    };
    GenerationPlan {
        time: UnixMillis::new(5000),
        above: Revision::new(70),
        supersedes: Generation::default(),
        nodes: vec![new_node(9, "control-9", NodeRole::Control)],
        remove: vec![NodeId::new(1)],
        signers: vec![MemberKey { node: NEW, key: [5; 32] }],
        threshold: 1,
        writes: vec![Write { key: envelope.encode(), value: Some(EnvelopeRecord { bytes: vec![1; 40] }.encode()) }],
    }
}

fn at(generation: u32, revision: u64) -> Position {
    Position::new(Generation::new(generation), Revision::new(revision))
}

#[test]
fn restored_revision_exceeds_every_edge_revision() {
    let fixture = fixture();
    let begun = begin_generation(&fixture.state, &generation_plan(), signature).unwrap();

    // The new generation is audited like any other change. Its entry follows the restored head, and becomes the new
    // head.
    let before = fixture.state.audit_head().unwrap();
    let after = begun.state.audit_head().unwrap();
    assert_eq!((begun.audit.sequence, begun.audit.previous), (before.sequence + 1, before.hash));
    assert_eq!((after.sequence, after.hash), (begun.audit.sequence, AuditEntry::hash_of(&begun.audit.encode())));
    assert_eq!(
        (&begun.audit.principal, begun.audit.action),
        (&AuditPrincipal::RecoveryKey, CommandKind::BeginGeneration)
    );

    let state = &begun.state;
    let statement = begun.signed.statement;
    assert_eq!((statement.begins, statement.restored), (at(2, 71), fixture.state.position()));
    assert_eq!(
        (statement.restored_hash, statement.cluster),
        (fixture.state.chain_hash(), begun.state.settings().unwrap().unwrap().cluster)
    );
    assert_eq!(begun.signed.signature, signature(&statement.signing_bytes()));

    assert_eq!(state.position(), at(2, 72));
    let kept = state.generation_record(Generation::new(2)).unwrap().unwrap();
    assert_eq!(SignedGeneration::decode(&kept.signed), Ok(begun.signed));

    let set = state.signer_set_by_version(2).unwrap().unwrap();
    assert_eq!((set.hash(statement.cluster), set.version), (statement.signer_set_hash, statement.signer_set));
    assert_eq!(state.settings().unwrap().unwrap().signer_set, 2);
    assert_eq!(state.first_signer_set().unwrap().map(|set| set.version), Some(2), "who joins now pins this one");
    assert_eq!(fixture.state.first_signer_set().unwrap().map(|set| set.version), Some(1));

    // A removed node is revoked, and cannot open anything that is sealed from now on.
    assert_eq!(state.settings().unwrap().unwrap().dek_era, 1);
    assert_eq!(state.node(NodeId::new(1)).unwrap().unwrap().revoked, Some(UnixMillis::new(5000)));
    assert_eq!(state.node(NEW).unwrap().unwrap().created, UnixMillis::new(5000));
    let envelope = |node| state.envelope(&KeyDomain::global(), KekEpoch::new(1), EnvelopeHolder::Node(node)).unwrap();
    assert!(envelope(NEW).is_some() && envelope(NodeId::new(2)).is_some() && envelope(NodeId::new(1)).is_none());
    assert_eq!(state.account(account("main")).unwrap(), fixture.state.account(account("main")).unwrap());

    // A restore produces two change sets, which continue the backup's hash chain. The signed statement covers the first
    // set.
    let [first, second] = &begun.sets;
    assert_eq!(
        (first.header.previous, first.hash, second.header.previous),
        (fixture.state.chain_hash(), statement.chain_hash, first.hash)
    );
    assert_eq!((first.position(), second.position()), (at(2, 71), at(2, 72)));
}

#[test]
fn restored_state_accepts_commands_after_reload() {
    let mut fixture = fixture();
    let begun = begin_generation(&fixture.state, &generation_plan(), signature).unwrap();
    let loaded = State::from_records(begun.state.records()).unwrap();
    assert_eq!((loaded.head(), loaded.state_root()), (begun.state.head(), begun.state.state_root()));
    assert_eq!((loaded.applied_index(), loaded.last_time()), (fixture.state.applied_index(), UnixMillis::new(5000)));

    fixture.follower = loaded.propagated().clone();
    fixture.state = loaded;
    let body = CommandBody::CreateAccount { account: account("other"), name: "other".parse().unwrap() };
    let applied = fixture.apply(operator("root"), None, body);
    assert_eq!(applied.result.unwrap().position, at(2, 73));

    let twice = begin_generation(
        &fixture.state,
        &GenerationPlan { nodes: Vec::new(), remove: Vec::new(), ..generation_plan() },
        signature,
    )
    .unwrap();
    assert_eq!(twice.signed.statement.begins, at(3, 74), "the restored revision counts where it is higher");
}

#[test]
fn invalid_restore_plan_returns_specific_error() {
    let fixture = fixture();
    type Change = fn(&mut GenerationPlan);
    type Expected = fn(&GenerationError) -> bool;
    let cases: [(&str, Change, Expected); 9] = [
        ("no signers", |plan| plan.signers.clear(), |e| matches!(e, GenerationError::Signers(_))),
        ("a threshold nobody reaches", |plan| plan.threshold = 2, |e| matches!(e, GenerationError::Signers(_))),
        (
            "a signer that is removed",
            |plan| plan.signers[0].node = NodeId::new(1),
            |e| matches!(e, GenerationError::Signers(_)),
        ),
        (
            "an edge as signer",
            |plan| plan.signers[0].node = NodeId::new(2),
            |e| matches!(e, GenerationError::Signers(_)),
        ),
        ("a node that is there", |plan| plan.nodes[0].id = NodeId::new(2), |e| matches!(e, GenerationError::Nodes(_))),
        (
            "a node that is not there",
            |plan| plan.remove = vec![NodeId::new(77)],
            |e| matches!(e, GenerationError::Nodes(_)),
        ),
        (
            "a record that is not the restorer's",
            |plan| plan.writes.push(Write { key: TypedKey::Settings.encode(), value: None }),
            |e| matches!(e, GenerationError::Record(_)),
        ),
        (
            "a key that is none",
            |plan| plan.writes.push(Write { key: Key::from_bytes([Keyspace::Totals.number(), 1]), value: None }),
            |e| matches!(e, GenerationError::Record(_)),
        ),
        (
            "no revision left",
            |plan| plan.above = Revision::new(u64::MAX),
            |e| matches!(e, GenerationError::Exhausted(_)),
        ),
    ];

    for (case, change, expected) in cases {
        let mut plan = generation_plan();
        change(&mut plan);
        let error = begin_generation(&fixture.state, &plan, signature).unwrap_err();
        assert!(expected(&error), "{case}: {error}");
    }

    assert_eq!(begin_generation(&State::empty(), &generation_plan(), signature).unwrap_err(), GenerationError::Empty);

    let key = TypedKey::Recovery.encode();
    let records: Vec<_> = fixture.state.records().filter(|(other, _)| *other != key).collect();
    // Without this record the state root does not match the head, so the records cannot be loaded.
    assert!(State::from_records(records).is_err());
    assert!(RESTORE_REVISION_GAP > u64::from(u32::MAX));
}

#[test]
fn signature_covers_whole_generation_statement() {
    let signed = begin_generation(&fixture().state, &generation_plan(), signature).unwrap().signed;
    let bytes = signed.encode();
    assert_eq!(bytes.len(), 242);
    assert_eq!(SignedGeneration::decode(&bytes), Ok(signed));

    let signed_bytes = signed.statement.signing_bytes();
    for offset in 2..178 {
        let mut other = bytes.to_vec();
        other[offset] ^= 1;
        let other = SignedGeneration::decode(&other).unwrap();
        assert_ne!(other.statement.signing_bytes(), signed_bytes, "byte {offset}");
    }

    for length in 0..bytes.len() {
        assert_eq!(SignedGeneration::decode(&bytes[..length]), Err(StatementError::Length { bytes: length }));
    }

    let mut other = bytes.to_vec();
    other[1] = 1;
    assert_eq!(SignedGeneration::decode(&other), Err(StatementError::Type { got: 1, expected: 4 }));
}

#[test]
fn restore_invalidates_all_dashboard_sessions() {
    let mut fixture = Fixture::empty();
    let mut init = crate::fixture::init();
    init.settings.feature_level = state::FEATURE_LEVEL_MAX;
    fixture.apply(state::Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

    for code in ["spent", "open"] {
        fixture.root(CommandBody::CreateSignInCode { code: hash(code) }).result.unwrap();
    }
    fixture.root(CommandBody::StartSession { code: hash("spent"), session: hash("session") }).result.unwrap();

    let begun = begin_generation(&fixture.state, &generation_plan(), signature).unwrap();
    assert_eq!([&fixture.state, &begun.state].map(count_session_records), [6, 0]);
}
