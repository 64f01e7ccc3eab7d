# Prometheus rules for the results of sql-exporter.yml; see `iotdb docs device-alerts`.
# The label `col` names a column of the query, and `sql_job` the exporter's job.
groups:
  - name: devices
    rules:
      # Prometheus resolves an alert whose series disappears. This keeps a device's last values for a day after the
      # exporter stops reporting it. It must precede the alerts.
      - record: device:latest
        expr: >-
          max without (job, instance, driver, host, user) ({job="devices", __name__=~"sql_devices_.+"})
          or ignoring (col)
          (device:latest and ignoring (col) (time() - device:latest{col="checked_at"} < 24 * 3600))

      - alert: DeviceAboveLimit
        # Unlike `> -15`, this also fires for NaN.
        expr: device:latest{col="temp"} unless device:latest{col="temp"} <= -15
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}/{{ $labels.unit }}: {{ $labels.col }} is {{ $value }}"

      - alert: DeviceSilent
        expr: device:latest{col="silent_seconds"} > 600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}/{{ $labels.unit }} has had no reading for {{ $value | humanizeDuration }}"

      - alert: DeviceClockAhead
        expr: device:latest{col="ahead_seconds"} > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}/{{ $labels.unit }} has a reading {{ $value | humanizeDuration }} in the future"
          description: The other alerts ignore it until then. Correct the device's clock, and delete the reading.

      - alert: DeviceMissing
        expr: >-
          device:latest{col="checked_at"}
          < on (sql_job) group_left () max by (sql_job) (device:latest{col="checked_at"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}/{{ $labels.unit }} is no longer monitored"
          description: >-
            Its rows have expired or were deleted, or the query no longer selects it. All its alerts end after a day,
            even if it has not recovered.

      - alert: DeviceChecksFailing
        # The exporter serves its last result while the database is down or hangs, so `up` would not show that.
        expr: >-
          time() - max by (sql_job) (device:latest{col="checked_at"}) > 120
          or max by (sql_job) (sql_exporter_last_scrape_failed{job="devices"}) > 0
          or absent(device:latest)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Devices are not being checked, so their alerts are out of date
          description: >-
            The exporter or the database is down, or the query fails or returns no rows. See the exporter's log.
