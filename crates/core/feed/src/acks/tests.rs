//! Tests of the acknowledgement table: which nodes are active, and which report is current for each.

use futures::FutureExt;
use seams::sim::ManualClock;
use types::{Generation, Revision, UnixMillis};

use super::*;
use crate::reports::{KEEPER_NAME_BYTES_MAX, KEEPER_PROBLEM_BYTES_MAX, KEEPERS_MAX};

fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

const LEVEL: FeatureLevel = FeatureLevel::new(1);

/// The highest position that any edge is known to hold.
fn highest(acks: &Acks) -> Option<Position> {
    acks.lock().rows.values().filter_map(|row| row.highest).max()
}

fn table() -> (Arc<ManualClock>, Arc<Acks>) {
    let clock = Arc::new(ManualClock::at(UnixMillis::new(0)));
    (clock.clone(), Acks::new(AcksOptions { nodes_max: 3, ..AcksOptions::default() }, clock))
}

#[test]
fn liveness_counts_connected_and_recently_seen_nodes() {
    let (clock, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    let (two, _) = acks.claim(NodeId::new(2), LEVEL);

    two.present(Some(at(5)), true);
    assert_eq!(acks.count_live(at(5), |_| true), Liveness { live: 1, of: 2 });

    assert!(one.acknowledge(at(5), LEVEL));
    assert_eq!(acks.count_live(at(5), |_| true), Liveness { live: 2, of: 2 });
    assert_eq!(acks.count_live(at(6), |node| node == NodeId::new(1)), Liveness { live: 0, of: 1 });

    drop(two);
    clock.advance(Duration::from_secs(601));
    assert_eq!(
        acks.count_live(at(5), |_| true),
        Liveness { live: 1, of: 1 },
        "a connected node always counts, a disconnected one for ten minutes"
    );
}

#[test]
fn wait_live_completes_on_last_acknowledgement() {
    let (_, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    let (two, _) = acks.claim(NodeId::new(2), LEVEL);

    let mut wait = Box::pin(acks.wait_live(at(3), |_| true));
    assert!(wait.as_mut().now_or_never().is_none());

    one.acknowledge(at(3), LEVEL);
    assert!(wait.as_mut().now_or_never().is_none());

    two.acknowledge(at(4), LEVEL);
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 2, of: 2 }));
}

#[test]
fn wait_live_waits_for_every_lagging_node() {
    let (clock, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    let (two, _) = acks.claim(NodeId::new(2), LEVEL);

    let mut wait = Box::pin(acks.wait_live(at(3), |_| true));
    assert!(wait.as_mut().now_or_never().is_none());
    two.acknowledge(at(3), LEVEL);
    assert!(wait.as_mut().now_or_never().is_none());
    one.acknowledge(at(3), LEVEL);
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 2, of: 2 }));

    let mut wait = Box::pin(acks.wait_live(at(4), |_| true));
    assert!(wait.as_mut().now_or_never().is_none());
    drop(one);
    two.acknowledge(at(4), LEVEL);
    assert!(wait.as_mut().now_or_never().is_none(), "gone for a moment only");
    clock.advance(Duration::from_secs(601));
    two.acknowledge(at(5), LEVEL);
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 1, of: 1 }));
}

#[test]
fn revoking_the_lagging_node_completes_wait_live() {
    let (_, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    let (two, _) = acks.claim(NodeId::new(2), LEVEL);
    two.acknowledge(at(3), LEVEL);
    let revoked = std::cell::Cell::new(None);

    let mut wait = Box::pin(acks.wait_live(at(3), |node| revoked.get() != Some(node)));
    assert!(wait.as_mut().now_or_never().is_none());

    revoked.set(Some(NodeId::new(1)));
    drop(one);
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 1, of: 1 }));
}

