"""A view keeps the last readings of its counters, and reports the rows for which an earlier release has not."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.views import frozen_readings, gaps
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordStalled
from tests.coordinator.views.support import (
    DAY,
    HOUR,
    WEEK,
    advance_clocks,
    create_meters,
    insert,
    metric,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
)
from tests.coordinator.views.test_counters import CREATE_ENERGY
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

REPLACE_ENERGY = CREATE_ENERGY.replace("CREATE", "CREATE OR REPLACE")


def purge(sql: SqlSession, before: int) -> None:
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {before}")
    sql(f"DELETE FROM meters WHERE time < {before}")


def internal_tables(trial: Trial) -> list[Table]:
    return [table for table in trial.state().tables.all_tables() if table.is_internal]


@contextmanager
def earlier_release() -> Iterator[None]:
    """Keep views from defining their table of last readings, and from recording stalled rows."""
    with (
        patch.object(frozen_readings, "is_defined_for", return_value=True),
        patch.object(gaps, "RecordStalled", lambda database, view, *_: RecordStalled(database, view, (), ())),
    ):
        yield


def test_site_keeps_growing_when_the_previous_reading_of_one_meter_expires(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    sql("ALTER TABLE meters SET PROPERTIES TTL=30d")
    sql(
        "CREATE MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time), sum(counter_diff(kw)) AS kwh, count(*) AS n "
        "FROM meters GROUP BY 1"
    )
    insert(
        sql, [(now - 30 * DAY + 40 * 60_000, "rare", 5), (now, "rare", 6), (now - 1, "main", 100), (now, "main", 110)]
    )
    assert refreshed(sql)[-1] == (now, 11, 2)
    advance_clocks(trial, 20 * 60_000)
    insert(sql, [(now + 1, "main", 500), (now + 2, "main", 900)])
    assert refreshed(sql)[-1] == (now, 801, 4)
    assert status(sql)["state"] == "CURRENT"


@pytest.mark.parametrize("is_created_later", [False, True])
def test_view_catches_up_after_a_wrong_ttl(is_created_later: bool) -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK, ttl_grace_ms=DAY) as trial:
        sql, now = create_meters(trial), start_of_next_hour(trial)
        insert(sql, [(now - 2 * DAY, "a", 100), (now - DAY, "a", 110)])
        for statement in (CREATE_ENERGY, "ALTER TABLE meters SET PROPERTIES TTL=12h")[:: -1 if is_created_later else 1]:
            sql(statement)
        insert(sql, [(now, "a", 120)])
        refreshed(sql)
        sql("ALTER TABLE meters SET PROPERTIES TTL=12y")
        assert refreshed(sql) == [(now - 2 * DAY, "a", None), (now - DAY, "a", 10), (now, "a", 10)]


def test_devices_of_the_tree_keep_their_readings_under_their_own_ttls(trial: Trial, sql: SqlSession) -> None:
    now, tree = start_of_next_hour(trial), SqlSession(trial, tables=False)
    for meter in "ab":
        tree(f"CREATE TIMESERIES root.grid.{meter}.kw WITH DATATYPE=DOUBLE")
        tree(f"INSERT INTO root.grid.{meter} (time, kw) VALUES ({now - 9 * HOUR}, 10), ({now - 5 * HOUR}, 20)")
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    sql(CREATE_ENERGY.replace("meters", "grid"))
    tree(f"SET TTL TO root.grid.a {2 * HOUR}")
    tree(f"DELETE FROM root.grid.b.kw WHERE time = {now - 5 * HOUR}")
    for meter in "ab":
        tree(f"INSERT INTO root.grid.{meter} (time, kw) VALUES ({now}, 50)")
    assert refreshed(sql)[2:] == [(now - 5 * HOUR, "a", 10), (now, "a", 30), (now, "b", 40)]


@pytest.mark.parametrize(
    "query",
    [
        "date_bin(1h, time), sum(counter_diff(kw)) AS e FROM {} WHERE meter = 'a' GROUP BY 1",
        "date_bin(7m, time, 5), upper(meter) AS m, sum(counter_diff(kw)) AS e FROM {} WHERE meter <> 'a' GROUP BY 1, 2",
        "max(counter_diff(kw, tolerance => 1)) AS t, note, date_trunc('month', time, 'Asia/Kolkata') AS start, "
        "sum(counter_diff(kw)) FILTER (WHERE kw > 0) AS e FROM {} m WHERE m.model IN ('M', 'N') GROUP BY ALL",
        "date_bin(1h, time), meter, "
        + "".join(f"sum(counter_diff(n{i})) AS e{i}, " for i in range(3))
        + "count(*) AS n "
        "FROM {} GROUP BY 1, 2",
    ],
    ids=["one meter", "expression", "two forms", "several fields"],
)
def test_purged_view_equals_the_query_of_all_rows(sql: SqlSession, query: str) -> None:
    def write(*rows: tuple[object, ...]) -> None:
        for table in ("purged", "whole"):
            sql(f"INSERT INTO {table} VALUES {', '.join(map(repr, rows))}")

    for table in ("purged", "whole"):
        sql(f"CREATE TABLE {table} (meter TAG, model ATTRIBUTE, note STRING, kw FLOAT, n0 INT32, n1 INT64, n2 DOUBLE)")
    write((9, "a", "M", "x", 1, 1, 2**60, 1), (9, "b", "N", "y", 5, 2, 2, 2), (10, "a", "M", "x", 0, 2, 2**60 + 1, 3))
    sql(f"CREATE MATERIALIZED VIEW hourly AS SELECT {query.format('purged')}")
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {WEEK}")
    sql("DELETE FROM purged")
    write((9 * WEEK, "a", "M", "y", 7.3, 5, 2**60 + 4, 9), (9 * WEEK, "b", "N", "y", 6, 3, 4, 5))
    assert sorted(refreshed(sql), key=repr) == sorted(sql(f"SELECT {query.format('whole')}"), key=repr)


def test_readings_survive_changes_of_definitions_and_end_with_the_counter(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE TABLE pulses (meter TAG, n INT32)")
    create = "CREATE OR REPLACE MATERIALIZED VIEW {} AS SELECT date_bin(1h, time), sum({}) AS e FROM pulses GROUP BY 1"
    sql(create.format("hourly", "counter_diff(n)"))
    sql("INSERT INTO pulses VALUES (0, 'a', 10)")
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    sql("DELETE FROM pulses")
    sql("ALTER TABLE pulses ALTER COLUMN n TYPE DOUBLE")
    sql("ALTER TABLE pulses ADD COLUMN site TAG")
    sql("ALTER MATERIALIZED VIEW hourly RENAME TO energy")
    sql(create.format("energy", "counter_diff(n, tolerance => 1)"))
    sql(f"INSERT INTO pulses (time, meter, n) VALUES ({WEEK}, 'a', 12.5)")
    assert refreshed(sql, "energy") == [(0, None), (WEEK, 2.5)]

    (readings,) = internal_tables(trial)
    assert [row[0] for row in sql("SHOW TABLES")] == ["energy", "meters", "pulses"]
    refuses(sql, f'SELECT * FROM "{readings.name}"', "does not exist")
    sql(create.format("energy", "n"))
    refreshed(sql, "energy")
    assert not internal_tables(trial)
    sql(create.format("energy", "counter_diff(n)"))
    refreshed(sql, "energy")
    sql("DROP MATERIALIZED VIEW energy")
    trial.until(lambda: len(trial.state().databases(hidden=True)) == 2)
    assert not internal_tables(trial)


def test_frozen_readings_are_merged_and_restored_with_their_view(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(hour * HOUR, meter, hour) for hour in range(20) for meter in "ab"])
    sql(CREATE_ENERGY)
    purge(sql, 20 * HOUR)
    refreshed(sql)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    sql("DROP MATERIALIZED VIEW hourly")
    job = run_job(trial, "restore", repository="/backup", database="plant", table="hourly")
    assert job["result"]["restored"] == ["plant.hourly"]
    assert job["result"]["rows"] == 40 + 2  # one row of last readings for each meter
    sql(REPLACE_ENERGY)
    insert(sql, [(WEEK, "a", 30)])
    assert refreshed(sql)[-1] == (WEEK, "a", 11)


def test_recomputing_an_old_range_does_not_move_the_last_reading(sql: SqlSession) -> None:
    insert(sql, [(hour * HOUR, "a", 10 * hour) for hour in range(6)])
    sql(CREATE_ENERGY)
    purge(sql, 6 * HOUR)
    refreshed(sql)
    insert(sql, [(2 * HOUR, "a", 21), (3 * HOUR, "a", 30)])
    recompute = f"REFRESH MATERIALIZED VIEW hourly WHERE time >= {2 * HOUR} AND time < {4 * HOUR}"
    assert "previous reading is gone" in sql.response(recompute)
    insert(sql, [(HOUR, "a", 10), (WEEK, "a", 57)])
    assert "previous reading is gone" not in sql.response(recompute)
    assert "from 1970-01-01T01:00:00Z to 1970-01-01T02:00:00Z: " in status(sql)["last_error"]  # the late reading
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    assert [energy for *_, energy in refreshed(sql)] == [None, 10, 11, 9, 10, 10, 7]


def test_deleted_spike_leaves_the_next_step_when_its_frozen_window_is_recomputed(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 10), (1, "a", 9_999), (WEEK, "a", 12)])
    sql(CREATE_ENERGY)
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {DAY}")
    sql("DELETE FROM meters WHERE time = 1")
    assert refreshed(sql) == [(0, "a", 9_989), (WEEK, "a", 12)]
    insert(sql, [(-1, "a", 7)])
    sql("REFRESH MATERIALIZED VIEW hourly WHERE time = 0")
    assert refreshed(sql) == [(0, "a", 3), (WEEK, "a", 2)]


def test_reading_outlives_its_source_row_by_the_ttl_of_the_view(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    insert(sql, [(now - 9 * HOUR, "retired", 10), (now - 4 * HOUR, "a", 10)])
    sql(CREATE_ENERGY.replace(" AS ", " WITH (TTL=3h) AS ", 1))
    purge(sql, now - 2 * HOUR)
    advance_clocks(trial, HOUR)
    trial.restart_all()
    refreshed(sql)
    insert(sql, [(now, "a", 15), (now, "retired", 15)])
    assert refreshed(sql) == [(now, "a", 5), (now, "retired", None)]


def test_upgraded_view_keeps_the_readings_that_its_source_still_has(trial: Trial, sql: SqlSession) -> None:
    with earlier_release():
        insert(sql, [(0, "a", 10), (HOUR, "b", 10)])
        sql(CREATE_ENERGY)
        sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
        assert not internal_tables(trial)
    purge(sql, 2 * HOUR)
    insert(sql, [(WEEK, "a", 15), (WEEK, "b", 17)])
    assert refreshed(sql)[2:] == [(WEEK, "a", 5), (WEEK, "b", 7)]
    assert status(sql)["state"] == "CURRENT"


@pytest.mark.parametrize(("repair", "energy"), [("insert", 30), ("single window", 20), ("accept", 10)])
def test_row_that_an_earlier_release_has_stopped_is_a_gap(
    trial: Trial, sql: SqlSession, repair: str, energy: int
) -> None:
    with earlier_release():
        insert(sql, [(0, "a", 110), (HOUR, "a", 120)])
        sql(CREATE_ENERGY)
        purge(sql, HOUR)
        insert(sql, [(HOUR + 1, "a", 140)])
        refreshed(sql)
    assert refreshed(sql)[-1] == (HOUR, "a", 10)
    trial.restart_all()
    refreshed(sql)
    assert status(sql)["state"] == "INCOMPLETE"
    assert "1970-01-01T01:00:00Z to 1970-01-01T02:00:00Z ignore changes" in status(sql)["last_error"]
    assert metric(trial, "gaps") == 1

    if repair == "insert":
        insert(sql, [(0, "a", 110)])
        sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time >= {HOUR}")
        assert "from 1970-01-01T00:00:00Z to 1970-01-01T01:00:00Z: " in status(sql)["last_error"]  # that reading
        sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    elif repair == "single window":
        sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time = {HOUR}")
    else:
        sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    assert refreshed(sql)[-1] == (HOUR, "a", energy)
    assert status(sql)["state"] == "CURRENT"
    insert(sql, [(HOUR + 2, "a", 141)])
    assert refreshed(sql)[-1] == (HOUR, "a", energy + (repair != "accept"))
    assert status(sql)["state"] == ("INCOMPLETE" if repair == "accept" else "CURRENT")


@pytest.mark.parametrize("where", ["meter = 'a'", "meter LIKE 'a%'"])
def test_deleted_device_leaves_no_reading_for_its_successor(trial: Trial, sql: SqlSession, where: str) -> None:
    insert(sql, [(0, "a", 110), (0, "b", 10), (HOUR, "a", 120)])
    sql(CREATE_ENERGY)
    purge(sql, HOUR)
    refreshed(sql)  # merges the first readings
    purge(sql, 2 * HOUR)
    sql(f"DELETE DEVICES FROM meters WHERE {where}")
    insert(sql, [(WEEK, "a", 50_000), (WEEK + 1, "a", 50_001), (WEEK, "b", 17)])
    assert refreshed(sql)[2:] == [(HOUR, "a", 10), (WEEK, "a", 1), (WEEK, "b", 7)]

    sql("DELETE DEVICES FROM meters")
    refreshed(sql)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    restored = run_job(trial, "restore", repository="/backup", database="plant", table="hourly", new_database="copy")
    assert restored["result"]["rows"] == len(sql("SELECT * FROM hourly"))


@pytest.mark.parametrize(
    ("columns", "counter", "user", "step"),
    [
        ("kwh DOUBLE, water DOUBLE", "kwh", "root", 10),
        ("kwh DOUBLE, water DOUBLE", "kwh", "other", None),
        ("wh DOUBLE", "wh", "root", None),
        ("water DOUBLE, kwh DOUBLE", "kwh", "root", None),
    ],
)
def test_new_source_inherits_only_readings_of_the_same_columns_and_owner(
    trial: Trial, sql: SqlSession, columns: str, counter: str, user: str, step: int | None
) -> None:
    query = "SELECT date_bin(1h, time), sum(counter_diff({})) AS e FROM {} GROUP BY 1"
    create = f"CREATE OR REPLACE MATERIALIZED VIEW hourly AS {query}"
    sql("CREATE TABLE earlier (meter TAG, kwh DOUBLE, water DOUBLE)")
    sql("INSERT INTO earlier VALUES (0, 'a', 110, 5)")
    sql(create.format("kwh", "earlier"))
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    sql(f"CREATE TABLE later (meter TAG, {columns})")
    sql(f"INSERT INTO later (time, meter, {counter}) VALUES ({WEEK}, 'a', 120)")
    sql("CREATE USER other 'secret-2468'")
    sql("GRANT CREATE, DROP ON TABLE hourly TO USER other")
    sql("GRANT SELECT ON TABLE later TO USER other")
    warnings = SqlSession(trial, user=user).warnings(create.format(counter, "later"))
    assert any("forgets the last readings" in warning for warning in warnings) == (step is None)
    assert refreshed(sql)[-1] == (WEEK, step)
    trial.until(lambda: len(trial.state().databases(hidden=True)) == 5)  # three tables, the view and its readings


@pytest.mark.parametrize("backed_up_name", ["kwh", "energy"])
def test_restored_source_inherits_the_readings_of_a_renamed_column(
    trial: Trial, sql: SqlSession, backed_up_name: str
) -> None:
    create = "CREATE OR REPLACE MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time), sum(counter_diff({})) AS e"
    create += " FROM heaters GROUP BY 1"
    sql("CREATE TABLE heaters (meter TAG, kwh DOUBLE)")
    sql(f"INSERT INTO heaters VALUES (0, 'a', 110), ({WEEK}, 'a', 120)")
    sql(create.format("kwh"))
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    sql(f"DELETE FROM heaters WHERE time < {HOUR}")
    rename = "ALTER TABLE heaters RENAME COLUMN IF EXISTS kwh TO energy"
    if backed_up_name == "energy":
        sql(rename)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    sql(rename)
    sql("DROP TABLE heaters")
    trial.restart_all()
    sql = SqlSession(trial)

    assert not run_job(trial, "restore", repository="/backup", database="plant", table="heaters")["failure"]
    assert "forgets" not in str(sql.warnings(create.format(backed_up_name)))
    assert refreshed(sql)[-1] == (WEEK, 10)


def test_new_owner_does_not_inherit_readings_of_the_tree(trial: Trial, sql: SqlSession) -> None:
    SqlSession(trial, tables=False)("INSERT INTO root.grid.a (time, kw) VALUES (0, 1.5)")
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    sql(CREATE_ENERGY.replace("meters", "grid"))
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    (earlier,) = internal_tables(trial)
    sql("CREATE USER other 'secret-2468'")
    sql("GRANT CREATE, DROP, SELECT ON DATABASE plant TO USER other")
    SqlSession(trial, user="other")(REPLACE_ENERGY.replace("meters", "grid"))
    assert earlier.id not in [table.id for table in internal_tables(trial)]


def test_view_of_another_owner_keeps_readings_that_no_tablet_reaches(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE USER other 'secret-2468'")
    sql("GRANT CREATE ON TABLE hourly TO USER other")
    sql("GRANT SELECT ON TABLE meters TO USER other")
    insert(sql, [(0, "a", 110)])
    SqlSession(trial, user="other")(CREATE_ENERGY)
    purge(sql, HOUR)
    (readings,) = internal_tables(trial)
    columns = [(column.name, column.type, column.category) for column in readings.columns[1:]]
    sql.insert(readings.name, columns, [(0, b"a", 0, 1.0)])  # creates a table with a name in lower case
    insert(sql, [(WEEK, "a", 120)])
    assert refreshed(sql)[-1] == (WEEK, "a", 10)
    assert internal_tables(trial) == [readings]


def test_next_leader_has_the_readings() -> None:
    with Trial(1, partition_interval_ms=WEEK) as trial:
        sql = create_meters(trial)
        insert(sql, [(0, "a", 110), (HOUR, "a", 120)])
        sql(CREATE_ENERGY)
        purge(sql, HOUR)
        trial.crash(earlier := trial.leader(0))
        sql = SqlSession(trial, earlier % 3 + 1)
        insert(sql, [(HOUR + 1, "a", 140)])
        assert refreshed(sql)[-1] == (HOUR, "a", 30)
