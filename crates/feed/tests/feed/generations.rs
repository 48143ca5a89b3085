//! A control plane is recovered in a new generation. These tests show which parts of it an edge accepts and rejects.

use feed::{Anchor, Cut, FollowerCore};
use seams::sim::SimEntropy;
use state::{Signed, SignedGeneration};
use types::{Generation, NodeId, Position, Revision};
use wire::internal::{GenerationBegun, SnapshotEnd, SubscribeDown, subscribe_down::Message};

use crate::harness::{CLUSTER, Edge, TestCluster, at, batch, down, fault_of, other_key, put, recovery_key, take};

const NEW: NodeId = NodeId::new(2);

fn begun(signed: &SignedGeneration) -> SubscribeDown {
    down(Message::Generation(GenerationBegun { signed_encoded: signed.encode() }))
}

fn snapshot(cluster: &TestCluster) -> Vec<SubscribeDown> {
    let cut = Cut::new(cluster.propagated().clone(), cluster.sign().encode(), None, 1 << 20);
    let chunks = (0..cut.chunks()).map(|index| down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    let end = down(Message::SnapshotEnd(SnapshotEnd {}));
    [down(Message::SnapshotBegin(cut.begin(0)))].into_iter().chain(chunks).chain([end]).collect()
}

/// A plane that has stored its recovery key, and an edge that holds all of it, at revision 8.
fn fixture() -> (TestCluster, Edge, FollowerCore) {
    let mut cluster = TestCluster::new();
    cluster.name_recovery_key(&recovery_key());
    cluster.write(6);
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    take(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    assert_eq!(edge.seen.position(), Some(at(8)));
    (cluster, edge, core)
}

fn second(revision: u64) -> Position {
    Position::new(Generation::new(2), Revision::new(revision))
}

#[test]
fn generation_is_taken_by_its_statement_and_stays_over_a_crash() {
    for seed in 0..20 {
        let (mut cluster, edge, mut core) = fixture();
        let signed = cluster.recover(5, 40, NEW, &recovery_key());
        assert_eq!((signed.statement.begins, signed.statement.restored), (second(41), at(5)));
        take(&mut core, begun(&signed));
        assert_eq!(edge.seen.position(), Some(at(8)), "what is held is served until the new state is proven");
        core.handle(snapshot(&cluster)).unwrap();
        assert_eq!(edge.seen.position(), Some(second(42)));
        edge.crash(core, &SimEntropy::new(seed));
        let mut core = edge.open();
        assert_eq!(core.published(), Some(second(42)), "seed {seed}");
        let set = cluster.commit(vec![put(3, "later")]);
        take(&mut core, batch(&[set], Some(&cluster.sign())));
        assert_eq!(edge.seen.position(), Some(second(43)));
    }
}

#[test]
fn generations_that_were_missed_are_taken_at_once() {
    let (mut cluster, edge, mut core) = fixture();
    let first = cluster.recover(5, 40, NEW, &recovery_key());
    cluster.write(3);
    let then = cluster.recover(43, 60, NodeId::new(3), &recovery_key());
    let third = Position::new(Generation::new(3), Revision::new(62));
    assert_eq!((then.statement.restored, cluster.position()), (second(43), third));
    core.handle([begun(&first), begun(&then)].into_iter().chain(snapshot(&cluster)).collect()).unwrap();
    assert_eq!(edge.seen.position(), Some(third));
    // The statement of the generation in between is old by now. It takes no edge back.
    take(&mut core, begun(&first));
    core.close().unwrap();
    assert_eq!(edge.open().published(), Some(third));
}

#[test]
fn generation_of_before_is_never_taken_again() {
    let (mut cluster, edge, mut core) = fixture();
    let mut old = TestCluster::new();
    old.name_recovery_key(&recovery_key());
    old.write(20);
    let signed = cluster.recover(5, 40, NEW, &recovery_key());
    take(&mut core, begun(&signed));
    core.handle(snapshot(&cluster)).unwrap();
    assert_eq!(fault_of(core.handle(vec![batch(&old.sets[8..], Some(&old.sign()))])), "wrong_generation");
    assert_eq!(fault_of(core.handle(snapshot(&old))), "wrong_generation");
    // The edge has lost all its data, but its mark still says which generation it followed.
    drop(core);
    edge.remove_files("edge/log/");
    edge.remove_files("edge/snapshots");
    edge.table.clear();
    let mut core = edge.open();
    assert_eq!((core.synced(), core.published()), (None, None));
    assert_eq!(fault_of(core.handle(snapshot(&old))), "untrusted_generation");
    core.handle(snapshot(&cluster)).unwrap();
    assert_eq!(core.synced().map(|synced| synced.position), Some(second(42)));
}

#[test]
fn generation_is_rejected_where_anything_is_less_than_it_must_be() {
    let statement = |cluster: &mut TestCluster, key: &feed::SigningKey| cluster.recover(5, 40, NEW, key);
    let (mut cluster, edge, mut core) = fixture();
    let bad = statement(&mut cluster, &other_key());
    assert_eq!(fault_of(core.handle(vec![begun(&bad)])), "untrusted_generation", "of another key");
    assert_eq!(fault_of(core.handle(snapshot(&cluster))), "wrong_generation", "without a statement");
    assert_eq!(
        fault_of(core.handle(vec![batch(&cluster.sets[40..], Some(&cluster.sign()))])),
        "wrong_generation",
        "as change sets"
    );
    let cut_off = GenerationBegun { signed_encoded: bad.encode().slice(..100) };
    assert_eq!(fault_of(core.handle(vec![down(Message::Generation(cut_off))])), "malformed");

    // The statement is good, but the state that follows contains another one.
    let (mut cluster, ..) = fixture();
    let good = statement(&mut cluster, &recovery_key());
    let (mut forged, ..) = fixture();
    statement(&mut forged, &other_key());
    take(&mut core, begun(&good));
    assert_eq!(fault_of(core.handle(snapshot(&forged))), "untrusted_generation");

    // When a stream is lost, the generation that it announced is forgotten too.
    take(&mut core, begun(&good));
    core.forget_stream();
    assert_eq!(fault_of(core.handle(snapshot(&cluster))), "wrong_generation");

    // This generation begins below the edge's position, so the edge's log could not continue there.
    let (mut cluster, ..) = fixture();
    let below = cluster.recover(5, 5, NEW, &recovery_key());
    assert_eq!(below.statement.begins, second(6));
    assert_eq!(fault_of(core.handle(vec![begun(&below)])), "untrusted_generation");
    assert_eq!(edge.seen.position(), Some(at(8)), "what is held stays");
    core.handle(vec![begun(&good)]).unwrap();
}

#[test]
fn recovery_key_is_the_first_that_a_verified_state_named() {
    let (mut cluster, edge, mut core) = fixture();
    cluster.name_recovery_key(&other_key());
    take(&mut core, batch(&cluster.sets[8..], Some(&cluster.sign())));
    core.close().unwrap();
    let mut core = edge.open();
    let usurped = cluster.recover(9, 40, NEW, &other_key());
    assert_eq!(fault_of(core.handle(vec![begun(&usurped)])), "untrusted_generation");
    let (mut cluster, ..) = fixture();
    let good = cluster.recover(5, 40, NEW, &recovery_key());
    take(&mut core, begun(&good));
    core.handle(snapshot(&cluster)).unwrap();
    assert_eq!(edge.seen.position(), Some(second(42)));
}

#[test]
fn new_edge_believes_a_later_generation_by_the_set_or_the_key_that_it_has_pinned() {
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
            Some(second(43)),
        ),
        ("the first set and another key", Anchor { recovery: Some(other_key().public()), ..first }, None),
        ("the generation's own set", Anchor::from_signer_set(CLUSTER, &set), Some(second(43))),
    ];
    for (case, anchor, shown) in cases {
        let mut edge = Edge::new(&cluster.clock);
        edge.anchor = anchor;
        let mut core = edge.open();
        let taken = core.handle(snapshot(&cluster));
        assert_eq!(taken.is_ok(), shown.is_some(), "{case}: {taken:?}");
        assert_eq!(edge.seen.position(), shown, "{case}");
        core.close().unwrap();
        assert_eq!(edge.open().published(), shown, "{case}, after a restart");
    }
}

#[test]
fn statement_of_another_generation_does_not_stand_in_for_this_ones() {
    let (mut cluster, _, mut core) = fixture();
    let old = cluster.sign();
    let signed = cluster.recover(5, 40, NEW, &recovery_key());
    take(&mut core, begun(&signed));
    core.handle(snapshot(&cluster)).unwrap();
    let set = cluster.commit(vec![put(1, "new")]);
    assert_eq!(fault_of(core.handle(vec![batch(&[set], Some(&Signed { ..old }))])), "seal_elsewhere");
}
