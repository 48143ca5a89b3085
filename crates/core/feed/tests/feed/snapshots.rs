//! An edge verifies a snapshot chunk by chunk, resumes it after a disconnect, and publishes it only once all of it is
//! verified.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use feed::{Cut, FeedError, FollowerCore};
use seams::sim::{DiskFaults, SimEntropy};
use state::{Signed, bucket_of};
use types::ClusterId;
use wire::internal::{SnapshotBegin, SnapshotChunk, SnapshotEnd, SubscribeDown, subscribe_down::Message};

use crate::harness::{
    CLUSTER, CONTROL, Edge, TestCluster, at, batch, delete, deliver, down, error_name, other_key, plan_cut,
    position_and_state_root, signing_key, value_key,
};

fn begin(begin: SnapshotBegin) -> SubscribeDown {
    down(Message::SnapshotBegin(begin))
}

fn chunk(chunk: SnapshotChunk) -> SubscribeDown {
    down(Message::SnapshotChunk(chunk))
}

fn end() -> SubscribeDown {
    down(Message::SnapshotEnd(SnapshotEnd {}))
}

fn cut(cluster: &TestCluster) -> Cut {
    plan_cut(cluster.propagated().clone(), cluster.sign().encode(), None, 2000)
}

fn send(core: &mut FollowerCore, cut: &Cut) -> feed::HandleOutcome {
    deliver(core, begin(cut.begin(0)));
    for index in 0..cut.chunks() {
        deliver(core, chunk(cut.make_chunk(index).unwrap()));
    }
    deliver(core, end())
}

fn fixture() -> (TestCluster, Edge, FollowerCore) {
    let mut cluster = TestCluster::new();
    cluster.write(40);
    let edge = Edge::new(&cluster.clock);
    let core = edge.open();
    (cluster, edge, core)
}

