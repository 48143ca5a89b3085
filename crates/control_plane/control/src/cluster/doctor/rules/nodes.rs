//! The rules that examine one node at a time: its keys, data, connectivity, machine and leftover files.

use std::time::Duration;

use consensus::DataFault;
use types::roughly;
use wire::v1::{self, FindingKind};

use super::{Cases, describe_expiry};
use crate::cluster::doctor::{
    memory::BEHIND_AFTER,
    survey::{ClusterRole, Contact, Node, Survey},
    tree::assign_blame,
};

/// An edge is reported as silent after this long without contact. Failing over to another control node takes less time.
const EDGE_SILENT_AFTER: Duration = Duration::from_secs(5);
/// The longer silence threshold for edges while there is no leader. Edges then receive no checkpoints, so they cycle
/// through the control nodes with backoff.
const EDGE_SILENT_WITHOUT_LEADER_AFTER: Duration = Duration::from_secs(30);
/// The largest tolerated clock error of a control node. A leader with a larger error steps down.
const CONTROL_CLOCK_ERROR_MS_MAX: u64 = 1000;
/// The largest tolerated clock error of an edge. It is generous because the measurement includes network latency.
const EDGE_CLOCK_ERROR_MS_MAX: u64 = 10_000;
/// How long the doctor keeps reporting that someone used a node's replaced key.
pub(super) const OLD_KEY_ALERT_FOR: Duration = Duration::from_secs(86_400);
/// A disk with less free space counts as full.
const DISK_FULL_BYTES: u64 = 1 << 20;
/// A disk is reported as low on space if its free space is below both this size and a tenth of its capacity.
const DISK_LOW_BYTES: u64 = 5 << 30;

pub(super) fn check_nodes(survey: &Survey, cases: &mut Cases) {
    let blame = assign_blame(&survey.nodes);
    for node in &survey.nodes {
        check_keys(node, cases);
        let is_explained = check_data(survey, node, cases);
        if !is_explained && !blame.excused.contains(&node.id) {
            check_contact(survey, node, blame.affected.get(&node.id).copied().unwrap_or(0), cases);
        }
        check_machine(survey, node, cases);
        check_files(node, cases);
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

/// Adds the findings about a node's data and disk. Returns true if they explain why the node is silent or behind.
fn check_data(survey: &Survey, node: &Node, cases: &mut Cases) -> bool {
    let name = &node.name;
    if !node.lost_history.is_empty() {
        cases.add(FindingKind::HistoryLost, name, &node.lost_history);
    }
    if !node.former_nodes.is_empty() {
        cases.add(FindingKind::FormerNodesRunning, name, &node.former_nodes);
    }
    if !node.machine.revived_tokens.is_empty() {
        let tokens = &node.machine.revived_tokens;
        cases.add(FindingKind::RevocationUndone, name, format!("still denies {tokens}"));
    }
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

/// Adds the findings about a node's membership, connectivity and lag. `affected` is the number of downstream nodes that
/// have the same problem.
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

    // Trust an edge's last report during a brief disconnect, because an edge that gets no checkpoints keeps
    // reconnecting.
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
        if is_edge && node.level < survey.level {
            let levels = format!("up to {}, not {}", node.level, survey.level);
            let seen = format!("{seen}, and last reported that it supports feature levels {levels}");
            return cases.add(FindingKind::NodeTooOld, name, add_affected(seen));
        }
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
        // A lagging node is not reported as locked, because it may simply not have received its keys yet.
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
    // A node renews its certificate when a third of the lifetime is left. If only a sixth is left, renewal is overdue.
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
    // Report a leftover root key or join token file only if the node has a keeper. A node without a keeper stores its
    // private keys on the same disk, so those files add little risk.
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
