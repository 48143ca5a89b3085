//! `doctor` diagnoses a cluster as it degrades from healthy to having no control nodes. Health endpoints and metrics
//! must agree with it.

use std::{collections::BTreeMap, fs};

use tests::{
    process::{Fleet, FleetOptions, Role, until},
    support::fleet::{
        find_observation, log, metric, other_controls, restore_disk_image, save_disk_image, text, until_diagnosed,
        until_not_ready, until_reported,
    },
};

/// Starts a voter from a disk image that lacks a write which it acknowledged. Returns the name of the other follower,
/// which is left down to block the repair.
async fn start_from_older_disk(fleet: &mut Fleet, node: &str) -> String {
    fleet.stop(node).await;
    save_disk_image(fleet, node);
    fleet.start_node(node).await;

    // The last voter is down, so this write needs the acknowledgement of `node`.
    let leader = fleet.leader().await;
    let last = other_controls(fleet, node).into_iter().find(|other| *other != leader).unwrap();
    fleet.kill(&last);
    fleet.operator_at(&[&leader]).create_bound("LOST_THERE", b"value").await;

    restore_disk_image(fleet, node);
    fleet.launch(node);
    last
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_each_failing_node() {
    let mut fleet = Fleet::start(3, 1).await;
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("first.cbsnap"))]).await;

    let healthy = until("a diagnosis without faults", async || {
        let run = fleet.cli.try_run(&["--format", "json", "doctor"]).await;
        if run.code != 0 {
            return Err(format!("{run:?}"));
        }
        let summary = &run.json()["summary"];
        let is_complete = summary["versions"][env!("CARGO_PKG_VERSION")] == 4 && summary["archive_age_ms"].is_u64();
        if is_complete { Ok(run.json()) } else { Err(format!("{run:?}")) }
    })
    .await;
    assert_eq!(healthy["summary"]["voters_to_spare"], 1);
    assert!(
        healthy["findings"].as_array().unwrap().iter().any(|finding| finding["kind"] == "first_token_valid"),
        "{healthy}"
    );

    fleet.kill("edge-1");
    let older = other_controls(&fleet, &fleet.leader().await).remove(0);
    let last = start_from_older_disk(&mut fleet, &older).await;
    until_diagnosed(&fleet, &[("control_went_back", &older)]).await;
    let shown = fleet.cli.expect(1, &["doctor"]).await.stdout;
    assert!(shown.contains("repairs itself") && shown.contains("NOT SAFE"), "{shown}");
    assert!(fleet.cli.ok(&["cluster", "status"]).await.stderr.contains(&format!("{older} has lost data")));
    until_not_ready(&mut fleet, &older, "was rolled back").await;

    fleet.kill(&older);
    fleet.start_node(&last).await;
    until_diagnosed(&fleet, &[("edge_silent", "edge-1"), ("control_silent", &older), ("no_spare_voter", "")]).await;
    let leader = fleet.leader().await;
    until("the leader to count the voters", async || {
        let counted = metric(&fleet, &leader, "cinnabar_control_voters_up_to_date");
        if counted == Some(2.0) { Ok(()) } else { Err(format!("{counted:?}")) }
    })
    .await;

    // Remove the node while it is down, so that it never receives the log entry for its own removal.
    fleet.cli.ok(&["cluster", "remove", &older, "--yes"]).await;
    fleet.launch(&older);
    until_not_ready(&mut fleet, &older, "was removed from the cluster").await;
    fleet.kill(&older);

    fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    let report = until_diagnosed(&fleet, &[("no_spare_voter", ""), ("not_voting", &older)]).await;
    assert!(
        report["findings"].as_array().unwrap().iter().any(|finding| finding["kind"] == "secrets_exposed"),
        "{report}"
    );

    let survivor = other_controls(&fleet, &older).into_iter().find(|node| *node != leader).unwrap();
    fleet.kill(&leader);
    until_diagnosed(&fleet, &[("no_majority", &survivor), ("control_silent", &leader)]).await;

    // A node that restarts without a quorum rejects all tokens. A running node does the same once its lease expires.
    fleet.kill(&survivor);
    fleet.launch(&survivor);
    let addresses: BTreeMap<_, _> = fleet.names(Role::Control).into_iter().zip(fleet.endpoints()).collect();
    until_diagnosed(
        &fleet,
        &[("control_not_serving", &addresses[&survivor]), ("control_unreachable", &addresses[&leader])],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_unusable_dashboard_and_backup_directory() {
    let mut fleet = Fleet::start(1, 0).await;
    let file = fleet.config("control-1");
    let original = fs::read_to_string(&file).unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let no_files =
        "listen = '127.0.0.1:0'\nurl = 'https://secrets.example'\ncert = '/none.pem'\nkey = '/none.key'".to_owned();
    for (dashboard, cause) in
        [(no_files, "/none.pem"), (format!("listen = '{}'", taken.local_addr().unwrap()), "dashboard.listen")]
    {
        fleet.stop("control-1").await;
        fs::write(
            &file,
            format!(
                "{original}\n[dashboard]\n{dashboard}\n[backups]\nevery = '1h'\nfolder = {:?}\n",
                file.join("below")
            ),
        )
        .unwrap();
        fleet.start_node("control-1").await;

        let report = until_diagnosed(&fleet, &[("dashboard_fails", "control-1"), ("backup_fails", "control-1")]).await;
        assert!(find_observation(&report, "dashboard_fails", "control-1").unwrap().contains(cause), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_failing_job_until_it_recovers() {
    let mut fleet = Fleet::start(1, 0).await;
    fleet.stop("control-1").await;
    // Put a directory at the path of the `level` file, so that the job that writes the file fails.
    let level = fleet.data("control-1").join("level");
    let _ = std::fs::remove_file(&level);
    std::fs::create_dir(&level).unwrap();
    fleet.start_node("control-1").await;

    let report = until_diagnosed(&fleet, &[("job_failing", "control-1")]).await;
    let seen = find_observation(&report, "job_failing", "control-1").unwrap();
    assert!(seen.contains("save_level") && seen.contains(level.to_str().unwrap()), "{seen}");

    std::fs::remove_dir(&level).unwrap();
    until_reported(&fleet, "the job to recover", |report| {
        find_observation(report, "job_failing", "control-1").is_none()
    })
    .await;
    let log = log(&fleet, "control-1");
    assert_eq!(log.lines().filter(|line| line.contains("save_level")).count(), 2, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_counts_new_voter_immediately_after_promotion() {
    let fleet = Fleet::start(2, 0).await;
    // `doctor` exits with 1, because a cluster of two voters cannot survive the loss of either.
    let run = fleet.cli.expect(1, &["--format", "json", "doctor"]).await;
    let report: serde_json::Value = serde_json::from_str(&run.stdout).unwrap();
    assert_eq!(report["summary"]["voters_up_to_date"], 2, "{report}");
}

/// Such an edge keeps up and serves, but holds each further change in memory.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_an_edge_that_cannot_write_its_table() {
    let limits = "\n[limits]\nlog_segment_bytes = \"1MiB\"\nlog_bytes_max = \"1MiB\"\n";
    let fleet = Fleet::start_with(1, 1, FleetOptions { edge: limits.into(), direct: true, ..Default::default() }).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("LARGE", b"first").await).await;

    let table = fleet.data("edge-1").join("table");
    fs::rename(&table, table.with_extension("moved")).unwrap();
    fs::write(&table, "not a directory").unwrap();
    for number in 0..40 {
        operator.set("LARGE", &[number; 60_000]).await;
    }
    until_diagnosed(&fleet, &[("disk_failing", "edge-1")]).await;

    let (_, position) = operator.set("LARGE", b"last").await;
    assert_eq!(fleet.reader("edge-1").get_at("LARGE", position).await.unwrap().value, b"last");
}
