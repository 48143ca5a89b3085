//! Checks with promtool that each alert in `deploy/monitoring` is inactive before its first event and fires after it.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use Event::{Gauge, Gone, Once, Rate};
use serde_json::{Value, json};
use tests::clients::promtool;

/// A change in a series. Each series has one sample a minute, and is healthy for 11 minutes before the event.
#[derive(Clone, Copy)]
enum Event {
    /// A gauge changes from one value to another, and stays there.
    Gauge(&'static str, &'static str),
    /// A counter is incremented once. Also tested with a counter that did not exist before.
    Once,
    /// A counter begins to grow by this much each minute.
    Rate(u32),
    /// The series goes stale.
    Gone,
}

const FALLS: Event = Gauge("1", "0");
const RISES: Event = Gauge("0", "1");

/// Each row has an alert, a series, its event, and the minutes after the event at which the alert must be firing.
#[rustfmt::skip]
const EVENTS: &[(&str, &str, Event, u32)] = &[
    ("ServerDown", r#"up{job="cinnabar-edge"}"#, FALLS, 1),
    ("ServerDown", r#"up{job="secrets"}"#, FALLS, 1),
    ("NoMajority", r#"cinnabar_control_findings{kind="no_majority",grade="fault"}"#, RISES, 1),
    ("CannotLoseVoter", r#"cinnabar_control_findings{kind="no_spare_voter",grade="fault"}"#, RISES, 1),
    ("Fault", r#"cinnabar_control_findings{kind="edge_silent",grade="fault"}"#, RISES, 1),
    ("Fault", r#"cinnabar_control_findings{kind="control_went_back",grade="fault"}"#, RISES, 1),
    ("WritesStalled", r#"cinnabar_control_findings{kind="writes_stalled",grade="fault"}"#, RISES, 1),
    ("VotersDiverged", r#"cinnabar_control_findings{kind="control_diverged",grade="fault"}"#, RISES, 0),
    ("Warning", r#"cinnabar_control_findings{kind="disk_low",grade="warning"}"#, RISES, 15),
    ("RolloutUnfinished", r#"cinnabar_control_findings{kind="rollout_stuck",grade="warning"}"#, RISES, 1),
    ("RotationUnfinished", r#"cinnabar_control_findings{kind="rotator_failed",grade="warning"}"#, RISES, 5),
    ("RotationUnfinished", r#"cinnabar_control_findings{kind="old_user_waiting",grade="warning"}"#, RISES, 5),
    ("AccessLogIncomplete", "cinnabar_access_log_lost_total", Rate(1), 1),
    ("AccessLogIncomplete", r#"cinnabar_job_failures_total{name="access_log"}"#, Rate(60), 1),
    ("EdgeRefusesLookups", "cinnabar_edge_serving", FALLS, 1),
    ("EdgeLacksKey", "cinnabar_edge_unlocked", FALLS, 1),
    ("NoLeader", "cinnabar_control_has_leader", FALLS, 0),
    ("ControlRefusesLookups", "cinnabar_control_lookups_serving", FALLS, 1),
    ("TwoHistories", "cinnabar_feed_forks_total", Once, 0),
    ("OldControlPlaneRuns", "cinnabar_feed_generations_refused_total", Once, 0),
    ("EdgeHearsNothing", "cinnabar_edge_age_seconds", Gauge("1", "60"), 1),
    ("EdgeKeepsNothing", "cinnabar_edge_keeping", FALLS, 0),
    ("FrequentElections", "cinnabar_consensus_leader_changes_total", Rate(1), 7),
    ("ControlLogGrows", "cinnabar_consensus_snapshots_failed_total", Once, 0),
    ("EdgeHasProblem", "cinnabar_edge_problems", RISES, 5),
    ("EdgeIsStuck", "cinnabar_control_revision", Gauge("7", "8"), 1),
    ("DataRefused", r#"cinnabar_feed_refused_total{fault="bad_signature"}"#, Once, 0),
    ("CertificateEnds", "cinnabar_certificate_expiry_seconds", Gauge("28800", "14000"), 0),
    ("KeeperFails", "cinnabar_keeper_problems", RISES, 5),
    ("ControlNodeSilent", "cinnabar_control_peers_silent", RISES, 1),
    ("ClockWrong", "cinnabar_consensus_clock_agrees", FALLS, 1),
    ("CheckpointsUnsigned", "cinnabar_feed_checkpoints_unsigned_total", Rate(60), 2),
    ("WritesSlow", r#"cinnabar_consensus_commit_seconds_bucket{le="+Inf"}"#, Rate(60), 6),
    ("WritesWithoutAnswer", r#"cinnabar_consensus_proposals_total{outcome="unknown"}"#, Once, 0),
    ("CallsFailInside", r#"cinnabar_control_calls_total{outcome="internal"}"#, Once, 0),
    ("LookupsFailInside", r#"cinnabar_lookups_total{outcome="internal"}"#, Once, 0),
    ("OneNodeTwice", "cinnabar_feed_duplicate_streams_total", Rate(1), 3),
    ("BackupFailed", r#"cinnabar_control_snapshots_saved_total{outcome="failed"}"#, Once, 0),
    ("BackupOld", "cinnabar_control_snapshot_age_seconds", Gauge("3600", "180000"), 5),
    ("NoBackup", "cinnabar_control_snapshot_age_seconds", Gone, 15),
    ("KeyJobStuck", "cinnabar_control_key_job_seconds", Gauge("60", "22000"), 0),
    ("ValueUnreadable", "cinnabar_control_values_unreadable", RISES, 0),
    ("KeysInTheClear", "cinnabar_keepers", FALLS, 0),
    ("EdgeDataDamaged", r#"cinnabar_feed_damaged_total{what="log"}"#, Once, 0),
    ("EdgeTableRebuilt", "cinnabar_feed_table_rebuilds_total", Once, 0),
    ("EdgeWentBack", "cinnabar_feed_went_back_total", Once, 0),
    ("EdgeLogGrows", "cinnabar_feed_snapshot_failures_total", Once, 0),
    ("FailedLogins", "cinnabar_control_failed_logins_total", Rate(120), 16),
    ("AuditLogCut", r#"cinnabar_audit_parts_cut_total{bound="size"}"#, Once, 0),
    ("CallersToldToWait", r#"cinnabar_control_rate_limited_total{limit="writes"}"#, Rate(120), 16),
    ("CopyTooOldForServices", r#"cinnabar_lookups_total{outcome="too_stale"}"#, Rate(120), 16),
];

/// Constant series that some alert rules need for comparison. The last one is another product's server, which is down.
const BACKGROUND: [(&str, &str); 5] = [
    (r#"cinnabar_cluster_info{cluster_id="a"}"#, "1x40"),
    (r#"cinnabar_build_info{job="secrets"}"#, "1x40"),
    ("cinnabar_edge_revision", "7x40"),
    (r#"cinnabar_consensus_commit_seconds_bucket{le="10"}"#, "0x40"),
    (r#"up{job="other"}"#, "0x40"),
];

/// Returns each sequence of samples that the event can produce, in promtool's notation.
fn list_samples(event: Event) -> Vec<String> {
    match event {
        Gauge(before, after) => vec![format!("{before}x10 {after}x20")],
        Once => vec!["0x10 1x20".to_owned(), "_x11 1x20".to_owned()],
        Rate(step) => vec![format!("0x10 {step}+{step}x20")],
        Gone => vec!["1x10 stale".to_owned()],
    }
}

fn build_test_case(alert: &str, series: &str, samples: &str, minutes: u32) -> Value {
    let input = BACKGROUND
        .into_iter()
        .chain([(series, samples)])
        .map(|(series, values)| json!({"series": series, "values": values}));
    let count = |state: &str| format!(r#"count(ALERTS{{alertname="Cinnabar{alert}",alertstate=~"{state}"}})"#);

    json!({
        "name": format!("{alert}: {samples}"),
        "interval": "1m",
        "input_series": input.collect::<Vec<_>>(),
        "promql_expr_test": [
            {"expr": count("pending|firing"), "eval_time": "10m", "exp_samples": []},
            {
                "expr": count("firing"),
                "eval_time": format!("{}m", 11 + minutes),
                "exp_samples": [{"labels": "{}", "value": 1}],
            },
        ],
    })
}

#[test]
fn each_alert_fires_on_its_first_event() {
    let text = fs::read_to_string(find_rules()).unwrap();
    let alerts: BTreeSet<_> = text.lines().filter_map(|line| line.trim().strip_prefix("- alert: Cinnabar")).collect();
    assert_eq!(
        alerts,
        EVENTS.iter().map(|(alert, ..)| *alert).collect(),
        "left: the rules, right: the events of this test"
    );

    let tests = EVENTS.iter().flat_map(|(alert, series, event, minutes)| {
        list_samples(*event).into_iter().map(|samples| build_test_case(alert, series, &samples, *minutes))
    });
    run_promtool(tests.collect());
}

#[test]
fn alerts_compare_nodes_only_within_their_cluster() {
    let mut input = Vec::new();
    let mut add = |instance: &str, series: &str, labels: &str, value: u32| {
        let series = format!(r#"cinnabar_{series}{{job="cinnabar",instance="{instance}",{labels}}}"#);
        input.push(json!({"series": series, "values": format!("{value}x40")}));
    };
    for (cluster, revision, lacks_majority) in [("a", 90, 0), ("b", 7, 1)] {
        let [control, edge] = ["control", "edge"].map(|role| format!("{role}-{cluster}"));
        add(&control, "cluster_info", &format!(r#"cluster_id="{cluster}""#), 1);
        add(&edge, "cluster_info", &format!(r#"cluster_id="{cluster}""#), 1);
        add(&control, "control_revision", "", revision);
        add(&edge, "edge_revision", "", revision);
        add(&control, "control_findings", r#"kind="no_majority",grade="fault""#, lacks_majority);
        add(&control, "control_leads", "", 1 - lacks_majority);
    }
    add("control-a", "control_snapshot_age_seconds", "", 60);

    let firing = json!({
        "expr": r#"count by (alertname, cluster_id) (ALERTS{alertstate="firing"})"#,
        "eval_time": "30m",
        "exp_samples": [
            {"labels": r#"{alertname="CinnabarNoBackup",cluster_id="b"}"#, "value": 1},
            {"labels": r#"{alertname="CinnabarNoMajority"}"#, "value": 1},
        ],
    });
    run_promtool(vec![json!({"interval": "1m", "input_series": input, "promql_expr_test": [firing]})]);
}

fn find_rules() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring/prometheus-rules.yml")
}

fn run_promtool(tests: Vec<Value>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("alerts.yml");
    fs::write(&file, json!({"rule_files": [find_rules()], "evaluation_interval": "1m", "tests": tests}).to_string())
        .unwrap();

    let run = Command::new(promtool()).args(["test", "rules"]).arg(file).env("TMPDIR", dir.path()).output().unwrap();
    assert!(run.status.success(), "{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
}
