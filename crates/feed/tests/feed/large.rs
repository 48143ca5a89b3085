//! Large values are not kept in memory, stay readable for every state that references them, and recover from any
//! corruption.

use std::sync::Arc;

use feed::{Cut, FeedError, FollowerCore};
use seams::{Disk, Entropy, OpenMode, sim::SimEntropy};
use state::Propagated;
use wire::internal::{SnapshotEnd, subscribe_down::Message};

use crate::{
    crashes::seeds,
    harness::{
        CLUSTER, CONTROL, Edge, TestCluster, at, batch, checkpoint, delete, deliver, down, put, signing_key, value_key,
    },
};

const LARGE: usize = 64 << 10;

/// Returns distinct bytes for each `number` and `version`.
fn bytes_of(number: u64, version: u64, len: usize) -> Vec<u8> {
    let entropy = SimEntropy::new(number << 32 | version);
    let mut bytes = vec![0; len];
    entropy.fill(&mut bytes);
    bytes
}

/// Returns a control plane with `count` large values, one per change set, and an edge that has them all.
fn fixture(count: u64) -> (TestCluster, Edge, FollowerCore) {
    fixture_in(count, false)
}

/// Large values are stored in files if `files` is set, and in the test table otherwise.
fn fixture_in(count: u64, files: bool) -> (TestCluster, Edge, FollowerCore) {
    let mut cluster = TestCluster::new();
    for number in 0..count {
        cluster.commit(vec![put(number, bytes_of(number, 0, LARGE))]);
    }

    let mut edge = Edge::new(&cluster.clock);
    edge.inline_bytes_max = state::LARGE_VALUE_BYTES;
    edge.segment_bytes = 1 << 20;
    edge.files = files;

    let mut core = edge.open();
    follow(&cluster, &mut core);
    (cluster, edge, core)
}

/// Sends all change sets that the core lacks, one by one, and then a checkpoint.
fn follow(cluster: &TestCluster, core: &mut FollowerCore) {
    let held = core.synced().map_or(0, |synced| synced.position.revision.get());
    for revision in held..cluster.position().revision.get() {
        deliver(
            core,
            batch(&cluster.sets[revision as usize..=revision as usize], Some(&cluster.sign_at(revision + 1))),
        );
    }
    tick(cluster, core);
}

fn tick(cluster: &TestCluster, core: &mut FollowerCore) {
    cluster.clock.advance(std::time::Duration::from_secs(1));
    deliver(core, checkpoint(&cluster.checkpoint(seams::Clock::wall(&*cluster.clock).get())));
}

/// Checks that readers see the control plane's state, byte for byte.
fn assert_serves(cluster: &TestCluster, edge: &Edge) {
    let served = edge.observer.served().unwrap();
    assert_eq!(served.state.state_root(), cluster.propagated().state_root());
    assert!(served.state.records().eq(cluster.propagated().records()));
}

