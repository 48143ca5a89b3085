//! The kinds of findings, most severe first. The CLI adds the command that fixes each.

use wire::v1::FindingKind;

pub(super) struct Kind {
    pub(super) kind: FindingKind,
    pub(super) is_fault: bool,
    pub(super) causes: &'static str,
}

impl Kind {
    /// Returns the name for metrics and JSON, such as `edge_silent`.
    pub(super) fn name(&self) -> String {
        self.kind.as_str_name().trim_start_matches("FINDING_KIND_").to_ascii_lowercase()
    }
}

const fn fault(kind: FindingKind, causes: &'static str) -> Kind {
    Kind { kind, is_fault: true, causes }
}

const fn warning(kind: FindingKind, causes: &'static str) -> Kind {
    Kind { kind, is_fault: false, causes }
}

#[rustfmt::skip]
pub(super) const KINDS: &[Kind] = &[
    fault(FindingKind::RevocationUndone,
        "An edge that missed the take-over knows of revocations that the restore lacks. Only that edge denies them."),
    fault(FindingKind::HistoryLost,
        "The control plane was started from a VM snapshot or an old copy of its data. Writes and its own lookups have \
         stopped. Edges keep serving, but receive no revocations."),
    fault(FindingKind::NoMajority,
        "Too many voters are down or lagging, this node cannot reach them, or an election is in progress. Edges keep \
         serving from their replicas."),
    fault(FindingKind::WritesStalled,
        "A large write is crossing a slow link, or too many disks or links have stalled for another leader to help. \
         No revocation takes effect meanwhile."),
    fault(FindingKind::ControlDiverged,
        "A voter was rolled back while no running node could notice, memory is faulty, or Cinnabar has a bug. A node \
         stops if a quorum contradicts it."),
    fault(FindingKind::NoSpareVoter,
        "A voter is down, lagging or was removed, or a third voter was never added."),
    fault(FindingKind::Removed,
        "An operator removed or revoked this node, but it is still running."),
    fault(FindingKind::OldKeyUsed,
        "An old disk image of the node was started, or its keys were stolen. The request was rejected, but an \
         attacker may have replaced the keys first."),
    fault(FindingKind::TimeAhead,
        "The control nodes' clocks were ahead earlier, or are behind now. Tokens expire early, and edges become \
         stale."),
    fault(FindingKind::ControlSilent,
        "The process is stopped, hung or waiting for its keeper; the disk is full, read-only or corrupt; or the \
         machine or network is down."),
    fault(FindingKind::DiskStalled,
        "The volume is detached, frozen, throttled or failing, or its NFS server is down. An edge keeps serving its \
         replica, and enforces revocations from memory."),
    fault(FindingKind::ControlWentBack,
        "Its Raft log is missing or corrupt, or it was started from an old disk or VM image. A repair needs a quorum \
         of intact voters."),
    fault(FindingKind::ControlBehind,
        "Its disk or its link to the leader is slow or failing, its initial sync is still running, or it was started \
         from an old disk image."),
    fault(FindingKind::ControlLocked,
        "The node cannot decrypt any wrapped KEK, or its root key is missing. It forwards writes to other nodes."),
    fault(FindingKind::EdgeDiverged,
        "It followed a control node that has diverged. It may serve values that the cluster does not have, and \
         confirms no write."),
    fault(FindingKind::EdgeCloned,
        "Its data directory was copied, for example in a VM template. Some of the machines may serve stale values, so \
         the node confirms no write."),
    fault(FindingKind::ClusterFull,
        "New secrets and bindings are rejected. Deletions and revocations pass, and new values use a reserve."),
    fault(FindingKind::RelaySilent,
        "The process is stopped or hung, the disk is failing, the machine is down, or no upstream is reachable. \
         Downstream nodes have found no other upstream and keep serving from their replicas."),
    fault(FindingKind::EdgeSilent,
        "The process is stopped, hung or waiting for its keeper; the disk is failing, corrupt or lost; the clock is \
         far behind; the machine is down or gone; no control node is reachable; or the edge has followed an earlier \
         restore."),
    fault(FindingKind::NodeTooOld,
        "An upgrade skipped this node. An edge that is too old serves its last values, but gets no changes or \
         revocations."),
    fault(FindingKind::EdgeBehind,
        "Its disk or network is slow or failing, it lacks a key, it is rejecting data that fails verification, or its \
         initial sync is still running."),
    fault(FindingKind::EdgeNotReady,
        "Its socket directory was removed, it has been disconnected for too long, or no unlocked control node has \
         sent it a key. Lookups on this edge fail."),
    fault(FindingKind::DiskFailing,
        "The disk is full, or became read-only after an error. In this state, a control node exits and an edge serves \
         stale values."),
    fault(FindingKind::ClockWrong,
        "Time synchronisation (NTP) is not running or uses a bad server, or the machine was paused."),
    fault(FindingKind::CertificateEnds,
        "Renewal is failing: the node cannot reach an unlocked control node, cannot write to its disk, or has a wrong \
         clock."),
    fault(FindingKind::CertificateNotYetValid,
        "The certificate was issued while a clock was ahead. Clients reject the node until the certificate is \
         renewed."),
    fault(FindingKind::KeeperFails,
        "The keeper's device or service is down, or rejects the credentials. The node keeps running, but may fail to \
         restart."),
    fault(FindingKind::CallersRefused,
        "A client is leaking connections, or the connection limit or open file limit is too low."),
    fault(FindingKind::NodeUnregistered,
        "The cluster was restored from a backup taken before this node joined. The node still serves its pre-restore \
         data."),
    fault(FindingKind::ArchiveOverdue,
        "The voters' backup directories are missing, full or not writable."),
    fault(FindingKind::AdminTokenExpires,
        "This is the last Super Administrator token to expire. After that, you need SSO or the recovery key to \
         administer the cluster."),
    fault(FindingKind::EdgeStale,
        "The edge is not receiving valid checkpoints: its clock is wrong, cluster time is ahead, or an upstream relay \
         is disconnected. Lookups with max_age fail on this edge."),
    fault(FindingKind::DashboardFails,
        "The dashboard's certificate or key is missing, unreadable or out of date, or its port was in use at startup. \
         The API is not affected."),
    fault(FindingKind::BackupFails,
        "The backup directory is not mounted, belongs to another user, or is missing from the unit's ReadWritePaths=. \
         This node saves no backups."),
    fault(FindingKind::EdgeCannotCall,
        "An upstream relay has relay.tunnels_max = 0 or cannot reach a control node. The edge cannot report rollout \
         health, fetch scripts or renew its certificate."),
    fault(FindingKind::WorkerNotStarting,
        "The deployed code fails at startup. The older version still uses its own secrets, including any that have \
         since been replaced or deleted."),
    fault(FindingKind::IssuerUrlChanged,
        "The API server's --service-account-issuer was changed. New pod tokens are rejected, so pods lose access as \
         their tokens are renewed, and new edges cannot join."),
    warning(FindingKind::NoRecentArchive,
        "No backups are scheduled. If all control nodes are lost, so is every change since the last backup."),
    warning(FindingKind::ArchiveOutdated,
        "Restoring this backup would reinstate revoked access, or undo a key or CA change."),
    warning(FindingKind::LeaderResigned,
        "Its disk was much slower than the other voters', or its link drops large packets."),
    warning(FindingKind::CorruptionFound,
        "The disk is failing, or another program changed the files. They can contain encrypted values that have since \
         been destroyed."),
    warning(FindingKind::RolloutStuck,
        "No service has tried the new value, an edge is silent, or the rollout was left paused. The old value is \
         still in use, so do not revoke it."),
    warning(FindingKind::RolloutDropped,
        "A service failed with the new value, or another change cancelled its rollout. The old value is still in use, \
         so do not revoke it."),
    warning(FindingKind::JobFailing,
        "The background job cannot write a file, lacks a key, cannot reach a quorum, or waits for a stalled disk. The \
         node keeps retrying it."),
    warning(FindingKind::ReloadFailed,
        "The configuration file has an error. The previous rules remain in effect, and the next restart will fail."),
    warning(FindingKind::IssuerFails,
        "The issuer is down, uses a new CA, publishes no usable key, or is blocked by a firewall. Tokens signed with \
         new keys are rejected. While it is unreachable, revoked keys remain valid."),
    warning(FindingKind::TokenExpires,
        "Tokens are not renewed automatically. Clients that use this token lose access when it expires."),
    warning(FindingKind::AuthorityExpires,
        "The CA is not rotated automatically. Clients such as curl reject an expired one."),
    warning(FindingKind::FormerNodesRunning,
        "A former control plane accepts revoked tokens, and acknowledges writes that reach no edge."),
    warning(FindingKind::AuditCorrupt,
        "The disk is failing, or the files were changed. Exports take lost entries from other control nodes."),
    warning(FindingKind::SecretFileLeft,
        "No keeper protects this file, so any copy of the disk exposes it."),
    warning(FindingKind::DashboardCertificateExpires,
        "The certificate renewal job has not run, or writes to different files."),
    warning(FindingKind::BackupUnscheduled,
        "If only this machine survives, it has no backups."),
    warning(FindingKind::LinkCut,
        "A firewall or routing problem separates two running nodes, or one of them has only just started."),
    warning(FindingKind::EnvironmentIsLabel,
        "The apps got their environment before environments had keys, so the edges of all others can decrypt them."),
    warning(FindingKind::ApproversMissing,
        "Their roles or tokens were revoked, or have expired. Without two approvers, the environment may not be changeable."),
    warning(FindingKind::WorkerSecretMisplaced,
        "The Worker got its environment after its last upload. Until the next one, other edges can decrypt its secrets."),
    warning(FindingKind::SingleVoter,
        "No other control nodes were added. A single voter has no failover and is suitable only for evaluation."),
    warning(FindingKind::NotVoting,
        "The node was not fully added, or was removed but not revoked. It still holds the cluster's keys."),
    warning(FindingKind::DiskLow,
        "Backups, logs or other programs are filling the data directory's file system."),
    warning(FindingKind::VersionsDiffer,
        "An upgrade is in progress, or skipped these nodes."),
    warning(FindingKind::LevelNotRaised,
        "All nodes are upgraded. Until you raise the feature level, new features are disabled and you can still \
         downgrade."),
    warning(FindingKind::KeysInTheClear,
        "No keeper (auto-unseal) is configured, so anyone with a copy of the node's disk can decrypt the secrets."),
    warning(FindingKind::AuthorityExposed,
        "A control node was revoked. The leader rotates the CA automatically, unless the leader is locked."),
    warning(FindingKind::KeyReplacementDue,
        "Its keys were stored unencrypted or predate an upgrade, or an operator requested new ones. An image of its \
         disk may still decrypt new values."),
    warning(FindingKind::OldKeysHoldCa,
        "An image of its disk may still be used to issue certificates for any consumer. You must start the CA \
         rotation manually, because external clients need the new CA."),
    warning(FindingKind::FirstTokenValid,
        "This token was created at bootstrap, has full access, and is often still stored on the first control node."),
    warning(FindingKind::SecretsExposed,
        "These values have not been rotated since the revocation. Anyone with that node's disk and keys may have read \
         them. Only the last revoked node of each key domain is named, because its list covers the earlier ones."),
    warning(FindingKind::StorageLow,
        "Secrets or their old versions have grown. At a limit, new secrets are rejected."),
    warning(FindingKind::WorkerSecretOutdated,
        "The version with the new value is not fully deployed or was rolled back, or the value was written to the \
         store directly."),
    warning(FindingKind::RulesOverlap,
        "No claim tells two rules of one issuer apart. A job that matches both can ask for either, and gets the first \
         by name unless it names one."),
    warning(FindingKind::VariableConflict,
        "Two shared stores have the same name, or one store has two spellings of it. Unless the app knows which \
         store had it first, `exec` skips the variable or does not start the app."),
    warning(FindingKind::AppStoreDeleted,
        "The store was deleted without its app. `exec` does not start the app, or starts a migrated app without its \
         own variables."),
    warning(FindingKind::ValueOutdated,
        "A value was built from another secret, which has changed since. Revoking the old version would break its \
         readers."),
    warning(FindingKind::RestartBlocked,
        "The command of `exec` has not stopped yet, a secret that `--only` or `--map` names is missing or unusable, or \
         the program is gone. The command keeps running, and gets no new values."),
    warning(FindingKind::ReaderFailing,
        "A service fails its health check, or `render` cannot write or reload its values. A recent change may be the \
         cause."),
    warning(FindingKind::RolloutPlanUnusable,
        "A rollout plan names a label that no edge has, or is strict although a reader only writes files."),
    warning(FindingKind::RotatorFailed,
        "An automatic rotation has failed, stopped or is overdue."),
    warning(FindingKind::OldUserWaiting,
        "A replaced database user can still log in, and its wait will not end by itself."),
    warning(FindingKind::SecretsOverdue,
        "A value has expired or is overdue for rotation."),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_finding_kind_is_listed_once_and_documented() {
        let page =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/doctor.md")).unwrap();

        for kind in (1..).map_while(|number| FindingKind::try_from(number).ok()) {
            let rows: Vec<_> = KINDS.iter().filter(|row| row.kind == kind).collect();
            assert_eq!(rows.len(), 1, "{kind:?}");

            let start = format!("| `{}` | {} |", rows[0].name(), if rows[0].is_fault { "fault" } else { "warning" });
            assert!(page.contains(&start), "the manual lacks: {start}");
        }
    }
}