#[test]
fn reconnecting_at_lower_position_reveals_data_loss() {
    let (_, acks) = table();
    let (old, duplicate) = acks.claim(NodeId::new(1), LEVEL);
    assert_eq!((duplicate, old.present(Some(at(9)), true)), (false, None));

    let (new, duplicate) = acks.claim(NodeId::new(1), LEVEL);
    assert_eq!((duplicate, new.present(None, true)), (true, Some(at(9))));
    assert_eq!(old.present(Some(at(9)), true), None);
    assert!(!old.acknowledge(at(10), LEVEL));
    assert!(old.superseded().now_or_never().is_some());
    assert_eq!(acks.count_live(at(1), |_| true), Liveness { live: 0, of: 1 }, "the lost disk counts as lost");
    drop(old);

    assert!(new.is_newest(), "the old stream's end does not end the new one's claim");
    assert_eq!(highest(&acks), Some(at(9)));
}

#[test]
fn only_published_positions_count_for_receipts() {
    let (_, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    assert_eq!(acks.count_live(at(1), |_| true), Liveness { live: 0, of: 1 }, "its history was not compared yet");

    assert_eq!(one.present(Some(at(5)), false), None);
    assert_eq!(acks.count_live(at(1), |_| true), Liveness { live: 0, of: 1 }, "its readers do not see it");

    assert_eq!(one.present(Some(at(5)), true), None);
    assert_eq!(acks.count_live(at(5), |_| true), Liveness { live: 1, of: 1 });
}

#[test]
fn acknowledgement_does_not_wake_other_streams() {
    struct Woken(std::sync::atomic::AtomicBool);
    impl std::task::Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }

    let (_, acks) = table();
    let (one, _) = acks.claim(NodeId::new(1), LEVEL);
    let (two, _) = acks.claim(NodeId::new(2), LEVEL);
    let woken = Arc::new(Woken(false.into()));
    let waker = woken.clone().into();
    let mut context = std::task::Context::from_waker(&waker);
    let mut waiting = Box::pin(one.superseded());
    assert!(waiting.as_mut().poll(&mut context).is_pending());

    two.acknowledge(at(1), LEVEL);
    one.acknowledge(at(1), LEVEL);
    assert!(!woken.0.load(std::sync::atomic::Ordering::Relaxed));

    acks.forget(NodeId::new(1));
    assert!(woken.0.load(std::sync::atomic::Ordering::Relaxed));
    assert!(waiting.as_mut().poll(&mut context).is_ready(), "a forgotten node's stream is superseded too");
}

#[test]
fn full_table_evicts_least_recently_seen_row() {
    let (clock, acks) = table();
    for node in 1..=3 {
        drop(acks.claim(NodeId::new(node), LEVEL));
        clock.advance(Duration::from_secs(1));
    }

    let _four = acks.claim(NodeId::new(4), LEVEL);
    assert_eq!(acks.rows().iter().map(|row| row.node.get()).collect::<Vec<_>>(), [2, 3, 4]);
}

/// Returns all reports that `from` would send to another control node now.
fn all_reports(from: &Acks) -> Vec<Report> {
    from.own_reports(0, usize::MAX).0
}

const A: NodeId = NodeId::new(11);
const B: NodeId = NodeId::new(12);

/// Creates the tables of two control nodes.
fn two_tables() -> (Arc<ManualClock>, Arc<Acks>, Arc<Acks>) {
    let (clock, a) = table();
    let b = Acks::new(AcksOptions::default(), clock.clone());
    (clock, a, b)
}

#[test]
fn receipts_count_edges_of_other_control_nodes() {
    let (_, a, b) = two_tables();
    let (one, _) = a.claim(NodeId::new(1), LEVEL);
    let (two, _) = b.claim(NodeId::new(2), LEVEL);
    one.acknowledge(at(5), LEVEL);
    b.merge(A, &all_reports(&a));

    let mut wait = Box::pin(b.wait_live(at(5), |_| true));
    assert!(wait.as_mut().now_or_never().is_none(), "the one here is behind");
    two.acknowledge(at(5), LEVEL);
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 2, of: 2 }));
    assert_eq!(b.rows().iter().map(|row| row.via).collect::<Vec<_>>(), [Via::Node(A), Via::Here]);
    assert_eq!(a.count_live(at(5), |_| true), Liveness { live: 1, of: 1 }, "no report from B yet");

    a.merge(B, &all_reports(&b));
    assert_eq!(a.count_live(at(5), |_| true), b.count_live(at(5), |_| true));
    assert_eq!(all_reports(&a).len(), 1, "merged reports are not forwarded");
}

