//! Tests an edge that starts without a control plane. It serves what it can prove, sets corrupt data aside, and never
//! goes back.

use std::{sync::Arc, time::Duration};

use feed::FollowerCore;
use seams::{Clock, Disk, sim::SimEntropy};
use state::Change;
use types::UnixMillis;

use crate::harness::{Edge, TestCluster, at, batch, checkpoint, position_and_state_root, take};

/// A plane at revision 21, and an edge that received all of it in small batches, has seen a checkpoint, and was closed.
fn fixture() -> (TestCluster, Edge) {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    take(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..20 {
        cluster.write(1);
        follow(&cluster, &mut core);
    }
    take(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get())));
    core.close().unwrap();
    (cluster, edge)
}

/// Sends only the newest change set.
fn follow(cluster: &TestCluster, core: &mut FollowerCore) {
    take(core, batch(&cluster.sets[cluster.sets.len() - 1..], Some(&cluster.sign())));
}

fn assert_serves_all(cluster: &TestCluster, edge: &Edge, core: &FollowerCore) {
    assert_eq!(core.published(), Some(cluster.position()));
    assert_eq!(
        edge.seen.served().map(|served| position_and_state_root(&served)),
        Some((cluster.position(), cluster.propagated().state_root()))
    );
}

#[test]
fn restart_alone_serves_at_once_with_the_age_of_the_last_checkpoint() {
    let (cluster, edge) = fixture();
    let wall = cluster.clock.wall();
    cluster.clock.advance(Duration::from_secs(3600));
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    let seen = edge.seen.checkpoint().unwrap();
    assert_eq!((seen.time, seen.restored_wall), (wall, Some(wall)));
    // The mark keeps the wall clock's last value, so the edge can tell that the clock was set back.
    core.close().unwrap();
    cluster.clock.set_wall(UnixMillis::new(wall.get() - 1));
    edge.open();
    let seen = edge.seen.checkpoint().unwrap();
    assert!(seen.restored_wall.unwrap() > cluster.clock.wall());
}

#[test]
fn restart_after_days_alone_and_a_loss_of_power_is_not_fooled_by_a_clock_that_begins_too_early() {
    let (cluster, edge) = fixture();
    let mut core = edge.open();
    let wall = cluster.clock.wall();
    assert!(!core.mark_due());
    cluster.clock.advance(Duration::from_secs(6 * 86_400));
    assert!(core.mark_due());
    // The wall clock is set back before the mark is written. The time since the checkpoint must count all the same.
    cluster.clock.set_wall(wall);
    core.write_mark_if_due().unwrap();
    assert!(!core.mark_due());
    edge.crash(core, &SimEntropy::new(3));
    cluster.clock.set_wall(wall.plus(Duration::from_secs(3600)));
    edge.open();
    assert_eq!(edge.seen.checkpoint().unwrap().restored_wall, Some(wall.plus(Duration::from_secs(6 * 86_400))));
}

