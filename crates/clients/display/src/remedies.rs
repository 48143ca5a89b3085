//! Suggested fixes for each kind of `cinnabar doctor` finding.

use wire::v1::FindingKind;

/// The `cinnabar doctor` finding for a control node that is not serving requests, as `(kind, likely causes, remedy)`.
/// The CLI creates this finding itself when no control node returns a diagnosis.
pub const NOT_SERVING: (&str, &str, &str) = (
    "control_not_serving",
    "The node has had no quorum since startup or for longer than the lease, has a stalled disk, is lagging, or is \
     not a member. Edges keep serving their replicas.",
    "On the node, `curl -s 127.0.0.1:7401/readyz` shows the cause. Fix a stalled disk or link, and start missing \
     voters with their data. If their disks are lost, see \"Restore a cluster\" in the manual.",
);
pub const UNREACHABLE: (&str, &str, &str) = (
    "control_unreachable",
    "The process is stopped, hung or waiting for its keeper, the disk is failing or corrupt, or the machine or \
     network is down.",
    "On the node, check `journalctl -u cinnabar-control -n 20` and start the service. `cinnabar context list` \
     shows the addresses that were tried.",
);
pub const RULE_OPENS_APPS: (&str, &str, &str) = (
    "rule_opens_apps",
    "Apps have the kind `worker` too, so a rule for `worker/*` without `uploaded_only` lets its user read all of them.",
    "For the Worker runner, run `cinnabar app allow 'worker/*' --user USER` again. For other users, allow each app.",
);