#[test]
fn edge_that_switches_upstream_is_counted_once() {
    let (clock, a, b) = two_tables();
    let (at_a, _) = a.claim(NodeId::new(1), LEVEL);
    at_a.acknowledge(at(9), LEVEL);
    b.merge(A, &all_reports(&a));
    assert_eq!(b.count_live(at(9), |_| true), Liveness { live: 1, of: 1 });

    clock.advance(Duration::from_secs(1));
    let (at_b, duplicate) = b.claim(NodeId::new(1), LEVEL);
    assert!(!duplicate, "the stream there may have ended a moment ago");
    assert_eq!(at_b.present(Some(at(7)), true), Some(at(9)), "less than it acknowledged to another control node");
    assert_eq!(
        b.count_live(at(9), |_| true),
        Liveness { live: 0, of: 1 },
        "the newest report counts: its disk was lost"
    );

    a.merge(B, &all_reports(&b));
    assert_eq!((a.count_live(at(9), |_| true), a.rows()[0].via), (Liveness { live: 0, of: 1 }, Via::Node(B)));

    drop(at_a);
    at_b.acknowledge(at(9), LEVEL);
    a.merge(B, &all_reports(&b));
    b.merge(A, &all_reports(&a));
    assert_eq!(
        (a.count_live(at(9), |_| true), b.count_live(at(9), |_| true)),
        (Liveness { live: 1, of: 1 }, Liveness { live: 1, of: 1 })
    );
    assert_eq!((highest(&a), highest(&b)), (Some(at(9)), Some(at(9))));
}

#[test]
fn reports_are_kept_after_their_sender_disconnects() {
    let (clock, a, b) = two_tables();
    let (one, _) = a.claim(NodeId::new(1), LEVEL);
    one.acknowledge(at(5), LEVEL);
    b.merge(A, &all_reports(&a));

    clock.advance(Duration::from_secs(3600));
    assert_eq!(b.count_live(at(5), |_| true), Liveness { live: 1, of: 1 }, "connected there, however quiet");

    b.disconnect_reporter(A);
    clock.advance(Duration::from_secs(600));
    assert_eq!(
        b.count_live(at(6), |_| true),
        Liveness { live: 0, of: 1 },
        "the edge may still be running, and has not acknowledged"
    );
    assert_eq!(b.rows()[0].unseen_for, Some(Duration::from_secs(600)));

    clock.advance(Duration::from_secs(1));
    assert_eq!(b.count_live(at(6), |_| true), Liveness { live: 0, of: 0 });

    b.merge(A, &all_reports(&a));
    assert_eq!(b.count_live(at(5), |_| true), Liveness { live: 1, of: 1 }, "A reconnected and resent its reports");
}

#[test]
fn own_reports_returns_changes_in_pages() {
    let (_, acks) = table();
    let claims: Vec<_> = (1..=3).map(|node| acks.claim(NodeId::new(node), LEVEL).0).collect();
    let nodes = |reports: &[Report]| reports.iter().map(|report| report.node.get()).collect::<Vec<_>>();

    let (first, version) = acks.own_reports(0, 2);
    let (second, version) = acks.own_reports(version, 2);
    assert_eq!((nodes(&first), nodes(&second)), (vec![1, 2], vec![3]));

    claims[1].acknowledge(at(4), LEVEL);
    let (changed, version) = acks.own_reports(version, 2);
    assert_eq!((nodes(&changed), changed[0].durable), (vec![2], Some(at(4))));

    acks.merge(B, &changed);
    assert_eq!(acks.own_reports(version, 2), (vec![], version), "merged reports are not forwarded");

    let mut changes = acks.subscribe_own();
    acks.merge(B, &changed);
    assert!(changes.changed().now_or_never().is_none());
    drop(claims);
    assert!(changes.changed().now_or_never().is_some());
    assert!(acks.own_reports(version, 9).0.iter().all(|report| !report.connected));
}

