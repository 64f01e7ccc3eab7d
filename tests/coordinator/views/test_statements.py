"""The statements and privileges of materialized views, and changes to the definitions that they depend on."""

import pytest

from iotdb_cluster.cli.shell.splitter import split_statements
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    HOUR,
    HOURLY_QUERY,
    WEEK,
    advance_clocks,
    create_user,
    insert,
    metric,
    refreshed,
    refuses,
    status,
    stored,
)
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

WINDOW = "date_bin(1h, time) AS time"
REFUSED = {
    "SELECT * FROM meters": "exactly one time window",
    "SELECT meter, avg(kw) AS kw FROM meters GROUP BY 1": "exactly one time window",
    "SELECT date_bin(1h, time + 1m) AS time, avg(kw) AS kw FROM meters GROUP BY 1": "exactly one time window",
    f"SELECT {WINDOW}, avg(kw) FROM meters GROUP BY 1": "column 2 .* has no name",
    f"SELECT {WINDOW}, avg(kw) AS a, max(kw) AS a FROM meters GROUP BY 1": "different names",
    f"SELECT {WINDOW}, avg(kw) AS kw FROM meters GROUP BY 1, meter": "select all of them",
    f"SELECT {WINDOW}, kw, count(*) AS n FROM meters GROUP BY 1, 2": "CAST",
    f"SELECT {WINDOW}, rank() OVER (ORDER BY avg(kw)) AS r FROM meters GROUP BY 1": "a window function",
    f"SELECT {WINDOW}, sum(diff(kw)) AS d FROM meters GROUP BY 1": "diff",
    f"SELECT {WINDOW}, count(*) AS n FROM meters WHERE time > now() - 1d GROUP BY 1": "now",
    f"SELECT {WINDOW}, count(*) AS n FROM meters WHERE kw > (SELECT avg(kw) FROM meters) GROUP BY 1": "subquery",
    f"SELECT {WINDOW}, count(*) AS n FROM meters a JOIN meters b USING (time) GROUP BY 1": "twice",
    "SELECT date_bin_gapfill(1h, time), count(*) AS n FROM meters WHERE time BETWEEN 0 AND 9 GROUP BY 1": "gap fill",
    f"SELECT {WINDOW}, sum(counter_diff(kw * 2)) AS d FROM meters GROUP BY 1": "must be a field",
    f"SELECT {WINDOW}, sum(counter_diff(kw)) AS d FROM meters WHERE kw > 0 GROUP BY 1": "only test tags",
    HOURLY_QUERY.replace("1, 2", "ROLLUP (1, 2)"): "GROUPING SETS",
    HOURLY_QUERY.replace("SELECT", "SELECT DISTINCT ON (meter)"): "window by window",
    f"{HOURLY_QUERY} LIMIT 5": "LIMIT",
    f"{HOURLY_QUERY} FILL METHOD PREVIOUS": "FILL",
    f"{HOURLY_QUERY} UNION {HOURLY_QUERY}": "set operation",
    "SELECT count(*) AS n FROM information_schema.tables": "built in",
    "SELECT 1": "FROM one table",
    "SELECT 1 FROM missing": "does not exist",
    "root.plant.**": "expected SELECT",
}


def test_queries_that_cannot_be_maintained_are_refused_with_a_reason(sql: SqlSession) -> None:
    for query, reason in REFUSED.items():
        refuses(sql, f"CREATE MATERIALIZED VIEW v AS {query}", reason)
    for head in ("TABLE t", "TABLE t (a, b)"):
        refuses(sql, f"CREATE {head} AS {HOURLY_QUERY}", "not supported.*CREATE MATERIALIZED VIEW")
    assert sql("SHOW MATERIALIZED VIEWS") == []
    sql("SET SQL_DIALECT = TREE")
    refuses(sql, CREATE_HOURLY, "uses the tree model")


def test_values_without_a_stored_type_are_kept_as_a_client_sees_them(sql: SqlSession) -> None:
    insert(sql, [(1, "a", 1), (2, "a", 2)])
    query = f"SELECT {WINDOW}, array_agg(kw ORDER BY kw) AS a, max(time) - min(time) AS d FROM meters GROUP BY 1"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    assert refreshed(sql) == sql(query)


