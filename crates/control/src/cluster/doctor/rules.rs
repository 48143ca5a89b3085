//! Pure functions that turn a survey into findings. All thresholds are defined here, except the one for lag.

use std::{collections::BTreeMap, time::Duration};

use consensus::DataFault;
use types::{roughly, to_millis};
use wire::v1::{self, FindingKind};

use super::{
    COUNTED_MAX,
    kinds::KINDS,
    memory::BEHIND_AFTER,
    survey::{ClusterRole, Contact, Node, Survey},
    tree::assign_blame,
};

/// A finding lists this many cases, and counts the rest.
const CASES_MAX: usize = 1000;
/// An edge fails over to another control node in less than this time.
const EDGE_SILENT_AFTER: Duration = Duration::from_secs(5);
/// Without a leader, edges receive no checkpoints, so they cycle through the control nodes with backoff.
const EDGE_SILENT_WITHOUT_LEADER_AFTER: Duration = Duration::from_secs(30);
/// A control node with a larger clock error gives up leadership.
const CONTROL_CLOCK_ERROR_MS_MAX: u64 = 1000;
/// The measurement of an edge's clock includes network latency.
const EDGE_CLOCK_ERROR_MS_MAX: u64 = 10_000;
/// The use of a replaced key is a finding for this long.
const OLD_KEY_ALERT_FOR: Duration = Duration::from_secs(86_400);
/// A disk with less free space counts as full.
const DISK_FULL_BYTES: u64 = 1 << 20;
/// A disk is low if less than a tenth is free, and also less than this.
const DISK_LOW_BYTES: u64 = 5 << 30;
/// Distributing a new CA certificate to all external clients takes time.
const AUTHORITY_NOTICE: Duration = Duration::from_secs(90 * 86_400);

#[derive(Default)]
struct Cases(BTreeMap<FindingKind, Vec<v1::FindingCase>>);

impl Cases {
    fn add(&mut self, kind: FindingKind, node: &str, seen: impl Into<String>) {
        self.0.entry(kind).or_default().push(v1::FindingCase { node: node.to_owned(), seen: seen.into() });
    }

    fn into_findings(mut self) -> Vec<v1::Finding> {
        let mut findings = Vec::new();
        for kind in KINDS {
            let Some(mut cases) = self.0.remove(&kind.kind) else { continue };
            let count = cases.len() as u32;
            cases.truncate(CASES_MAX);

            findings.push(v1::Finding {
                kind: kind.kind.into(),
                name: kind.name(),
                fault: kind.is_fault,
                count,
                cases,
                causes: kind.causes.to_owned(),
            });
        }
        findings
    }
}

/// Returns the findings, most severe first.
pub(super) fn list_findings(survey: &Survey) -> Vec<v1::Finding> {
    let mut cases = Cases::default();
    if survey.is_removed {
        // Everything else that this node knows is out of date.
        cases.add(FindingKind::Removed, &survey.own, "is not a member of the cluster");
        return cases.into_findings();
    }

    check_quorum(survey, &mut cases);
    if let Some(lead) = &survey.time_lead {
        cases.add(FindingKind::TimeAhead, "", lead);
    }

    let blame = assign_blame(&survey.nodes);
    for node in &survey.nodes {
        check_keys(node, &mut cases);
        let is_explained = check_data(survey, node, &mut cases);
        if !is_explained && !blame.excused.contains(&node.id) {
            check_contact(survey, node, blame.affected.get(&node.id).copied().unwrap_or(0), &mut cases);
        }
        check_machine(survey, node, &mut cases);
        check_files(node, &mut cases);
    }

    check_setup(survey, &mut cases);
    check_versions(survey, &mut cases);
    check_backup(survey, &mut cases);
    check_secrets(survey, &mut cases);
    check_expiry(survey, &mut cases);
    cases.into_findings()
}

