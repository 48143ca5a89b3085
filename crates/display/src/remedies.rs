//! The commands that mend each kind of finding.

use wire::v1::FindingKind;

/// The command line makes these two findings itself if no control node gives a diagnosis. Each has a kind, causes and a remedy.
pub const NOT_SERVING: (&str, &str, &str) = (
    "control_not_serving",
    "It has been without a majority for longer than the lease, or since its start. Or it is behind, or is no member. Edges serve what they have.",
    "On it, `curl -s 127.0.0.1:7401/readyz` names the missing voters. Start them with their disks. If these are lost, stop a survivor, and restore from `cinnabar snapshot save ARCHIVE --from-data DIR --config FILE`",
);
pub const UNREACHABLE: (&str, &str, &str) = (
    "control_unreachable",
    "Its process is stopped or frozen, its disk fails or is damaged, it waits for its keeper, its machine is down, or the network from here to it fails.",
    "On it, read `journalctl -u cinnabar-control -n 20` and start it. `cinnabar context list` shows the addresses that were asked.",
);

/// Returns the remedy. NODE stands for the node of a case.
#[rustfmt::skip]
pub const fn find_remedy(kind: FindingKind) -> &'static str {
    match kind {
        FindingKind::Unspecified => "This program does not know this kind of finding: update it.",
        FindingKind::NoMajority => "Start the missing voters with their disks, or repair the network. If their disks are lost, stop a survivor, and restore from `cinnabar snapshot save ARCHIVE --from-data DIR --config FILE`",
        FindingKind::NoSpareVoter => "Restart no healthy control node now. Bring the missing voter back, or add one: `cinnabar node token create control`",
        FindingKind::Removed => "Stop it: `systemctl disable --now cinnabar-control`. `cinnabar context list` shows whom this context asks.",
        FindingKind::ControlSilent => "On it, read `journalctl -u cinnabar-control -n 20` and start it. If its disk is lost: `cinnabar cluster remove NODE`, and add a new node.",
        FindingKind::ControlWentBack => "Replace it: `cinnabar cluster remove NODE`, `cinnabar node revoke NODE`, and let it join again with an empty data folder.",
        FindingKind::ControlBehind => "On it, read `curl -s 127.0.0.1:7401/readyz`. If it stays behind: `cinnabar cluster remove NODE`, and add a new node.",
        FindingKind::ControlLocked => "On it, read `journalctl -u cinnabar-control -g locked`. `cinnabar key status` shows the keys.",
        FindingKind::RelaySilent => "On it, read `journalctl -u 'cinnabar-*' -n 20` and start it. `cinnabar fleet --tree` shows the nodes behind it. Give them a second relay in `control.relays`",
        FindingKind::EdgeSilent => "On it, read `journalctl -u cinnabar-edge -n 20` and start it. If it is gone for good: `cinnabar node remove NODE`. If it follows an earlier restore, restore again with --supersede.",
        FindingKind::EdgeBehind => "On it, `curl -s 127.0.0.1:7501/readyz` and `journalctl -u cinnabar-edge -g problem` name the cause. A relay has the port 7611 and the unit cinnabar-relay.",
        FindingKind::EdgeNotReady => "On it, read `curl -s 127.0.0.1:7501/readyz` and `journalctl -u cinnabar-edge -n 20`. Restart it if its socket is gone.",
        FindingKind::DiskFailing => "If `df -h /var/lib/cinnabar` shows it full, free space, but never below that folder. Otherwise read `journalctl -k`, and repair the disk. Then start the node, if it has ended.",
        FindingKind::DiskLow => "On it, look at `df -h /var/lib/cinnabar` and free space, but never below that folder.",
        FindingKind::ClockWrong => "On it: `chronyc makestep`. It needs no restart.",
        FindingKind::TimeAhead => "Check that the clocks are right, then run `cinnabar cluster reset-time`",
        FindingKind::CertificateNotYetValid => "Correct its clock with `chronyc makestep`. It renews by itself; `journalctl -u 'cinnabar-*' -g certificate` shows failures.",
        FindingKind::KeyReplacementDue => "Below feature level 9, run `cinnabar cluster level raise`. Running nodes then replace their keys; `cinnabar key status` shows the progress, and their logs any failure.",
        FindingKind::OldKeysHoldCa => "Run `cinnabar cluster ca rotate`, give the new CA to outside clients, then run `cinnabar cluster ca finish`",
        FindingKind::OldKeyUsed => "`cinnabar audit list --action note-old-node-key --action replace-node-keys` shows both callers. Unless you know both, run `cinnabar node revoke NODE`",
        FindingKind::CertificateEnds => "On it, `journalctl -u 'cinnabar-*' -g certificate` names the cause. The node tries again by itself.",
        FindingKind::KeeperFails => "Do not restart it. Mend the keeper, and try it there: `cinnabar keeper test --config FILE`",
        FindingKind::CallersRefused => "On it, `journalctl -u 'cinnabar-*' -g connection` names the callers. Restart them, or raise the limit.",
        FindingKind::NodeUnregistered => "Stop it, empty its data folder, and let it join again: `cinnabar node token create edge`",
        FindingKind::ArchiveOverdue => "Save one now: `cinnabar snapshot save FILE`. On the leader, `journalctl -u cinnabar-control -g 'no snapshot'` names the cause.",
        FindingKind::NoRecentArchive => "`cinnabar snapshot save FILE`, and set snapshots.every on all control nodes.",
        FindingKind::ArchiveOutdated => "`cinnabar snapshot save FILE`",
        FindingKind::ReloadFailed => "Do not restart it. On it, `journalctl -u 'cinnabar-*' -g reload` names the mistake. Mend the file, and reload again.",
        FindingKind::IssuerFails => "The issuer must publish an RS256 or ES256 key, and NODE must reach it. For a new --ca or other --keys, run `cinnabar issuer create` with --replace. The node tries again each minute.",
        FindingKind::TokenExpires => "Create and deploy a replacement, then revoke the old one: `cinnabar token revoke ID`, `cinnabar consumer token revoke KIND/NAME ID` or `cinnabar node token revoke ID`",
        FindingKind::AdminTokenExpires => "Create another with `cinnabar token create NAME --grant super-administrator`, and use it with `cinnabar login`",
        FindingKind::AuthorityExpires => "`cinnabar cluster ca rotate`",
        FindingKind::EdgeStale => "Fix any finding about clocks first. On it, `curl -s 127.0.0.1:7501/readyz` and `journalctl -u cinnabar-edge -n 20` name the cause.",
        FindingKind::SecretFileLeft => "Delete a token file once it has been used. Move the root key off the machine, and destroy it once `cinnabar key status` says that it is not used.",
        FindingKind::DashboardFails => "On it, run `cinnabar config check --role control FILE`. Fixed files are loaded within seconds. After freeing the port, restart the node.",
        FindingKind::DashboardCertificateExpires => "Renew dashboard.cert and dashboard.key on it. It needs no restart.",
        FindingKind::BackupFails => "On it, make snapshots.folder writable for the node's user. `cinnabar config check --role control FILE` tests that.",
        FindingKind::BackupUnscheduled => "Copy [snapshots] from another control node's configuration, and restart the node.",
        FindingKind::EdgeCannotCall => "`cinnabar fleet --tree` shows its relays. There, replace relay.tunnels_max = 0 by relay.nodes_only = true, which needs upgraded control nodes.",
        FindingKind::LinkCut => "Open the way between these nodes, in both directions. `cinnabar cluster members` shows their addresses.",
        FindingKind::SingleVoter => "Add two control nodes: `cinnabar node token create control`",
        FindingKind::NotVoting => "`cinnabar cluster add NODE` and `cinnabar cluster promote NODE`, or, once it is no member, `cinnabar node revoke NODE`",
        FindingKind::JobFailing => "Fix the cause that the error names. The node's log has each job's error, under \"background job failed\".",
        FindingKind::VersionsDiffer => "Install the new version there, and restart the node. `cinnabar fleet` shows all versions.",
        FindingKind::LevelNotRaised => "After some days on the new version: `cinnabar cluster level raise`",
        FindingKind::KeysInTheClear => "Add a [[keeper]] to its configuration, check it with `cinnabar keeper test --config FILE`, and restart the node.",
        FindingKind::AuthorityExposed => "`cinnabar cluster ca rotate`",
        FindingKind::FirstTokenValid => "Make your own with `cinnabar token create NAME --grant super-administrator`, use it with `cinnabar login`, then run `cinnabar token revoke first-operator`",
        FindingKind::WorkerNotStarting => "`cinnabar worker list` shows the error. Deploy code that starts: `wrangler deploy`",
        FindingKind::WorkerSecretOutdated => "Deploy the newest version, or set the value again: `wrangler secret put NAME --name WORKER`",
        FindingKind::SecretsExposed => "`cinnabar node exposure NODE` lists them. Give each a new value: `cinnabar secret set STORE/NAME`",
        FindingKind::SecretsOverdue => "`cinnabar secret list STORE` marks them. Give each a new value: `cinnabar secret set STORE/NAME`",
    }
}
