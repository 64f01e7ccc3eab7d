# Prometheus alerting rules; see docs/monitoring.md. Each cluster is a scrape job whose name starts with iotdb.
groups:
  - name: iotdb
    rules:
      - alert: IotdbNodeDown
        expr: up{job=~"iotdb.*"} == 0 or iotdb_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not serving clients"
          description: >-
            Restart the node; if its machine is lost, replace it: docs/operations.md, "A node is dead".

      - alert: IotdbClusterDown
        expr: count by (job) (up{job=~"iotdb.*"}) unless on (job) iotdb_up == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} is serving clients"
          description: >-
            Start the nodes, and check their logs. A restarted node serves only once a majority is running.

      - alert: IotdbGroupWithoutQuorum
        # Unlike the next alert, this also fires if no replica of the group is left to report on it.
        expr: min by (job) (iotdb_groups_without_quorum) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Raft groups of {{ $labels.job }} have no quorum: part of the data is unavailable"
          description: >-
            `iotdb doctor` names the nodes that do not respond: restart them. If they are permanently lost, see
            docs/operations.md, "A majority is dead".

      - alert: IotdbGroupWithoutLeader
        expr: max by (job, group) (iotdb_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Raft group {{ $labels.group }} has no leader: part of the data cannot be read or written"
          description: >-
            More than half of its members are not responding. `iotdb nodetool groups` shows which: restart them. If they are
            permanently lost, see docs/operations.md, "A majority is dead".

      - alert: IotdbReplicaFallsBehind
        expr: >-
          max by (job, group) (iotdb_raft_commit_index) - on (job, group) group_right () iotdb_raft_applied_index
          > 50000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind in group {{ $labels.group }}"
          description: >-
            Until it has caught up, do not stop another node. `iotdb nodetool snapshots` shows whether it is receiving a
            snapshot; if not, compare its disk and CPU with those of the other nodes, using `iotdb doctor`.

      - alert: IotdbDiskFull
        expr: iotdb_disk_free_bytes < on (instance, process) group_left () (2 * iotdb_disk_reserve_bytes)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left in {{ $labels.directory }}"
          description: >-
            Inserts are rejected below the disk reserve. Free some space, set a TTL, delete old data, or add a node.

      - alert: IotdbDiskFillsUp
        expr: predict_linear(iotdb_disk_free_bytes[6h], 3 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will run out of space in {{ $labels.directory }} within three days"
          description: >-
            This is extrapolated from the last six hours. Set a TTL, add a node, or get a larger disk.

      - alert: IotdbTransferStalled
        expr: iotdb_transfers_stalled > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A transfer of files on {{ $labels.instance }} keeps failing or waits for disk space"
          description: >-
            A replica may be missing until it ends. `iotdb doctor` has the reason. See docs/recovery.md, A stalled transfer.

      - alert: IotdbMaintenanceOverdue
        expr: iotdb_maintenance_overdue > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The maintenance job {{ $labels.name }} on {{ $labels.instance }} is blocked or keeps failing"
          description: >-
            The disk may fill up. `iotdb doctor` has the reason. See docs/monitoring.md, Maintenance jobs.

      - alert: IotdbScrubOverdue
        expr: iotdb_scrub_overdue > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not verified all its files for two scrub intervals"
          description: >-
            Damage in old data stays unnoticed. Raise `scrub_throughput_mb_per_sec` if a pass takes too long.

      - alert: IotdbScrubCannotRepair
        expr: iotdb_scrub_unrepaired > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged files that it cannot repair"
          description: >-
            `iotdb doctor` names them. See docs/recovery.md, Damage found by scrubbing.

      - alert: IotdbDamagedData
        expr: iotdb_damaged_units > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read {{ $value }} of its time partitions"
          description: >-
            Corrupt partitions are normally repaired from other replicas within minutes, but these were not.
            `iotdb nodetool groups` lists them with the reason. The disk is probably failing: replace the node.

      - alert: IotdbRequestsFail
        expr: >-
          sum by (instance) (rate(iotdb_requests_total{status=~"413|50[0-5]|70[0-6]"}[5m]))
          > 0.01 * sum by (instance) (rate(iotdb_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails more than 1% of client requests"
          description: >-
            The dashboard shows the status codes, and docs/status-codes.md explains them. 413: memory or disk is full;
            500: an internal error, see the log; 70x: other nodes are not responding.

      - alert: IotdbWritesSuspended
        expr: max by (job, cause) (iotdb_writes_suspended) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses all writes ({{ $labels.cause }})"
          description: >-
            SET SYSTEM TO RUNNING ends read-only mode. If a restore was interrupted, run it again.

      - alert: IotdbMqttWritesFail
        expr: >-
          sum by (instance) (rate(iotdb_mqtt_messages_total{outcome=~"retryable|unknown"}[5m]))
          > 0.01 * sum by (instance) (rate(iotdb_mqtt_messages_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot store more than 1% of its MQTT messages"
          description: >-
            Devices must send them again, and those with QoS 0 are lost. The node's log has the cause.

      - alert: IotdbRollupFallsBehind
        expr: max by (job, view) (iotdb_rollup_lag_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The materialized view {{ $labels.view }} is {{ $value | humanizeDuration }} behind its source"
          description: >-
            SHOW MATERIALIZED VIEWS has its last error. Rows that expire before it catches up will be missing from it.

      - alert: IotdbRollupStuck
        expr: max by (job, view) (iotdb_rollup_stuck) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "New rows do not reach the materialized view {{ $labels.view }}"
          description: >-
            Its current window is frozen, after a wrong clock or TTL. Repair it as in docs/recovery.md.

      - alert: IotdbRollupHasGaps
        expr: max by (job, view) (iotdb_rollup_gaps) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The materialized view {{ $labels.view }} has gaps in its history"
          description: >-
            SHOW MATERIALIZED VIEWS has the time ranges. Recompute or accept them as in docs/materialized-views.md.

      - alert: IotdbLinkFallsBehind
        expr: max by (job, link) (iotdb_link_lag_seconds) > 300 + 3 * max by (job, link) (iotdb_link_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The link {{ $labels.link }} is {{ $value | humanizeDuration }} behind"
          description: >-
            SHOW LINKS has its last error and the unsent times. The rows stay in their tables until they
            are sent.

      - alert: IotdbLinkStopped
        expr: max by (job, link) (iotdb_link_failing + iotdb_link_paused) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The link {{ $labels.link }} is paused, or cannot send some of its tables"
          description: >-
            SHOW LINKS says why, and what to do.

      - alert: IotdbLinkDeletesHeld
        expr: max by (job, link) (iotdb_link_held_deletes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The center of the link {{ $labels.link }} holds the deletion of {{ $value }} rows"
          description: >-
            Run ALTER SITE with ACCEPT DELETES or REJECT DELETES at the center.

      - alert: IotdbLinkDelaysExpiry
        expr: max by (job, link) (iotdb_link_expiry_delay_seconds) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Expired rows are kept until the link {{ $labels.link }} sends them"
          description: >-
            They take disk space, and are erased unsent after 30 days or when space is short. See SHOW
            LINKS.

      - alert: IotdbLinkHasGaps
        expr: max by (job, link) (iotdb_link_gaps) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Rows expired before the link {{ $labels.link }} could send them"
          description: >-
            SHOW LINKS has the times. ALTER LINK with ACCEPT GAPS clears this alert.

      - alert: IotdbLinkEndsDiffer
        expr: max by (job, link) (iotdb_link_surplus_rows) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The center of the link {{ $labels.link }} has {{ $value }} rows that the edge lacks"
          description: >-
            VERIFY LINK names the tables. Correct the end that is wrong, and verify again.

      - alert: IotdbSiteFallsBehind
        # The node that receives a site's requests has the newest value.
        expr: min by (job, site) (iotdb_site_lag_seconds) > 300 + 3 * max by (job, site) (iotdb_site_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The site {{ $labels.site }} is {{ $value | humanizeDuration }} behind"
          description: >-
            SHOW SITES has its last contact, and SHOW LINKS at the edge has the cause.

      - alert: IotdbSiteSilent
        # Unlike the lag, this does not depend on the edge's clock.
        expr: min by (job, site) (iotdb_site_silence_seconds) > 300 + 3 * max by (job, site) (iotdb_site_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The site {{ $labels.site }} has sent nothing for {{ $value | humanizeDuration }}"
          description: >-
            Check the edge and its network. SHOW LINKS at the edge has the cause.

      - alert: IotdbSiteHasProblems
        expr: max by (job, site) (iotdb_site_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The site {{ $labels.site }} has a stopped table, a gap, or no user or database"
          description: >-
            SHOW SITES says which, and what to do.

      - alert: IotdbSiteDeletesHeld
        expr: max by (job, site) (iotdb_site_held_deletes) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The site {{ $labels.site }} wants to delete {{ $value }} rows"
          description: >-
            If that is intended, run ALTER SITE with ACCEPT DELETES. Otherwise keep the rows with REJECT
            DELETES.

      - alert: IotdbSlowDisk
        expr: histogram_quantile(0.9, rate(iotdb_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p90 log sync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: >-
            Every insert waits for a log sync. `iotdb doctor` measures the disk; consider a faster one for wal_dir.

      - alert: IotdbCertificateExpires
        expr: iotdb_certificate_expiry_timestamp_seconds - time() < 30 * 86400 > 3 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            `iotdb nodetool status` names the certificate and its file. Replace the file; the node loads it by itself.

      - alert: IotdbCertificateExpiresNow
        expr: iotdb_certificate_expiry_timestamp_seconds - time() <= 3 * 86400
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} has expired, or expires within three days"
          description: >-
            An expired certificate makes all new TLS connections fail. Replace the file; the node loads it by itself.

      - alert: IotdbCertificateRenewalFails
        expr: iotdb_certificate_renewal_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load the changed files of {{ $labels.setting }}"
          description: >-
            It uses the previous certificate until it restarts. `iotdb nodetool status` says what is wrong with the files.

      - alert: IotdbNodeSick
        # The range bridges the gaps of a fault that comes and goes.
        expr: max by (job, member, cause, peer) (max_over_time(iotdb_sick[2m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: >-
            Node {{ $labels.member }} is much slower than the others: {{ $labels.cause }}
            {{ if $labels.peer }}to node {{ $labels.peer }}{{ end }}
          description: >-
            The other nodes lead its groups, but one more failure would slow down or stop requests. `iotdb nodetool status`
            has the details; see docs/operations.md, "A node is slow".

      - alert: IotdbBackupOld
        expr: min without (instance) (iotdb_backup_age_seconds) > 26 * 3600 < +Inf
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The cluster has had no successful backup for over a day"
          description: >-
            `iotdb nodetool schedule` shows why.

      - alert: IotdbBackupOverdue
        expr: min without (instance) (iotdb_backup_overdue_seconds) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup schedule is overdue"
          description: >-
            `iotdb nodetool schedule` shows the last snapshot and the last error; see docs/backup.md, "Scheduling".

      - alert: IotdbBackupMissing
        expr: min without (instance) (iotdb_backup_age_seconds) == +Inf
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "The cluster has never been backed up"
          description: >-
            docs/backup.md explains how to schedule backups. Remove this rule if the cluster needs none.

      - alert: IotdbBackupDamaged
        expr: iotdb_backup_damaged_repositories > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in a backup repository"
          description: >-
            `iotdb doctor` names it. Take a backup, and run `iotdb nodetool verify` again on the same node.

      - alert: IotdbClockWrong
        expr: abs(iotdb_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others by {{ $value }} s"
          description: >-
            The node uses the time of the majority. Synchronize its clock with chrony or ntpd before another one fails.

      - alert: IotdbErasurePending
        expr: iotdb_expiry_pending > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A change of the {{ $labels.cause }} hides rows on {{ $labels.instance }} that will be erased"
          description: >-
            Run iotdb doctor to see the tables and the time that is left. If this is a mistake, raise the TTL or correct
            the clock. Otherwise wait, or run iotdb nodetool erase-expired.

      - alert: IotdbMqttMessagesRejected
        expr: increase(iotdb_mqtt_rejections_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects MQTT messages ({{ $labels.reason }})"
          description: >-
            Their senders do not repeat them. `iotdb doctor` names the topics, and the console's MQTT page has samples
            and creates rules.

      - alert: IotdbMqttMessagesWaiting
        expr: max by (job) (iotdb_mqtt_kept_messages) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} MQTT messages wait for a replay"
          description: >-
            A table, column, series or grant is missing, or a value does not fit its type. SHOW MQTT REJECTIONS has the
            reasons. Repair them, and run REPLAY MQTT MESSAGES.

      - alert: IotdbMqttQuotaFilling
        expr: max by (job, quota) (iotdb_mqtt_kept_quota_ratio) > 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Kept MQTT messages use {{ $value | humanizePercentage }} of the {{ $labels.quota }} quota"
          description: >-
            Beyond the quota, readings can be lost. Replay or discard the messages, or raise mqtt_kept_account_mb or
            mqtt_kept_total_mb. `iotdb doctor` names the account.

      - alert: IotdbWritesRejected
        expr: increase(iotdb_rejected_writes_total{interface!~"MQTT|Line protocol"}[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects writes ({{ $labels.interface }}, {{ $labels.reason }})"
          description: >-
            Most collectors drop such rows. `iotdb doctor` shows the latest error and its sender.

      - alert: IotdbLinesRejected
        expr: increase(iotdb_influx_rejected_lines_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects line protocol ({{ $labels.reason }})"
          description: >-
            Most collectors drop such lines. `iotdb doctor` shows the latest error and its remedy.