def test_view_is_listed_altered_and_dropped(trial: Trial, sql: SqlSession) -> None:
    sql("ALTER DATABASE plant SET PROPERTIES TTL=1000")
    sql(f"CREATE MATERIALIZED VIEW hourly COMMENT 'means' AS {HOURLY_QUERY};")
    sql(f"CREATE MATERIALIZED VIEW IF NOT EXISTS hourly AS {HOURLY_QUERY}")
    assert sql.code(CREATE_HOURLY) == 551
    assert refreshed(sql) == []
    assert sql("DESC hourly") == [("time", "TIMESTAMP", "TIME"), ("meter", "STRING", "TAG"), ("kw", "DOUBLE", "FIELD")]
    assert sql("SHOW TABLES DETAILS")[0] == ("hourly", "INF", "USING", "means", "MATERIALIZED VIEW")
    row = status(sql)
    assert 0 <= row.pop("lag_seconds") < 5
    assert list(row.values()) == ["plant", "hourly", "plant.meters", "root", "CURRENT", None, None, HOURLY_QUERY]
    sql(f"ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL={WEEK}")
    ((_, definition),) = sql("SHOW CREATE MATERIALIZED VIEW hourly")
    sql("DROP MATERIALIZED VIEW hourly")
    sql("DROP MATERIALIZED VIEW IF EXISTS hourly")
    sql("PURGE UNDO")
    trial.until(lambda: all(b"trackers" not in machine.data.dump_state() for machine in trial.machines(1).values()))
    sql(definition)
    assert sql("SHOW TABLES DETAILS")[0] == ("hourly", str(WEEK), "USING", "means", "MATERIALIZED VIEW")
    for verb in ("DROP", "REFRESH", "SHOW CREATE"):
        refuses(sql, f"{verb} MATERIALIZED VIEW meters", "not a materialized view")
    sql("SET SYSTEM TO READONLY")
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "read-only")
    assert status(sql)["state"] == "PAUSED"


def test_view_cannot_be_written_directly(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(1, "a", 1)])
    sql(CREATE_HOURLY)
    for statement in (
        "INSERT INTO hourly VALUES (0, 'a', 5)",
        f"INSERT INTO hourly {HOURLY_QUERY}",
        "DELETE FROM hourly",
        "DELETE FROM hourly WHERE time < 5",
        "DELETE DEVICES FROM hourly",
        "ALTER TABLE hourly ADD COLUMN x INT32",
        "ALTER TABLE hourly DROP COLUMN kw",
        "DROP TABLE hourly",
        "DROP VIEW hourly",
    ):
        refuses(sql, statement, "is a materialized view")
    with pytest.raises(CallerError, match="is a materialized view"):
        sql.insert("hourly", [("meter", ClientType.STRING, TAG), ("kw", ClientType.DOUBLE, FIELD)], [(0, "a", 5.0)])
    with pytest.raises(CallerError, match="is a materialized view"):
        trial.run(sql.service.handler.insert_lines(sql.session, "plant", b"hourly,meter=a kw=5 0", 1_000_000))
    assert refreshed(sql) == [(0, "a", 1)]


def test_view_follows_renames_and_keeps_its_rows_when_its_source_is_dropped(sql: SqlSession) -> None:
    sql(CREATE_HOURLY)
    for change in ("RENAME COLUMN kw TO power", "ADD COLUMN kw DOUBLE", "ADD COLUMN site TAG", "RENAME TO raw"):
        sql(f"ALTER TABLE meters {change}")
    sql("ALTER MATERIALIZED VIEW hourly RENAME COLUMN kw TO mean")
    sql("INSERT INTO raw (time, meter, site, power, kw) VALUES (1, 'a', 'x', 2, 99), (1, 'a', 'y', 4, 99)")
    assert refreshed(sql) == [(0, "a", 3)]
    sql("ALTER TABLE raw DROP COLUMN power")
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "column 'kw' of its source was dropped")
    sql("DROP TABLE raw")
    sql("CREATE TABLE meters (meter TAG, kw DOUBLE)")
    insert(sql, [(HOUR, "b", 7)])
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "source was dropped")
    assert stored(sql) == [(0, "a", 3)]
    replacement = f"CREATE OR REPLACE MATERIALIZED VIEW hourly AS {HOURLY_QUERY}"
    refuses(sql, replacement, "same columns")
    sql("ALTER MATERIALIZED VIEW hourly RENAME COLUMN mean TO kw")
    refuses(sql, replacement.replace("1h", "2h"), "same columns and windows")
    refuses(sql, replacement.replace("meters", "hourly"), "from itself")
    assert "are now frozen" in sql.response(replacement)
    assert refreshed(sql) == [(0, "a", 3), (HOUR, "b", 7)]