pub(super) fn summarize(survey: &Survey) -> v1::ClusterSummary {
    let (voters, voters_up_to_date) = count_nodes(survey, ClusterRole::Voter);
    let (edges, edges_up_to_date) = count_nodes(survey, ClusterRole::Edge);

    let connected = || survey.nodes.iter().filter(|node| node.contact == Contact::Connected);
    let mut versions = BTreeMap::<String, u32>::new();
    for node in connected().filter(|node| !node.machine.version.is_empty()) {
        *versions.entry(node.machine.version.clone()).or_default() += 1;
    }
    let with_keeper =
        survey.nodes.iter().filter(|node| node.keepers.as_ref().is_some_and(|report| !report.keepers.is_empty()));

    v1::ClusterSummary {
        leader: survey.leader.clone().unwrap_or_default(),
        voters,
        voters_up_to_date,
        voters_to_spare: count_spare_voters(survey).unwrap_or(0),
        edges,
        edges_up_to_date,
        versions: versions.into_iter().collect(),
        feature_level: survey.level.get(),
        clock_error_ms: connected().filter_map(|node| node.clock_ahead_ms).map(i64::unsigned_abs).max(),
        least_disk_free_bytes: connected()
            .filter(|node| node.machine.disk_bytes > 0)
            .map(|node| node.machine.disk_free_bytes)
            .min(),
        first_certificate_ends_in_ms: connected().filter_map(|node| node.certificate_expires_in).min().map(to_millis),
        nodes_with_keeper: with_keeper.count() as u32,
        archive_age_ms: survey.backup_age.map(to_millis),
        member_addresses: survey.member_addresses.clone(),
    }
}

/// Returns the total and up-to-date node counts for a role. As in receipts, relays do not count as edges.
fn count_nodes(survey: &Survey, role: ClusterRole) -> (u32, u32) {
    let nodes = || survey.nodes.iter().filter(move |node| node.role == role && !node.has_relay_role);
    (nodes().count() as u32, nodes().filter(|node| is_up_to_date(survey, node)).count() as u32)
}

fn is_up_to_date(survey: &Survey, node: &Node) -> bool {
    let is_reachable = matches!(node.contact, Contact::Connected | Contact::ConnectedElsewhere);
    let has_bad_data = node.went_back
        || node.is_diverged
        || matches!(node.data_fault, Some(DataFault::Lost(_) | DataFault::Diverged(_)));
    let is_stuck = survey.stall.is_some() || node.lag.is_some() || node.machine.stale || node.machine.disk_stalled;
    is_reachable && !has_bad_data && !is_stuck && !node.is_cloned
}

/// Returns none if there is no working quorum.
fn count_spare_voters(survey: &Survey) -> Option<u32> {
    let (voters, up_to_date) = count_nodes(survey, ClusterRole::Voter);
    let quorum = voters / 2 + 1;
    if survey.leader.is_some() { up_to_date.checked_sub(quorum) } else { None }
}

fn check_quorum(survey: &Survey, cases: &mut Cases) {
    if let Some((leader, health)) = survey.leader.as_ref().zip(survey.stall.as_ref()) {
        let cause = if health.is_transferring { "; a large transfer is making progress" } else { "" };
        return cases.add(
            FindingKind::WritesStalled,
            leader,
            format!("leads, but no write has completed for {}{cause}", roughly(health.idle_for)),
        );
    }

    let (voters, up_to_date) = count_nodes(survey, ClusterRole::Voter);
    let counted = format!("{up_to_date} of {voters} voters are up to date");
    match count_spare_voters(survey) {
        None if survey.leader.is_none() => {
            cases.add(
                FindingKind::NoMajority,
                &survey.own,
                format!("has had no leader for {}; {counted}", roughly(survey.without_leader)),
            );
        }
        None if survey.nodes.iter().any(|node| node.role == ClusterRole::Voter && node.has_stalled_disk()) => {
            cases.add(FindingKind::WritesStalled, "", format!("{counted}, so writes wait for a stalled disk"));
        }
        None => cases.add(FindingKind::NoMajority, "", format!("{counted}, so there is no quorum for writes")),
        Some(0) if voters == 1 => cases.add(FindingKind::SingleVoter, "", "one disk holds the only copy of the log"),
        Some(0) => cases.add(FindingKind::NoSpareVoter, "", format!("{counted}: one more failure stops all writes")),
        Some(_) => {}
    }
}

fn check_keys(node: &Node, cases: &mut Cases) {
    match node.replacement {
        v1::KeyReplacement::Unspecified => {}
        v1::KeyReplacement::NodeKeys => {
            cases.add(FindingKind::KeyReplacementDue, &node.name, "still uses its old keys")
        }
        v1::KeyReplacement::Keks => {
            cases.add(FindingKind::KeyReplacementDue, &node.name, "has new keys, and the KEK rotation is in progress")
        }
        v1::KeyReplacement::Authority => {
            cases.add(FindingKind::OldKeysHoldCa, &node.name, "had keys that can decrypt a trusted CA's private key")
        }
    }

    if let Some(ago) = node.old_key_seen_ago.filter(|ago| *ago < OLD_KEY_ALERT_FOR) {
        cases.add(
            FindingKind::OldKeyUsed,
            &node.name,
            format!("had a replaced key used in its name {} ago", roughly(ago)),
        );
    }
}