/// Returns the suggested fix. `NODE` is a placeholder for the affected node.
#[rustfmt::skip]
pub const fn find_remedy(kind: FindingKind) -> &'static str {
    match kind {
        FindingKind::Unspecified => "This version does not recognise the finding: upgrade `cinnabar`.",
        FindingKind::NoMajority =>
            "Start the missing voters with their data, or fix the network. If their disks are lost, see \"Restore \
             a cluster\" in the manual.",
        FindingKind::WritesStalled =>
            "Let a large transfer finish, or fix the disks or links: `curl -s 127.0.0.1:7401/readyz` on each voter \
             shows which. If only the leader is affected and the others have a quorum, run `systemctl kill -s KILL \
             cinnabar-control` on it. Membership changes cannot work now.",
        FindingKind::DiskStalled =>
            "On the node, check `journalctl -k -n 50` and the volume's attachment and I/O limits. The node recovers \
             when the disk does. Do not restart an edge: it would forget the revocations that it could not store.",
        FindingKind::ClusterFull =>
            "Delete secrets, or keep fewer versions with `cinnabar store edit STORE --versions N`. If all nodes have \
             the memory, raise the limit with `cinnabar account quota set --cluster-bytes SIZE`.",
        FindingKind::StorageLow =>
            "Delete secrets, or keep fewer versions with `cinnabar store edit STORE --versions N`. Or raise the \
             limit: `cinnabar account quota set --bytes SIZE` for an account, or `--cluster-bytes SIZE` for the \
             cluster.",
        FindingKind::EdgeCloned =>
            "Join each machine under its own name with an empty data directory, using `cinnabar node token create \
             edge`, then run `cinnabar node revoke NODE`. Remove the data directory from the image.",
        FindingKind::LeaderResigned =>
            "On the node, check the disk with `journalctl -k -n 50`, and the path MTU to each voter with `ping -M do \
             -s 1472 HOST`. This warning clears after ten minutes.",
        FindingKind::NoSpareVoter =>
            "Do not restart any healthy control node. Recover the missing voter, or add one: `cinnabar node token \
             create control`",
        FindingKind::Removed =>
            "Stop the node: `systemctl disable --now cinnabar-control`. `cinnabar context list` shows the addresses \
             that this context uses.",
        FindingKind::ControlSilent =>
            "On the node, check `journalctl -u cinnabar-control -n 20` and start the service. If its disk is lost, \
             run `cinnabar cluster remove NODE` and add a new node.",
        FindingKind::ControlWentBack =>
            "Keep all other voters running, and the node repairs itself. If too few are intact, see 'Recover from \
             quorum loss' in the manual.",
        FindingKind::ControlDiverged =>
            "Keep every data directory: one may hold the only copy of a write. Start any voter that is down, and see \
             'Recover from corruption or divergence' in the manual.",
        FindingKind::HistoryLost =>
            "Stop the control nodes, and restore the cluster with the recovery key. See 'Recover from a rollback' in the \
             manual.",
        FindingKind::FormerNodesRunning =>
            "On each former node, run `systemctl disable --now cinnabar-control`. Then delete the file former-nodes in \
             the restored node's data directory.",
        FindingKind::RevocationUndone =>
            "Revoke or remove each again, for example with `cinnabar consumer token revoke CONSUMER ID`.",
        FindingKind::EdgeDiverged =>
            "If this lasts for a minute, rejoin the node. If many are affected, see 'Recover from corruption or \
             divergence' in the manual.",
        FindingKind::CorruptionFound =>
            "On the node, check the disk with `journalctl -k -p err`. Once doctor reports no faults, delete \
             raft/corrupt/ in its data directory.",
        FindingKind::ControlBehind =>
            "On the node, check `curl -s 127.0.0.1:7401/readyz`. If it does not catch up, run `cinnabar cluster \
             remove NODE` and add a new node.",
        FindingKind::ControlLocked =>
            "On the node, check `journalctl -u cinnabar-control -g locked`. `cinnabar key status` shows the keys.",
        FindingKind::RelaySilent =>
            "On the relay, check `journalctl -u 'cinnabar-*' -n 20` and start the service. `cinnabar status --tree` \
             shows the nodes behind it. Add a second relay to their `control.relays`",
        FindingKind::EdgeSilent =>
            "On the edge, check `journalctl -u cinnabar-edge -n 20` and start the service. If it is permanently gone, \
             run `cinnabar node remove NODE`.",
        FindingKind::EdgeBehind =>
            "On the node, check `curl -s 127.0.0.1:7501/readyz` and `journalctl -u cinnabar-edge -g problem`. For a \
             relay, use port 7611 and the unit cinnabar-relay.",
        FindingKind::EdgeNotReady =>
            "On the edge, check `curl -s 127.0.0.1:7501/readyz` and `journalctl -u cinnabar-edge -n 20`. Restart it \
             if its socket is missing.",
        FindingKind::DiskFailing =>
            "If `df -h /var/lib/cinnabar` shows a full disk, free up space, but delete nothing in that directory. \
             Otherwise check `journalctl -k` and repair the disk. Then start the node if it has exited.",
        FindingKind::DiskLow =>
            "On the node, check `df -h /var/lib/cinnabar` and free up space, but delete nothing in that directory.",
        FindingKind::ClockWrong => "Run `chronyc makestep` on the node. No restart is needed.",
        FindingKind::TimeAhead => "Check that the clocks are correct, then run `cinnabar cluster reset-time`",
        FindingKind::CertificateNotYetValid =>
            "Correct the node's clock with `chronyc makestep`. The certificate renews automatically; `journalctl -u \
             'cinnabar-*' -g certificate` shows failures.",
        FindingKind::KeyReplacementDue =>
            "Running nodes rotate their keys by themselves. Check `cinnabar key status` for progress and the nodes' \
             logs for errors.",
        FindingKind::OldKeysHoldCa =>
            "Run `cinnabar cluster ca rotate`, distribute the new CA to external clients, then run `cinnabar cluster \
             ca finish`",
        FindingKind::OldKeyUsed =>
            "`cinnabar audit list --action note-old-node-key --action replace-node-keys` shows both callers. Unless \
             you recognise both, run `cinnabar node revoke NODE`",
        FindingKind::CertificateEnds =>
            "On the node, check `journalctl -u 'cinnabar-*' -g certificate`. Renewal is retried automatically.",
        FindingKind::KeeperFails =>
            "Do not restart the node. Fix the keeper, then test it on the node: `cinnabar server keeper test --config \
             FILE`",
        FindingKind::CallersRefused =>
            "On the node, find the clients with `journalctl -u 'cinnabar-*' -g connection`. Restart them, or raise \
             the limit.",
        FindingKind::NodeUnregistered =>
            "Stop the node, empty its data directory and rejoin it: `cinnabar node token create edge`",
        FindingKind::ArchiveOverdue =>
            "Save a backup now: `cinnabar backup save FILE`. For the cause, check `journalctl -u cinnabar-control \
             -g 'backup failed'` on the leader.",
        FindingKind::NoRecentArchive =>
            "Save a backup with `cinnabar backup save FILE`, and set backups.every on all control nodes.",
        FindingKind::ArchiveOutdated => "Save a new backup: `cinnabar backup save FILE`",
        FindingKind::ReloadFailed =>
            "Do not restart the node. Find the error there with `journalctl -u 'cinnabar-*' -g reload`, fix the file, \
             and reload again.",
        FindingKind::IssuerUrlChanged =>
            "Accept both URLs, which keeps the rules: `cinnabar issuer edit NAME --url NEW --url OLD`. After an hour, \
             repeat it without the old one.",
        FindingKind::IssuerFails =>
            "The issuer must publish an RS256 or ES256 key and be reachable from NODE. To change --ca or --keys, run \
             `cinnabar issuer create` with --replace. The node retries every minute.",
        FindingKind::TokenExpires =>
            "Create and deploy a replacement, then revoke the old one: `cinnabar token revoke ID`, `cinnabar consumer \
             token revoke KIND/NAME ID` or `cinnabar node token revoke ID`",
        FindingKind::AdminTokenExpires =>
            "Create a new token with `cinnabar token create NAME --grant super-administrator`, and save it with \
             `cinnabar login`",
        FindingKind::AuthorityExpires => "Rotate the CA: `cinnabar cluster ca rotate`",
        FindingKind::EdgeStale =>
            "Fix any clock findings first. On the edge, check `curl -s 127.0.0.1:7501/readyz` and `journalctl -u \
             cinnabar-edge -n 20`.",
        FindingKind::SecretFileLeft =>
            "Delete token files after use, and store the recovery key offline. Move the root key off the machine, and \
             destroy it once `cinnabar key status` reports that it is not used.",
        FindingKind::DashboardFails =>
            "On the node, run `cinnabar server config check --role control FILE`. Corrected files are reloaded within \
             seconds. If the port was in use, free it and restart the node.",
        FindingKind::DashboardCertificateExpires =>
            "Renew dashboard.cert and dashboard.key on the node. No restart is needed.",
        FindingKind::AuditCorrupt =>
            "Check the disk, and verify a new `cinnabar audit export FILE`. Then move the files out of that directory, \
             and leave it empty.",
        FindingKind::BackupFails =>
            "Make backups.folder writable by the node's user, then test it on the node with `cinnabar server config \
             check --role control FILE`",
        FindingKind::BackupUnscheduled =>
            "Copy [backups] from another control node's configuration, and restart the node.",
        FindingKind::EdgeCannotCall =>
            "Find the edge's relays with `cinnabar status --tree`. On each, remove relay.tunnels_max = 0.",
        FindingKind::LinkCut =>
            "Allow traffic between these nodes in both directions. `cinnabar cluster status` shows their addresses.",
        FindingKind::EnvironmentIsLabel =>
            "Name the edges that serve it: `cinnabar environment set NAME --add-edge EDGE`. It first lists who is cut off.",
        FindingKind::ApproversMissing =>
            "List others with `cinnabar environment protect NAME --approver PERSON`. If too few are left to approve that, \
             sign in with a token from `cinnabar token recover` first.",
        FindingKind::WorkerSecretMisplaced => "Deploy the Worker again with `wrangler deploy`.",
        FindingKind::SingleVoter => "Add two control nodes: `cinnabar node token create control`",
        FindingKind::NotVoting =>
            "Run `cinnabar cluster add NODE` and `cinnabar cluster promote NODE`. To retire the node instead, run \
             `cinnabar node revoke NODE` once it is no longer a member.",
        FindingKind::JobFailing =>
            "Fix the reported error. For details, search the node's log for \"background job failed\".",
        FindingKind::VersionsDiffer =>
            "Install the new version on the node and restart it. `cinnabar status` shows all versions.",
        FindingKind::NodeTooOld =>
            "Upgrade the node and start it. If its machine is gone, run `cinnabar node remove NODE` for an edge, or \
             `cinnabar cluster remove NODE` for a control node.",
        FindingKind::LevelNotRaised => "After a few days on the new version, run `cinnabar cluster level raise`",
        FindingKind::KeysInTheClear =>
            "Set up auto-unseal: add a [[keeper]] to the node's configuration, test it with `cinnabar server keeper \
             test --config FILE`, and restart the node.",
        FindingKind::AuthorityExposed => "Rotate the CA: `cinnabar cluster ca rotate`",
        FindingKind::FirstTokenValid =>
            "Create your own token with `cinnabar token create NAME --grant super-administrator`, save it with \
             `cinnabar login`, then run `cinnabar token revoke first-operator`",
        FindingKind::WorkerNotStarting =>
            "`cinnabar worker list` shows the error. Fix the code and run `wrangler deploy`",
        FindingKind::WorkerSecretOutdated =>
            "Deploy the newest version, or set the value again: `wrangler secret put NAME --name WORKER`",
        FindingKind::RulesOverlap =>
            "Compare them with `cinnabar issuer rule list`, and give each its own value of one claim, such as \
             workflow_ref. For groups of people, use `cinnabar issuer edit --match all`",
        FindingKind::VariableConflict =>
            "See the sources with `cinnabar app show APP`. Delete the unwanted one, or choose with `cinnabar consumer bind APP \
             STORE/NAME`",
        FindingKind::AppStoreDeleted =>
            "Run `cinnabar store undelete STORE`, or delete the app too: `cinnabar app delete APP`",
        FindingKind::ValueOutdated =>
            "Write it again. `cinnabar secret import APP FILE --update --references expand` changes both together",
        FindingKind::ReaderFailing => "Its log has the cause. If a new value is to blame, run `cinnabar secret rollback`",
        FindingKind::RolloutPlanUnusable => "Label an edge with `cinnabar node label`, or change the store's plan",
        FindingKind::RestartBlocked => "Its log has the cause. Stop the command, restore the secret, or change the options",
        FindingKind::SecretsExposed =>
            "List the secrets with `cinnabar node exposure NODE`, and rotate each with `cinnabar secret set \
             STORE/NAME`",
        FindingKind::RolloutStuck => "See what it is waiting for: `cinnabar rollout show STORE/NAME`",
        FindingKind::RolloutDropped =>
            "See why with `cinnabar rollout show STORE/NAME`. Then write a new value, destroy that version, or run \
             `cinnabar rollout retry STORE/NAME`",
        FindingKind::RotatorFailed =>
            "Fix the cause that `cinnabar rotator list` shows, and retry with `cinnabar secret rotate STORE/NAME`",
        FindingKind::OldUserWaiting =>
            "Restart what still uses it, and see `cinnabar rotator list`. If nothing does, run `cinnabar rotator retire \
             STORE/NAME USER`",
        FindingKind::SecretsOverdue =>
            "Find the overdue secrets with `cinnabar secret list STORE`, and rotate each with `cinnabar secret set \
             STORE/NAME`",
    }
}