def test_view_stops_when_its_owner_may_not_read_the_source(trial: Trial, sql: SqlSession) -> None:
    anna = create_user(trial, "anna", "CREATE, SELECT ON plant.hourly")
    assert anna.code(CREATE_HOURLY) == 803
    sql("GRANT SELECT ON plant.meters TO USER anna")
    insert(sql, [(1, "a", 1)])
    anna(CREATE_HOURLY)
    assert anna.code(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE")) == 803
    assert refreshed(anna) == [(0, "a", 1)]
    sql("REVOKE SELECT ON plant.meters FROM USER anna")
    insert(sql, [(2, "a", 3)])
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "lacks the SELECT privilege")
    assert stored(anna) == [(0, "a", 1)]
    sql("GRANT SELECT ON plant.meters TO USER anna")
    assert refreshed(anna) == [(0, "a", 2)]
    sql("DROP USER anna")
    namesake = create_user(trial, "anna", "SELECT ON plant.meters")
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "owner was dropped")
    assert namesake("SHOW MATERIALIZED VIEWS") == []
    assert namesake.code("REFRESH MATERIALIZED VIEW hourly") == 803


def test_view_over_the_tree_has_only_the_series_that_its_owner_may_read(trial: Trial, sql: SqlSession) -> None:
    tree, anna = SqlSession(trial, tables=False), create_user(trial, "anna", "CREATE, SELECT ON DATABASE plant")
    for site in ("open", "secret"):
        tree(f"INSERT INTO root.{site}.a (time, kw) VALUES (1, {len(site)})")
    tree("GRANT READ_DATA ON root.open.** TO USER anna")
    sql("CREATE VIEW sites (site TAG, meter TAG, kw DOUBLE FIELD) AS root.**")
    anna(CREATE_HOURLY.replace("meters", "sites"))
    assert refreshed(sql) == [(0, "a", 4)]
    tree("GRANT READ_DATA ON root.** TO USER anna")
    assert refreshed(sql) == [(0, "a", 5)]
    tree("INSERT INTO root.third.b (time, kw) VALUES (1, 9)")
    tree("DELETE TIMESERIES root.open.a.kw")
    assert refreshed(sql) == [(0, "a", 6), (0, "b", 9)]
    tree("DELETE DATABASE root.third")
    assert refreshed(sql) == [(0, "a", 6)]
    tree("REVOKE READ_DATA ON root.** FROM USER anna")
    assert refreshed(sql) == []


def test_failing_window_is_reported_and_does_not_block_the_others(trial: Trial, sql: SqlSession) -> None:
    sql(f"INSERT INTO meters (time, note) VALUES (0, '1'), ({HOUR}, 'private'), ({2 * HOUR}, '3')")
    sql(f"CREATE MATERIALIZED VIEW hourly AS SELECT {WINDOW}, max(CAST(note AS INT32)) AS n FROM meters GROUP BY 1")
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", f"window that starts at {HOUR} .1970-01-01T01:00:00Z.*private")
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")  # of the first fill
    assert stored(sql) == [(0, 1), (2 * HOUR, 3)]
    refuses(sql, f"ALTER TABLE meters SET PROPERTIES TTL={WEEK}", "has not read all rows")
    advance_clocks(trial, HOUR)
    trial.restart_all()
    reader = create_user(trial, "reader", "SELECT ON plant.hourly")
    refuses(reader, "REFRESH MATERIALIZED VIEW hourly", "owner and the administrator can see")
    assert "private" in status(sql)["last_error"]
    assert "private" not in status(reader)["last_error"]
    assert (status(sql)["state"], metric(trial, "failing")) == ("FAILING", 1)
    assert "1 of 1 materialized views cannot" in str(trial.send_command(1, "status")["warnings"])
    assert metric(trial, "lag_seconds") >= 3_600
    sql(f"INSERT INTO meters (time, note) VALUES ({HOUR}, '2')")
    assert refreshed(sql) == [(0, 1), (HOUR, 2), (2 * HOUR, 3)]
    assert status(sql)["last_error"] is None


def test_shell_keeps_the_lines_of_a_definition_together() -> None:
    lines = ["CREATE MATERIALIZED VIEW hourly", "WITH (TTL=5) AS", HOURLY_QUERY, "REFRESH MATERIALIZED VIEW hourly"]
    assert list(split_statements(lines)) == ["\n".join(lines[:3]), lines[3]]


@pytest.mark.parametrize(
    ("properties", "window", "warning"),
    [
        ("time_zone='Europe/London'", "time_bucket(1d, time)", "aligned to UTC"),
        ("time_zone='Asia/Kolkata'", "date_bin(1h, time)", "aligned to UTC"),
        ("time_zone='Europe/Berlin'", "date_bin(1h, time)", ""),
        ("time_zone='+08:00'", "date_trunc('day', time)", ""),
        ("TTL=30d", "date_bin(1d, time)", ""),
    ],
)
def test_properties_without_their_likely_intent_get_a_warning(
    sql: SqlSession, properties: str, window: str, warning: str
) -> None:
    query = f"SELECT {window} AS time, count(*) AS n FROM meters GROUP BY 1"
    message = sql.response(f"CREATE MATERIALIZED VIEW v WITH ({properties}) AS {query}")
    assert warning in message if warning else not message