#[test]
fn restart_after_a_crash_soon_after_the_first_checkpoint_knows_its_age() {
    let cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    take(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    let time = cluster.clock.wall();
    take(&mut core, checkpoint(&cluster.checkpoint(time.get())));
    // The core was not closed, and less time has passed than usual between two marks.
    edge.crash(core, &SimEntropy::new(1));
    cluster.clock.advance(Duration::from_secs(1));
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    assert_eq!(edge.seen.checkpoint().map(|seen| seen.time), Some(time));
}

#[test]
fn restart_with_the_table_gone_or_corrupt_serves_at_once_from_the_log() {
    type Tamper = fn(&mut std::collections::BTreeMap<Vec<u8>, Vec<u8>>);
    let cases: [(&str, Tamper); 7] = [
        ("deleted", |records| records.clear()),
        ("one record missing", |records| drop(records.pop_last())),
        ("a record changed", |records| records.values_mut().last().unwrap()[0] ^= 1),
        ("a record moved to another's key", |records| {
            let (_, value) = records.pop_last().unwrap();
            *records.values_mut().last().unwrap() = value;
        }),
        ("a record added", |records| {
            drop(records.insert(crate::harness::value_key(999).as_bytes().to_vec(), b"x".to_vec()))
        }),
        ("the head missing", |records| drop(records.remove(&[0][..]))),
        ("the head of garbage", |records| drop(records.insert(vec![0], b"garbage".to_vec()))),
    ];
    for (case, tamper) in cases {
        let (cluster, edge) = fixture();
        edge.table.tamper(tamper);
        let core = edge.open();
        assert_serves_all(&cluster, &edge, &core);
        core.close().unwrap();
        // The table is whole again, and is all that the next start needs.
        let resets = edge.table.resets();
        let core = edge.open();
        assert_serves_all(&cluster, &edge, &core);
        assert_eq!(edge.table.resets(), resets, "{case}: nothing was set aside a second time");
    }
}

#[test]
fn restart_with_the_statement_in_the_table_forged_falls_back() {
    // An attacker who can write to the disk stores matching records and a matching state root, and signs them with a
    // key of his own.
    let (cluster, edge) = fixture();
    let mut forged = cluster.propagated().clone();
    forged.accept(&cluster.next_set(vec![crate::harness::put(1, "forged")])).unwrap();
    let signed =
        crate::harness::other_key().sign(forged.batch_statement(crate::harness::CLUSTER), crate::harness::CONTROL, 1);
    edge.table.tamper(|records| {
        for (key, content) in forged.records() {
            let inline = [&[0], &content.bytes(key).unwrap()[..]].concat();
            records.insert([&[1], key.as_bytes()].concat(), inline);
        }
        let head = records.get_mut(&[0][..]).unwrap();
        head.truncate(57);
        head[9] += 1;
        head[17..49].copy_from_slice(forged.chain_hash().as_bytes());
        head.extend_from_slice(&signed.encode());
    });
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    assert_eq!(edge.table.resets(), 1);
}

#[test]
pub(crate) fn restart_with_table_and_log_lost_shows_nothing_until_all_that_was_shown_is_certainly_back() {
    for lost in ["edge/log", "edge/log and table", "a flipped bit in the log"] {
        let (mut cluster, edge) = fixture();
        if lost == "a flipped bit in the log" {
            edge.corrupt_content("edge/log", b"value of revision 10");
            edge.table.clear();
        } else {
            edge.remove_files("edge/log");
        }
        if lost == "edge/log and table" {
            edge.table.clear();
        }
        let mut core = edge.open();
        assert_eq!(core.published(), None, "{lost}: what readers have seen may be missing");
        // The next start still knows it.
        core.close().unwrap();
        core = edge.open();
        assert_eq!(core.published(), None, "{lost}, second start");
        // The same state again proves nothing. Only a checkpoint with a later time does.
        let held = core.synced().map_or(0, |synced| synced.position.revision.get());
        if held < 21 {
            take(&mut core, batch(&cluster.sets[held as usize..], Some(&cluster.sign())));
        }
        assert_eq!(core.published(), None, "{lost}, synced");
        let now = cluster.clock.wall().get();
        take(&mut core, checkpoint(&cluster.checkpoint(now + 5000)));
        assert_eq!(core.published(), None, "{lost}: not beyond the stride yet");
        let handled = take(&mut core, checkpoint(&cluster.checkpoint(now + 5001)));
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
fn restart_with_a_corrupt_mark_and_an_intact_log_serves_at_once() {
    let (cluster, edge) = fixture();
    for block in [0, 4096] {
        edge.disk.corrupt(std::path::Path::new("edge/mark"), block + 30, 1).unwrap();
    }
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    // With the log lost too, nothing is known. The edge may show only what the control plane confirms from now on.
    core.close().unwrap();
    for block in [0, 4096] {
        edge.disk.corrupt(std::path::Path::new("edge/mark"), block + 30, 1).unwrap();
    }
    edge.remove_files("edge/log");
    let mut core = edge.open();
    assert_eq!(core.published(), None);
    let handled = take(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get() + 1)));
    assert!(handled.acknowledge.is_some());
}

#[test]
fn log_is_cut_only_below_the_older_of_two_verified_snapshots_and_either_carries_a_start() {
    let (mut cluster, mut edge) = fixture();
    edge.snapshot_every_bytes = 1;
    let mut core = edge.open();
    for _ in 0..3 {
        cluster.write(4);
        take(&mut core, batch(&cluster.sets[cluster.sets.len() - 4..], Some(&cluster.sign())));
        assert!(core.snapshot_due());
        core.begin_snapshot().unwrap().run().unwrap();
        core.cut_log().unwrap();
        assert!(!core.snapshot_due());
    }
    cluster.write(1);
    follow(&cluster, &mut core);
    core.close().unwrap();
    let snapshots = edge.files("edge/snapshots");
    assert_eq!(snapshots.len(), 2);
    // Without the table, the edge starts from the newest snapshot and the log.
    edge.table.clear();
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    core.close().unwrap();
    // Without the table and the newest snapshot, it starts from the older snapshot and the log.
    edge.table.clear();
    edge.disk.corrupt(&snapshots[1], 200, 1).unwrap();
    let core = edge.open();
    assert_serves_all(&cluster, &edge, &core);
    core.close().unwrap();
    // Without any of them the beginning of the log is missing, so the edge shows nothing.
    edge.table.clear();
    edge.remove_files("edge/snapshots");
    let core = edge.open();
    assert_eq!((core.published(), core.synced()), (None, None));
}

#[test]
fn snapshot_file_of_a_newer_cinnabar_is_neither_passed_over_nor_removed() {
    let (mut cluster, edge) = fixture();
    let mut core = edge.open();
    for _ in 0..2 {
        cluster.write(1);
        follow(&cluster, &mut core);
        core.begin_snapshot().unwrap().run().unwrap();
        core.cut_log().unwrap();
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
    edge.table.clear();
    let error = edge.try_open(storage::Drive::Inline, u64::MAX).err().unwrap();
    assert!(types::with_causes(&error).contains("run the newer Cinnabar"), "{error:?}");
    assert_eq!(edge.disk.read(&newest), Some(bytes));
}

#[test]
fn disk_that_fails_shows_nothing_more_and_a_new_start_goes_on() {
    let (mut cluster, edge) = fixture();
    let mut core = edge.open();
    cluster.commit(vec![Change { key: crate::harness::value_key(1), value: None }]);
    edge.disk.set_faults(seams::sim::DiskFaults { sync_fails: true, ..Default::default() });
    let error = core.handle(vec![batch(&cluster.sets[21..], Some(&cluster.sign()))]).unwrap_err();
    assert!(!error.retryable(), "{error}");
    assert_eq!(edge.seen.position(), Some(at(21)), "what is not durable is not shown");
    edge.disk.set_faults(Default::default());
    drop(core);
    let mut core = edge.open();
    let held = core.synced().unwrap().position.revision.get();
    if held == 21 {
        follow(&cluster, &mut core);
    }
    assert_serves_all(&cluster, &edge, &core);
    assert!(Arc::strong_count(&edge.seen) > 1);
}

#[test]
fn core_on_threads_of_its_own_does_the_same() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open_with(storage::Drive::Thread);
    take(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..30 {
        cluster.write(1);
        follow(&cluster, &mut core);
    }
    core.begin_snapshot().unwrap().run().unwrap();
    core.cut_log().unwrap();
    core.close().unwrap();
    let core = edge.open_with(storage::Drive::Thread);
    assert_serves_all(&cluster, &edge, &core);
}

#[test]
fn lost_log_is_not_made_up_for_by_a_node_that_lags() {
    let mut cluster = TestCluster::new();
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    take(&mut core, batch(&cluster.sets, Some(&cluster.sign())));
    for _ in 0..30 {
        cluster.tick();
        cluster.write(1);
        follow(&cluster, &mut core);
    }
    assert_eq!(edge.seen.position(), Some(at(31)));
    drop(core);
    edge.remove_files("edge/log");
    edge.table.clear();
    // A lagging node confirms old ticks, and rightly so. They belong to positions before the one that was shown, so the
    // edge hides them.
    let mut core = edge.open();
    for (to, (revision, time)) in (1..31).zip(cluster.ticks.clone()) {
        assert_eq!(revision, to);
        take(&mut core, batch(&cluster.sets[to as usize - 1..to as usize], Some(&cluster.sign_at(to))));
        take(&mut core, checkpoint(&cluster.checkpoint_of(revision, time)));
        assert_eq!(core.published(), None, "at {to}");
    }
    take(&mut core, batch(&cluster.sets[30..], Some(&cluster.sign())));
    for _ in 0..6 {
        cluster.tick();
        take(&mut core, checkpoint(&cluster.checkpoint(cluster.clock.wall().get())));
    }
    assert_serves_all(&cluster, &edge, &core);
}
