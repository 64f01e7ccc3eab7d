"""The statements and privileges of views with a query, and changes to the definitions that they depend on."""

import re
from itertools import pairwise

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta.saved_queries import VIEW_DEPTH_MAX
from tests.coordinator.views.support import CREATE_HOURLY, DAY, HOUR, WEEK, create_user, insert, refuses, stored
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, SqlSession

ROWS = [(1, "a", 1.0), (2, "a", 5.0), (3, "b", 7.0)]
HIGH = "SELECT time, meter, kw FROM meters WHERE kw > 2"
BROKEN = "A view that depends on this cannot be read now"


@pytest.fixture
def high(sql: SqlSession) -> SqlSession:
    insert(sql, ROWS)
    sql(f"CREATE VIEW high AS {HIGH};")
    return sql


def test_a_view_is_read_and_listed_also_after_a_restart(trial: Trial, high: SqlSession) -> None:
    high("COMMENT ON VIEW high IS 'it''s high'")
    high("COMMENT ON COLUMN high.kw IS 'power'")
    trial.restart_all()
    assert stored(high, "high") == ROWS[1:]
    assert high("SELECT plant.high.meter, max(h.kw) FROM high JOIN high h USING (meter) GROUP BY 1 ORDER BY 1") == [
        ("a", 5.0),
        ("b", 7.0),
    ]
    assert high("SHOW TABLES DETAILS")[0] == ("high", "INF", "USING", "it's high", "VIEW")
    assert high("DESCRIBE high") == [
        ("time", "TIMESTAMP", "TIME"),
        ("meter", "STRING", "TAG"),
        ("kw", "DOUBLE", "FIELD"),
    ]
    ((_, statement),) = high("SHOW CREATE VIEW high")
    assert high("SELECT * FROM information_schema.views") == [("plant", "high", statement)]
    high("DROP VIEW high")
    refuses(high, "SELECT * FROM high", "does not exist")
    high(statement)
    assert high("SHOW CREATE VIEW high") == [("high", statement)]
    assert high("DESCRIBE high DETAILS")[2][-1] == "power"
    assert len(trial.state().databases(hidden=True)) == 1


def test_invalid_definitions_are_refused_with_a_reason(high: SqlSession) -> None:
    high(CREATE_HOURLY)
    for statement, reason in {
        "VIEW v AS SELECT kw + 1 FROM meters": "column 1 .* has no name",
        "VIEW v AS SELECT kw, note AS KW FROM meters": "two columns .* 'kw'",
        "VIEW v (a) AS SELECT kw, note FROM meters": "2 columns, but 1 names",
        "VIEW v (a DOUBLE) AS SELECT kw FROM meters": "list only its name",
        "VIEW v (a) RESTRICT AS SELECT kw FROM meters": "RESTRICT",
        "VIEW v WITH (ttl=1) AS SELECT kw FROM meters": "unknown property",
        "VIEW v WITH (time_zone='Mars') AS SELECT kw FROM meters": "time_zone must be",
        "TABLE v (kw DOUBLE) WITH (time_zone='UTC')": "only be set when a view is created",
        "VIEW v AS SELECT nothing FROM meters": "nothing",
        "VIEW v AS SELECT * FROM v": "does not exist",
        "VIEW v AS SELECT 1 AS a) UNION (SELECT 2": "syntax error",
        "VIEW v AS SELECT 1 AS a; SELECT 2": "exactly one query",
        "VIEW v AS SELECT * FROM information_schema.tables": "built in",
        f"VIEW v AS SELECT 1 AS a /* {'x' * 70_000} */": "at most 65536 characters",
        f"VIEW high AS {HIGH}": "view 'plant.high' already exists",
        f"OR REPLACE VIEW meters AS {HIGH}": "table 'plant.meters' already exists",
        f"OR REPLACE VIEW hourly AS {HIGH}": "materialized view 'plant.hourly' already exists",
        "OR REPLACE VIEW high (a TAG, b DOUBLE FIELD) AS root.x.**": "already exists",
        CREATE_HOURLY.replace("CREATE", "").replace("hourly", "m").replace("meters", "high"): "cannot be the source",
    }.items():
        refuses(high, f"CREATE {statement}", reason)
    high("CREATE VIEW IF NOT EXISTS high AS SELECT 1 AS a")
    assert [name for name, _ in high("SHOW TABLES")] == ["high", "hourly", "meters"]
    assert stored(high, "high") == ROWS[1:]


