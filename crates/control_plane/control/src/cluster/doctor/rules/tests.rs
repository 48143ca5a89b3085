//! Injects problems into a healthy survey, and checks the findings.

use std::sync::Arc;

use types::{FeatureLevel, NodeId};
use wire::internal::{KeeperReport, NodeCondition};

use super::{nodes::OLD_KEY_ALERT_FOR, *};

const HOUR: Duration = Duration::from_secs(3600);

fn make_node(name: String, role: ClusterRole) -> Node {
    let machine =
        NodeCondition { version: "0.10.0".into(), disk_bytes: 1 << 40, disk_free_bytes: 6 << 30, ..Default::default() };
    Node { name, role, machine, clock_ahead_ms: Some(900), certificate_expires_in: Some(8 * HOUR), ..Node::default() }
}

/// Builds a healthy cluster. The voters are n0 to n2, and the edges follow.
fn make_survey(edges: usize) -> Survey {
    let role = |n| if n < 3 { ClusterRole::Voter } else { ClusterRole::Edge };
    let nodes =
        (0..3 + edges).map(|n| Node { id: NodeId::new(n as u64), ..make_node(format!("n{n}"), role(n)) }).collect();
    Survey { own: "n0".into(), leader: Some("n0".into()), nodes, certificate_lifetime: 24 * HOUR, ..Survey::default() }
}

