//! Receipts, `status --tree` and `doctor` for edges behind relays, at every control node.

use std::time::Duration;

use tests::{
    process::{Fleet, FleetOptions, Tier, until},
    support::fleet::{find_observation, metric, until_diagnosed},
};

const CONTROLS: [&str; 3] = ["control-1", "control-2", "control-3"];
/// How long to wait for a receipt. With a long timeout, the edges' periodic reports would satisfy the wait even if
/// on-demand reports were broken.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn heavy_receipts_and_doctor_include_edges_behind_relays() {
    let mut fleet = Fleet::start_with(3, 0, FleetOptions { direct: true, ..FleetOptions::default() }).await;
    fleet.add_to_tree("top", Tier::Relay, &[]).await;
    fleet.add_to_tree("middle", Tier::RelayingEdge, &["top"]).await;
    fleet.add_to_tree("leaf", Tier::Edge, &["middle"]).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"first").await;
    let name = format!("{}/DB", operator.store().store);

    for control in CONTROLS {
        let (_, position) = operator.set("DB", control.as_bytes()).await;
        let reply = fleet.operator_at(&[control]).client.wait_live(position, RECEIPT_TIMEOUT).await.unwrap();
        assert_eq!((reply.edges_live, reply.edges_known), (2, 2), "at {control}");
        assert_eq!(fleet.reader("leaf").get("DB").await.unwrap().value, control.as_bytes());
    }

    let count_report_requests =
        || CONTROLS.iter().filter_map(|node| metric(&fleet, node, "cinnabar_feed_reports_asked_total")).sum::<f64>();
    let before = count_report_requests();
    for number in 0..20 {
        operator.set("DB", &[b'a' + number]).await;
    }
    assert!(before > 0.0 && count_report_requests() < before + 5.0, "a change without a receipt requests no reports");

    until("the secret to be active", async || {
        let shown = fleet.cli.ok(&["--format", "json", "secret", "show", &name]).await.json();
        if shown["status"] == "active" { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;

    let tree = fleet.cli.ok(&["--format", "json", "status", "--tree"]).await.json();
    let leaf = tree.as_array().unwrap().iter().find(|row| row["node"] == "leaf").unwrap();
    assert_eq!((leaf["depth"].as_u64(), leaf["connected_to"].as_str()), (Some(3), Some("middle")), "{tree}");
    fleet.cli.ok(&["status", "--tree"]).await;

    // A dead relay is reported as the cause, instead of the edges behind it.
    fleet.kill("top");
    let report = until_diagnosed(&fleet, &[("relay_silent", "top")]).await;
    assert!(
        find_observation(&report, "relay_silent", "top").unwrap().ends_with("along with 2 downstream nodes"),
        "{report}"
    );
    assert!(report["findings"].as_array().unwrap().iter().all(|finding| finding["kind"] != "edge_silent"), "{report}");

    let missed = fleet.cli.expect(7, &["--timeout", "1s", "secret", "rollback", &name, "22", "--wait"]).await.stderr;
    assert!(missed.contains("behind: middle, leaf (downstream of top, which is silent"), "{missed}");
    let drawn = fleet.cli.ok(&["status", "--tree"]).await.stdout;
    assert!(drawn.contains("   └─ leaf") && drawn.contains("unknown: last seen through this relay"), "{drawn}");

    for control in CONTROLS {
        assert_eq!(metric(&fleet, control, "cinnabar_feed_duplicate_streams_total"), Some(0.0));
    }
}