def test_a_view_cannot_be_written_or_altered(high: SqlSession) -> None:
    for statement in (
        "INSERT INTO high (time, kw) VALUES (9, 9)",
        "INSERT INTO high SELECT time, meter, kw FROM meters",
        "UPDATE high SET kw = 0",
        "DELETE FROM high",
        "DELETE DEVICES FROM high",
        "ALTER VIEW high ADD COLUMN x DOUBLE",
        "ALTER VIEW high DROP COLUMN kw",
        "ALTER VIEW high ALTER COLUMN kw TYPE DOUBLE",
        "ALTER VIEW high SET PROPERTIES TTL=1",
        "ALTER TABLE high FORGET CORRECTIONS",
        "CREATE MQTT RULE r TOPIC 'a/{meter}' INTO high",
    ):
        refuses(high, statement, "is a view")
    for statement in ("SHOW DEVICES FROM high", "COUNT DEVICES FROM high"):
        refuses(high, statement, "has no devices")
    for statement in ("REFRESH MATERIALIZED VIEW high", "DROP MATERIALIZED VIEW high"):
        refuses(high, statement, "not a materialized view")
    with pytest.raises(CallerError, match="is a view"):
        high.insert("high", [("other", ClientType.DOUBLE, FIELD)], [(9, 9.0)])
    assert high("SELECT time, meter, kw FROM meters ORDER BY time") == ROWS


def test_statements_that_change_a_table_can_read_a_view_of_it(high: SqlSession) -> None:
    high("INSERT INTO meters (time, meter, kw) SELECT time + 10, meter, kw FROM high")
    assert high.counts("DELETE FROM meters WHERE time + 10 IN (SELECT time FROM high)") is not None
    assert high("SELECT time FROM meters ORDER BY time") == [(1,), (12,), (13,)]


def test_renames_and_new_columns_do_not_affect_a_view(high: SqlSession) -> None:
    high("CREATE VIEW everything AS SELECT m.* FROM meters m")
    high("CREATE VIEW above AS SELECT kw * 2 AS twice, time FROM high WHERE meter = 'a'")
    before = [stored(high, view) for view in ("everything", "above")]
    assert before[1] == [(10.0, 2)]
    for statement in (
        "ALTER TABLE meters ADD COLUMN twice DOUBLE",
        "ALTER TABLE meters ADD COLUMN site TAG",
        "ALTER TABLE meters RENAME COLUMN kw TO power",
        "ALTER TABLE meters RENAME COLUMN meter TO kw",
        "ALTER TABLE meters RENAME TO old",
        "CREATE TABLE meters (meter TAG, kw DOUBLE)",
        "ALTER VIEW high RENAME COLUMN kw TO load",
        "ALTER VIEW high RENAME TO peaks",
    ):
        assert not high.response(statement)
        assert [stored(high, view) for view in ("everything", "above")] == before
    assert high("SELECT load FROM peaks WHERE meter = 'b'") == [(7.0,)]


def test_a_dropped_source_breaks_a_view_until_it_is_replaced(high: SqlSession) -> None:
    high("CREATE VIEW above AS SELECT kw FROM high")
    assert not high.response("ALTER TABLE meters DROP COLUMN note")
    assert high("SELECT * FROM above ORDER BY 1") == [(5.0,), (7.0,)]
    assert BROKEN in high.response("ALTER TABLE meters DROP COLUMN kw")
    high("ALTER TABLE meters ADD COLUMN kw DOUBLE")
    refuses(high, "SELECT * FROM above", "'plant.high' cannot be read, because the column 'kw' .* was dropped")
    assert BROKEN in high.response("DROP TABLE meters")
    high("CREATE TABLE meters (meter TAG, kw DOUBLE)")
    insert(high, [(8, "c", 8.0)])
    refuses(high, "SELECT * FROM above", "its source 'meters' was dropped")
    assert not high.response(f"CREATE OR REPLACE VIEW high AS {HIGH}")
    assert high("SELECT * FROM above") == [(8.0,)]