#[test]
fn duplicate_identity_alert_is_raised_once() {
    let (clock, a, b) = two_tables();
    let count_alerts = |acks: &Acks, from: NodeId, reports: &[Report]| {
        let now = acks.now();
        reports.iter().filter(|report| acks.lock().row(report.node, 3).merge(from, report, now)).count()
    };

    let (at_a, _) = a.claim(NodeId::new(1), LEVEL);
    clock.advance(Duration::from_secs(5));
    let (at_b, _) = b.claim(NodeId::new(1), LEVEL);
    assert_eq!(
        count_alerts(&b, A, &all_reports(&a)),
        0,
        "the stream at the other may be dead, and not yet known to be"
    );

    clock.advance(Duration::from_secs(2));
    at_b.acknowledge(at(1), LEVEL);
    assert_eq!(count_alerts(&a, B, &all_reports(&b)), 0, "only the newer was heard");

    at_a.acknowledge(at(1), LEVEL);
    assert_eq!((count_alerts(&b, A, &all_reports(&a)), count_alerts(&a, B, &all_reports(&b))), (1, 1));
    assert_eq!((count_alerts(&b, A, &all_reports(&a)), count_alerts(&a, B, &all_reports(&b))), (0, 0), "only once");
    assert_eq!(b.count_live(at(1), |_| true), Liveness { live: 0, of: 1 }, "counted once, and not as confirmed");
}

#[test]
fn unseen_node_is_assumed_active_after_startup() {
    let (clock, acks) = table();
    acks.expect_nodes([NodeId::new(1)]);
    assert_eq!(acks.count_live(at(1), |_| true), Liveness { live: 0, of: 1 });
    assert_eq!((acks.rows()[0].unseen_for, acks.rows()[0].active), (None, true));

    clock.advance(Duration::from_secs(601));
    assert_eq!((acks.rows()[0].unseen_for, acks.rows()[0].active), (None, false));
}

#[test]
fn restarted_node_learns_when_edges_were_last_seen() {
    let (_, older, newer) = two_tables();
    let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
    let ids = [1, 2, 3].map(NodeId::new);

    older.expect_nodes(ids);
    assert!(
        older.list_last_seen(ids).iter().all(|last_seen| *last_seen == LastSeen { ago: None, unsure: true }),
        "the older process has only just started too"
    );

    older.record_last_seen(ids[0], Some(minutes(3000)));
    older.record_last_seen(ids[1], Some(minutes(9)));
    let (_here, _) = older.claim(ids[2], LEVEL);
    let sure = |ago| LastSeen { ago: Some(ago), unsure: false };
    assert_eq!(older.list_last_seen(ids), [sure(minutes(3000)), sure(minutes(9)), sure(minutes(0))]);

    newer.expect_nodes(ids);
    assert_eq!((newer.expected(), newer.count_live(at(1), |_| true)), (ids.to_vec(), Liveness { live: 0, of: 3 }));

    let mut wait = Box::pin(newer.wait_live(at(1), |node| node != ids[1]));
    let (third, _) = newer.claim(ids[2], LEVEL);
    third.acknowledge(at(1), LEVEL);
    assert!(wait.as_mut().now_or_never().is_none(), "the first may have been there a moment ago");

    for (node, last_seen) in ids.into_iter().zip(older.list_last_seen(ids)) {
        newer.record_last_seen(node, last_seen.ago);
    }
    assert_eq!(wait.as_mut().now_or_never(), Some(Liveness { live: 1, of: 1 }));
    assert_eq!(
        (newer.expected(), newer.count_live(at(1), |_| true)),
        (vec![], Liveness { live: 1, of: 2 }),
        "a node seen nine minutes ago is still active"
    );
    assert_eq!(
        newer.rows().iter().map(|row| row.unseen_for.unwrap()).collect::<Vec<_>>(),
        [minutes(3000), minutes(9), minutes(0)]
    );
}