/// Returns true if the node's data or disk is the reason why it is silent or behind.
fn check_data(survey: &Survey, node: &Node, cases: &mut Cases) -> bool {
    let name = &node.name;
    if node.corrupt_files > 0 {
        cases.add(FindingKind::CorruptionFound, name, "has moved corrupt files to raft/corrupt/");
    }
    if let Some(reason) = &node.resigned_because {
        cases.add(FindingKind::LeaderResigned, name, format!("gave up leadership because {reason}"));
    }

    match &node.data_fault {
        Some(fault @ DataFault::Lost(_)) => cases.add(FindingKind::ControlWentBack, name, fault.to_string()),
        Some(fault @ DataFault::Diverged(_)) => cases.add(FindingKind::ControlDiverged, name, fault.to_string()),
        Some(fault @ DataFault::Mismatch { .. }) => {
            cases.add(FindingKind::ControlDiverged, name, format!("{fault} than {}; either may be right", survey.own));
            return false;
        }
        None if node.is_diverged => {
            cases.add(FindingKind::EdgeDiverged, name, "may hold a different history than the cluster")
        }
        None if node.is_cloned => cases.add(FindingKind::EdgeCloned, name, "runs on several machines"),
        None if node.has_stalled_disk() => {
            cases.add(FindingKind::DiskStalled, name, "has a disk that hangs, or takes seconds to write")
        }
        None => return false,
    }
    true
}

/// `affected` is the number of downstream nodes that have the same problem.
fn check_contact(survey: &Survey, node: &Node, affected: usize, cases: &mut Cases) {
    let name = &node.name;
    let is_edge = node.role == ClusterRole::Edge;
    let add_affected = |seen: String| match affected {
        0 => seen,
        1 => format!("{seen}, along with 1 downstream node"),
        _ => format!("{seen}, along with {affected} downstream nodes"),
    };

    match node.role {
        ClusterRole::NonMember => return cases.add(FindingKind::NotVoting, name, "is registered, but is not a member"),
        ClusterRole::Learner => cases.add(FindingKind::NotVoting, name, "is a learner"),
        ClusterRole::Voter | ClusterRole::Edge => {}
    }

    // An edge without checkpoints keeps reconnecting, so its last report stays valid between two streams.
    let is_gone = matches!(node.contact, Contact::Silent(time) if time.is_none_or(|time| time >= EDGE_SILENT_AFTER));
    if node.machine.stale
        && survey.leader.is_some()
        && survey.stall.is_none()
        && !node.machine.cannot_store
        && !is_gone
        && node.lag.is_none()
    {
        cases.add(
            FindingKind::EdgeStale,
            name,
            add_affected("has a replica that is stale or of unknown age".to_owned()),
        );
    }

    if let Contact::Silent(time) = node.contact {
        let grace = if survey.leader.is_some() { EDGE_SILENT_AFTER } else { EDGE_SILENT_WITHOUT_LEADER_AFTER };
        let seen = match time {
            Some(time) if is_edge && time < grace => return,
            Some(time) => format!("has been unreachable for {}", roughly(time)),
            None => format!("has not been seen since {} started", survey.own),
        };
        let seen = match &node.stop_reason {
            Some(reason) => format!("{seen}, after stopping with an error: {reason}"),
            None => seen,
        };
        let kind = match node.role {
            ClusterRole::Edge if node.has_relay_role || affected > 0 => FindingKind::RelaySilent,
            ClusterRole::Edge => FindingKind::EdgeSilent,
            _ => FindingKind::ControlSilent,
        };
        cases.add(kind, name, add_affected(seen));
    }

    if node.went_back {
        cases.add(FindingKind::ControlWentBack, name, "is missing log entries that it acknowledged");
    } else if let Some(lag) = &node.lag
        && !(is_edge && node.machine.cannot_store)
    {
        let kind = if is_edge { FindingKind::EdgeBehind } else { FindingKind::ControlBehind };
        cases.add(kind, name, add_affected(format!("{lag}, and is more than {} behind", roughly(BEHIND_AFTER))));
    } else if node.is_locked {
        // Not reported for a lagging node, which may simply not have received its keys yet.
        cases.add(FindingKind::ControlLocked, name, "cannot encrypt or decrypt values");
    }

    if !node.unreachable_peers.is_empty() {
        cases.add(FindingKind::LinkCut, name, format!("cannot reach {}", node.unreachable_peers.join(", ")));
    }
}