def test_a_replacement_reaches_cached_plans_and_other_views(high: SqlSession) -> None:
    high("CREATE VIEW above AS SELECT kw FROM high")
    query = "SELECT sum(kw) FROM above WHERE kw < 100"
    assert high(query) == high(query) == [(12.0,)]
    assert not high.response("CREATE OR REPLACE VIEW high AS SELECT 'x' AS extra, CAST(kw AS INT32) AS kw FROM meters")
    assert high(query) == [(13,)]
    assert high("DESCRIBE above") == [("kw", "INT32", "FIELD")]
    assert BROKEN in high.response("CREATE OR REPLACE VIEW high AS SELECT note AS other FROM meters")
    refuses(high, query, "the column 'kw' of its source 'high' was dropped")


def test_a_widened_field_widens_the_views_over_it(sql: SqlSession) -> None:
    sql("CREATE TABLE counts (n INT32)")
    sql("CREATE MATERIALIZED VIEW peaks AS SELECT date_bin(1h, time) AS time, max(n) AS n FROM counts GROUP BY 1")
    sql("CREATE VIEW halves AS SELECT n / 2 AS half FROM counts")
    sql("CREATE VIEW above AS SELECT half, n FROM halves, peaks")
    sql("INSERT INTO counts VALUES (1, 3)")
    assert sql("SELECT * FROM halves") == [(1,)]
    assert not sql.response("ALTER TABLE counts ALTER COLUMN n TYPE DOUBLE")
    assert sql("SELECT * FROM halves") == [(1.5,)]
    assert [kind for _, kind, _ in sql("DESCRIBE above")] == ["DOUBLE", "DOUBLE"]


def test_cycles_and_long_chains_are_refused(high: SqlSession) -> None:
    refuses(high, "CREATE OR REPLACE VIEW high AS SELECT * FROM high", "cannot read itself")
    names = ["high", *(f"v{depth}" for depth in range(2, VIEW_DEPTH_MAX + 1))]
    for source, name in pairwise(names):
        high(f"CREATE VIEW {name} AS SELECT * FROM {source}")
    refuses(
        high,
        "CREATE OR REPLACE VIEW high AS SELECT * FROM meters WHERE EXISTS (SELECT 1 FROM v3)",
        "cannot read itself",
    )
    refuses(high, f"CREATE VIEW deeper AS SELECT * FROM {names[-1]}", "nested at most")
    high(f"CREATE VIEW below AS {HIGH}")
    refuses(high, "CREATE OR REPLACE VIEW high AS SELECT * FROM below", "nested at most")
    assert stored(high, names[-1]) == ROWS[1:]


def test_views_that_multiply_their_sources_reach_the_limit_of_a_query(high: SqlSession) -> None:
    high("CREATE VIEW v0 AS SELECT 1 AS n")
    high(f"CREATE VIEW v1 AS {' UNION ALL '.join(['SELECT n FROM v0'] * 20)}")
    refuses(high, f"CREATE VIEW v2 AS {' UNION ALL '.join(['SELECT n FROM v1'] * 20)}", "too (complex|long|large)")


def test_a_view_runs_with_the_current_privileges_of_its_owner(trial: Trial, high: SqlSession) -> None:
    owner = create_user(trial, "owner", "CREATE ON DATABASE plant")
    reader = create_user(trial, "reader")
    refuses(reader, "CREATE VIEW own AS SELECT 1 AS a", "CREATE")
    refuses(owner, f"CREATE VIEW own AS {HIGH}", "SELECT")
    high("GRANT SELECT ON plant.high TO USER owner")
    owner("CREATE VIEW own AS SELECT kw FROM high")
    refuses(owner, "CREATE OR REPLACE VIEW own AS SELECT 1 AS kw", "DROP")
    query = "SELECT max(kw) FROM own"
    assert high(query) == [(7.0,)]
    refuses(reader, query, "SELECT")
    high("GRANT SELECT ON plant.own TO USER reader")
    assert reader(query) == [(7.0,)]
    assert reader("SHOW TABLES") == [("own", "INF")]
    refuses(reader, "SELECT * FROM high", "SELECT")
    high("REVOKE SELECT ON plant.high FROM USER owner")
    for session in (reader, high):
        refuses(session, query, "its owner owner lacks the SELECT privilege")
    high("GRANT SELECT ON plant.high TO USER owner")
    assert reader(query) == [(7.0,)]
    high("DROP USER owner")
    create_user(trial, "owner", "SELECT ON ANY")
    refuses(reader, query, "its owner was dropped")
    high("CREATE OR REPLACE VIEW own AS SELECT kw FROM high")
    assert reader(query) == [(7.0,)]


