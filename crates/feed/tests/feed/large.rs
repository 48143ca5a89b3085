//! Large values do not stay in memory, are there for every state that names them, and come back after any damage.

use std::sync::Arc;

use feed::{Cut, FeedError, FollowerCore};
use seams::{Disk, Entropy, OpenMode, sim::SimEntropy};
use state::Propagated;
use wire::internal::{SnapshotEnd, subscribe_down::Message};

use crate::{
    crashes::seeds,
    harness::{
        CLUSTER, CONTROL, Edge, TestCluster, at, batch, checkpoint, delete, down, put, signing_key, take, value_key,
    },
};

const LARGE: usize = 64 << 10;

/// The bytes of value `number` in its `turn`. No two are alike.
fn bytes_of(number: u64, turn: u64, len: usize) -> Vec<u8> {
    let entropy = SimEntropy::new(number << 32 | turn);
    let mut bytes = vec![0; len];
    entropy.fill(&mut bytes);
    bytes
}

/// A plane with `count` large values, each in a change set of its own, and an edge that has them all.
fn fixture(count: u64) -> (TestCluster, Edge, FollowerCore) {
    fixture_in(count, false)
}

/// If `files` is set, large values lie in files. Otherwise the test table holds them.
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
        take(core, batch(&cluster.sets[revision as usize..=revision as usize], Some(&cluster.sign_at(revision + 1))));
    }
    tick(cluster, core);
}

fn tick(cluster: &TestCluster, core: &mut FollowerCore) {
    cluster.clock.advance(std::time::Duration::from_secs(1));
    take(core, checkpoint(&cluster.checkpoint(seams::Clock::wall(&*cluster.clock).get())));
}

/// Checks that readers see the control plane's state, byte for byte.
fn assert_serves(cluster: &TestCluster, edge: &Edge) {
    let served = edge.seen.served().unwrap();
    assert_eq!(served.state.state_root(), cluster.propagated().state_root());
    assert!(served.state.records().eq(cluster.propagated().records()));
}

fn send_snapshot(cluster: &TestCluster, core: &mut FollowerCore) {
    let cut = Cut::new(cluster.propagated().clone(), cluster.sign().encode(), None, 256 << 10);
    take(core, down(Message::SnapshotBegin(cut.begin(0))));
    for index in 0..cut.chunks() {
        take(core, down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    }
    take(core, down(Message::SnapshotEnd(SnapshotEnd {})));
}

fn large_in(state: &Propagated) -> usize {
    state.records().filter(|(_, content)| content.large().is_some()).count()
}

#[test]
fn large_values_take_no_memory_in_the_copy_and_are_served_from_the_table() {
    let (cluster, edge, _core) = fixture(40);
    let served = edge.seen.served().unwrap();
    assert_eq!((large_in(&served.state), edge.table.large()), (40, 40));
    assert!(served.state.bytes() < 16 << 10, "{} bytes for 40 values of 64 KiB", served.state.bytes());
    assert!(cluster.propagated().bytes() > 40 * LARGE as u64);
    assert_serves(&cluster, &edge);
}

/// A follower ends when its disk is full, but the edge keeps serving.
#[test]
fn large_values_are_served_after_the_core_has_ended() {
    for files in [false, true] {
        let (cluster, edge, core) = fixture_in(10, files);
        drop(core);
        assert_serves(&cluster, &edge);
        edge.open().close().unwrap();
        assert_serves(&cluster, &edge);
    }
}

#[test]
fn large_values_fit_where_their_sum_does_not() {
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
        assert_eq!(crate::harness::fault_of(rejected), "index_full");
        assert_eq!(core.published(), Some(cluster.position()));
    }
}

#[test]
fn large_value_can_be_deleted_where_there_is_neither_a_table_nor_room() {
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
    assert_eq!(crate::harness::fault_of(core.handle(vec![batch(&[more], Some(&signed))])), "index_full");
    cluster.commit(vec![delete(1)]);
    follow(&cluster, &mut core);
    assert_serves(&cluster, &edge);
}

