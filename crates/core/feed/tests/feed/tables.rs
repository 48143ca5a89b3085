//! An edge folds its changes into the table in the background, and recovers from any damage to it.

use std::{sync::Mutex, time::Duration};

use feed::{Base, FeedError, FollowerCore, Handoff, Offload};
use seams::{
    Entropy,
    sim::{DiskFaults, SimEntropy},
};
use state::{BatchStatement, ReadError, ReadMode, guard_reads};
use types::Hash;
use wire::internal::{SnapshotEnd, subscribe_down::Message};

use crate::{
    crashes::seeds,
    harness::{
        CLUSTER, CONTROL, Edge, TestCluster, batch, checkpoint, delete, deliver, down, error_name, maintain, plan_cut,
        put, signing_key, value_key,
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
    let mut cluster = TestCluster::new();
    for number in 0..count {
        cluster.commit(vec![put(number, bytes_of(number, 0, LARGE))]);
    }

    let mut edge = Edge::new(&cluster.clock);
    edge.inline_bytes_max = table::LARGE_VALUE_BYTES;
    edge.segment_bytes = 1 << 20;

    let mut core = edge.open();
    follow(&cluster, &mut core);
    idle(&cluster, &mut core);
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
    cluster.clock.advance(Duration::from_secs(1));
    deliver(core, checkpoint(&cluster.checkpoint(seams::Clock::wall(&*cluster.clock).get())));
}

/// Checks that readers see the control plane's state, byte for byte.
fn assert_serves(cluster: &TestCluster, edge: &Edge) {
    let served = edge.observer.served().unwrap();
    assert_eq!(served.state.state_root(), cluster.propagated().state_root());
    assert!(served.state.read_all().eq(cluster.propagated().read_all()));
}

fn send_snapshot(cluster: &TestCluster, core: &mut FollowerCore) {
    let cut = plan_cut(cluster.propagated().clone(), cluster.sign().encode(), None, 256 << 10);
    deliver(core, down(Message::SnapshotBegin(cut.begin(0))));
    for index in 0..cut.chunks() {
        deliver(core, down(Message::SnapshotChunk(cut.make_chunk(index).unwrap())));
    }
    deliver(core, down(Message::SnapshotEnd(SnapshotEnd {})));
}

fn idle(cluster: &TestCluster, core: &mut FollowerCore) {
    cluster.clock.advance(Duration::from_secs(59));
    tick(cluster, core);
}

/// Returns the size of the served state's overlay, and its number of layers.
fn read_shape(edge: &Edge) -> (u64, usize) {
    let served = edge.observer.served().unwrap();
    (served.state.overlay_bytes(), served.state.layers().len())
}

/// Runs background work only when it is told to.
#[derive(Default)]
pub(crate) struct Paused(Mutex<Vec<Box<dyn FnOnce() + Send>>>);

impl Offload for Paused {
    fn run(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.lock().unwrap().push(work);
    }
}

impl Paused {
    pub(crate) fn finish(&self) {
        self.take().into_iter().for_each(|work| work());
    }

    pub(crate) fn take(&self) -> Vec<Box<dyn FnOnce() + Send>> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

#[test]
fn idle_edge_folds_its_changes_within_a_minute() {
    let (mut cluster, edge, mut core) = fixture(10);
    cluster.commit(vec![put(50, "small"), delete(1)]);
    follow(&cluster, &mut core);
    assert!(read_shape(&edge).0 > 0);

    idle(&cluster, &mut core);
    assert_eq!(read_shape(&edge), (0, 1));
    edge.crash(core, &SimEntropy::new(1));
    assert_eq!(edge.open().base(), Base::Table(cluster.position()));
    assert_serves(&cluster, &edge);
}

#[test]
fn folds_and_snapshot_files_take_turns() {
    let (mut cluster, mut edge, core) = fixture(1);
    core.close().unwrap();
    edge.snapshot_every_bytes = 1;
    let mut core = edge.open();
    let paused = Paused::default();
    let mut write = |core: &mut FollowerCore| {
        cluster.commit(vec![put(50, bytes_of(cluster.position().revision.get(), 0, 8))]);
        core.handle(vec![batch(&cluster.sets[cluster.sets.len() - 1..], Some(&cluster.sign()))]).unwrap();
        core.maintain_table(&paused);
    };

    for _ in 0..3 {
        write(&mut core);
        assert!(core.snapshot_due() && !core.is_snapshot_next(), "a fold is running");
        paused.finish();
        write(&mut core);
        assert!(core.is_snapshot_next(), "the next fold is due too, but waits");
        assert_eq!(read_shape(&edge).1, 2, "the new table and a run");

        let job = core.begin_snapshot().unwrap();
        for layers in 3..6 {
            paused.finish();
            write(&mut core);
            assert_eq!(read_shape(&edge).1, layers, "changes go to runs meanwhile");
        }
        job.run().unwrap();
        assert!(core.snapshot_due() && !core.is_snapshot_next(), "the fold has waited longer");
        paused.finish();
    }
}

#[test]
fn replica_that_fits_needs_the_disk_only_for_large_values() {
    let (mut cluster, mut edge, mut core) = fixture(10);
    let assert_cached = |edge: &Edge| {
        let state = &edge.observer.served().unwrap().state;
        let read = |number| guard_reads(ReadMode::CachedOnly, || state.read_bytes(&value_key(number)).is_ok());
        assert_eq!((read(50), read(1)), (Ok(true), Err(ReadError::NotCached)));
    };

    cluster.commit(vec![put(50, "small")]);
    send_snapshot(&cluster, &mut core);
    assert_cached(&edge);

    core.close().unwrap();
    edge.cache_bytes = 1000;
    maintain(&mut edge.open());
    assert_cached(&edge);
}

#[test]
fn changes_neither_wait_for_a_fold_nor_stay_in_memory() {
    let (mut cluster, edge, mut core) = fixture(3);
    cluster.commit(vec![put(50, "small")]);
    follow(&cluster, &mut core);
    cluster.clock.advance(Duration::from_secs(60));
    let fold = Paused::default();
    core.maintain_table(&fold);

    cluster.commit(vec![delete(50), delete(1)]);
    for number in 100..170 {
        cluster.commit(vec![put(number, bytes_of(number, 0, LARGE))]);
    }
    follow(&cluster, &mut core);
    assert_serves(&cluster, &edge);
    assert!(matches!(read_shape(&edge), (0..500_000, 4)), "the table, the layer in the fold, and two runs");

    fold.finish();
    maintain(&mut core);
    assert_eq!(read_shape(&edge).1, 3);
    assert_serves(&cluster, &edge);
}

#[test]
fn fold_that_a_snapshot_overtakes_has_no_effect() {
    let (mut cluster, edge, mut core) = fixture(3);
    cluster.commit(vec![put(50, "small")]);
    follow(&cluster, &mut core);
    cluster.clock.advance(Duration::from_secs(60));
    let fold = Paused::default();
    core.maintain_table(&fold);

    cluster.commit(vec![delete(50)]);
    send_snapshot(&cluster, &mut core);
    fold.finish();
    maintain(&mut core);
    assert_serves(&cluster, &edge);
    drop(core);
    assert_eq!(edge.open().base(), Base::Table(cluster.position()));
}

#[test]
fn failed_folds_are_retried_without_adding_layers() {
    let (mut cluster, edge, mut core) = fixture(3);
    let used: usize = edge.files("edge").iter().map(|file| edge.disk.read(file).unwrap().len()).sum();
    edge.disk.set_faults(DiskFaults { capacity: Some((used + 2 * LARGE) as u64), ..DiskFaults::default() });
    for number in 50..55 {
        cluster.commit(vec![put(number, "small")]);
        follow(&cluster, &mut core);
        idle(&cluster, &mut core);
    }
    assert_serves(&cluster, &edge);
    assert_eq!(read_shape(&edge).1, 2);
    assert!(core.has_failed_fold());

    edge.disk.set_faults(DiskFaults::default());
    for _ in 0..12 {
        idle(&cluster, &mut core);
    }
    assert_eq!(read_shape(&edge), (0, 1));
    assert!(!core.has_failed_fold());
}

#[test]
fn wrong_state_root_reaches_no_file_and_leads_to_a_snapshot() {
    let (mut cluster, edge, mut core) = fixture(3);
    let files = edge.files("edge/");
    cluster.commit(vec![put(50, "small")]);
    let wrong =
        BatchStatement { state_root: Hash::from_bytes([9; 32]), ..cluster.propagated().batch_statement(CLUSTER) };
    deliver(&mut core, batch(&cluster.sets[4..], Some(&signing_key().sign(wrong, CONTROL, 1))));

    assert_eq!(error_name(core.snapshot_job().unwrap().run().map(|_| Default::default())), "sealed_state_root");
    cluster.clock.advance(Duration::from_secs(60));
    maintain(&mut core);
    assert_eq!(error_name(core.check_root().map(|()| Default::default())), "sealed_state_root");
    assert!(core.needs_snapshot());
    assert_eq!(edge.files("edge/"), files);

    cluster.write(1);
    send_snapshot(&cluster, &mut core);
    assert!(!core.needs_snapshot());
    assert_serves(&cluster, &edge);
}

/// A follower exits when its disk is full, but the edge keeps serving.
#[test]
fn readers_keep_their_state_after_a_fold_and_the_follower_exits() {
    let (mut cluster, edge, mut core) = fixture(3);
    let reader = edge.observer.served().unwrap();
    let job = core.snapshot_job().unwrap();

    cluster.commit(vec![delete(1)]);
    follow(&cluster, &mut core);
    idle(&cluster, &mut core);
    drop(core);

    assert_eq!(reader.state.read_bytes(&value_key(1)).unwrap().unwrap(), bytes_of(1, 0, LARGE));
    assert_eq!(job.run().unwrap(), reader.state.position());
    assert_serves(&cluster, &edge);
}

#[test]
fn reopening_the_follower_repairs_a_damaged_table() {
    let (cluster, edge, mut core) = fixture(3);
    edge.damage_table();
    let served = edge.observer.served().unwrap();
    assert_eq!((0..3).filter(|number| served.state.read_bytes(&value_key(*number)).is_err()).count(), 1);

    // The follower fails at the next message, or when it next checks the high-water mark.
    assert!(matches!(core.write_mark_if_due(), Err(error @ FeedError::Table { .. }) if !error.retryable()));
    assert!(matches!(core.handle(vec![]), Err(FeedError::Table { .. })));

    drop(core);
    assert_eq!(edge.open().base(), Base::Nothing);
    assert_serves(&cluster, &edge);
}

#[test]
fn unstored_changes_move_to_a_rebuilt_table_unless_that_revives_a_record() {
    for (deleted, is_repaired) in [(51, true), (50, false)] {
        let (mut cluster, edge, mut core) = fixture(3);
        let handoff = Handoff::new(cluster.clock.clone());
        core.attach_handoff(handoff.clone());
        cluster.commit(vec![put(51, "in the table")]);
        follow(&cluster, &mut core);
        idle(&cluster, &mut core);
        cluster.commit(vec![put(50, "in the overlay")]);
        follow(&cluster, &mut core);

        // This change needs a new log segment, for which there is no room.
        edge.disk.set_faults(DiskFaults { capacity: Some(0), ..DiskFaults::default() });
        cluster.commit((60..80).map(|number| put(number, vec![0; LARGE])).chain([delete(deleted)]).collect());
        assert!(core.handle(vec![batch(&cluster.sets[6..], Some(&cluster.sign()))]).is_err());
        drop(core);
        edge.disk.set_faults(DiskFaults::default());
        edge.damage_table();
        assert!(edge.observer.served().unwrap().state.read_all().any(|record| record.is_err()));

        edge.open().attach_handoff(handoff);
        let unstored = edge.observer.unstored.lock().unwrap().take();
        let is_exact = unstored.map(|state| state.read_all().eq(cluster.propagated().read_all()));
        assert_eq!(is_exact, is_repaired.then_some(true));
    }
}

#[test]
fn table_that_the_log_no_longer_reaches_is_replaced() {
    let (mut cluster, edge, mut core) = fixture(3);
    for version in 1..4 {
        cluster.commit(vec![put(1, bytes_of(1, version, LARGE))]);
        follow(&cluster, &mut core);
        core.begin_snapshot().unwrap().run().unwrap();
        core.truncate_log().unwrap();
    }
    drop(core);

    let core = edge.open();
    assert_eq!(core.base(), Base::Snapshot(cluster.position()));
    assert_serves(&cluster, &edge);
    core.close().unwrap();
    assert_eq!(edge.open().base(), Base::Table(cluster.position()));
}

#[test]
fn relay_cuts_the_same_snapshot_as_a_control_node() {
    let (mut cluster, edge, mut core) = fixture(5);
    cluster.write(40);
    follow(&cluster, &mut core);

    let scratch = edge.open_tables(std::sync::Arc::new(edge.disk.clone())).scratch();
    let [own, control] = [&edge.observer.served().unwrap().state, cluster.propagated()].map(|state| {
        let cut = feed::Cut::plan(state.clone(), cluster.sign().encode(), None, 500, scratch.clone()).unwrap();
        (cut.begin(0), (0..cut.chunks()).map(|index| cut.make_chunk(index).unwrap()).collect::<Vec<_>>())
    });
    assert!(own == control);
}

#[test]
fn large_values_are_refetched_after_losing_table_and_log() {
    let (mut cluster, edge, core) = fixture(3);
    core.close().unwrap();
    edge.lose_table();
    edge.remove_files("edge/log");

    let mut core = edge.open();
    assert_eq!(core.published(), None, "what readers saw may be missing");

    cluster.commit(vec![put(7, bytes_of(7, 0, LARGE))]);
    send_snapshot(&cluster, &mut core);
    cluster.clock.advance(Duration::from_secs(60));
    tick(&cluster, &mut core);
    assert_serves(&cluster, &edge);
}

/// Runs one seed: writes, deletes, snapshots, crashes, and sometimes table corruption.
fn run(seed: u64) {
    let entropy = SimEntropy::new(seed);
    let pick = |below: u64| entropy.number() % below;
    let (mut cluster, mut edge, core) = fixture(2);
    edge.snapshot_every_bytes = 400 << 10;
    if seed % 2 == 1 {
        edge.cache_bytes = 0;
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
                    0 => edge.lose_table(),
                    1 => edge.damage_table(),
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
    idle(&cluster, &mut core);
    assert_eq!(edge.files("edge/table").len(), 2, "seed {seed}: only pages and their index are left");
}

#[test]
fn large_values_survive_random_crashes_and_corruption() {
    for seed in seeds(0) {
        run(seed);
    }
}