fn send_snapshot(cluster: &TestCluster, core: &mut FollowerCore) {
    let cut = Cut::new(cluster.propagated().clone(), cluster.sign().encode(), None, 256 << 10);
    deliver(core, down(Message::SnapshotBegin(cut.begin(0))));
    for index in 0..cut.chunks() {
        deliver(core, down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    }
    deliver(core, down(Message::SnapshotEnd(SnapshotEnd {})));
}

fn count_large(state: &Propagated) -> usize {
    state.records().filter(|(_, content)| content.large().is_some()).count()
}

#[test]
fn large_values_are_served_from_table_not_memory() {
    let (cluster, edge, _core) = fixture(40);
    let served = edge.observer.served().unwrap();
    assert_eq!((count_large(&served.state), edge.table.large()), (40, 40));
    assert!(served.state.bytes() < 16 << 10, "{} bytes for 40 values of 64 KiB", served.state.bytes());
    assert!(cluster.propagated().bytes() > 40 * LARGE as u64);
    assert_serves(&cluster, &edge);
}

/// A follower exits when its disk is full, but the edge keeps serving.
#[test]
fn large_values_are_still_served_after_follower_exits() {
    for files in [false, true] {
        let (cluster, edge, core) = fixture_in(10, files);
        drop(core);
        assert_serves(&cluster, &edge);
        edge.open().close().unwrap();
        assert_serves(&cluster, &edge);
    }
}

#[test]
fn large_values_do_not_count_towards_memory_limit() {
    let mut cluster = TestCluster::new();
    for number in 0..16 {
        cluster.commit(vec![put(number, bytes_of(number, 0, 32 << 10))]);
    }

    for by_snapshot in [false, true] {
        let mut edge = Edge::new(&cluster.clock);
        edge.inline_bytes_max = state::LARGE_VALUE_BYTES;
        let mut core = edge.open_bounded(storage::Drive::Inline, 64 << 10);
        if by_snapshot {
            send_snapshot(&cluster, &mut core)
        } else {
            follow(&cluster, &mut core)
        }
        assert_serves(&cluster, &edge);

        // Small values count with all their bytes.
        let more = cluster.next_set((100..150).map(|number| put(number, bytes_of(number, 0, 2000))).collect());
        let mut next = cluster.propagated().clone();
        next.accept(&more).unwrap();
        let signed = signing_key().sign(next.batch_statement(CLUSTER), CONTROL, 1);
        let rejected = core.handle(vec![batch(&[Arc::new(more)], Some(&signed))]);
        assert_eq!(crate::harness::error_name(rejected), "index_full");
        assert_eq!(core.published(), Some(cluster.position()));
    }
}

#[test]
fn deleting_large_value_is_allowed_above_memory_limit() {
    let (mut cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.lose();

    // Without a table the three values are in memory, and exceed this edge's limit.
    let mut core = edge.open_bounded(storage::Drive::Inline, LARGE as u64);
    assert_eq!(core.published(), Some(cluster.position()));

    let more = Arc::new(cluster.next_set(vec![put(7, "small")]));
    let mut next = cluster.propagated().clone();
    next.accept(&more).unwrap();
    let signed = signing_key().sign(next.batch_statement(CLUSTER), CONTROL, 1);
    assert_eq!(crate::harness::error_name(core.handle(vec![batch(&[more], Some(&signed))])), "index_full");

    cluster.commit(vec![delete(1)]);
    follow(&cluster, &mut core);
    assert_serves(&cluster, &edge);
}

#[test]
fn large_values_survive_restart_with_or_without_table() {
    for (case, tables, snapshots) in
        [("from the table", true, false), ("from log", false, false), ("from snapshot file and log", false, true)]
    {
        let (mut cluster, edge, mut core) = fixture(10);
        if snapshots {
            core.snapshot_job().unwrap().run().unwrap();
            cluster.commit(vec![put(3, bytes_of(3, 1, LARGE)), delete(4)]);
            follow(&cluster, &mut core);
        }

        core.close().unwrap();
        if !tables {
            edge.table.clear();
        }

        let core = edge.open();
        assert_eq!(core.published(), Some(cluster.position()), "{case}");
        assert_serves(&cluster, &edge);
        assert_eq!(edge.table.large(), count_large(&edge.observer.served().unwrap().state), "{case}");
        core.close().unwrap();

        // The next start needs nothing but the refilled table.
        let resets = edge.table.resets();
        edge.remove_files("edge/snapshots");
        let _core = edge.open();
        assert_serves(&cluster, &edge);
        assert_eq!(edge.table.resets(), resets, "{case}");
    }
}

#[test]
fn large_values_are_restored_from_snapshot_file() {
    let (cluster, _, core) = fixture(20);
    drop(core);
    let mut edge = Edge::new(&cluster.clock);
    edge.inline_bytes_max = state::LARGE_VALUE_BYTES;
    let mut core = edge.open();

    send_snapshot(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 20);

    core.close().unwrap();
    edge.table.clear();
    let core = edge.open();
    assert_serves(&cluster, &edge);
    assert!(matches!(core.base(), feed::Base::Snapshot(_)));
}

#[test]
fn existing_reader_can_read_deleted_large_value() {
    let (mut cluster, edge, mut core) = fixture(3);
    edge.observer.forget();
    let reader = edge.observer.served().unwrap();

    cluster.commit(vec![delete(1)]);
    follow(&cluster, &mut core);
    edge.observer.forget();
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 3, "a reader may still ask for it");
    let key = value_key(1);
    assert_eq!(reader.state.get(&key).unwrap().to_bytes(), bytes_of(1, 0, LARGE));

    drop(reader);
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 2);

    core.close().unwrap();
    let _core = edge.open();
    assert_serves(&cluster, &edge);
}