#[test]
fn each_injected_problem_produces_the_expected_findings() {
    type Injection = fn(&mut Survey);
    let scenarios: &[(Injection, &str)] = &[
        (|_| (), ""),
        (
            |survey| survey.backup = Some(v1::ArchiveStatus { overdue: true, ..Default::default() }),
            "no_recent_archive:",
        ),
        (
            |survey| survey.backup = Some(v1::ArchiveStatus { overdue: true, every_ms: 1, ..Default::default() }),
            "archive_overdue:",
        ),
        (
            |survey| survey.backup = Some(v1::ArchiveStatus { outdated: true, ..Default::default() }),
            "archive_outdated:",
        ),
        (
            |survey| survey.unregistered.push(v1::UnregisteredNode { node_id: 9, ..Default::default() }),
            "node_unregistered:9",
        ),
        (|survey| survey.leader = None, "no_majority:n0"),
        (|survey| survey.nodes[1].contact = Contact::Silent(None), "no_spare_voter: control_silent:n1"),
        (|survey| survey.nodes[1].lag = Some("lags".into()), "no_spare_voter: control_behind:n1"),
        (
            |survey| {
                survey.nodes[1].went_back = true;
                survey.nodes[2].contact = Contact::Silent(None);
            },
            "no_majority: control_silent:n2 control_went_back:n1",
        ),
        (
            |survey| survey.nodes[1].data_fault = Some(DataFault::Lost(String::new())),
            "no_spare_voter: control_went_back:n1",
        ),
        (
            |survey| survey.nodes[1].data_fault = Some(DataFault::Diverged(String::new())),
            "control_diverged:n1 no_spare_voter:",
        ),
        (|survey| survey.nodes[1].data_fault = Some(DataFault::Mismatch { index: 9 }), "control_diverged:n1"),
        (|survey| survey.nodes[1].corrupt_files = 1, "corruption_found:n1"),
        (|survey| survey.nodes[1].lost_history = "x".to_owned(), "history_lost:n1"),
        (|survey| survey.nodes[1].former_nodes = "x".to_owned(), "former_nodes_running:n1"),
        (|survey| survey.nodes[3].machine.revived_tokens = "x".to_owned(), "revocation_undone:n3"),
        (|survey| survey.nodes[3].is_diverged = true, "edge_diverged:n3"),
        (|survey| survey.storage = Some(StorageUse { bytes: 79, max: 100 }), ""),
        (|survey| survey.storage = Some(StorageUse { bytes: 80, max: 100 }), "storage_low:"),
        (|survey| survey.storage = Some(StorageUse { bytes: 95, max: 100 }), "cluster_full:"),
        (|survey| survey.nodes[3].is_cloned = true, "edge_cloned:n3"),
        (|survey| survey.nodes[3].machine.disk_stalled = true, "disk_stalled:n3"),
        (|survey| survey.nodes[1].machine.disk_stalled = true, "no_spare_voter: disk_stalled:n1"),
        (
            |survey| survey.nodes[..2].iter_mut().for_each(|node| node.machine.disk_stalled = true),
            "writes_stalled: disk_stalled:n0,n1",
        ),
        (|survey| survey.stall = Some(consensus::Health::default()), "writes_stalled:n0"),
        (|survey| survey.nodes[1].resigned_because = Some("slow".into()), "leader_resigned:n1"),
        (|survey| survey.nodes[2].role = ClusterRole::Learner, "no_spare_voter: not_voting:n2"),
        (|survey| drop(survey.nodes.drain(1..3)), "single_voter:"),
        (
            |survey| {
                survey.is_removed = true;
                survey.leader = None;
            },
            "removed:n0",
        ),
        (
            |survey| {
                survey.nodes[0].unreachable_peers = vec!["n1".into()];
                survey.nodes[1].contact = Contact::ConnectedElsewhere;
            },
            "link_cut:n0",
        ),
        (|survey| survey.nodes[1].is_locked = true, "control_locked:n1"),
        (|survey| survey.nodes[3].contact = Contact::Silent(Some(Duration::from_secs(3))), ""),
        (|survey| survey.nodes[3].contact = Contact::Silent(Some(HOUR)), "edge_silent:n3"),
        (|survey| survey.nodes[3].lag = Some("lags".into()), "edge_behind:n3"),
        (|survey| survey.nodes[3].machine.cannot_store = true, "disk_failing:n3"),
        (|survey| survey.nodes[1].setup.get_or_insert_default().audit_problem = "corrupt".into(), "audit_corrupt:n1"),
        (|survey| survey.nodes[1].machine.disk_free_bytes = 0, "disk_failing:n1"),
        (|survey| survey.nodes[1].machine.disk_free_bytes = 1 << 30, "disk_low:n1"),
        (|survey| survey.nodes.iter_mut().for_each(|node| node.clock_ahead_ms = Some(-2000)), "clock_wrong:n0,n1,n2"),
        (|survey| survey.nodes[3].clock_ahead_ms = Some(i64::MIN), "clock_wrong:n3"),
        (|survey| survey.nodes[1].certificate_begins_in = Duration::from_secs(60), "certificate_not_yet_valid:n1"),
        (|survey| survey.nodes[3].replacement = v1::KeyReplacement::Keks, "key_replacement_due:n3"),
        (|survey| survey.nodes[3].old_key_seen_ago = Some(OLD_KEY_ALERT_FOR), ""),
        (|survey| survey.nodes[3].certificate_expires_in = Some(HOUR), "certificate_ends:n3"),
        (|survey| survey.nodes[3].machine.refuses_callers = true, "callers_refused:n3"),
        (|survey| survey.nodes[3].machine.unready = "no socket".into(), "edge_not_ready:n3"),
        (|survey| survey.nodes[3].machine.failing_jobs = "report_reads: timeout".into(), "job_failing:n3"),
        (|survey| survey.authority_expires_in = Some(2000 * HOUR), "authority_expires:"),
        (|survey| survey.nodes[3].machine.stale = true, "edge_stale:n3"),
        (
            |survey| {
                survey.nodes[3].machine.stale = true;
                survey.nodes[3].contact = Contact::Silent(Some(HOUR));
            },
            "edge_silent:n3",
        ),
        (
            |survey| {
                survey.nodes[3].machine.stale = true;
                survey.leader = None;
            },
            "no_majority:n0",
        ),
        (|survey| survey.nodes[0].machine.has_operator_token = true, "secret_file_left:n0"),
        (|survey| survey.nodes[3].machine.has_join_token = true, ""),
        (
            |survey| survey.nodes[1].setup.get_or_insert_default().dashboard_expires_in_ms = Some(1),
            "dashboard_certificate_expires:n1",
        ),
        (
            |survey| {
                survey.nodes[0].setup.get_or_insert_default().has_backup_schedule = true;
                survey.nodes[1].setup.get_or_insert_default().has_backup_schedule = false;
            },
            "backup_unscheduled:n1",
        ),
        (|survey| survey.nodes[3].machine.reload_failed = true, "reload_failed:n3"),
        (|survey| survey.nodes[3].keepers = Some(Arc::default()), "keys_in_the_clear:n3"),
        (
            |survey| {
                survey.nodes[3].keepers = Some(Arc::new(KeeperReport { problem: "gone".into(), ..Default::default() }))
            },
            "keeper_fails:n3",
        ),
        (|survey| survey.nodes[3].machine.version = "0.9.1".into(), "versions_differ:n3"),
        (
            |survey| {
                survey.nodes[3].contact = Contact::Silent(Some(HOUR));
                survey.nodes.iter_mut().take(3).for_each(|node| node.level = FeatureLevel::new(12));
                survey.level = FeatureLevel::new(12);
            },
            "node_too_old:n3",
        ),
        (|survey| survey.nodes.iter_mut().for_each(|node| node.level = FeatureLevel::new(99)), "level_not_raised:"),
        (
            |survey| {
                survey.is_authority_exposed = true;
                survey.scan.overdue = 1;
            },
            "authority_exposed: secrets_overdue:",
        ),
    ];

    for (inject, expected) in scenarios {
        let mut survey = make_survey(1);
        inject(&mut survey);

        let name_nodes =
            |finding: &v1::Finding| finding.cases.iter().map(|case| case.node.as_str()).collect::<Vec<_>>().join(",");
        let found: Vec<_> =
            list_findings(&survey).iter().map(|finding| format!("{}:{}", finding.name, name_nodes(finding))).collect();
        assert_eq!(found.join(" "), *expected);
    }
}

