//! Pure functions that turn a survey into findings. This module has the cluster-wide rules, and [`nodes`] has those for
//! a single node. Together they define all thresholds, except the one for lag.

mod nodes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use consensus::DataFault;
use state::StorageUse;
use types::{roughly, sizes, to_millis};
use wire::v1::{self, FindingKind};

use super::{
    COUNTED_MAX,
    kinds::KINDS,
    survey::{ClusterRole, Contact, Exposure, Node, Survey},
};

/// The maximum number of cases, such as affected nodes, that a finding lists. Further cases are only counted.
const CASES_MAX: usize = 1000;
/// How long before the CA expires the doctor starts to warn. Distributing a new CA certificate to all external clients
/// takes time.
const AUTHORITY_NOTICE: Duration = Duration::from_secs(90 * 86_400);
/// From this share of its limit on, the cluster counts as full. It never gets to all of it, because it rejects the write
/// that would exceed the limit.
const CLUSTER_FULL_PERCENT: u64 = 95;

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
        // Report only the removal, because everything else that this node knows is out of date.
        cases.add(FindingKind::Removed, &survey.own, "is not a member of the cluster");
        return cases.into_findings();
    }

    check_quorum(survey, &mut cases);
    if let Some(lead) = &survey.time_lead {
        cases.add(FindingKind::TimeAhead, "", lead);
    }

    nodes::check_nodes(survey, &mut cases);
    if cases.0.contains_key(&FindingKind::HistoryLost) {
        // These follow from the loss, and their remedies would destroy the evidence on the edges.
        use FindingKind::{EdgeBehind, EdgeDiverged, EdgeSilent, EdgeStale, NodeUnregistered, RelaySilent};
        cases.0.retain(|kind, _| {
            ![EdgeBehind, EdgeDiverged, EdgeSilent, EdgeStale, NodeUnregistered, RelaySilent].contains(kind)
        });
    }
    check_storage(survey, &mut cases);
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

/// Returns how many more voters can fail without losing the quorum, or `None` if there is no working quorum.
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

fn check_storage(survey: &Survey, cases: &mut Cases) {
    let Some(StorageUse { bytes, max }) = survey.storage else { return };
    let seen = format!("the cluster holds {}", sizes::describe_use(bytes, max));

    if sizes::percent_used(bytes, max) >= CLUSTER_FULL_PERCENT {
        cases.add(FindingKind::ClusterFull, "", seen);
    } else if sizes::is_nearly_full(bytes, max) {
        cases.add(FindingKind::StorageLow, "", seen);
    }
}

fn check_setup(survey: &Survey, cases: &mut Cases) {
    let reports = || survey.nodes.iter().filter_map(|node| Some((node, node.setup.as_ref()?)));
    let is_scheduled = reports().any(|(_, setup)| setup.has_backup_schedule);

    for (node, setup) in reports() {
        for (kind, problem) in [
            (FindingKind::DashboardFails, &setup.dashboard_problem),
            (FindingKind::BackupFails, &setup.backup_problem),
            (FindingKind::AuditCorrupt, &setup.audit_problem),
            (FindingKind::DiskLow, &setup.backup_shortage),
        ] {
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
    for node in &survey.level_blockers {
        let seen = format!("supports feature levels up to {}, so the cluster rejects changes", node.level);
        cases.add(FindingKind::NodeTooOld, &node.name, seen);
    }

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

    let counted = survey.nodes.iter().filter(|node| match node.role {
        ClusterRole::Voter | ClusterRole::Learner => true,
        ClusterRole::Edge => node.contact == Contact::Connected,
        ClusterRole::NonMember => false,
    });
    if let Some(known) = counted.map(|node| node.level).min().filter(|known| *known > survey.level) {
        let support = match survey.nodes.iter().find(|node| node.role == ClusterRole::Edge && node.level < known) {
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
    for issuer in &survey.moved_issuers {
        let text = format!(
            "the issuer {} has the URL {}, but Kubernetes now uses {}",
            issuer.name, issuer.old_url, issuer.new_url
        );
        cases.add(FindingKind::IssuerUrlChanged, &survey.own, text);
    }
    for (issuer, reason) in &survey.failing_issuers {
        cases.add(FindingKind::IssuerFails, &survey.own, format!("cannot fetch the keys of issuer {issuer}: {reason}"));
    }
    if survey.scan.is_first_token_valid {
        cases.add(FindingKind::FirstTokenValid, "", "the token first-operator is still valid");
    }

    // The count stops at a total for all nodes.
    let is_cut = survey.exposed.iter().map(|exposure| exposure.secrets).sum::<usize>() >= COUNTED_MAX;
    let at_least = if is_cut { "at least " } else { "" };
    for Exposure { node, name, secrets } in &survey.exposed {
        // Identify the revoked node by its id, because its name may belong to a new node by now.
        let seen =
            format!("({name}) is revoked, and could decrypt the current value of {at_least}{secrets} of the secrets");
        cases.add(FindingKind::SecretsExposed, &node.to_string(), seen);
    }

    for (kind, seen) in &survey.scan.cases {
        cases.add(*kind, "", seen);
    }
    if survey.scan.overdue > 0 {
        cases.add(FindingKind::SecretsOverdue, "", format!("overdue reminders: {}", count(survey.scan.overdue)));
    }
}
