//! Tests what an edge accepts and rejects after the control plane is restored in a new generation.

use feed::{Anchor, FollowerCore};
use seams::sim::SimEntropy;
use state::{Signed, SignedGeneration};
use types::{Generation, NodeId, Position, Revision};
use wire::internal::{GenerationBegun, SnapshotEnd, SubscribeDown, subscribe_down::Message};

use crate::harness::{
    CLUSTER, Edge, TestCluster, at, batch, deliver, down, error_name, other_key, plan_cut, put, recovery_key,
};

const NEW: NodeId = NodeId::new(2);

fn begun(signed: &SignedGeneration) -> SubscribeDown {
    down(Message::Generation(GenerationBegun { signed_encoded: signed.encode(), ..Default::default() }))
}

fn snapshot(cluster: &TestCluster) -> Vec<SubscribeDown> {
    let cut = plan_cut(cluster.propagated().clone(), cluster.sign().encode(), None, 1 << 20);
    let chunks = (0..cut.chunks()).map(|index| down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    let end = down(Message::SnapshotEnd(SnapshotEnd {}));
    [down(Message::SnapshotBegin(cut.begin(0)))].into_iter().chain(chunks).chain([end]).collect()
}

/// Returns a control plane with a recovery key, and a fully synced edge, both at revision 8.
fn fixture() -> (TestCluster, Edge, FollowerCore) {
    let mut cluster = TestCluster::new();
    cluster.set_recovery_key(&recovery_key());
    cluster.write(6);
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    assert_eq!(edge.observer.position(), Some(at(8)));
    (cluster, edge, core)
}

fn in_generation_2(revision: u64) -> Position {
    Position::new(Generation::new(2), Revision::new(revision))
}

#[test]
fn signed_generation_is_adopted_and_survives_crash() {
    for seed in 0..20 {
        let (mut cluster, edge, mut core) = fixture();
        let signed = cluster.recover(5, 40, NEW, &recovery_key());
        assert_eq!((signed.statement.begins, signed.statement.restored), (in_generation_2(41), at(5)));

        deliver(&mut core, begun(&signed));
        assert_eq!(edge.observer.position(), Some(at(8)), "what is held is served until the new state is proven");
        core.handle(snapshot(&cluster)).unwrap();
        assert_eq!(edge.observer.position(), Some(in_generation_2(42)));

        edge.crash(core, &SimEntropy::new(seed));
        let mut core = edge.open();
        assert_eq!(core.published(), Some(in_generation_2(42)), "seed {seed}");

        let set = cluster.commit(vec![put(3, "later")]);
        deliver(&mut core, batch(&[set], Some(&cluster.sign())));
        assert_eq!(edge.observer.position(), Some(in_generation_2(43)));
    }
}

#[test]
fn edge_skips_missed_generations() {
    let (mut cluster, edge, mut core) = fixture();
    let first = cluster.recover(5, 40, NEW, &recovery_key());
    cluster.write(3);
    let then = cluster.recover(43, 60, NodeId::new(3), &recovery_key());
    let third = Position::new(Generation::new(3), Revision::new(62));
    assert_eq!((then.statement.restored, cluster.position()), (in_generation_2(43), third));

    core.handle([begun(&first), begun(&then)].into_iter().chain(snapshot(&cluster)).collect()).unwrap();
    assert_eq!(edge.observer.position(), Some(third));

    // Replaying the intermediate generation's statement does not roll the edge back.
    deliver(&mut core, begun(&first));
    core.close().unwrap();
    assert_eq!(edge.open().published(), Some(third));
}

#[test]
fn previous_generation_is_never_accepted_again() {
    let (mut cluster, edge, mut core) = fixture();
    let mut old = TestCluster::new();
    old.set_recovery_key(&recovery_key());
    old.write(20);

    let signed = cluster.recover(5, 40, NEW, &recovery_key());
    deliver(&mut core, begun(&signed));
    core.handle(snapshot(&cluster)).unwrap();

    assert_eq!(error_name(core.handle(vec![batch(&old.sets[8..], Some(&old.sign()))])), "wrong_generation");
    assert_eq!(error_name(core.handle(snapshot(&old))), "wrong_generation");

    // The edge loses its replica, but its chain metadata still records the generation that it followed.
    drop(core);
    edge.remove_files("edge/log/");
    edge.remove_files("edge/snapshots");
    edge.lose_table();
    let mut core = edge.open();
    assert_eq!((core.synced(), core.published()), (None, None));

    assert_eq!(error_name(core.handle(snapshot(&old))), "untrusted_generation");
    core.handle(snapshot(&cluster)).unwrap();
    assert_eq!(core.synced().map(|synced| synced.position), Some(in_generation_2(42)));
}

#[test]
fn new_generation_requires_recovery_key_signature() {
    let statement = |cluster: &mut TestCluster, key: &feed::SigningKey| cluster.recover(5, 40, NEW, key);
    let (mut cluster, edge, mut core) = fixture();
    let bad = statement(&mut cluster, &other_key());
    assert_eq!(error_name(core.handle(vec![begun(&bad)])), "untrusted_generation", "of another key");
    assert_eq!(error_name(core.handle(snapshot(&cluster))), "wrong_generation", "without a statement");
    assert_eq!(
        error_name(core.handle(vec![batch(&cluster.sets[40..], Some(&cluster.sign()))])),
        "wrong_generation",
        "as change sets"
    );
    let truncated = GenerationBegun { signed_encoded: bad.encode().slice(..100), ..Default::default() };
    assert_eq!(error_name(core.handle(vec![down(Message::Generation(truncated))])), "malformed");

    // The announced generation statement is valid, but the snapshot that follows contains a different one.
    let (mut cluster, ..) = fixture();
    let good = statement(&mut cluster, &recovery_key());
    let (mut forged, ..) = fixture();
    statement(&mut forged, &other_key());
    deliver(&mut core, begun(&good));
    assert_eq!(error_name(core.handle(snapshot(&forged))), "untrusted_generation");

    // The announcement of a generation is valid only until its stream closes.
    deliver(&mut core, begun(&good));
    core.forget_stream();
    assert_eq!(error_name(core.handle(snapshot(&cluster))), "wrong_generation");

    // This generation begins below the edge's position, so the edge's log could not continue there.
    let (mut cluster, ..) = fixture();
    let below = cluster.recover(5, 5, NEW, &recovery_key());
    assert_eq!(below.statement.begins, in_generation_2(6));
    assert_eq!(error_name(core.handle(vec![begun(&below)])), "untrusted_generation");
    assert_eq!(edge.observer.position(), Some(at(8)), "what is held stays");
    core.handle(vec![begun(&good)]).unwrap();
}

#[test]
fn pinned_recovery_key_cannot_be_replaced() {
    let (mut cluster, edge, mut core) = fixture();
    cluster.set_recovery_key(&other_key());
    deliver(&mut core, batch(&cluster.sets[8..], Some(&cluster.sign())));
    core.close().unwrap();
    let mut core = edge.open();

    let usurped = cluster.recover(9, 40, NEW, &other_key());
    assert_eq!(error_name(core.handle(vec![begun(&usurped)])), "untrusted_generation");

    let (mut cluster, ..) = fixture();
    let good = cluster.recover(5, 40, NEW, &recovery_key());
    deliver(&mut core, begun(&good));
    core.handle(snapshot(&cluster)).unwrap();
    assert_eq!(edge.observer.position(), Some(in_generation_2(42)));
}

#[test]
fn new_edge_verifies_generation_against_its_trust_anchor() {
    let (mut cluster, ..) = fixture();
    let signed = cluster.recover(5, 40, NEW, &recovery_key());
    cluster.adopt(&[NEW, NodeId::new(3)], &[NEW]);
    let set = cluster.propagated().signer_set_by_version(signed.statement.signer_set).unwrap().unwrap();
    let first = Edge::new(&cluster.clock).anchor;

    let cases = [
        ("the first set", first, None),
        (
            "the first set and the recovery key",
            Anchor { recovery: Some(recovery_key().public()), ..first },
            Some(in_generation_2(43)),
        ),
        ("the first set and another key", Anchor { recovery: Some(other_key().public()), ..first }, None),
        ("the generation's own set", Anchor::from_signer_set(CLUSTER, &set), Some(in_generation_2(43))),
    ];

    for (case, anchor, published) in cases {
        let mut edge = Edge::new(&cluster.clock);
        edge.anchor = anchor;
        let mut core = edge.open();
        let result = core.handle(snapshot(&cluster));
        assert_eq!(result.is_ok(), published.is_some(), "{case}: {result:?}");
        assert_eq!(edge.observer.position(), published, "{case}");
        core.close().unwrap();
        assert_eq!(edge.open().published(), published, "{case}, after a restart");
    }
}

#[test]
fn batch_signature_from_previous_generation_is_rejected() {
    let (mut cluster, _, mut core) = fixture();
    let old = cluster.sign();
    let signed = cluster.recover(5, 40, NEW, &recovery_key());
    deliver(&mut core, begun(&signed));
    core.handle(snapshot(&cluster)).unwrap();

    let set = cluster.commit(vec![put(1, "new")]);
    assert_eq!(error_name(core.handle(vec![batch(&[set], Some(&Signed { ..old }))])), "seal_elsewhere");
}