/// Disk and keeper problems are reported even for a silent node, because they may be the cause of its silence.
fn check_machine(survey: &Survey, node: &Node, cases: &mut Cases) {
    if node.role == ClusterRole::NonMember {
        return;
    }

    let name = &node.name;
    let machine = &node.machine;
    let free_space = || format!("{} of {} MiB free", machine.disk_free_bytes >> 20, machine.disk_bytes >> 20);
    if machine.cannot_store || machine.disk_bytes > 0 && machine.disk_free_bytes < DISK_FULL_BYTES {
        let when = if matches!(node.contact, Contact::Silent(_)) { "last reported that it " } else { "" };
        cases.add(FindingKind::DiskFailing, name, format!("{when}cannot write to its disk, with {}", free_space()));
    } else if machine.disk_free_bytes < DISK_LOW_BYTES.min(machine.disk_bytes / 10) {
        cases.add(FindingKind::DiskLow, name, format!("has {}", free_space()));
    }

    match &node.keepers {
        Some(report) if !report.problem.is_empty() => {
            cases.add(FindingKind::KeeperFails, name, format!("reports: {}", report.problem))
        }
        Some(report) if report.keepers.is_empty() && !node.has_relay_role => {
            cases.add(FindingKind::KeysInTheClear, name, "has no keeper")
        }
        _ => {}
    }

    // The remaining checks need a current report.
    if node.contact != Contact::Connected {
        return;
    }

    let error_ms_max =
        if node.role == ClusterRole::Edge { EDGE_CLOCK_ERROR_MS_MAX } else { CONTROL_CLOCK_ERROR_MS_MAX };
    if let Some(ahead_ms) = node.clock_ahead_ms.filter(|ahead_ms| ahead_ms.unsigned_abs() > error_ms_max) {
        let error = roughly(Duration::from_millis(ahead_ms.unsigned_abs()));
        let direction = if ahead_ms < 0 { "behind" } else { "ahead" };
        cases.add(FindingKind::ClockWrong, name, format!("has a clock that is {error} {direction}"));
    }

    if !node.certificate_begins_in.is_zero() {
        cases.add(
            FindingKind::CertificateNotYetValid,
            name,
            format!("has a certificate that becomes valid in {}", roughly(node.certificate_begins_in)),
        );
    }
    // A node renews its certificate when a third of the lifetime is left.
    if let Some(left) = node.certificate_expires_in.filter(|left| *left < survey.certificate_lifetime / 6) {
        cases.add(FindingKind::CertificateEnds, name, format!("has a certificate that {}", describe_expiry(left)));
    }

    if machine.refuses_callers {
        cases.add(FindingKind::CallersRefused, name, "has run out of connections or file descriptors");
    }
    if !machine.unready.is_empty() {
        cases.add(FindingKind::EdgeNotReady, name, format!("is not ready: {}", machine.unready));
    }
    if machine.cannot_call {
        cases.add(FindingKind::EdgeCannotCall, name, "is replicating, but cannot send requests to a control node");
    }
    if !machine.failing_jobs.is_empty() {
        cases.add(FindingKind::JobFailing, name, format!("keeps failing to run {}", machine.failing_jobs));
    }
    if machine.reload_failed {
        cases.add(FindingKind::ReloadFailed, name, "rejected its configuration at the last reload");
    }
}

fn check_files(node: &Node, cases: &mut Cases) {
    // Without a keeper, the disk holds the node's own keys anyway.
    let keepers = node.keepers.as_ref().filter(|report| !report.keepers.is_empty());
    let files = [
        (
            keepers.is_some_and(|report| report.has_root_key),
            "its root key file (keys.root, by default identity/root.key)",
        ),
        (keepers.is_some() && node.machine.has_join_token, "its join token (join.token_file)"),
        (node.machine.has_operator_token, "operator.token in its data directory"),
        (node.machine.has_recovery_key, "recovery.key next to its configuration"),
    ];

    for (_, file) in files.iter().filter(|(is_left, _)| *is_left) {
        cases.add(FindingKind::SecretFileLeft, &node.name, format!("still has {file}"));
    }
}

