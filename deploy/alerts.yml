# What an operator should be woken for, or look at in the morning: docs/monitoring.md. Rules for Prometheus; each
# cluster is a scrape job whose name begins with iotdb.
groups:
  - name: iotdb
    rules:
      - alert: IotdbNodeDown
        expr: up{job=~"iotdb.*"} == 0 or iotdb_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not serve"
          description: >-
            While a majority of each group lives, the others go on. Start the node again; if its machine is lost, replace
            it: docs/operations.md, "A node is dead".

      - alert: IotdbGroupWithoutLeader
        expr: max by (job, group) (iotdb_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Raft group {{ $labels.group }} has no leader: part of the data cannot be read or written"
          description: >-
            More than half of its members do not answer. `nodetool groups` shows which: start them again. If they are
            lost for good: docs/operations.md, "A majority is dead".

      - alert: IotdbReplicaFallsBehind
        expr: >-
          max by (job, group) (iotdb_raft_commit_index) - on (job, group) group_right () iotdb_raft_applied_index
          > 50000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value }} entries of group {{ $labels.group }}"
          description: >-
            Until it has caught up, do not stop another node. `nodetool snapshots` shows whether it gets a snapshot;
            otherwise compare its disk and its processor with those of the others: `iotdb doctor`.

      - alert: IotdbDiskFull
        expr: iotdb_disk_free_bytes < on (instance, process) group_left () (2 * iotdb_disk_reserve_bytes)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left in {{ $labels.directory }}"
          description: >-
            Inserts are refused at half of that. Free disk space, set a TTL, delete old data, or add a node.

      - alert: IotdbDiskFillsUp
        expr: predict_linear(iotdb_disk_free_bytes[6h], 3 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will have no room in {{ $labels.directory }} within three days"
          description: >-
            At the rate of the last six hours. Set a TTL, add a node, or get a larger disk.

      - alert: IotdbDamagedData
        expr: iotdb_damaged_units > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read {{ $value }} of its time partitions"
          description: >-
            They are copied from other replicas within minutes; these are not. `nodetool groups` names them and the
            reason. The disk is probably failing: replace the node.

      - alert: IotdbRequestsFail
        expr: >-
          sum by (instance) (rate(iotdb_requests_total{status=~"413|50[0-5]|70[0-6]"}[5m]))
          > 0.01 * sum by (instance) (rate(iotdb_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot carry out more than 1 % of its clients' requests"
          description: >-
            The dashboard shows the status codes, docs/status-codes.md what they mean: 413 memory or disk are full, 500
            an error that the log explains, 70x other nodes do not answer.

      - alert: IotdbSlowDisk
        expr: histogram_quantile(0.9, rate(iotdb_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One of ten writes to the log of {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          description: >-
            Every insert waits for them. `iotdb doctor` measures the disk; wal_dir may lie on a faster one.

      - alert: IotdbClockWrong
        expr: abs(iotdb_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others by {{ $value }} s"
          description: >-
            now() and TTLs follow the clock of the node that a client asks. Synchronize it with chrony or ntpd.
