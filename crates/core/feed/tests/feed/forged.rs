//! An edge rejects each kind of invalid message with a specific error, never publishes it, and resumes on the next
//! valid stream.

use std::sync::Arc;

use bytes::Bytes;
use feed::{FeedError, FollowerCore};
use state::{
    BatchStatement, ChangeSet, CheckpointStatement, Propagated, Signed, TypedKey,
    record::{SettingsRecord, TimeResetRecord},
};
use types::{ChainId, ClusterId, Generation, Hash, NodeId, Position, Revision, UnixMillis};
use wire::internal::{SubscribeDown, subscribe_down::Message};

use crate::harness::{
    CLUSTER, CONTROL, Edge, START_MS, TestCluster, at, batch, checkpoint, delete, deliver, error_name, next_set,
    other_key, plan_cut, position_and_state_root, put, record, signing_key,
};

/// Returns a control plane at revision 5, and an edge at revision 3.
fn fixture() -> (TestCluster, Edge, FollowerCore) {
    let mut cluster = TestCluster::new();
    cluster.write(2);
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    assert_eq!(edge.observer.position(), Some(at(3)));

    cluster.write(2);
    (cluster, edge, core)
}

/// Returns a valid signed statement of the state after `set`.
fn signed_after(state: &Propagated, set: &ChangeSet) -> Signed<BatchStatement> {
    let mut next = state.clone();
    next.accept(set).unwrap();
    signing_key().sign(next.batch_statement(CLUSTER), CONTROL, 1)
}

fn signed_again(signed: Signed<BatchStatement>, change: impl FnOnce(&mut BatchStatement)) -> Signed<BatchStatement> {
    let mut statement = signed.statement;
    change(&mut statement);
    signing_key().sign(statement, CONTROL, 1)
}

