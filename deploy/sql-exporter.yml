# For github.com/justwatchcom/sql_exporter (Debian: prometheus-sql-exporter); see `iotdb docs device-alerts`.
jobs:
  - name: rooms
    interval: 30s
    # Exactly one address. The password comes from the environment variable PGPASSWORD.
    connections: ["postgres://alerts@127.0.0.1:5432/cold?sslmode=disable"]
    queries:
      - name: devices_rooms # must start with devices_
        help: The latest reading of each device
        labels: [site, unit]
        values: [temp, silent_seconds, ahead_seconds, checked_at]
        # The exporter drops a row that has a null label, hence coalesce.
        # Add no lower bound on the time: a dead device would leave the result.
        query: |
          WITH devices AS (
            SELECT coalesce(site, '(null)') AS site, coalesce(unit, '(null)') AS unit, max(time) AS newest
            FROM rooms GROUP BY rooms.site, rooms.unit
          ), readings AS (
            SELECT coalesce(site, '(null)') AS site, coalesce(unit, '(null)') AS unit,
                   last(temp) AS temp, last_by(time, temp) AS seen
            FROM rooms WHERE time <= now() + INTERVAL '5 minutes' GROUP BY rooms.site, rooms.unit
          )
          SELECT site, unit, temp,
                 coalesce(date_part('epoch', now() - seen), 'Infinity') AS silent_seconds,
                 date_part('epoch', newest - now()) AS ahead_seconds,
                 date_part('epoch', now()) AS checked_at
          FROM devices LEFT JOIN readings USING (site, unit)
