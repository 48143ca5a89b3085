//! Tests an edge that starts without a control plane. It serves what it can verify, sets corrupt data aside, and never
//! regresses.

use std::{sync::Arc, time::Duration};

use feed::FollowerCore;
use seams::{Clock, Disk, sim::SimEntropy};
use state::Change;
use table::{TableDir, TableOptions, TableWriter};
use types::UnixMillis;

use crate::harness::{Edge, TestCluster, at, batch, checkpoint, deliver, position_and_state_root};

/// Returns a control plane at revision 21, and an edge that replicated it in small batches, received a checkpoint, and
/// was closed.
fn fixture() -> (TestCluster, Edge) {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..20 {
        cluster.write(1);
        follow(&cluster, &mut core);
    }

    deliver(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get())));
    core.close().unwrap();
    (cluster, edge)
}

/// Sends only the newest change set.
fn follow(cluster: &TestCluster, core: &mut FollowerCore) {
    deliver(core, batch(&cluster.sets[cluster.sets.len() - 1..], Some(&cluster.sign())));
}

fn assert_serves_all(cluster: &TestCluster, edge: &Edge, core: &FollowerCore) {
    assert_eq!(core.published(), Some(cluster.position()));
    assert_eq!(
        edge.observer.served().map(|served| position_and_state_root(&served)),
        Some((cluster.position(), cluster.propagated().state_root()))
    );
}

#[test]
fn offline_restart_preserves_the_replica_age() {
    let (cluster, edge) = fixture();
    let wall = cluster.clock.wall();
    cluster.clock.advance(Duration::from_secs(3600));

    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    let seen = edge.observer.checkpoint().unwrap();
    assert_eq!((seen.time, seen.restored_wall), (wall, Some(wall)));

    // The high-water mark keeps the last wall time, so the edge detects that the clock was set back.
    core.close().unwrap();
    cluster.clock.set_wall(UnixMillis::new(wall.get() - 1));
    edge.open();
    let seen = edge.observer.checkpoint().unwrap();
    assert!(seen.restored_wall.unwrap() > cluster.clock.wall());
}

#[test]
fn elapsed_offline_time_survives_crash_and_clock_rollback() {
    let (cluster, edge) = fixture();
    let mut core = edge.open();
    let wall = cluster.clock.wall();

    assert!(!core.mark_due());
    cluster.clock.advance(Duration::from_secs(6 * 86_400));
    assert!(core.mark_due());

    // The wall clock is set back before the high-water mark is written. The time since the checkpoint must still count.
    cluster.clock.set_wall(wall);
    core.write_mark_if_due().unwrap();
    assert!(!core.mark_due());

    edge.crash(core, &SimEntropy::new(3));
    cluster.clock.set_wall(wall.plus(Duration::from_secs(3600)));
    edge.open();
    assert_eq!(edge.observer.checkpoint().unwrap().restored_wall, Some(wall.plus(Duration::from_secs(6 * 86_400))));
}

#[test]
fn first_checkpoint_survives_immediate_crash() {
    let cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    let time = cluster.clock.wall();
    deliver(&mut core, checkpoint(&cluster.checkpoint(time.get())));

    // Crash before the next periodic write of the high-water mark.
    edge.crash(core, &SimEntropy::new(1));
    cluster.clock.advance(Duration::from_secs(1));

    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    assert_eq!(edge.observer.checkpoint().map(|seen| seen.time), Some(time));
}

#[test]
fn restart_rebuilds_missing_or_corrupt_table_from_log() {
    let cases: [fn(&Edge); 4] = [
        Edge::lose_table,
        Edge::damage_table,
        |edge| edge.remove_files("edge/table/index"),
        |edge| edge.disk.corrupt("edge/table/index".as_ref(), 100, 1).unwrap(),
    ];

    for damage in cases {
        let (cluster, edge) = fixture();
        damage(&edge);
        for base in [feed::Base::Nothing, feed::Base::Table(cluster.position())] {
            let core = edge.open();
            assert_eq!(core.base(), base);
            assert_serves_all(&cluster, &edge, &core);
            core.close().unwrap();
        }
    }
}

#[test]
fn restart_discards_a_forged_table() {
    // An attacker with write access to the disk stores other records under the genuine signature, but lacks the key.
    let (cluster, edge) = fixture();
    let disk = Arc::new(edge.disk.clone());
    let index = std::path::Path::new("edge/table/index");
    let header = edge.disk.read(index).unwrap()[..9].to_vec();
    let meta = edge.open_tables(disk.clone()).open().unwrap().unwrap().meta().clone();

    let mut forged = cluster.propagated().clone();
    forged.accept(&cluster.next_set(vec![crate::harness::put(1, "forged")])).unwrap();
    let options = TableOptions { index_key: table::derive_index_key(b"guess"), ..TableOptions::new("edge/table") };
    let fill =
        |writer: &mut TableWriter| forged.records().try_for_each(|(key, it)| writer.put(key, Some(it.as_bytes())));
    TableDir::new(disk, options).replace(meta, fill, |_, ()| Ok(())).unwrap();
    edge.disk.open(index, seams::OpenMode::Write).unwrap().write_all_at(&header, 0).unwrap();

    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    assert_eq!(core.base(), feed::Base::Nothing);
}