fn check_setup(survey: &Survey, cases: &mut Cases) {
    let reports = || survey.nodes.iter().filter_map(|node| Some((node, node.setup.as_ref()?)));
    let is_scheduled = reports().any(|(_, setup)| setup.has_backup_schedule);

    for (node, setup) in reports() {
        for (kind, problem) in
            [(FindingKind::DashboardFails, &setup.dashboard_problem), (FindingKind::BackupFails, &setup.backup_problem)]
        {
            if !problem.is_empty() {
                cases.add(kind, &node.name, problem);
            }
        }

        if let Some(expiry) = setup.dashboard_expires_in_ms.map(Duration::from_millis).map(describe_expiry) {
            cases.add(
                FindingKind::DashboardCertificateExpires,
                &node.name,
                format!("has a dashboard certificate that {expiry}"),
            );
        }

        if is_scheduled && !setup.has_backup_schedule && node.role == ClusterRole::Voter {
            cases.add(FindingKind::BackupUnscheduled, &node.name, "has no backup schedule");
        }
    }
}

fn check_versions(survey: &Survey, cases: &mut Cases) {
    let rank = |node: &Node| {
        (node.level, node.machine.version.split(['.', '-']).map_while(|part| part.parse().ok()).collect::<Vec<u32>>())
    };
    let describe = |node: &Node| match node.machine.version.as_str() {
        "" => format!("an older version (level {})", node.level),
        version => format!("{version} (level {})", node.level),
    };

    let connected = || survey.nodes.iter().filter(|node| node.contact == Contact::Connected);
    let Some(newest) = connected().max_by_key(|node| rank(node)) else { return };
    let highest = rank(newest);
    for node in connected().filter(|node| rank(node) < highest) {
        cases.add(
            FindingKind::VersionsDiffer,
            &node.name,
            format!("runs {}, but {} runs {}", describe(node), newest.name, describe(newest)),
        );
    }

    let counted =
        survey.nodes.iter().filter(|node| node.contact == Contact::Connected || node.role != ClusterRole::Edge);
    if let Some(known) = counted.map(|node| node.level).min().filter(|known| *known > survey.level) {
        let support = match survey.nodes.iter().find(|node| node.level <= survey.level) {
            Some(outdated) => {
                format!(
                    "all connected nodes support level {known}; upgrade or remove {}, which is down, first",
                    outdated.name
                )
            }
            None => format!("all nodes support level {known}"),
        };
        cases.add(
            FindingKind::LevelNotRaised,
            "",
            format!("the cluster is at feature level {}, but {support}", survey.level),
        );
    }
}

fn check_backup(survey: &Survey, cases: &mut Cases) {
    for node in &survey.unregistered {
        cases.add(
            FindingKind::NodeUnregistered,
            &node.node_id.to_string(),
            format!("connects from {}, but is not registered", node.address),
        );
    }

    let Some(backup) = &survey.backup else { return };
    let seen = survey.backup_age.map_or_else(
        || "no backup has been recorded".to_owned(),
        |age| format!("the last backup is {} old", roughly(age)),
    );
    if backup.overdue {
        cases.add(
            if backup.every_ms > 0 { FindingKind::ArchiveOverdue } else { FindingKind::NoRecentArchive },
            "",
            seen,
        );
    } else if backup.outdated {
        cases.add(FindingKind::ArchiveOutdated, "", format!("{seen}, and access or keys have changed since"));
    }
}

fn check_expiry(survey: &Survey, cases: &mut Cases) {
    for token in &survey.scan.expiring.long_lived {
        cases.add(FindingKind::TokenExpires, "", token);
    }
    if let Some(token) = &survey.scan.expiring.last_administrator {
        cases.add(FindingKind::AdminTokenExpires, "", token);
    }
    if let Some(left) = survey.authority_expires_in.filter(|left| *left < AUTHORITY_NOTICE) {
        cases.add(FindingKind::AuthorityExpires, "", format!("the CA certificate {}", describe_expiry(left)));
    }
}

fn describe_expiry(left: Duration) -> String {
    if left.is_zero() { "has expired".to_owned() } else { format!("expires in {}", roughly(left)) }
}

