//! Voters whose Raft files are deleted, corrupt or rolled back. With a quorum of intact voters they repair themselves,
//! and without one they change nothing.

use std::fs;

use tests::{
    process::{Fleet, Role, until},
    support::{
        fleet::{
            hash_files, log, metric, other_controls, restore_disk_image, save_disk_image, text, until_diagnosed,
            until_healthy, until_served_fresh,
        },
        repair::{
            CANNOT_REPAIR, assert_version_everywhere, flip_bit, list_files, read_version,
            recover_from_the_only_intact_voter, save_from_data, start_cluster, stop_and_corrupt_log, until_logged,
        },
    },
};

const SHORT_LOG: &str = "\n[limits]\nsnapshot_entries = 100\n";

async fn find_leader_and_followers(fleet: &Fleet) -> [String; 3] {
    let leader = fleet.leader().await;
    let [first, second] = other_controls(fleet, &leader).try_into().unwrap();
    [leader, first, second]
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_deleting_one_raft_log() {
    let mut fleet = start_cluster(3, 1, "").await;
    let [leader, wiped, lagging] = find_leader_and_followers(&fleet).await;
    fleet.stop(&lagging).await;
    fleet.operator().set("DB", b"two").await;

    fleet.stop(&wiped).await;
    fs::remove_dir_all(fleet.data(&wiped).join("raft")).unwrap();
    fleet.kill(&leader);
    fleet.launch(&lagging);
    fleet.launch(&wiped);

    // The two running voters form a quorum, but neither has the acknowledged write, so the repair must wait.
    until("the repair to wait for a leader", async || {
        assert!(
            !matches!(fleet.server(&lagging).health("/readyz"), Ok((200, _))),
            "a leader without the write was elected"
        );
        let log = log(&fleet, &wiped);
        if log.contains(CANNOT_REPAIR) { Ok(()) } else { Err(log) }
    })
    .await;

    fleet.launch(&leader);
    assert_version_everywhere(&fleet, 2).await;
    until_healthy(&fleet).await;
    until_served_fresh(&fleet, "edge-1", b"two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_voter_repairs_its_corrupt_log() {
    let mut fleet = start_cluster(3, 0, "").await;

    // Each repair needs the vote of the node that was repaired before it.
    for node in ["control-3", "control-2", "control-1"] {
        stop_and_corrupt_log(&mut fleet, node, 50).await;
        let corrupt: Vec<_> = hash_files(&fleet.data(node).join("raft/log")).into_values().collect();
        fleet.start_node(node).await;

        let kept: Vec<_> = hash_files(&fleet.data(node).join("raft/corrupt/1-log")).into_values().collect();
        assert_eq!(kept, corrupt);
    }

    assert_version_everywhere(&fleet, 1).await;
    until_healthy(&fleet).await;
    until_diagnosed(&fleet, &[("corruption_found", "control-1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_supply_the_audit_entries_that_a_voter_has_lost() {
    let mut fleet = start_cluster(3, 0, SHORT_LOG).await;
    let operator = fleet.operator();
    let mut version = 1;
    // Replaying the Raft log cannot recreate the entries that a snapshot covers.
    while !log(&fleet, "control-1").contains("wrote a snapshot file") {
        (version, _) = operator.set("DB", version.to_string().as_bytes()).await;
    }

    fleet.stop("control-1").await;
    let audit = fleet.data("control-1").join("audit");
    let segment = hash_files(&audit).into_keys().find(|path| path.extension() == Some("seg".as_ref())).unwrap();
    flip_bit(&segment, 10);
    fleet.start_node("control-1").await;
    (version, _) = operator.set("DB", b"later").await;
    assert_version_everywhere(&fleet, version).await;
    until_healthy(&fleet).await;

    let export = text(&fleet.dir().join("audit.jsonl"));
    fleet.cli.ok(&["audit", "export", &export]).await;
    let verified = fleet.cli.ok(&["--format", "json", "audit", "verify", &export]).await.json();
    assert_eq!(verified["node"], 1);
    assert_eq!(verified["first"], 1);
    assert!(verified["entries"].as_u64().unwrap() > version);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_rebuilds_its_corrupt_snapshot() {
    let mut fleet = start_cluster(3, 0, SHORT_LOG).await;
    let [leader, other, lagging] = find_leader_and_followers(&fleet).await;
    fleet.stop(&lagging).await;

    let operator = fleet.operator_at(&[&leader]);
    let mut version = 1;
    while log(&fleet, &leader).matches("wrote a snapshot file").count() < 2 {
        (version, _) = operator.set("DB", version.to_string().as_bytes()).await;
    }

    // Stop another voter, so that the leader has no quorum. Otherwise it could apply more entries and happen to write a
    // new snapshot file.
    fleet.stop(&other).await;
    flip_bit(list_files(&fleet, &leader, "snapshots").last().unwrap(), 50);
    fleet.start_node(&lagging).await;
    assert!(log(&fleet, &lagging).contains("rejected a corrupt snapshot file"));
    assert!(log(&fleet, &leader).contains(".snap is corrupt"));

    fleet.launch(&other);
    assert_version_everywhere(&fleet, version).await;
    until_healthy(&fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_corruption_before_the_snapshot_is_harmless() {
    let mut fleet = start_cluster(3, 0, "").await;
    let nodes = fleet.names(Role::Control);
    let operator = fleet.operator();
    for letter in b'A'..=b'Z' {
        operator.set("DB", &vec![letter; 60_000]).await;
    }
    for node in &nodes {
        until_logged(&fleet, node, "wrote a snapshot file").await;
    }
    let (version, position) = operator.set("DB", b"above the snapshot").await;
    let leader = fleet.leader().await;

    for (node, percent) in nodes.iter().zip([20, 40, 60]) {
        fleet.kill(node);
        flip_bit(&list_files(&fleet, node, "log")[0], percent);
    }
    let backup = save_from_data(&fleet, &leader).await;
    assert_eq!(
        fleet.cli.ok(&["--format", "json", "backup", "verify", &backup]).await.json()["position"],
        position.to_string()
    );

    for node in &nodes {
        fleet.launch(node);
    }
    assert_version_everywhere(&fleet, version).await;
    until_healthy(&fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn background_scrub_repairs_the_only_voters_log() {
    let mut fleet = start_cluster(1, 0, "\n[voters]\nscrub_every = \"1s\"\n").await;
    let segment = list_files(&fleet, "control-1", "log").remove(0);
    flip_bit(&segment, 50);

    until_diagnosed(&fleet, &[("corruption_found", "control-1")]).await;
    until("the segment to be purged", async || if segment.exists() { Err("it exists".to_owned()) } else { Ok(()) })
        .await;

    fleet.kill("control-1");
    fleet.start_node("control-1").await;
    assert_version_everywhere(&fleet, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_voter_rewrites_its_deleted_files_from_memory() {
    let mut fleet = start_cluster(1, 0, "").await;
    let node = "control-1";

    for (deleted, version) in [("raft", 2), ("raft/log/marks", 3)] {
        let raft = fleet.data(node).join("raft");
        let segment = list_files(&fleet, node, "log").pop().unwrap();
        fs::rename(fleet.data(node).join(deleted), fleet.dir().join(format!("deleted-{version}"))).unwrap();

        let is_replaced = || raft.join("log/marks").exists() && !segment.exists();
        until("new files", async || if is_replaced() { Ok(()) } else { Err(log(&fleet, node)) }).await;
        fleet.operator().set("DB", deleted.as_bytes()).await;

        fleet.stop(node).await;
        fleet.start_node(node).await;
        assert_version_everywhere(&fleet, version).await;
    }
}

/// The first voter's disk is rolled back to an image that was taken before the other voters joined.
#[tokio::test(flavor = "multi_thread")]
async fn voter_exits_if_its_disk_is_rolled_back_to_before_other_voters_joined() {
    let mut fleet = start_cluster(1, 0, "").await;
    let first_node = "control-1";
    fleet.stop(first_node).await;
    save_disk_image(&fleet, first_node);
    fleet.start_node(first_node).await;

    fleet.add_all(&["control-2".to_owned(), "control-3".to_owned()], &[]).await;
    for number in 0..30 {
        fleet.operator().set("DB", &[b'A' + number]).await;
    }

    // Restart `control-2`, so that it exchanges status reports and learns the length of the first node's log.
    fleet.stop("control-2").await;
    fleet.start_node("control-2").await;

    restore_disk_image(&mut fleet, first_node);
    fleet.launch(first_node);
    assert_eq!(fleet.server(first_node).until_exit().await.code(), Some(1));

    // Both peers must report the divergence, even if the first node contacted only one of them.
    for node in other_controls(&fleet, first_node) {
        let series = r#"cinnabar_control_findings{kind="control_diverged",grade="fault"}"#;
        until(&format!("{node} to report the divergence"), async || match metric(&fleet, &node, series) {
            Some(1.0) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    until_diagnosed(&fleet, &[("control_diverged", first_node)]).await;
    assert_eq!(read_version(&fleet, "control-2").await, 31);
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_exits_on_log_corruption() {
    let mut fleet = start_cluster(1, 0, "").await;
    let node = "control-1";
    stop_and_corrupt_log(&mut fleet, node, 50).await;
    let before = hash_files(&fleet.data(node).join("raft"));

    fleet.launch(node);
    assert_eq!(fleet.server(node).until_exit().await.code(), Some(1));
    let logged = log(&fleet, node);
    assert!(logged.contains(".seg is corrupt") && logged.contains("Recover from quorum loss"), "{logged}");
    assert_eq!(hash_files(&fleet.data(node).join("raft")), before);

    flip_bit(&list_files(&fleet, node, "log")[0], 50);
    fleet.start_node(node).await;
    assert_version_everywhere(&fleet, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_on_most_voters_requires_manual_repair() {
    recover_from_the_only_intact_voter(3).await;
}

/// An undetected disk rollback makes the cluster lose a write. The one voter that still has the write must stop.
#[tokio::test(flavor = "multi_thread")]
async fn voter_stops_when_its_log_has_diverged() {
    let mut fleet = start_cluster(3, 1, "").await;
    let [holder, rolled_back, lagging] = find_leader_and_followers(&fleet).await;
    fleet.stop(&lagging).await;
    fleet.stop(&rolled_back).await;
    save_disk_image(&fleet, &rolled_back);
    fleet.start_node(&rolled_back).await;
    let (_, lost_position) = fleet.operator().set("DB", b"only copy").await;
    until_served_fresh(&fleet, "edge-1", b"only copy").await;
    assert_eq!(read_version(&fleet, &holder).await, 2);

    // No running node knows of the write, so the other two continue without it.
    fleet.stop("edge-1").await;
    fleet.kill(&rolled_back);
    fleet.stop(&holder).await;
    restore_disk_image(&mut fleet, &rolled_back);
    fleet.launch(&rolled_back);
    fleet.start_node(&lagging).await;
    assert_eq!(fleet.operator().set("DB", b"other history").await.0, 2);

    fleet.launch(&holder);
    assert_eq!(fleet.server(&holder).until_exit().await.code(), Some(1));

    // The edge has the write too, so both remaining voters stop.
    fleet.launch("edge-1");
    until_diagnosed(
        &fleet,
        &[("control_diverged", &holder), ("history_lost", &rolled_back), ("history_lost", &lagging)],
    )
    .await;
    for node in [&rolled_back, &lagging] {
        tests::support::fleet::until_not_ready(&mut fleet, node, "has lost").await;
    }

    let backup = save_from_data(&fleet, &holder).await;
    assert_eq!(
        fleet.cli.ok(&["--format", "json", "backup", "verify", &backup]).await.json()["position"],
        lost_position.to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn voter_repairs_itself_at_a_new_address() {
    let mut fleet = start_cluster(3, 0, "").await;
    stop_and_corrupt_log(&mut fleet, "control-3", 50).await;
    fleet.change_address("control-3").await;
    fleet.start_node("control-3").await;
    assert_version_everywhere(&fleet, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn intact_prefix_of_a_sole_voter_is_saved_on_request() {
    let mut fleet = start_cluster(1, 0, "").await;
    for number in 0..40 {
        fleet.operator().set("DB", &[number]).await;
    }
    fleet.kill("control-1");
    flip_bit(&list_files(&fleet, "control-1", "log")[0], 85);

    let [file, data] = [fleet.dir().join("prefix.cbsnap"), fleet.data("control-1")].map(|path| text(&path));
    let save = ["backup", "save", &file, "--from-data", &data, "--intact-prefix"];
    assert!(fleet.cli.expect(1, &save[..5]).await.stderr.contains("is intact up to position"));
    assert!(fleet.cli.ok(&save).await.stderr.contains("The intact part ends at position"));

    tests::support::restores::restore_node(&mut fleet, "control-1", &[&file]).await;
    assert!((2..41).contains(&read_version(&fleet, "control-1").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_audit_entry_is_reported_and_stops_nothing() {
    let mut fleet = start_cluster(1, 0, "").await;
    for number in 0..5 {
        fleet.operator().set("DB", &[number]).await;
        fleet.cli.ok(&["audit", "list"]).await;
    }
    fleet.stop("control-1").await;
    let data = fleet.data("control-1");
    let segment = hash_files(&data.join("audit")).into_keys().find(|path| text(path).ends_with(".seg")).unwrap();
    flip_bit(&data.join("audit").join(segment), 50);

    let [stopped, running] = ["stopped", "running"].map(|name| text(&fleet.dir().join(name)));
    fleet.cli.ok(&["audit", "export", &stopped, "--from-data", &text(&data)]).await;
    fleet.start_node("control-1").await;
    fleet.cli.ok(&["audit", "export", &running]).await;
    for export in [stopped, running] {
        assert!(fleet.cli.expect(1, &["audit", "verify", &export]).await.stderr.contains("lost to corruption"));
    }
    until_diagnosed(&fleet, &[("audit_corrupt", "control-1")]).await;
}