#[test]
pub(crate) fn restart_with_lost_log_publishes_nothing_until_caught_up() {
    for lost in ["edge/log", "edge/log and table", "a flipped bit in the log"] {
        let (mut cluster, edge) = fixture();
        if lost == "a flipped bit in the log" {
            edge.corrupt_content("edge/log", b"value of revision 10");
            edge.lose_table();
        } else {
            edge.remove_files("edge/log");
        }
        if lost == "edge/log and table" {
            edge.lose_table();
        }

        let mut core = edge.open();
        assert_eq!(core.published(), None, "{lost}: what readers have seen may be missing");

        // After another restart, the edge still knows that it lost data, and still publishes nothing.
        core.close().unwrap();
        core = edge.open();
        assert_eq!(core.published(), None, "{lost}, second start");

        // Receiving the same state again does not prove that the replica is complete. Only a checkpoint with a later
        // time does.
        let held = core.synced().map_or(0, |synced| synced.position.revision.get());
        if held < 21 {
            deliver(&mut core, batch(&cluster.sets[held as usize..], Some(&cluster.sign())));
        }
        assert_eq!(core.published(), None, "{lost}, synced");

        let now = cluster.clock.wall().get();
        deliver(&mut core, checkpoint(&cluster.checkpoint(now + 5000)));
        assert_eq!(core.published(), None, "{lost}: not beyond the stride yet");
        let handled = deliver(&mut core, checkpoint(&cluster.checkpoint(now + 5001)));
        assert_eq!(handled.acknowledge.map(|synced| synced.position), Some(at(21)), "{lost}");
        assert_serves_all(&cluster, &edge, &core);

        cluster.write(1);
        follow(&cluster, &mut core);
        core.close().unwrap();
        let core = edge.open();
        assert_serves_all(&cluster, &edge, &core);
    }
}

#[test]
fn edge_restarts_despite_corrupt_high_water_mark() {
    let (cluster, edge) = fixture();
    for block in [0, 4096] {
        edge.disk.corrupt(std::path::Path::new("edge/mark"), block + 30, 1).unwrap();
    }
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);

    // If the log is lost too, the edge may publish only what the control plane confirms from now on.
    core.close().unwrap();
    for block in [0, 4096] {
        edge.disk.corrupt(std::path::Path::new("edge/mark"), block + 30, 1).unwrap();
    }
    edge.remove_files("edge/log");

    let mut core = edge.open();
    assert_eq!(core.published(), None);
    let handled = deliver(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get() + 1)));
    assert!(handled.acknowledge.is_some());
}

#[test]
fn edge_can_restart_from_either_snapshot_file() {
    let (mut cluster, mut edge) = fixture();
    edge.snapshot_every_bytes = 1;
    let mut core = edge.open();

    for _ in 0..3 {
        cluster.write(4);
        deliver(&mut core, batch(&cluster.sets[cluster.sets.len() - 4..], Some(&cluster.sign())));
        assert!(core.snapshot_due());
        core.begin_snapshot().unwrap().run().unwrap();
        core.truncate_log().unwrap();
        assert!(!core.snapshot_due());
    }

    cluster.write(1);
    follow(&cluster, &mut core);
    core.close().unwrap();
    let snapshots = edge.files("edge/snapshots");
    assert_eq!(snapshots.len(), 2);

    // Without the table, the edge starts from the newest snapshot and the log.
    edge.lose_table();
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    core.close().unwrap();

    // Without the table and the newest snapshot, it starts from the older snapshot and the log.
    edge.lose_table();
    edge.disk.corrupt(&snapshots[1], 200, 1).unwrap();
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    core.close().unwrap();

    // Without the table and both snapshots, the truncated log is not enough, so the edge publishes nothing.
    edge.lose_table();
    edge.remove_files("edge/snapshots");
    let core = edge.open();
    assert_eq!((core.published(), core.synced()), (None, None));
}