/// A new stream of the node also clears the report.
#[test]
fn oversized_keeper_report_is_truncated() {
    let clock = Arc::new(ManualClock::default());
    let here = Acks::new(AcksOptions::default(), clock.clone());
    let there = Acks::new(AcksOptions::default(), clock);
    let edge = NodeId::new(101);
    let reporter = NodeId::new(1);

    let (stream, _) = here.claim(edge, LEVEL);
    stream.report_keepers(KeeperReport {
        keepers: vec!["k".repeat(999); 99],
        problem: "€".repeat(999),
        ..Default::default()
    });
    drop(stream);
    there.merge(reporter, &all_reports(&here));

    let report = there.keepers(edge).unwrap();
    assert_eq!(
        (report.keepers.concat().len(), report.problem.len()),
        (KEEPERS_MAX * KEEPER_NAME_BYTES_MAX, KEEPER_PROBLEM_BYTES_MAX)
    );

    let _older_version = there.claim(edge, LEVEL);
    assert_eq!(there.keepers(edge), None);
}

#[test]
fn edge_following_diverged_node_cannot_confirm_writes() {
    let (clock, acks) = table();
    let (_, diverged) = table();
    let edge = NodeId::new(7);
    let reporter = NodeId::new(1);
    let (old_stream, _) = diverged.claim(edge, LEVEL);
    old_stream.acknowledge(at(9), LEVEL);
    let (reports, _) = diverged.own_reports(0, 10);
    let observe = || (acks.count_live(at(5), |_| true), acks.row(edge).unwrap().is_diverged);

    acks.merge(reporter, &reports);
    acks.distrust_reporters([reporter].into());
    assert_eq!(observe(), (Liveness { live: 0, of: 1 }, true));

    acks.merge(reporter, &reports);
    assert_eq!(observe(), (Liveness { live: 0, of: 1 }, true), "a late report changes nothing");

    clock.advance(Duration::from_secs(1));
    let (new_stream, _) = acks.claim(edge, LEVEL);
    assert_eq!(new_stream.present(Some(at(5)), true), None);
    assert_eq!(observe(), (Liveness { live: 1, of: 1 }, false));
}

#[test]
fn repeated_stream_evictions_mark_node_as_cloned() {
    let (clock, here) = table();
    let (_, there) = table();
    let edge = NodeId::new(7);
    let connect = || {
        let (stream, _) = here.claim(edge, LEVEL);
        stream.acknowledge(at(5), LEVEL);
        there.merge(NodeId::new(1), &here.own_reports(0, 10).0);
        stream
    };
    let count_live = || [&here, &there].map(|acks| acks.count_live(at(5), |_| true).live);

    let _across_a_power_cut = [connect(), connect()];
    assert_eq!(count_live(), [1, 1]);

    let _clone = connect();
    assert_eq!(count_live(), [0, 0]);

    clock.advance(Duration::from_secs(45));
    assert_eq!(here.count_live(at(5), |_| true).live, 1);
}

#[test]
fn sustained_overlap_of_two_streams_marks_node_as_cloned() {
    for (seconds, is_cloned) in [(2, false), (4, true)] {
        let (clock, here) = table();
        let there = Acks::new(AcksOptions::default(), clock.clone());
        let edge = NodeId::new(7);
        let [first, second] = [&here, &there].map(|acks| acks.claim(edge, LEVEL).0);

        for _ in 0..seconds {
            clock.advance(Duration::from_secs(1));
            first.acknowledge(at(5), LEVEL);
            second.acknowledge(at(5), LEVEL);
            here.merge(NodeId::new(2), &there.own_reports(0, 10).0);
        }
        assert_eq!(here.count_live(at(5), |_| true).live, 0);

        drop(first);
        assert_eq!(here.row(edge).unwrap().is_cloned, is_cloned);
        assert_eq!(here.count_live(at(5), |_| true).is_complete(), !is_cloned);
    }
}