#[test]
fn downstream_outages_are_blamed_on_the_dead_relay() {
    // n3 is the upstream of n4, which is the upstream of the other edges. n9 went silent long before the relay died.
    let mut survey = make_survey(7);
    for (number, node) in survey.nodes.iter_mut().enumerate().skip(3) {
        node.contact = Contact::Silent(Some(if number == 9 { HOUR } else { Duration::from_secs(20) }));
        node.relay = (number > 3).then(|| NodeId::new(if number == 4 { 3 } else { 4 }));
    }
    let list_cases = |survey: &Survey| {
        let describe = |finding: v1::Finding| {
            finding.cases.into_iter().map(move |case| format!("{} {} {}", finding.name, case.node, case.seen))
        };
        list_findings(survey).into_iter().flat_map(describe).collect::<Vec<_>>()
    };

    let cases = list_cases(&survey);
    assert_eq!(cases[0], "relay_silent n3 has been unreachable for 20 s, along with 5 downstream nodes");
    assert!(cases.len() == 2 && cases[1].starts_with("edge_silent n9"), "{cases:?}");

    survey.nodes[3].relay = Some(NodeId::new(4));
    assert_eq!(list_cases(&survey).len(), 7, "each node in a cycle keeps its own case");
}

#[test]
fn truncated_finding_still_counts_all_nodes() {
    let mut survey = make_survey(1500);
    for node in &mut survey.nodes[3..] {
        node.contact = Contact::Silent(None);
    }

    let findings = list_findings(&survey);
    let summary = summarize(&survey);

    assert_eq!(
        findings.iter().map(|finding| (finding.count, finding.cases.len())).collect::<Vec<_>>(),
        [(1500, CASES_MAX)]
    );
    assert_eq!((summary.edges, summary.edges_up_to_date, summary.voters_to_spare), (1500, 0, 1));
}

#[test]
fn feature_level_warning_includes_offline_edges() {
    let mut survey = make_survey(1);
    for node in &mut survey.nodes[..3] {
        node.level = FeatureLevel::new(99);
    }
    survey.nodes[3].contact = Contact::Silent(None);

    let finding =
        list_findings(&survey).into_iter().find(|finding| finding.kind() == FindingKind::LevelNotRaised).unwrap();
    assert!(finding.cases[0].seen.contains("upgrade or remove n3"), "{finding:?}");
}