#[test]
fn startup_fails_on_newer_snapshot_format() {
    let (mut cluster, edge) = fixture();
    let mut core = edge.open();
    for _ in 0..2 {
        cluster.write(1);
        follow(&cluster, &mut core);
        core.begin_snapshot().unwrap().run().unwrap();
        core.truncate_log().unwrap();
    }
    core.close().unwrap();

    let newest = edge.files("edge/snapshots").pop().unwrap();
    let mut bytes = edge.disk.read(&newest).unwrap();
    // Change the format number, and correct the header's checksum. It covers the header and `meta`.
    bytes[8] = 2;
    let meta_len = u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..32]), &bytes[36..36 + meta_len]);
    bytes[32..36].copy_from_slice(&crc.to_le_bytes());
    edge.disk.open(&newest, seams::OpenMode::Write).unwrap().write_all_at(&bytes, 0).unwrap();
    edge.lose_table();

    let error = edge.try_open(storage::Drive::Inline, u64::MAX).err().unwrap();
    assert!(types::with_causes(&error).contains("run the newer Cinnabar"), "{error:?}");
    assert_eq!(edge.disk.read(&newest), Some(bytes));
}

#[test]
fn follower_stops_publishing_after_fsync_failure() {
    let (mut cluster, edge) = fixture();
    let mut core = edge.open();
    cluster.commit(vec![Change { key: crate::harness::value_key(1), value: None }]);

    edge.disk.set_faults(seams::sim::DiskFaults { sync_fails: true, ..Default::default() });
    let error = core.handle(vec![batch(&cluster.sets[21..], Some(&cluster.sign()))]).unwrap_err();
    assert!(!error.retryable(), "{error}");
    assert_eq!(edge.observer.position(), Some(at(21)), "what is not durable is not shown");

    edge.disk.set_faults(Default::default());
    drop(core);
    let mut core = edge.open();
    let held = core.synced().unwrap().position.revision.get();
    if held == 21 {
        follow(&cluster, &mut core);
    }
    assert_serves_all(&cluster, &edge, &core);
    assert!(Arc::strong_count(&edge.observer) > 1);
}

#[test]
fn follower_with_writer_threads_recovers_after_restart() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open_with(storage::Drive::Thread);
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..30 {
        cluster.write(1);
        follow(&cluster, &mut core);
    }

    core.begin_snapshot().unwrap().run().unwrap();
    core.truncate_log().unwrap();
    core.close().unwrap();

    let core = edge.open_with(storage::Drive::Thread);
    assert_serves_all(&cluster, &edge, &core);
}

#[test]
fn edge_serves_no_older_state_after_log_loss() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..30 {
        cluster.tick();
        cluster.write(1);
        follow(&cluster, &mut core);
    }
    assert_eq!(edge.observer.position(), Some(at(31)));

    drop(core);
    edge.remove_files("edge/log");
    edge.lose_table();

    // A lagging control node sends valid checkpoints for old positions. Readers have already seen a later position, so
    // the edge does not publish these states.
    let mut core = edge.open();
    for (to, (revision, time)) in (1..31).zip(cluster.ticks.clone()) {
        assert_eq!(revision, to);
        deliver(&mut core, batch(&cluster.sets[to as usize - 1..to as usize], Some(&cluster.sign_at(to))));
        deliver(&mut core, checkpoint(&cluster.checkpoint_of(revision, time)));
        assert_eq!(core.published(), None, "at {to}");
    }

    deliver(&mut core, batch(&cluster.sets[30..], Some(&cluster.sign())));
    for _ in 0..6 {
        cluster.tick();
        deliver(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get())));
    }
    assert_serves_all(&cluster, &edge, &core);
}

#[test]
fn corruption_in_the_log_before_the_table_costs_nothing() {
    let (cluster, edge) = fixture();
    let segment = edge.files(".seg").into_iter().min().unwrap();
    edge.disk.corrupt(&segment, 10, 1).unwrap();

    let core = edge.open();
    assert_eq!(core.base(), feed::Base::Table(cluster.position()));
    assert_serves_all(&cluster, &edge, &core);
    core.close().unwrap();

    // A new snapshot file has taken the place of the log.
    edge.lose_table();
    let core = edge.open();
    assert_eq!(core.base(), feed::Base::Snapshot(cluster.position()));
    assert_serves_all(&cluster, &edge, &core);
}

#[test]
fn running_edge_finds_damaged_files_and_replaces_them() {
    let (cluster, edge) = fixture();
    let mut core = edge.open();
    assert!(core.scrub_job()());
    edge.disk.corrupt(&edge.files(".seg").into_iter().min().unwrap(), 10, 1).unwrap();
    assert!(!core.scrub_job()());

    core.request_snapshot();
    assert!(core.snapshot_due());
    core.begin_snapshot().unwrap().run().unwrap();
    core.truncate_log().unwrap();
    core.close().unwrap();

    edge.lose_table();
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    assert!(core.scrub_job()());
    edge.disk.corrupt(&edge.files("edge/snapshots").into_iter().max().unwrap(), 200, 1).unwrap();
    assert!(!core.scrub_job()());
}