#[test]
fn pending_snapshot_can_read_deleted_large_value() {
    let (mut cluster, mut edge, mut core) = fixture(3);
    let before = cluster.propagated().clone();
    let job = core.snapshot_job().unwrap();

    cluster.commit((0..3).map(delete).collect());
    follow(&cluster, &mut core);
    edge.observer.forget();
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 3);

    assert_eq!(job.run().unwrap(), before.position());
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 0);

    // The snapshot file holds the values that were deleted while it was written.
    core.close().unwrap();
    edge.table.clear();
    edge.remove_files("edge/log");
    edge.remove_files("edge/mark");
    edge.observer = Arc::default();

    let _core = edge.open();
    let served = edge.observer.served().unwrap();
    assert_eq!(served.state.position(), before.position());
    assert!(served.state.records().eq(before.records()));
}

#[test]
fn orphaned_large_value_is_removed_after_restart() {
    let (cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.tamper(|records| drop(records.insert([&[2][..], &[9; 32]].concat(), b"nobody's".to_vec())));

    let mut core = edge.open();
    assert_serves(&cluster, &edge);
    tick(&cluster, &mut core);
    assert_eq!((edge.table.large(), edge.table.resets()), (3, 0));
}

#[test]
fn reopening_follower_repairs_corrupt_large_value() {
    type Tamper = fn(&mut Vec<u8>);
    let cases: [(&str, Tamper); 3] = [
        ("a flipped bit", |value| value[1000] ^= 1),
        ("cut off", |value| value.truncate(100)),
        ("of another", |value| *value = vec![7; LARGE]),
    ];

    for (case, tamper) in cases {
        let (cluster, edge, mut core) = fixture(3);
        edge.table.tamper(|records| tamper(records.iter_mut().find(|(key, _)| key[0] == 2).unwrap().1));
        let served = edge.observer.served().unwrap();
        let unreadable = served.state.records().filter(|(key, content)| content.bytes(key).is_err()).count();
        assert_eq!(unreadable, 1, "{case}");

        // The follower fails at the next message, or when it next checks the high-water mark. It is then reopened.
        assert!(core.mark_due());
        assert!(matches!(core.write_mark_if_due(), Err(error @ FeedError::Table { .. }) if !error.retryable()));
        assert!(matches!(core.handle(vec![]), Err(FeedError::Table { .. })));

        drop(core);
        let core = edge.open();
        assert_eq!((core.published(), edge.table.resets()), (Some(cluster.position()), 1), "{case}");
        assert_serves(&cluster, &edge);
    }
}

#[test]
fn restart_repairs_missing_or_truncated_value_file() {
    type Corruption = fn(&Edge);
    let cases: [(&str, Corruption); 3] = [
        ("missing", |edge| edge.disk.remove_file(&edge.files("edge/values")[1]).unwrap()),
        ("cut short", |edge| {
            edge.disk.open(&edge.files("edge/values")[1], OpenMode::Write).unwrap().set_len(9).unwrap()
        }),
        ("all missing", |edge| edge.remove_files("edge/values")),
    ];

    for (case, corrupt) in cases {
        let (cluster, edge, mut core) = fixture_in(3, true);
        assert_eq!((edge.large(), edge.table.large()), (3, 0), "{case}");

        corrupt(&edge);
        let served = edge.observer.served().unwrap();
        assert!(served.state.records().any(|(key, content)| content.bytes(key).is_err()), "{case}");
        assert!(matches!(core.handle(vec![]), Err(FeedError::Table { .. })), "{case}");

        drop(core);
        let core = edge.open();
        assert_eq!((core.published(), edge.table.resets(), edge.large()), (Some(cluster.position()), 1, 3), "{case}");
        assert_serves(&cluster, &edge);
    }
}

#[test]
fn corrupt_large_value_is_detected_at_startup() {
    let (cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.tamper(|records| records.iter_mut().find(|(key, _)| key[0] == 2).unwrap().1[5] ^= 1);
    let _core = edge.open();
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.resets(), 1);
}

#[test]
fn large_values_are_refetched_after_losing_table_and_log() {
    let (mut cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.clear();
    edge.remove_files("edge/log");

    let mut core = edge.open();
    assert_eq!(core.published(), None, "what readers saw may be missing");

    cluster.commit(vec![put(7, bytes_of(7, 0, LARGE))]);
    send_snapshot(&cluster, &mut core);
    cluster.clock.advance(std::time::Duration::from_secs(60));
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 4);
}

#[test]
fn large_values_recover_from_table_write_failure() {
    let (mut cluster, edge, mut core) = fixture(3);
    edge.table.fail();
    cluster.commit(vec![put(5, bytes_of(5, 0, LARGE))]);
    let sent = |cluster: &TestCluster| vec![batch(&cluster.sets[cluster.sets.len() - 1..], Some(&cluster.sign()))];

    // The failure surfaces with this batch or the next. The published state stays valid.
    let first = core.handle(sent(&cluster)).map(drop);
    cluster.commit(vec![put(6, bytes_of(6, 0, LARGE))]);
    let failed = first.and_then(|()| core.handle(sent(&cluster)).map(drop));
    assert!(matches!(failed, Err(FeedError::Table { .. })), "{failed:?}");

    drop(core);
    let mut core = edge.open();
    follow(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 5);
}

#[test]
fn large_values_of_abandoned_snapshot_are_removed() {
    let (cluster, edge, core) = fixture(0);
    drop((cluster, core));
    let mut cluster = TestCluster::new();
    for number in 0..30 {
        cluster.commit(vec![put(number, bytes_of(number, 0, LARGE))]);
    }

    let mut core = edge.open();
    let cut = Cut::new(cluster.propagated().clone(), cluster.sign().encode(), None, 256 << 10);
    cluster.commit(vec![delete(0)]);
    deliver(&mut core, down(Message::SnapshotBegin(cut.begin(0))));
    for index in 0..cut.chunks() - 1 {
        deliver(&mut core, down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    }
    assert!(edge.table.large() > 15, "they are handed over as they come");

    // Abandon the snapshot and replay the change sets. Exactly the values that are still referenced must remain.
    follow(&cluster, &mut core);
    edge.observer.forget();
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 29);
}

/// Runs one seed: writes, deletes, snapshots, crashes, and sometimes table corruption. In half of the seeds, a crash
/// may lose any number of the table's newest batches, even between values and the records that reference them. In half,
/// large values are stored in files, which lose unsynced data in a crash.
fn run(seed: u64) {
    let entropy = SimEntropy::new(seed);
    let pick = |below: u64| entropy.number() % below;
    let (mut cluster, mut edge, core) = fixture_in(2, seed / 2 % 2 == 1);
    edge.snapshot_every_bytes = 400 << 10;
    if seed % 2 == 1 {
        edge.table.lag();
    }

    let mut core = Some(core);
    for version in 1..60 {
        match pick(10) {
            0..=3 => drop(
                cluster
                    .commit(vec![put(pick(8), bytes_of(pick(8), version, 1000 + pick(LARGE as u64 - 1000) as usize))]),
            ),
            4 => drop(cluster.commit(vec![delete(pick(8)), put(20 + pick(3), "small")])),
            5 => {
                let open = core.as_mut().unwrap();
                if open.snapshot_due()
                    && let Some(job) = open.begin_snapshot()
                {
                    job.run().unwrap();
                    open.truncate_log().unwrap();
                }
            }
            6 if core.as_ref().unwrap().synced().map(|synced| synced.position) < Some(cluster.position()) => {
                send_snapshot(&cluster, core.as_mut().unwrap());
            }
            7 => {
                edge.crash(core.take().unwrap(), &entropy);
                match pick(5) {
                    0 => edge.table.clear(),
                    1 => edge.table.tamper(|records| drop(records.pop_last())),
                    2 => edge.table.tamper(|records| {
                        for value in records.values_mut() {
                            value[0] ^= 1;
                        }
                    }),
                    3 => {
                        for path in edge.files("edge/values").iter().step_by(2) {
                            drop(edge.disk.corrupt(path, pick(300), 1));
                        }
                    }
                    _ => {}
                }

                core = Some(edge.open());
                assert!(
                    core.as_ref().unwrap().published() >= edge.observer.position(),
                    "seed {seed}: an intact log publishes everything immediately"
                );
            }
            _ => follow(&cluster, core.as_mut().unwrap()),
        }
        edge.observer.forget();
    }

    let mut core = core.unwrap();
    follow(&cluster, &mut core);
    edge.observer.forget();
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.large(), large_hashes(&edge).len(), "seed {seed}: no orphaned value is left");
}