#[test]
pub(crate) fn invalid_batch_is_rejected_and_never_published() {
    let (cluster, edge, mut core) = fixture();
    let four = &cluster.sets[3..4];
    let five = &cluster.sets[4..5];
    let both = &cluster.sets[3..5];
    let good = cluster.sign();
    let held = cluster.history[3].clone();

    // Invalid change sets.
    let forged_hash = {
        let set = &cluster.sets[3];
        Arc::new(ChangeSet::from_claims(set.header, set.changes.clone(), Hash::from_bytes([9; 32])))
    };
    let changed_record = {
        let set = &cluster.sets[3];
        Arc::new(ChangeSet::from_claims(set.header, vec![put(1, "another")], set.hash))
    };
    let left_out = Arc::new(ChangeSet::from_claims(cluster.sets[3].header, vec![], cluster.sets[3].hash));
    let other_branch = Arc::new(ChangeSet::new(
        ChainId::new(0),
        at(4),
        UnixMillis::new(START_MS),
        Hash::from_bytes([8; 32]),
        vec![put(1, "x")],
    ));
    let control_only = Arc::new(next_set(
        &held,
        START_MS,
        vec![state::Change { key: TypedKey::Totals.encode(), value: Some(Bytes::from_static(b"1")) }],
    ));
    let other_chain = Arc::new(ChangeSet::new(
        ChainId::new(3),
        at(4),
        UnixMillis::new(START_MS),
        held.chain_hash(),
        vec![put(1, "x")],
    ));
    let generation = Position::new(Generation::new(2), Revision::new(4));
    let other_generation = Arc::new(ChangeSet::new(
        ChainId::new(0),
        generation,
        UnixMillis::new(START_MS),
        held.chain_hash(),
        vec![put(1, "x")],
    ));
    let no_settings =
        Arc::new(next_set(&held, START_MS, vec![state::Change { key: TypedKey::Settings.encode(), value: None }]));
    let set_two = {
        let mut settings = SettingsRecord::defaults(CLUSTER);
        settings.signer_set = 2;
        Arc::new(next_set(
            &held,
            START_MS,
            vec![state::Change { key: TypedKey::Settings.encode(), value: Some(settings.encode()) }],
        ))
    };

    // Invalid signatures.
    let mut bad_bit = good;
    bad_bit.signature[10] ^= 1;
    let by_other_key = other_key().sign(good.statement, CONTROL, 1);
    let by_unknown_signer = other_key().sign(good.statement, NodeId::new(99), 1);
    let other_set = signing_key().sign(good.statement, CONTROL, 2);
    let wrong = Hash::from_bytes([7; 32]);

    let cases: Vec<(&str, SubscribeDown, &str)> = vec![
        ("a gap", batch(five, Some(&good)), "gap"),
        ("a repeat", batch(&cluster.sets[2..5], Some(&good)), "repeat"),
        ("out of order", batch(&[cluster.sets[4].clone(), cluster.sets[3].clone()], Some(&good)), "gap"),
        ("a wrong own hash", batch(&[forged_hash, cluster.sets[4].clone()], Some(&good)), "wrong_hash"),
        ("a changed record", batch(&[changed_record, cluster.sets[4].clone()], Some(&good)), "wrong_hash"),
        ("a record left out", batch(&[left_out, cluster.sets[4].clone()], Some(&good)), "malformed"),
        ("another branch", batch(&[other_branch], Some(&good)), "wrong_previous"),
        ("a control-only record", batch(&[control_only], Some(&good)), "bad_change_set"),
        ("another chain", batch(&[other_chain], Some(&good)), "wrong_chain"),
        ("another generation", batch(&[other_generation], Some(&good)), "wrong_generation"),
        ("no signature bytes", down_with_statement(both, Bytes::from_static(b"no signature")), "malformed"),
        ("a change set cut off", truncated_batch(both, &good), "malformed"),
        ("a flipped bit in the signature", batch(both, Some(&bad_bit)), "bad_signature"),
        ("another key", batch(both, Some(&by_other_key)), "bad_signature"),
        ("an unknown signer", batch(both, Some(&by_unknown_signer)), "unknown_signer"),
        ("another signer set", batch(both, Some(&other_set)), "wrong_signer_set"),
        ("the signature of a later position", batch(four, Some(&good)), "seal_elsewhere"),
        (
            "another cluster's signature",
            batch(both, Some(&signed_again(good, |s| s.cluster = ClusterId::from_bytes([1; 16])))),
            "wrong_cluster",
        ),
        (
            "another chain's signature",
            batch(both, Some(&signed_again(good, |s| s.chain = ChainId::new(1)))),
            "wrong_chain",
        ),
        ("another chain hash", batch(both, Some(&signed_again(good, |s| s.chain_hash = wrong))), "sealed_chain_hash"),
        ("no change sets", batch(&[], Some(&good)), "protocol"),
        (
            "a signer set from nowhere",
            batch(std::slice::from_ref(&set_two), Some(&signed_after(&held, &set_two))),
            "untrusted_signer_set",
        ),
        (
            "no settings any more",
            batch(std::slice::from_ref(&no_settings), Some(&signed_after(&held, &no_settings))),
            "untrusted_signer_set",
        ),
        ("a message without content", SubscribeDown { message: None }, "protocol"),
        ("a chunk from nowhere", crate::harness::down(Message::SnapshotChunk(Default::default())), "protocol"),
    ];

    let before = edge.observer.served().map(|served| position_and_state_root(&served));
    for (case, message, fault) in cases {
        assert_eq!(error_name(core.handle(vec![message])), fault, "{case}");
        core.forget_stream();
        assert_eq!(
            edge.observer.served().map(|served| position_and_state_root(&served)),
            before,
            "{case}: nothing is shown"
        );
        assert_eq!(core.synced().map(|synced| synced.position), Some(at(3)), "{case}: nothing is held");
    }

    // After the rejections, the edge still accepts a valid batch.
    let handled = deliver(&mut core, batch(both, Some(&good)));
    assert_eq!(handled.acknowledge.map(|synced| synced.position), Some(at(5)));
    assert_eq!(
        edge.observer.served().map(|served| position_and_state_root(&served)),
        Some((at(5), cluster.propagated().state_root()))
    );

    // The disk has the same state after a restart.
    core.close().unwrap();
    assert_eq!(edge.open().synced().map(|synced| synced.position), Some(at(5)));
}

fn down_with_statement(sets: &[Arc<ChangeSet>], signed: Bytes) -> SubscribeDown {
    let mut message = batch(sets, None);
    if let Some(Message::Batch(batch)) = &mut message.message {
        batch.seal_encoded = signed;
    }
    message
}

fn truncated_batch(sets: &[Arc<ChangeSet>], signed: &Signed<BatchStatement>) -> SubscribeDown {
    let mut message = batch(sets, Some(signed));
    if let Some(Message::Batch(batch)) = &mut message.message {
        batch.change_sets_encoded[0].truncate(40);
    }
    message
}

