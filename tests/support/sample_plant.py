"""The sample database that PostgreSQL clients read and reflect, for this server and for a real PostgreSQL."""

_ROWS = """INSERT INTO meters VALUES
    ('2025-03-01T00:00:00Z', 'north', 'm1', 'A', 1.5, 9007199254740993, 1, 230.5, true, 'grün', '2024-02-29', {frame}),
    ('2025-03-01T00:30:00Z', 'north', 'm1', 'A', 2.5, NULL, 2, NULL, NULL, NULL, NULL, NULL),
    ('2025-03-01T01:00:00Z', 'north', 'm1', 'A', 4.5, NULL, 3, NULL, NULL, NULL, NULL, NULL),
    ('2025-03-01T00:00:00Z', 'south', 'm2', 'B', 8.5, NULL, 1, NULL, NULL, NULL, NULL, NULL)"""
_COMMENTS = (
    "COMMENT ON TABLE meters IS 'Power meters'",
    "COMMENT ON COLUMN meters.power IS 'kW'",
    """COMMENT ON TABLE "alarm log" IS 'Alarm log'""",
)
HOURLY_QUERY = "SELECT date_bin(1h, time) AS time, site, avg(power) AS power FROM meters GROUP BY 1, 2"
TABLE_STATEMENTS = (
    """CREATE TABLE meters (site STRING TAG, meter STRING TAG, model STRING ATTRIBUTE, power DOUBLE, energy INT64,
        phase INT32, voltage FLOAT, online BOOLEAN, note TEXT, serviced DATE, frame BLOB)""",
    'CREATE TABLE "alarm log" ("user" STRING TAG, level INT32)',
    "CREATE VIEW pumps (pump STRING TAG, flow DOUBLE FIELD) AS root.pumps.**",
    f"CREATE MATERIALIZED VIEW hourly AS {HOURLY_QUERY}",
    _ROWS.format(frame="X'00ff'"),
    *_COMMENTS,
)
POSTGRES_STATEMENTS = (
    """CREATE TABLE meters (time timestamptz NOT NULL, site text, meter text, model text, power float8, energy int8,
        phase int4, voltage float4, online bool, note text, serviced date, frame bytea)""",
    'CREATE TABLE "alarm log" (time timestamptz NOT NULL, "user" text, level int4)',
    "CREATE VIEW pumps AS SELECT time, site AS pump, power AS flow FROM meters",
    "CREATE MATERIALIZED VIEW hourly AS SELECT time, site, power FROM meters",
    "ALTER SCHEMA public OWNER TO root",
    _ROWS.format(frame=r"'\x00ff'"),
    *_COMMENTS,
)