fn check_secrets(survey: &Survey, cases: &mut Cases) {
    let count = |count: usize| if count >= COUNTED_MAX { format!("at least {count}") } else { count.to_string() };

    if survey.is_authority_exposed {
        cases.add(FindingKind::AuthorityExposed, "", "a revoked node had access to the CA's private key");
    }
    for (issuer, reason) in &survey.failing_issuers {
        cases.add(FindingKind::IssuerFails, &survey.own, format!("cannot fetch the keys of issuer {issuer}: {reason}"));
    }
    if survey.scan.is_first_token_valid {
        cases.add(FindingKind::FirstTokenValid, "", "the token first-operator is still valid");
    }

    for (node, name, secrets) in &survey.exposed {
        // The name may belong to a new node by now, so the case names the number.
        let seen =
            format!("({name}) is revoked, and could decrypt the current value of {} of the secrets", count(*secrets));
        cases.add(FindingKind::SecretsExposed, &node.to_string(), seen);
    }

    for (kind, seen) in &survey.scan.cases {
        cases.add(*kind, "", seen);
    }
    if survey.scan.overdue > 0 {
        cases.add(FindingKind::SecretsOverdue, "", format!("overdue reminders: {}", count(survey.scan.overdue)));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::{FeatureLevel, NodeId};
    use wire::internal::{KeeperReport, NodeCondition};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn make_node(name: String, role: ClusterRole) -> Node {
        let machine = NodeCondition {
            version: "0.10.0".into(),
            disk_bytes: 1 << 40,
            disk_free_bytes: 6 << 30,
            ..Default::default()
        };
        Node {
            name,
            role,
            machine,
            clock_ahead_ms: Some(900),
            certificate_expires_in: Some(8 * HOUR),
            ..Node::default()
        }
    }

    /// Builds a healthy cluster. The voters are n0 to n2, and the edges follow.
    fn make_survey(edges: usize) -> Survey {
        let role = |n| if n < 3 { ClusterRole::Voter } else { ClusterRole::Edge };
        let nodes =
            (0..3 + edges).map(|n| Node { id: NodeId::new(n as u64), ..make_node(format!("n{n}"), role(n)) }).collect();
        Survey {
            own: "n0".into(),
            leader: Some("n0".into()),
            nodes,
            certificate_lifetime: 24 * HOUR,
            ..Survey::default()
        }
    }

    #[test]
    fn each_problem_produces_exactly_its_findings() {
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
            (|survey| survey.nodes[3].is_diverged = true, "edge_diverged:n3"),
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
            (|survey| survey.nodes[1].machine.disk_free_bytes = 0, "disk_failing:n1"),
            (|survey| survey.nodes[1].machine.disk_free_bytes = 1 << 30, "disk_low:n1"),
            (
                |survey| survey.nodes.iter_mut().for_each(|node| node.clock_ahead_ms = Some(-2000)),
                "clock_wrong:n0,n1,n2",
            ),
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
                    survey.nodes[3].keepers =
                        Some(Arc::new(KeeperReport { problem: "gone".into(), ..Default::default() }))
                },
                "keeper_fails:n3",
            ),
            (|survey| survey.nodes[3].machine.version = "0.9.1".into(), "versions_differ:n3"),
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

            let name_nodes = |finding: &v1::Finding| {
                finding.cases.iter().map(|case| case.node.as_str()).collect::<Vec<_>>().join(",")
            };
            let found: Vec<_> = list_findings(&survey)
                .iter()
                .map(|finding| format!("{}:{}", finding.name, name_nodes(finding)))
                .collect();
            assert_eq!(found.join(" "), *expected);
        }
    }

    #[test]
    fn dead_relay_and_its_downstream_nodes_are_one_case() {
        // n3 feeds n4, and n4 feeds the rest. n9 was gone long before.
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
    fn finding_truncates_cases_but_counts_all() {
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
    fn level_warning_names_an_outdated_edge_that_is_down() {
        let mut survey = make_survey(1);
        for node in &mut survey.nodes[..3] {
            node.level = FeatureLevel::new(99);
        }
        survey.nodes[3].contact = Contact::Silent(None);

        let finding =
            list_findings(&survey).into_iter().find(|finding| finding.kind() == FindingKind::LevelNotRaised).unwrap();
        assert!(finding.cases[0].seen.contains("upgrade or remove n3"), "{finding:?}");
    }
}