#[test]
fn change_sets_are_buffered_until_their_signature_arrives() {
    let (cluster, edge, mut core) = fixture();
    let handled = deliver(&mut core, batch(&cluster.sets[3..4], None));
    assert!(handled.acknowledge.is_none() && !handled.fresh);
    assert_eq!(edge.observer.position(), Some(at(3)), "nothing is shown without a signature");

    core.forget_stream();
    // This succeeds only if the disconnect discarded the buffered change sets. Otherwise they would be rejected as
    // repeats.
    deliver(&mut core, batch(&cluster.sets[3..4], None));
    let handled = deliver(&mut core, batch(&cluster.sets[4..5], Some(&cluster.sign())));
    assert_eq!(
        handled.acknowledge.map(|synced| synced.position),
        Some(at(5)),
        "parts of one batch are signed by its last"
    );
}

#[test]
fn valid_batches_before_an_invalid_batch_are_applied() {
    let (mut cluster, edge, mut core) = fixture();
    let good = batch(&cluster.sets[3..5], Some(&cluster.sign()));
    cluster.write(1);
    let mut forged = cluster.sign();
    forged.signature[0] ^= 1;
    let bad = batch(&cluster.sets[5..6], Some(&forged));
    let after = batch(&cluster.sets[5..6], Some(&cluster.sign()));

    assert_eq!(error_name(core.handle(vec![good, bad, after])), "bad_signature");
    assert_eq!(edge.observer.position(), Some(at(5)));
}

#[test]
pub(crate) fn only_authentic_newer_checkpoint_is_accepted() {
    let (mut cluster, edge, mut core) = fixture();
    deliver(&mut core, batch(&cluster.sets[3..5], Some(&cluster.sign())));
    let good = cluster.checkpoint(START_MS + 2000);
    let handled = deliver(&mut core, checkpoint(&good));
    assert!(handled.fresh);
    assert_eq!(
        edge.observer.checkpoint().map(|seen| (seen.time.get(), seen.restored_wall)),
        Some((START_MS + 2000, None))
    );

    let change = |change: fn(&mut CheckpointStatement)| {
        let mut statement = good.statement;
        statement.time = UnixMillis::new(START_MS + 9000);
        change(&mut statement);
        signing_key().sign(statement, CONTROL, 1)
    };
    let mut flipped = change(|_| {});
    flipped.signature[3] ^= 1;
    let mut later = change(|_| {});
    // The signature covers the time, so a relay cannot make an old checkpoint look new.
    later.statement.time = UnixMillis::new(START_MS + 10_000);
    cluster.write(1);

    let cases = [
        ("a flipped bit", flipped, "bad_signature"),
        ("another time", later, "bad_signature"),
        ("an unknown signer", other_key().sign(good.statement, NodeId::new(5), 1), "unknown_signer"),
        ("another cluster's", change(|s| s.cluster = ClusterId::from_bytes([0; 16])), "wrong_cluster"),
        ("another chain's", change(|s| s.chain = ChainId::new(9)), "wrong_chain"),
        ("another root", change(|s| s.state_root = Hash::from_bytes([1; 32])), "checkpoint_fork"),
        ("another hash", change(|s| s.chain_hash = Hash::from_bytes([1; 32])), "checkpoint_fork"),
        (
            "another generation",
            change(|s| s.position = Position::new(Generation::new(2), Revision::new(5))),
            "wrong_generation",
        ),
        ("a position not sent", cluster.checkpoint(START_MS + 9000), "checkpoint_ahead"),
    ];
    for (case, forged, fault) in cases {
        assert_eq!(error_name(core.handle(vec![checkpoint(&forged)])), fault, "{case}");
    }

    // Checkpoints that are not newer are skipped without an error.
    for (case, old) in
        [("the same again", good), ("an older one", change(|s| s.time = UnixMillis::new(START_MS + 1000)))]
    {
        let handled = deliver(&mut core, checkpoint(&old));
        assert_eq!(
            handled.skipped.iter().map(feed::VerifyError::name).collect::<Vec<_>>(),
            ["old_checkpoint"],
            "{case}"
        );
        assert!(!handled.fresh, "{case} is no sign of life");
    }
    assert_eq!(edge.observer.checkpoint().map(|seen| seen.time.get()), Some(START_MS + 2000));

    deliver(&mut core, checkpoint(&change(|_| {})));
    assert_eq!(edge.observer.checkpoint().map(|seen| seen.time.get()), Some(START_MS + 9000));
}

