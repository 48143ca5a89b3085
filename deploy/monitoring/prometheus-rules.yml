# Prometheus alerting rules for Cinnabar. See docs/operations/monitoring.md for setup and docs/operations/troubleshooting.md for fixes.
#
# Scrape `listen.health` on every server, and adjust these rules for your cluster:
# - CinnabarServerDown: use dedicated scrape jobs whose names start with `cinnabar`. Any other job is covered for only a day after its
#   last successful scrape.
# - CinnabarBackupOld: set the threshold to twice `backups.every`. Without scheduled backups, remove this rule and CinnabarNoBackup.
# - CinnabarCertificateEnds: set the threshold to one sixth of `certificates.lifetime`.
# - CinnabarKeysInTheClear: remove it if you deliberately run without keepers.
# - CinnabarWarning: exclude any finding kinds that you accept, next to keys_in_the_clear.
#
# increase() misses events counted before the first scrape, so counter rules also match a new series that is already above zero.
# Rules that compare nodes use cinnabar_cluster_info, so one Prometheus can watch several clusters.
# Each control node reports findings separately. Those rules take the maximum, so they fire once per kind.
groups:
  - name: cinnabar-now
    rules:
      - alert: CinnabarServerDown
        expr: |-
          up{job=~"cinnabar.*"} == 0
          or (up == 0 and on (job) last_over_time(cinnabar_build_info[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Server is unreachable.'
          description: >-
            Scrapes have failed for a minute, so other alerts for this server cannot fire. Check the service and its health listener.
          first_command: 'cinnabar doctor'
      - alert: CinnabarNoMajority
        # A partitioned follower also reports quorum loss, so suppress the alert while a leader has quorum.
        expr: |-
          max without (instance, grade) (
            cinnabar_control_findings{kind="no_majority"} > 0
            unless on (job, instance) (cinnabar_cluster_info and on (cluster_id) (
              cinnabar_cluster_info
              and on (job, instance) cinnabar_control_findings{kind="no_majority"} == 0
              and on (job, instance) cinnabar_control_leads == 1
            ))
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster has lost quorum.'
          description: >-
            Too few voters have been replicating for 30 seconds, so writes fail. Restart or reconnect them. See
            docs/operations/quorum-loss.md.
          first_command: 'cinnabar doctor'
      - alert: CinnabarWritesStalled
        expr: max without (instance, grade) (cinnabar_control_findings{kind="writes_stalled"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Cluster has a leader but completes no writes.'
          description: >-
            Disks or links between control nodes have stalled for a minute, so no revocation takes effect. See docs/operations/stalls.md.
          first_command: 'cinnabar doctor'
      - alert: CinnabarEdgeRefusesLookups
        expr: cinnabar_edge_serving == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Edge rejects all lookups.'
          description: >-
            The edge has not served for a minute. If its replica is missing or too stale, reconnect it to the control plane. If it was
            revoked, replace it.
          first_command: 'on the edge: curl -s 127.0.0.1:7501/readyz'
      - alert: CinnabarEdgeLacksKey
        expr: cinnabar_edge_unlocked == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Edge is missing a KEK.'
          description: >-
            A key epoch has been missing for a minute, so its values cannot be decrypted. Check the edge log and its connection to the
            control plane.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g KEK'
      - alert: CinnabarNoLeader
        expr: cinnabar_control_has_leader == 0
        labels: {severity: critical}
        annotations:
          summary: 'Control node has no leader.'
          description: >-
            Writes through this node fail, but edges keep serving. Check connectivity between control nodes. If all are affected, see
            docs/operations/quorum-loss.md.
          first_command: 'cinnabar cluster status'
      - alert: CinnabarControlRefusesLookups
        expr: cinnabar_control_lookups_serving == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Control node rejects all lookups.'
          description: >-
            The node has [lookups] configured but has not served for a minute. Check whether it lacks quorum, is stale or was revoked.
          first_command: 'on the control node: curl -s 127.0.0.1:7401/readyz'
      - alert: CinnabarVotersDiverged
        expr: max without (instance, grade) (cinnabar_control_findings{kind="control_diverged"}) > 0
        labels: {severity: critical}
        annotations:
          summary: 'Control nodes hold different states.'
          description: >-
            One of them may hold the only copy of a write. Keep all data directories, and see docs/operations/corruption.md.
          first_command: 'cinnabar doctor --all'
      - alert: CinnabarTwoHistories
        expr: cinnabar_feed_forks_total > 0
        labels: {severity: critical}
        annotations:
          summary: 'Replication history has forked.'
          description: >-
            An edge has a different history from this node, for example because a data directory was replaced with an old copy. See
            docs/operations/troubleshooting.md.
          first_command: 'on the control node: journalctl -u cinnabar-control -g fork'
      - alert: CinnabarOldControlPlaneRuns
        expr: cinnabar_feed_generations_refused_total > 0
        labels: {severity: critical}
        annotations:
          summary: 'Edge and control plane generations conflict.'
          description: >-
            If a control plane that was replaced by a restore is still running, stop it. Otherwise, the statement signed by the recovery key
            is missing.
          first_command: 'on the control node: journalctl -u cinnabar-control -g generation'
  - name: cinnabar-today
    rules:
      - alert: CinnabarCannotLoseVoter
        expr: max without (instance, grade) (cinnabar_control_findings{kind="no_spare_voter"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'One more voter failure would lose quorum.'
          description: >-
            The cluster has had no spare voter for a minute. Restart, replace or add a control node.
          first_command: 'cinnabar doctor'
      - alert: CinnabarFault
        expr: max without (instance, grade) (cinnabar_control_findings{grade="fault", kind!~"no_majority|no_spare_voter|control_diverged|writes_stalled"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Doctor reports a fault: {{ $labels.kind }} (count: {{ $value }}).'
          description: >-
            The fault has lasted for a minute. Run cinnabar doctor for the fix, or see docs/reference/doctor.md.
          first_command: 'cinnabar doctor'
      - alert: CinnabarEdgeHearsNothing
        expr: cinnabar_edge_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Edge replica is stale.'
          description: >-
            The replica has been more than 10 seconds old for a minute. The edge keeps serving for edge_offline_max (7 days by default).
            Check its upstream connection.
          first_command: 'cinnabar status'
      - alert: CinnabarEdgeKeepsNothing
        expr: cinnabar_edge_keeping == 0
        labels: {severity: warning}
        annotations:
          summary: 'Edge cannot write to disk.'
          description: >-
            The edge serves stale values and cannot acknowledge changes. Free up space or replace the disk.
          first_command: 'on the edge: df -h /var/lib/cinnabar'
      - alert: CinnabarFrequentElections
        # A rolling restart of five voters can cause five elections, and increase() extrapolates a little.
        expr: max without (instance) (increase(cinnabar_consensus_leader_changes_total[1h])) > 6
        labels: {severity: warning}
        annotations:
          summary: 'Leader changes often.'
          description: >-
            There were more than six elections in the last hour, and each pauses writes. Look for slow disks, packet loss or restarts on
            the control nodes. See docs/operations/stalls.md.
          first_command: 'cinnabar doctor'
      - alert: CinnabarControlLogGrows
        expr: |-
          increase(cinnabar_consensus_snapshots_failed_total[1h]) > 0
          or (cinnabar_consensus_snapshots_failed_total > 0 unless cinnabar_consensus_snapshots_failed_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: 'Raft log cannot be compacted.'
          description: >-
            A snapshot write failed in the last hour. The node will stop if the disk fills. Free up space or fix the disk.
          first_command: 'on the control node: df -h /var/lib/cinnabar'
      - alert: CinnabarEdgeHasProblem
        expr: cinnabar_edge_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Edge reports a problem.'
          description: >-
            The problem has lasted for 5 minutes. Check the edge log for the cause.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g problem'
      - alert: CinnabarEdgeIsStuck
        expr: |-
          (cinnabar_edge_revision and changes(cinnabar_edge_revision[1m]) == 0) * on (job, instance) group_left (cluster_id) cinnabar_cluster_info
          < on (cluster_id) group_left () max by (cluster_id) (cinnabar_control_revision * on (job, instance) group_left (cluster_id) cinnabar_cluster_info)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Edge replication has stalled.'
          description: >-
            The edge has been behind without progress for a minute, and serves stale values. Check its log and upstream connection.
          first_command: 'cinnabar status'
      - alert: CinnabarDataRefused
        expr: |-
          increase(cinnabar_feed_refused_total{fault!~"gap|repeat|protocol|old_checkpoint|checkpoint_ahead"}[10m]) > 0
          or (cinnabar_feed_refused_total{fault!~"gap|repeat|protocol|old_checkpoint|checkpoint_ahead"} > 0 unless cinnabar_feed_refused_total{fault!~"gap|repeat|protocol|old_checkpoint|checkpoint_ahead"} offset 10m)
        labels: {severity: warning}
        annotations:
          summary: 'Edge rejected replicated data.'
          description: >-
            Data was rejected in the last 10 minutes, and the edge serves its last good state.
            The data is corrupt or forged, so check the upstream.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g refused'
      - alert: CinnabarCertificateEnds
        expr: cinnabar_certificate_expiry_seconds < 4 * 3600
        labels: {severity: warning}
        annotations:
          summary: 'Node certificate expires soon.'
          description: >-
            Less than 4 hours remain. After expiry, other nodes reject this one, though an edge keeps serving. Check the log for renewal
            errors.
          first_command: 'on the node: journalctl -u ''cinnabar-*'' -g certificate'
      - alert: CinnabarKeeperFails
        expr: cinnabar_keeper_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Keeper is failing.'
          description: >-
            A keeper has been failing for 5 minutes. The node keeps running but may be unable to start again. Fix the keeper before
            restarting it.
          first_command: 'cinnabar key status'
      - alert: CinnabarControlNodeSilent
        expr: cinnabar_control_peers_silent > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Peer control node is unreachable.'
          description: >-
            A peer has not reported for a minute. Receipts wait 10 minutes for its edges. Restart it or fix the network.
          first_command: 'cinnabar cluster status'
      - alert: CinnabarClockWrong
        expr: cinnabar_consensus_clock_agrees == 0
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: 'Control node has clock skew.'
          description: >-
            For 10 seconds, this clock has disagreed with the majority, or no majority has agreed. Fix NTP synchronisation.
          first_command: 'cinnabar cluster status'
      - alert: CinnabarCheckpointsUnsigned
        expr: increase(cinnabar_feed_checkpoints_unsigned_total[1m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Checkpoints are not being signed.'
          description: >-
            Clock skew has prevented signing for a minute, so edges cannot confirm that their replicas are fresh. Fix NTP on the control
            nodes.
          first_command: 'cinnabar cluster status'
      - alert: CinnabarWritesSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(cinnabar_consensus_commit_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Write latency is high.'
          description: >-
            The p99 commit latency has exceeded 1 second for 5 minutes. Check quorum and the disk that holds the Raft log.
          first_command: 'cinnabar cluster status'
      - alert: CinnabarWritesWithoutAnswer
        expr: |-
          increase(cinnabar_consensus_proposals_total{outcome="unknown"}[10m]) > 0
          or (cinnabar_consensus_proposals_total{outcome="unknown"} > 0 unless cinnabar_consensus_proposals_total{outcome="unknown"} offset 10m)
        labels: {severity: warning}
        annotations:
          summary: 'Writes timed out.'
          description: >-
            A write in the last 10 minutes had an unknown outcome and may have been applied. Check for a stalled disk or voter.
          first_command: 'on the control node: journalctl -u cinnabar-control -g ERROR'
      - alert: CinnabarCallsFailInside
        expr: 'cinnabar_control_calls_total{outcome="internal"} > 0'
        labels: {severity: warning}
        annotations:
          summary: 'Management requests hit internal errors.'
          description: >-
            At least one has occurred since startup, which indicates a bug or corrupt data. Check the log for the cause.
          first_command: 'on the control node: journalctl -u cinnabar-control -g ERROR'
      - alert: CinnabarLookupsFailInside
        expr: 'cinnabar_lookups_total{outcome="internal"} > 0'
        labels: {severity: warning}
        annotations:
          summary: 'Lookups hit internal errors.'
          description: >-
            At least one has occurred since startup, which indicates a bug or a corrupt replica. Check the log for the cause.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g ERROR'
      - alert: CinnabarOneNodeTwice
        expr: increase(cinnabar_feed_duplicate_streams_total[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: 'Two machines share a node identity.'
          description: >-
            More than two duplicate replication streams were seen in an hour. Revoke the node, and join each machine separately.
          first_command: 'on the control node: journalctl -u cinnabar-control -g "one node id"'
      - alert: CinnabarBackupFailed
        expr: |-
          increase(cinnabar_control_snapshots_saved_total{outcome="failed"}[10m]) > 0
          or (cinnabar_control_snapshots_saved_total{outcome="failed"} > 0 unless cinnabar_control_snapshots_saved_total{outcome="failed"} offset 10m)
        labels: {severity: warning}
        annotations:
          summary: 'Scheduled backup failed.'
          description: >-
            A backup could not be written or verified in the last 10 minutes. The node retries within 5 minutes. Check the backup
            directory and free space.
          first_command: 'on the leader: journalctl -u cinnabar-control -g "backup failed"'
      - alert: CinnabarBackupOld
        expr: cinnabar_control_snapshot_age_seconds > 2 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Latest backup is too old.'
          description: >-
            The latest backup is more than two days old. Check the backup directory, free space and keys on this node.
          first_command: 'on the leader: journalctl -u cinnabar-control -g "backup failed"'
      - alert: CinnabarNoBackup
        expr: |-
          group by (cluster_id) (cinnabar_cluster_info)
          unless group by (cluster_id) (cinnabar_cluster_info and on (job, instance) cinnabar_control_snapshot_age_seconds >= 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'No scheduled backup is reported.'
          description: >-
            No control node has reported a backup for 15 minutes. Check [backups] on all of them, and check the log on the leader. See
            docs/operations/backup.md.
          first_command: 'on the leader: journalctl -u cinnabar-control -g "backup failed"'
      - alert: CinnabarKeyJobStuck
        expr: cinnabar_control_key_job_seconds > 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: 'KEK rotation or re-encryption is stuck.'
          description: >-
            The job has been running for over 6 hours. Check whether the leader is missing a key.
          first_command: 'cinnabar key status'
      - alert: CinnabarValueUnreadable
        expr: cinnabar_control_values_unreadable > 0
        labels: {severity: warning}
        annotations:
          summary: 'Re-encryption found a corrupt value.'
          description: >-
            A value could not be decrypted. To identify the secret, check the log on the node that was leader at the time.
          first_command: 'on the control nodes: journalctl -u cinnabar-control -g "cannot be opened"'
  - name: cinnabar-this-week
    rules:
      - alert: CinnabarRolloutUnfinished
        expr: max without (instance, grade) (cinnabar_control_findings{kind=~"rollout_stuck|rollout_dropped"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'A new value has not taken effect: {{ $labels.kind }} (count: {{ $value }}).'
          description: >-
            Its rollout is stuck or was rolled back. Services still use the old value, so do not revoke it.
          first_command: 'cinnabar doctor --all'
      - alert: CinnabarRotationUnfinished
        expr: max without (instance, grade) (cinnabar_control_findings{kind=~"rotator_failed|old_user_waiting"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'An automatic rotation needs attention: {{ $labels.kind }} (count: {{ $value }}).'
          description: >-
            It has failed or is overdue, or an old user will not be revoked unless you act. Old passwords stay valid meanwhile.
          first_command: 'cinnabar rotator list'
      - alert: CinnabarAccessLogIncomplete
        expr: increase(cinnabar_access_log_lost_total[15m]) > 0 or ignoring (name) increase(cinnabar_job_failures_total{name="access_log"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The access log on {{ $labels.node }} is incomplete.'
          description: >-
            The log cannot be written, or one of its limits was reached. Lookups are still served, but some are not recorded.
          first_command: 'cinnabar doctor --all'
      - alert: CinnabarWarning
        expr: max without (instance, grade) (cinnabar_control_findings{grade="warning", kind!~"keys_in_the_clear|rollout_stuck|rollout_dropped|rotator_failed|old_user_waiting"}) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Doctor reports a warning: {{ $labels.kind }} (count: {{ $value }}).'
          description: >-
            The warning has lasted for 15 minutes. Run cinnabar doctor for the fix, or see docs/reference/doctor.md.
          first_command: 'cinnabar doctor --all'
      - alert: CinnabarKeysInTheClear
        expr: cinnabar_keepers == 0
        labels: {severity: info}
        annotations:
          summary: 'Node keys are stored unencrypted.'
          description: >-
            The node has no keeper, so a stolen disk would expose secrets. See docs/operations/auto-unseal.md.
          first_command: 'cinnabar key status'
      - alert: CinnabarEdgeDataDamaged
        expr: |-
          increase(cinnabar_feed_damaged_total[1h]) > 0
          or (cinnabar_feed_damaged_total > 0 unless cinnabar_feed_damaged_total offset 1h)
        labels: {severity: info}
        annotations:
          summary: 'Edge found corrupt data on disk.'
          description: >-
            The edge repaired its replica in the last hour. Replace the disk.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g damaged'
      - alert: CinnabarEdgeTableRebuilt
        expr: |-
          increase(cinnabar_feed_table_rebuilds_total[1h]) > 0
          or (cinnabar_feed_table_rebuilds_total > 0 unless cinnabar_feed_table_rebuilds_total offset 1h)
        labels: {severity: info}
        annotations:
          summary: 'Edge rebuilt its on-disk table.'
          description: >-
            The table was rebuilt in the last hour because of a disk error or corruption. Replace the disk.
          first_command: 'on the edge: journalctl -u cinnabar-edge -g damaged'
      - alert: CinnabarEdgeWentBack
        expr: |-
          increase(cinnabar_feed_went_back_total[1h]) > 0
          or (cinnabar_feed_went_back_total > 0 unless cinnabar_feed_went_back_total offset 1h)
        labels: {severity: info}
        annotations:
          summary: 'Edge lost acknowledged data.'
          description: >-
            In the last hour, an edge reconnected behind its acknowledged position. Check whether its disk was lost or restored from an old
            image.
          first_command: 'on the control node: journalctl -u cinnabar-control -g "presents less"'
      - alert: CinnabarEdgeLogGrows
        expr: |-
          increase(cinnabar_feed_snapshot_failures_total[1h]) > 0
          or (cinnabar_feed_snapshot_failures_total > 0 unless cinnabar_feed_snapshot_failures_total offset 1h)
        labels: {severity: info}
        annotations:
          summary: 'Edge log cannot be compacted.'
          description: >-
            Writing a snapshot or a table failed in the last hour. Free up space, and check that the disk is writable.
          first_command: 'on the edge: df -h /var/lib/cinnabar'
      - alert: CinnabarFailedLogins
        expr: rate(cinnabar_control_failed_logins_total[15m]) > 0.1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Authentication keeps failing.'
          description: >-
            Failures have exceeded 0.1 per second for 15 minutes. Replace any expired tokens shown in the audit log. If it shows none, a
            client is using revoked tokens or guessing.
          first_command: 'cinnabar audit list --since 1h --outcome unauthenticated'
      - alert: CinnabarAuditLogCut
        expr: |-
          increase(cinnabar_audit_parts_cut_total{bound="size"}[1h]) > 0
          or (cinnabar_audit_parts_cut_total{bound="size"} > 0 unless cinnabar_audit_parts_cut_total{bound="size"} offset 1h)
        labels: {severity: info}
        annotations:
          summary: 'Audit entries were deleted early.'
          description: >-
            In the last hour, audit.bytes_max evicted entries younger than audit.age_max. Export the log, raise the limit and identify the
            busiest writer.
          first_command: 'cinnabar audit export audit.jsonl'
      - alert: CinnabarCallersToldToWait
        expr: rate(cinnabar_control_rate_limited_total[15m]) > 0.1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Clients are being rate limited.'
          description: >-
            Throttled requests have exceeded 0.1 per second for 15 minutes. The limit label shows whether writes or failed logins are the
            cause. Fix the client or adjust [rates].
          first_command: 'cinnabar audit list --since 1h'
      - alert: CinnabarCopyTooOldForServices
        expr: 'rate(cinnabar_lookups_total{outcome=~"too_stale|not_synced"}[15m]) > 0.1'
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Lookups fail freshness requirements.'
          description: >-
            Lookups returning too_stale or not_synced have exceeded 0.1 per second for 15 minutes. Check replication to this edge.
          first_command: 'cinnabar status'