def test_a_view_of_the_tree_has_the_series_that_the_owner_may_read(trial: Trial, sql: SqlSession) -> None:
    tree = SqlSession(trial, tables=False)
    for site in "ab":
        tree(f"INSERT INTO root.pumps.{site} (time, flow) VALUES (1, 1.5)")
    sql("CREATE VIEW pumps (site TAG, flow FIELD) AS root.pumps.**")
    owner = create_user(trial, "owner", "CREATE, SELECT ON DATABASE plant")
    reader = create_user(trial, "reader", "SELECT ON DATABASE plant")
    tree("GRANT READ_DATA ON root.pumps.a.** TO USER owner")
    tree("GRANT READ_DATA ON root.pumps.b.** TO USER reader")
    owner("CREATE VIEW sites AS SELECT site, flow FROM pumps")
    both = "SELECT 'view', site FROM sites UNION ALL SELECT 'own', site FROM pumps ORDER BY 1, 2"
    assert reader(both) == reader(both) == [("own", "b"), ("view", "a")]
    assert sql(both) == [("own", "a"), ("own", "b"), ("view", "a")]
    tree("REVOKE READ_DATA ON root.pumps.a.** FROM USER owner")
    assert reader(both) == [("own", "b")]


def test_names_and_the_time_zone_are_those_of_the_definition(high: SqlSession) -> None:
    high.session.zone = "+02:00"
    days = "AS SELECT DISTINCT date_trunc('day', time) AS day FROM meters"
    high(f"CREATE VIEW east {days}")
    high(f"CREATE VIEW west WITH (time_zone='America/New_York') {days}")
    high("CREATE DATABASE other")
    high("CREATE VIEW other.copy AS SELECT * FROM east")
    high.session.zone = "Z"
    high("USE other")
    assert high("WITH meters AS (SELECT 1 AS time) SELECT * FROM copy, plant.west") == [(-2 * HOUR, 5 * HOUR - DAY)]


def shards_read(sql: SqlSession, query: str) -> int:
    plan = "\n".join(line for (line,) in sql(f"EXPLAIN ANALYZE {query}"))
    return int(re.search(r"Shards: (\d+) read", plan)[1])


def test_a_time_bound_around_a_view_reads_only_its_shards(sql: SqlSession) -> None:
    insert(sql, [(week * WEEK + DAY, meter, float(week)) for week in range(8) for meter in "ab"])
    sql("CREATE VIEW scaled (at, meter, w) AS SELECT time, meter, kw * 1000 FROM meters WHERE kw >= 0")
    sql("CREATE VIEW nested AS SELECT * FROM scaled WHERE meter = 'a'")
    sql("CREATE VIEW both_sides AS SELECT * FROM nested UNION ALL SELECT time, 'x', kw FROM meters")
    sql("CREATE VIEW joined AS SELECT a.at, b.w FROM scaled a JOIN nested b ON a.at = b.at")
    sql("CREATE VIEW converted AS SELECT time AS at, time - 0 AS t, NULL AS nothing, ARRAY[kw] AS list FROM meters")
    sql("ALTER TABLE meters RENAME COLUMN time TO moment")
    for view, rows in {"scaled": 2, "nested": 1, "both_sides": 3, "joined": 2, "converted": 2}.items():
        assert shards_read(sql, f"SELECT * FROM {view}") == 8
        for week in (7, 3):
            query = f"SELECT * FROM {view} WHERE at >= {week * WEEK} AND at < {(week + 1) * WEEK}"
            assert shards_read(sql, query) == 1
            assert [at for at, *_ in sql(query)] == [week * WEEK + DAY] * rows
    assert "(kw >= 0)" in str(sql("EXPLAIN SELECT * FROM nested WHERE w < 77"))