#[test]
fn signed_fork_is_rejected() {
    // A control node signs a history that differs from the edge's. The signature is valid, but the edge rejects the
    // batch because the hashes do not chain.
    let (cluster, edge, mut core) = fixture();
    let branch = Arc::new(next_set(&cluster.history[2], START_MS, vec![delete(1), put(2, "other")]));
    let signed = signed_after(&cluster.history[2], &branch);
    assert_eq!(error_name(core.handle(vec![batch(&[branch], Some(&signed))])), "repeat");
    assert_eq!(edge.observer.position(), Some(at(3)));
}

#[test]
fn fork_rejection_has_its_own_error() {
    let (_, _, mut core) = fixture();
    let rejected = |kind: wire::internal::RefusedKind| {
        crate::harness::down(Message::Refused(wire::internal::Refused {
            kind: kind.into(),
            message: "because".into(),
            retry_after_ms: 7,
            ..Default::default()
        }))
    };

    assert_eq!(error_name(core.handle(vec![rejected(wire::internal::RefusedKind::Fork)])), "fork");
    let error = core.handle(vec![rejected(wire::internal::RefusedKind::Behind)]).unwrap_err();
    assert!(matches!(error, FeedError::Rejected { kind: "REFUSED_KIND_BEHIND", retry_after_ms: 7, .. }), "{error}");
}

/// Returns the changes that activate `set`.
fn set_changes(set: &state::record::SignerSetRecord) -> Vec<state::Change> {
    let mut settings = SettingsRecord::defaults(CLUSTER);
    settings.signer_set = set.version;
    vec![
        state::Change { key: TypedKey::Settings.encode(), value: Some(settings.encode()) },
        state::Change { key: TypedKey::SignerSet { version: set.version }.encode(), value: Some(set.encode()) },
    ]
}