fn large_hashes(edge: &Edge) -> std::collections::BTreeSet<types::Hash> {
    let served = edge.observer.served().unwrap();
    let large = served.state.records().filter_map(|(_, content)| content.large().map(state::LargeValue::leaf));
    large.collect()
}

#[test]
fn large_values_survive_random_crashes_and_corruption() {
    for seed in seeds(0) {
        run(seed);
    }
}

#[test]
fn large_values_stay_readable_with_background_writer() {
    // This test uses real threads. The table writer delays its writes, so a new value is read from memory first and
    // from the table later.
    let mut cluster = TestCluster::new();
    let mut edge = Edge::new(&cluster.clock);
    edge.inline_bytes_max = state::LARGE_VALUE_BYTES;
    let mut core = edge.open_with(storage::Drive::Thread);
    follow(&cluster, &mut core);

    for version in 0..50 {
        cluster.commit(vec![put(version % 5, bytes_of(version % 5, version, LARGE))]);
        follow(&cluster, &mut core);
        assert_serves(&cluster, &edge);
        edge.observer.forget();
    }

    core.close().unwrap();
    let core = edge.open();
    assert_eq!(core.published(), Some(at(51)));
    assert_serves(&cluster, &edge);
}

#[test]
fn outdated_table_is_rebuilt_from_snapshot_file() {
    let (mut cluster, edge, mut core) = fixture(3);
    let old = edge.table.records();
    for version in 1..4 {
        cluster.commit(vec![put(1, bytes_of(1, version, LARGE))]);
        follow(&cluster, &mut core);
        core.begin_snapshot().unwrap().run().unwrap();
        core.truncate_log().unwrap();
    }
    core.close().unwrap();

    // Restore the old table. It is intact but unusable, because the log no longer has the change sets that follow it.
    // Two of its large values are also in the snapshot file.
    edge.table.tamper(|records| *records = old);
    let core = edge.open();
    assert_eq!((core.published(), edge.table.resets()), (Some(cluster.position()), 1));
    assert_serves(&cluster, &edge);

    core.close().unwrap();
    let _core = edge.open();
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 3);
}