#[test]
fn large_values_are_found_again_after_a_restart_with_and_without_the_table() {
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
        assert_eq!(edge.table.large(), large_in(&edge.seen.served().unwrap().state), "{case}");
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
fn large_values_come_with_a_snapshot_and_its_file_holds_them() {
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
fn large_value_deleted_leaves_the_table_when_the_last_reader_lets_go() {
    let (mut cluster, edge, mut core) = fixture(3);
    edge.seen.forget();
    let reader = edge.seen.served().unwrap();
    cluster.commit(vec![delete(1)]);
    follow(&cluster, &mut core);
    edge.seen.forget();
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 3, "a reader may still ask for it");
    let key = value_key(1);
    assert_eq!(reader.state.get(&key).unwrap().bytes(&key).unwrap(), bytes_of(1, 0, LARGE));
    drop(reader);
    tick(&cluster, &mut core);
    assert_eq!(edge.table.large(), 2);
    core.close().unwrap();
    let _core = edge.open();
    assert_serves(&cluster, &edge);
}

#[test]
fn large_value_of_a_snapshot_file_in_the_making_stays_until_it_is_written() {
    let (mut cluster, mut edge, mut core) = fixture(3);
    let before = cluster.propagated().clone();
    let job = core.snapshot_job().unwrap();
    cluster.commit((0..3).map(delete).collect());
    follow(&cluster, &mut core);
    edge.seen.forget();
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
    edge.seen = Arc::default();
    let _core = edge.open();
    let served = edge.seen.served().unwrap();
    assert_eq!(served.state.position(), before.position());
    assert!(served.state.records().eq(before.records()));
}

#[test]
fn large_value_without_a_name_that_a_crash_left_is_removed_by_the_next_start() {
    let (cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.tamper(|records| drop(records.insert([&[2][..], &[9; 32]].concat(), b"nobody's".to_vec())));
    let mut core = edge.open();
    assert_serves(&cluster, &edge);
    tick(&cluster, &mut core);
    assert_eq!((edge.table.large(), edge.table.resets()), (3, 0));
}

#[test]
fn large_value_corrupt_at_rest_is_never_served_and_heals() {
    type Tamper = fn(&mut Vec<u8>);
    let cases: [(&str, Tamper); 3] = [
        ("a flipped bit", |value| value[1000] ^= 1),
        ("cut off", |value| value.truncate(100)),
        ("of another", |value| *value = vec![7; LARGE]),
    ];
    for (case, tamper) in cases {
        let (cluster, edge, mut core) = fixture(3);
        edge.table.tamper(|records| tamper(records.iter_mut().find(|(key, _)| key[0] == 2).unwrap().1));
        let served = edge.seen.served().unwrap();
        let unread = served.state.records().filter(|(key, content)| content.bytes(key).is_err()).count();
        assert_eq!(unread, 1, "{case}");
        // The follower ends at the next message or when it checks its mark. Then the core is opened again.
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
fn large_value_in_a_file_that_is_missing_or_cut_short_comes_back_with_the_next_start() {
    type Spoil = fn(&Edge);
    let cases: [(&str, Spoil); 3] = [
        ("missing", |edge| edge.disk.remove_file(&edge.files("edge/values")[1]).unwrap()),
        ("cut short", |edge| {
            edge.disk.open(&edge.files("edge/values")[1], OpenMode::Write).unwrap().set_len(9).unwrap()
        }),
        ("all missing", |edge| edge.remove_files("edge/values")),
    ];
    for (case, spoil) in cases {
        let (cluster, edge, mut core) = fixture_in(3, true);
        assert_eq!((edge.large(), edge.table.large()), (3, 0), "{case}");
        spoil(&edge);
        let served = edge.seen.served().unwrap();
        assert!(served.state.records().any(|(key, content)| content.bytes(key).is_err()), "{case}");
        assert!(matches!(core.handle(vec![]), Err(FeedError::Table { .. })), "{case}");
        drop(core);
        let core = edge.open();
        assert_eq!((core.published(), edge.table.resets(), edge.large()), (Some(cluster.position()), 1, 3), "{case}");
        assert_serves(&cluster, &edge);
    }
}

#[test]
fn large_value_corrupt_at_rest_is_found_by_a_start_too() {
    let (cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.table.tamper(|records| records.iter_mut().find(|(key, _)| key[0] == 2).unwrap().1[5] ^= 1);
    let _core = edge.open();
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.resets(), 1);
}

#[test]
fn large_values_lost_with_table_log_and_snapshot_files_come_again_from_the_control_plane() {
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
fn large_values_of_a_table_that_fails_are_served_again_after_a_new_start() {
    let (mut cluster, edge, mut core) = fixture(3);
    edge.table.fail();
    cluster.commit(vec![put(5, bytes_of(5, 0, LARGE))]);
    let sent = |cluster: &TestCluster| vec![batch(&cluster.sets[cluster.sets.len() - 1..], Some(&cluster.sign()))];
    // The failure shows with this batch or the next one. The state that is already visible stays good.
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
fn large_values_of_a_snapshot_that_was_given_up_leave_the_table() {
    let (cluster, edge, core) = fixture(0);
    drop((cluster, core));
    let mut cluster = TestCluster::new();
    for number in 0..30 {
        cluster.commit(vec![put(number, bytes_of(number, 0, LARGE))]);
    }
    let mut core = edge.open();
    let cut = Cut::new(cluster.propagated().clone(), cluster.sign().encode(), None, 256 << 10);
    cluster.commit(vec![delete(0)]);
    take(&mut core, down(Message::SnapshotBegin(cut.begin(0))));
    for index in 0..cut.chunks() - 1 {
        take(&mut core, down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    }
    assert!(edge.table.large() > 15, "they are handed over as they come");
    // Remove one half and name the other again: no value that is still named gets lost, and no other value stays.
    follow(&cluster, &mut core);
    edge.seen.forget();
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 29);
}

/// Runs one seed: writes, deletes, snapshots, all kinds of crashes, and sometimes damage to the table. In half of the
/// seeds the table may lose any number of its newest batches in a crash, even between the values and the records that
/// name them. In half of them large values lie in files, and a crash takes from these what the disk had not synced.
fn run(seed: u64) {
    let entropy = SimEntropy::new(seed);
    let pick = |below: u64| entropy.number() % below;
    let (mut cluster, mut edge, core) = fixture_in(2, seed / 2 % 2 == 1);
    edge.snapshot_every_bytes = 400 << 10;
    if seed % 2 == 1 {
        edge.table.lag();
    }
    let mut core = Some(core);
    for turn in 1..60 {
        match pick(10) {
            0..=3 => drop(
                cluster.commit(vec![put(pick(8), bytes_of(pick(8), turn, 1000 + pick(LARGE as u64 - 1000) as usize))]),
            ),
            4 => drop(cluster.commit(vec![delete(pick(8)), put(20 + pick(3), "small")])),
            5 => {
                let open = core.as_mut().unwrap();
                if open.snapshot_due()
                    && let Some(job) = open.begin_snapshot()
                {
                    job.run().unwrap();
                    open.cut_log().unwrap();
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
                    2 => edge.table.tamper(|records| records.values_mut().for_each(|value| value[0] ^= 1)),
                    3 => edge
                        .files("edge/values")
                        .iter()
                        .step_by(2)
                        .for_each(|path| drop(edge.disk.corrupt(path, pick(300), 1))),
                    _ => {}
                }
                core = Some(edge.open());
                assert!(
                    core.as_ref().unwrap().published() >= edge.seen.position(),
                    "seed {seed}: an undamaged log shows all at once"
                );
            }
            _ => follow(&cluster, core.as_mut().unwrap()),
        }
        edge.seen.forget();
    }
    let mut core = core.unwrap();
    follow(&cluster, &mut core);
    edge.seen.forget();
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert_eq!(edge.large(), large_hashes(&edge).len(), "seed {seed}: nothing is left without a name");
}

fn large_hashes(edge: &Edge) -> std::collections::BTreeSet<types::Hash> {
    let served = edge.seen.served().unwrap();
    let large = served.state.records().filter_map(|(_, content)| content.large().map(state::LargeValue::leaf));
    large.collect()
}

#[test]
fn large_values_survive_crashes_and_corruption_to_the_table_by_seed() {
    seeds(0).for_each(run);
}

#[test]
fn large_values_behind_a_thread_are_served_at_every_moment() {
    // This test uses real threads. The writer lingers, so a new value is read from memory first and from the table
    // later.
    let mut cluster = TestCluster::new();
    let mut edge = Edge::new(&cluster.clock);
    edge.inline_bytes_max = state::LARGE_VALUE_BYTES;
    let mut core = edge.open_with(storage::Drive::Thread);
    follow(&cluster, &mut core);
    for turn in 0..50 {
        cluster.commit(vec![put(turn % 5, bytes_of(turn % 5, turn, LARGE))]);
        follow(&cluster, &mut core);
        assert_serves(&cluster, &edge);
        edge.seen.forget();
    }
    core.close().unwrap();
    let core = edge.open();
    assert_eq!(core.published(), Some(at(51)));
    assert_serves(&cluster, &edge);
}

#[test]
fn large_values_in_a_table_that_the_log_has_left_behind_are_taken_from_the_snapshot_file() {
    let (mut cluster, edge, mut core) = fixture(3);
    let old = edge.table.records();
    for turn in 1..4 {
        cluster.commit(vec![put(1, bytes_of(1, turn, LARGE))]);
        follow(&cluster, &mut core);
        core.begin_snapshot().unwrap().run().unwrap();
        core.cut_log().unwrap();
    }
    core.close().unwrap();
    // Put the old table back. It is intact but of no use, because the log does not reach back to it. The snapshot file
    // also has two of the values that the table holds.
    edge.table.tamper(|records| *records = old);
    let core = edge.open();
    assert_eq!((core.published(), edge.table.resets()), (Some(cluster.position()), 1));
    assert_serves(&cluster, &edge);
    core.close().unwrap();
    let _core = edge.open();
    assert_serves(&cluster, &edge);
    assert_eq!(edge.table.large(), 3);
}