#[test]
fn new_signer_set_requires_signature_from_previous_set() {
    let (mut cluster, edge, mut core) = fixture();
    deliver(&mut core, batch(&cluster.sets[3..5], Some(&cluster.sign_with(&signing_key(), 1))));

    // A set that its predecessor has not signed is rejected.
    let mut second = crate::harness::first_set();
    second.version = 2;
    second.keys[0].key = other_key().public();
    let unsigned = cluster.next_set(set_changes(&second));
    let signed = |cluster: &TestCluster, set: &ChangeSet| {
        let mut next = cluster.propagated().clone();
        next.accept(set).unwrap();
        other_key().sign(next.batch_statement(CLUSTER), CONTROL, 2)
    };
    assert_eq!(
        error_name(core.handle(vec![batch(&[Arc::new(unsigned.clone())], Some(&signed(&cluster, &unsigned)))])),
        "untrusted_signer_set"
    );

    // The new signer set is accepted once a member of the old set has signed it.
    second.signatures = vec![feed::sign_signer_set(&signing_key(), CONTROL, CLUSTER, &second)];
    cluster.commit(set_changes(&second));
    let old = cluster.sign_with(&signing_key(), 1);
    assert_eq!(
        error_name(core.handle(vec![batch(&cluster.sets[5..], Some(&old))])),
        "wrong_signer_set",
        "the old set signs no more"
    );
    deliver(&mut core, batch(&cluster.sets[5..], Some(&cluster.sign_with(&other_key(), 2))));
    assert_eq!(edge.observer.position(), Some(at(6)));
    assert_eq!(error_name(core.handle(vec![checkpoint(&cluster.checkpoint(START_MS + 1))])), "wrong_signer_set");

    core.close().unwrap();
    assert_eq!(edge.open().published(), Some(at(6)), "after a restart the set is reached from the pinned one again");

    // A new edge can verify the new signer set from a snapshot, which also contains the old set.
    let fresh = Edge::new(&cluster.clock);
    let mut core = fresh.open();
    let cut = plan_cut(cluster.propagated().clone(), cluster.sign_with(&other_key(), 2).encode(), None, 1 << 20);
    let chunks =
        (0..cut.chunks()).map(|index| crate::harness::down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    let begin = crate::harness::down(Message::SnapshotBegin(cut.begin(0)));
    let end = crate::harness::down(Message::SnapshotEnd(wire::internal::SnapshotEnd {}));
    core.handle([begin].into_iter().chain(chunks).chain([end]).collect()).unwrap();
    assert_eq!(fresh.observer.position(), Some(at(6)));
}

#[test]
fn signature_from_revoked_node_is_rejected() {
    let (cluster, edge, mut core) = fixture();
    deliver(&mut core, batch(&cluster.sets[3..5], Some(&cluster.sign())));

    let key = TypedKey::Node { node: CONTROL }.encode();
    let mut record = cluster.propagated().node(CONTROL).unwrap().unwrap();
    record.revoked = Some(UnixMillis::new(START_MS));
    let revoked = cluster.next_set(vec![state::Change { key, value: Some(record.encode()) }]);
    let mut next = cluster.propagated().clone();
    next.accept(&revoked).unwrap();
    let own_statement = signing_key().sign(next.batch_statement(CLUSTER), CONTROL, 1);
    assert_eq!(error_name(core.handle(vec![batch(&[Arc::new(revoked)], Some(&own_statement))])), "revoked_signer");

    // A snapshot from the revoked signer is rejected too.
    let cut = plan_cut(next, own_statement.encode(), None, 1 << 20);
    let fresh = Edge::new(&cluster.clock);
    let chunks =
        (0..cut.chunks()).map(|index| crate::harness::down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    let begin = crate::harness::down(Message::SnapshotBegin(cut.begin(0)));
    let end = crate::harness::down(Message::SnapshotEnd(wire::internal::SnapshotEnd {}));
    let all = [begin].into_iter().chain(chunks).chain([end]).collect();
    assert_eq!(error_name(fresh.open().handle(all)), "revoked_signer");
    assert_eq!(edge.observer.position(), Some(at(5)));
}

#[test]
fn empty_change_sets_count_towards_buffer_limit() {
    let (_, _, mut core) = fixture();
    let empty = wire::internal::Batch {
        change_sets_encoded: vec![Bytes::new(); (64 << 20) / 64 + 1],
        seal_encoded: Bytes::new(),
    };
    assert_eq!(error_name(core.handle(vec![crate::harness::down(Message::Batch(empty))])), "too_large");
}

#[test]
fn time_reset_invalidates_earlier_checkpoints() {
    let (mut cluster, edge, mut core) = fixture();
    let from = UnixMillis::new(START_MS + 86_400_000);
    let to = UnixMillis::new(START_MS);
    deliver(&mut core, batch(&cluster.sets[3..], Some(&cluster.sign())));
    deliver(&mut core, checkpoint(&cluster.checkpoint(from.get())));
    let withheld = cluster.checkpoint(from.get() + 1000);

    let reset = TimeResetRecord { count: 1, position: at(6), from, to, peak: from, is_complete: true };
    let set = cluster.commit(vec![record(TypedKey::TimeReset, reset.encode())]);
    deliver(&mut core, batch(&[set], Some(&cluster.sign())));

    for time in [START_MS + 1000, START_MS + 2000] {
        let before = core.checkpoint_time();
        assert!(before < Some(from));
        assert!(!core.handle(vec![checkpoint(&withheld)]).unwrap().fresh);
        assert_eq!(core.checkpoint_time(), before);
        deliver(&mut core, checkpoint(&cluster.checkpoint(time)));
        assert_eq!(core.checkpoint_time(), Some(UnixMillis::new(time)));

        core.close().unwrap();
        core = edge.open();
    }
}

/// At a restart, a stored checkpoint from a former signer is discarded if it is newer than the last change set.
#[test]
fn former_signer_cannot_make_replica_look_fresh() {
    for (time, is_kept) in [(START_MS, true), (START_MS + 60_000, false)] {
        let (mut cluster, edge, mut core) = fixture();
        deliver(&mut core, batch(&cluster.sets[3..], Some(&cluster.sign())));
        deliver(&mut core, checkpoint(&cluster.checkpoint(time)));

        let mut second = crate::harness::first_set();
        second.version = 2;
        second.keys[0].key = other_key().public();
        second.signatures = vec![feed::sign_signer_set(&signing_key(), CONTROL, CLUSTER, &second)];
        let set = cluster.commit(set_changes(&second));
        deliver(&mut core, batch(&[set], Some(&cluster.sign_with(&other_key(), 2))));

        core.close().unwrap();
        assert_eq!(edge.open().checkpoint_time(), is_kept.then_some(UnixMillis::new(time)));
    }
}