#[test]
fn installed_snapshot_is_published_and_survives_restart() {
    let (mut cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    assert!(cut.chunks() > 2, "the fixture has several chunks: {}", cut.chunks());

    let handled = send(&mut core, &cut);
    assert_eq!(handled.acknowledge.map(|synced| synced.position), Some(at(41)));
    assert_eq!(
        edge.observer.served().map(|served| position_and_state_root(&served)),
        Some((at(41), cluster.propagated().state_root()))
    );

    // The change sets after the snapshot follow.
    cluster.write(1);
    deliver(&mut core, batch(&cluster.sets[41..], Some(&cluster.sign())));

    edge.crash(core, &SimEntropy::new(1));
    let core = edge.open();
    assert_eq!(core.published(), Some(at(42)), "an empty log behind a snapshot is not a lost one");
}

#[test]
pub(crate) fn invalid_snapshot_chunk_is_rejected() {
    let (cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    let good = cut.make_chunk(1).unwrap();
    let records = records_of(&good);
    let encode = |records: &[(Vec<u8>, Vec<u8>)]| SnapshotChunk { records: encode(records), ..good.clone() };

    let lacking = encode(&records[1..]);
    let changed = {
        let mut records = records.clone();
        records[0].1[0] ^= 1;
        encode(&records)
    };
    let moved = {
        // Two records have exchanged their contents.
        let mut records = records.clone();
        let one = records[0].1.clone();
        let other = records[1].1.clone();
        records[0].1 = other;
        records[1].1 = one;
        encode(&records)
    };
    let added = {
        let key = (0..).map(value_key).find(|key| good.proof[..2] == bucket_of(key).to_le_bytes()).unwrap();
        let mut records = records.clone();
        records.push((key.as_bytes().to_vec(), b"added".to_vec()));
        encode(&records)
    };
    let elsewhere = {
        let mut records = records.clone();
        records.extend(records_of(&cut.make_chunk(2).unwrap()).into_iter().take(1));
        encode(&records)
    };
    let twice = {
        let mut records = records.clone();
        records.push(records[0].clone());
        encode(&records)
    };

    let cases = [
        ("a record missing", lacking),
        ("a record changed", changed),
        ("two records moved", moved),
        ("a record added", added),
        ("a record of another chunk", elsewhere),
        ("a record twice", twice),
        ("a bucket's records and its listing missing", without_first_bucket(&good, &records)),
        ("cut off", SnapshotChunk { records: good.records.slice(..good.records.len() - 1), ..good.clone() }),
        ("a listing cut off", SnapshotChunk { proof: good.proof.slice(1..), ..good.clone() }),
        ("out of order", SnapshotChunk { index: 2, ..good.clone() }),
        ("beyond the last", SnapshotChunk { index: 1000, ..good.clone() }),
    ];

    for (case, bad) in cases {
        deliver(&mut core, begin(cut.begin(0)));
        deliver(&mut core, chunk(cut.make_chunk(0).unwrap()));

        // A chunk that leaves out a whole bucket is valid for the buckets that it lists. Only the check at the end can
        // reject it.
        if case == "a bucket's records and its listing missing" {
            deliver(&mut core, chunk(bad));
            for index in 2..cut.chunks() {
                deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
            }
            assert_eq!(error_name(core.handle(vec![end()])), "snapshot_whole", "{case}");
            continue;
        }

        assert_eq!(error_name(core.handle(vec![chunk(bad)])), "snapshot_chunk", "{case}");
        assert_eq!(core.resume(), None, "{case}: that sender's snapshot is not resumed");
        assert!(edge.observer.served().is_none() && core.synced().is_none(), "{case}");
    }

    send(&mut core, &cut);
    assert_eq!(edge.observer.position(), Some(at(41)));
}

fn without_first_bucket(good: &SnapshotChunk, records: &[(Vec<u8>, Vec<u8>)]) -> SnapshotChunk {
    let first = u16::from_le_bytes([good.proof[0], good.proof[1]]);
    let rest: Vec<_> =
        records.iter().filter(|(key, _)| bucket_of(&state::Key::from_bytes(key)) != first).cloned().collect();
    SnapshotChunk { records: encode(&rest), proof: good.proof.slice(2..), ..good.clone() }
}

#[test]
fn snapshot_with_invalid_header_or_signature_is_rejected() {
    let (cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    let good = cut.begin(0);
    let with_statement = |signed: Bytes| SnapshotBegin { seal_encoded: signed, ..good.clone() };
    let statement = cluster.sign().statement;
    let with_meta = |offset: usize| {
        let mut meta = BytesMut::from(&good.meta[..]);
        meta[offset] ^= 1;
        SnapshotBegin { meta: meta.freeze(), ..good.clone() }
    };
    let other_cluster = state::BatchStatement { cluster: ClusterId::from_bytes([1; 16]), ..statement };

    let cases = [
        ("no signature", with_statement(Bytes::new()), "malformed"),
        ("another cluster", with_statement(signing_key().sign(other_cluster, CONTROL, 1).encode()), "wrong_cluster"),
        ("a bucket's hash changed", with_meta(57 + 32 * 100), "snapshot_whole"),
        ("another head", with_meta(20), "snapshot_whole"),
        ("another position", with_meta(9), "snapshot_whole"),
        ("an unknown format", with_meta(0), "malformed"),
        ("hashes missing", SnapshotBegin { meta: good.meta.slice(..500), ..good.clone() }, "malformed"),
        ("begun in the middle", cut.begin(2), "protocol"),
    ];
    for (case, bad, fault) in cases {
        assert_eq!(error_name(core.handle(vec![begin(bad)])), fault, "{case}");
    }

    let unsigned = [
        ("another key", other_key().sign(statement, CONTROL, 1), "bad_signature"),
        ("an unknown signer", other_key().sign(statement, types::NodeId::new(9), 1), "unknown_signer"),
        ("another signer set", signing_key().sign(statement, CONTROL, 4), "wrong_signer_set"),
    ];
    for (case, signed, fault) in unsigned {
        deliver(&mut core, begin(with_statement(signed.encode())));
        for index in 0..cut.chunks() {
            deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
        }
        assert_eq!(error_name(core.handle(vec![end()])), fault, "{case}");
        assert!(edge.observer.served().is_none(), "{case}");
    }

    deliver(&mut core, begin(cut.begin(0)));
    assert_eq!(error_name(core.handle(vec![end()])), "snapshot_whole", "ended before its chunks");

    send(&mut core, &cut);
    assert_eq!(edge.observer.position(), Some(at(41)));
}

#[test]
fn snapshot_from_untrusted_signer_set_is_rejected() {
    // The whole forged history is well-formed and signed by its own signer, but this signer set is not the pinned one.
    let (_, edge, mut core) = fixture();
    let forged = {
        let mut state = state::Propagated::empty();
        let mut set = crate::harness::first_set();
        set.keys[0].key = other_key().public();
        let change = |key: state::TypedKey, value| state::Change { key: key.encode(), value: Some(value) };
        let changes = vec![
            change(state::TypedKey::Settings, state::record::SettingsRecord::defaults(CLUSTER).encode()),
            change(state::TypedKey::SignerSet { version: 1 }, set.encode()),
        ];
        state.accept(&crate::harness::next_set(&state, 1, changes)).unwrap();
        state
    };
    let signed = other_key().sign(forged.batch_statement(CLUSTER), CONTROL, 1);
    let cut = plan_cut(forged, Signed::encode(&signed), None, 2000);

    deliver(&mut core, begin(cut.begin(0)));
    for index in 0..cut.chunks() {
        deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
    }
    assert_eq!(error_name(core.handle(vec![end()])), "untrusted_signer_set");
    assert!(edge.observer.served().is_none());
}

#[test]
fn snapshot_resumes_after_disconnect() {
    let (cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    deliver(&mut core, begin(cut.begin(0)));
    deliver(&mut core, chunk(cut.make_chunk(0).unwrap()));
    deliver(&mut core, chunk(cut.make_chunk(1).unwrap()));

    core.forget_stream();
    let resume = core.resume().unwrap();
    assert_eq!(resume.next_chunk, 2);
    assert_eq!(resume.state_root, cut.state_root().as_bytes()[..]);

    deliver(&mut core, begin(cut.begin(2)));
    for index in 2..cut.chunks() {
        deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
    }
    deliver(&mut core, end());
    assert_eq!(edge.observer.position(), Some(at(41)));
}

#[test]
fn snapshot_can_be_retried_after_full_disk() {
    let (cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    deliver(&mut core, begin(cut.begin(0)));
    for index in 0..cut.chunks() {
        deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
    }

    edge.disk.set_faults(DiskFaults { capacity: Some(0), ..Default::default() });
    let error = core.handle(vec![end()]).unwrap_err();
    assert!(matches!(error, FeedError::Snapshot { .. }), "{error:?}");
    assert!(!error.retryable(), "a retry would immediately request the whole snapshot again");
    assert!(edge.observer.served().is_none());

    drop(core);
    edge.disk.set_faults(DiskFaults::default());
    send(&mut edge.open(), &cut);
    assert_eq!(edge.observer.position(), Some(at(41)));
}

#[test]
fn delta_snapshot_contains_only_changes() {
    let (mut cluster, edge, mut core) = fixture();
    let first = cut(&cluster);
    send(&mut core, &first);

    cluster.commit(vec![delete(3), delete(4), crate::harness::put(60, "new")]);
    let second = plan_cut(cluster.propagated().clone(), cluster.sign().encode(), Some(&first), 2000);
    assert_eq!(second.chunks(), 1);

    send(&mut core, &second);
    assert_eq!(
        edge.observer.served().map(|served| position_and_state_root(&served)),
        Some((at(42), cluster.propagated().state_root()))
    );

    // The delta was applied to the table too.
    core.close().unwrap();
    edge.remove_files("edge/snapshots");
    assert_eq!(edge.open().published(), Some(at(42)));
}

#[test]
pub(crate) fn full_snapshot_removes_deleted_records() {
    // Regression test, found by the simulation with seed 1: an edge that held a record in a bucket rejected every
    // complete snapshot in which this bucket was empty.
    let (mut cluster, edge, mut core) = fixture();
    send(&mut core, &cut(&cluster));

    cluster.commit((0..20).map(delete).collect());
    send(&mut core, &cut(&cluster));
    assert_eq!(
        edge.observer.served().map(|served| position_and_state_root(&served)),
        Some((at(42), cluster.propagated().state_root()))
    );
}

#[test]
fn older_snapshot_is_rejected() {
    let (mut cluster, edge, mut core) = fixture();
    let old = cut(&cluster);
    cluster.write(1);
    send(&mut core, &cut(&cluster));

    assert_eq!(error_name(core.handle(vec![begin(old.begin(0))])), "snapshot_back");
    assert_eq!(edge.observer.position(), Some(at(42)));
    assert_eq!(core.resume(), None);
}

#[test]
fn snapshot_overtaken_by_batches_is_abandoned() {
    let (mut cluster, edge, mut core) = fixture();
    deliver(&mut core, batch(&cluster.sets[..1], Some(&cluster.sign_at(1))));
    let cut = cut(&cluster);
    deliver(&mut core, begin(cut.begin(0)));

    cluster.write(2);
    deliver(&mut core, batch(&cluster.sets[1..], Some(&cluster.sign())));
    assert_eq!(core.resume(), None);
    assert_eq!(error_name(core.handle(vec![chunk(cut.make_chunk(0).unwrap())])), "protocol");
    assert_eq!(error_name(core.handle(vec![end()])), "protocol");
    assert_eq!(edge.observer.position(), Some(at(43)));

    core.close().unwrap();
    assert_eq!(edge.open().published(), Some(at(43)));
}

#[test]
fn batch_arriving_during_snapshot_does_not_corrupt_log() {
    let (cluster, edge, mut core) = fixture();
    let whole = cut(&cluster);
    let mut messages = vec![begin(whole.begin(0))];
    messages.extend((0..whole.chunks()).map(|index| chunk(whole.make_chunk(index).unwrap())));
    messages.extend([batch(&cluster.sets[..1], Some(&cluster.sign_at(1))), end()]);

    assert_eq!(error_name(core.handle(messages)), "protocol");
    assert_eq!(edge.observer.position(), Some(at(1)), "what was good before it is shown");

    core.close().unwrap();
    assert_eq!(edge.open().published(), Some(at(1)));
}

#[test]
fn forged_future_snapshot_time_does_not_block_recovery() {
    let (cluster, edge, mut core) = fixture();
    let cut = cut(&cluster);
    let mut forged = cut.begin(0);
    let mut meta = BytesMut::from(&forged.meta[..]);
    meta[49..57].copy_from_slice(&u64::MAX.to_le_bytes());
    forged.meta = meta.freeze();

    deliver(&mut core, begin(forged));
    for index in 0..cut.chunks() {
        deliver(&mut core, chunk(cut.make_chunk(index).unwrap()));
    }
    deliver(&mut core, end());
    let now = crate::harness::START_MS;
    deliver(&mut core, crate::harness::checkpoint(&cluster.checkpoint(now + 1)));

    core.close().unwrap();
    edge.remove_files("edge/log");
    edge.remove_files("edge/snapshots");
    edge.lose_table();
    let mut core = edge.open();
    assert_eq!(core.published(), None);

    // A checkpoint of an older position, however recent, does not prove that everything published before has been
    // recovered.
    deliver(&mut core, batch(&cluster.sets[..40], Some(&cluster.sign_at(40))));
    deliver(&mut core, crate::harness::checkpoint(&cluster.checkpoint_of(40, now + 6000)));
    assert_eq!(core.published(), None);

    deliver(&mut core, batch(&cluster.sets[40..], Some(&cluster.sign())));
    assert_eq!(core.published(), Some(at(41)));
}

#[test]
fn snapshot_with_too_many_resident_records_is_rejected() {
    let (cluster, edge, core) = fixture();
    drop(core);
    let cut = cut(&cluster);
    let mut core = edge.open_bounded(storage::Drive::Inline, 100);

    deliver(&mut core, begin(cut.begin(0)));
    let chunks = (0..cut.chunks()).map(|index| chunk(cut.make_chunk(index).unwrap()));
    assert_eq!(error_name(core.handle(chunks.collect())), "too_large");
    assert_eq!(core.resume(), None);
}

#[test]
fn snapshot_signature_is_checked_before_chunks_arrive() {
    let (mut cluster, edge, mut core) = fixture();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    cluster.write(1);
    let cut = cut(&cluster);

    let signed = other_key().sign(cluster.sign().statement, CONTROL, 1);
    assert_eq!(
        error_name(core.handle(vec![begin(SnapshotBegin { seal_encoded: signed.encode(), ..cut.begin(0) })])),
        "bad_signature"
    );

    deliver(&mut core, begin(cut.begin(0)));
    core.forget_stream();
    assert!(core.resume().is_some());
    deliver(&mut core, crate::harness::checkpoint(&cluster.checkpoint_of(41, crate::harness::START_MS + 1)));
    assert_eq!(core.resume(), None, "the next stream continued without it");
    assert_eq!(edge.observer.position(), Some(at(41)));
}

#[test]
fn only_two_received_snapshot_files_are_kept() {
    let (mut cluster, edge, mut core) = fixture();
    for _ in 0..4 {
        send(&mut core, &cut(&cluster));
        cluster.write(1);
    }
    assert_eq!(edge.files("edge/snapshots").len(), 2);
    assert_eq!(edge.observer.position(), Some(at(44)));
}

#[test]
fn snapshot_chunks_cover_all_records() {
    let mut cluster = TestCluster::new();
    cluster.write(40);
    let cut = Arc::new(cut(&cluster));
    let total: usize = (0..cut.chunks()).map(|index| records_of(&cut.make_chunk(index).unwrap()).len()).sum();
    assert_eq!(total, cluster.propagated().len());
    assert!(cut.make_chunk(cut.chunks()).is_none());
}

fn records_of(chunk: &SnapshotChunk) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rest = &chunk.records[..];
    let mut records = Vec::new();
    while !rest.is_empty() {
        let key_len = usize::from(u16::from_le_bytes([rest[0], rest[1]]));
        let (key, after) = rest[2..].split_at(key_len);
        let value_len = u32::from_le_bytes(after[..4].try_into().unwrap()) as usize;
        let (value, after) = after[4..].split_at(value_len);
        records.push((key.to_vec(), value.to_vec()));
        rest = after;
    }
    records
}

fn encode(records: &[(Vec<u8>, Vec<u8>)]) -> Bytes {
    let mut bytes = BytesMut::new();
    for (key, value) in records {
        bytes.put_u16_le(key.len() as u16);
        bytes.put_slice(key);
        bytes.put_u32_le(value.len() as u32);
        bytes.put_slice(value);
    }
    bytes.freeze()
}
