"""Materialized views keep the rows that expire from their source."""

from typing import Any

import pytest

from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.dialects import V0_12
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    DAY,
    HOUR,
    HOURLY_QUERY,
    WEEK,
    advance_clocks,
    create_meters,
    create_user,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
    stored,
)
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def quarter_hours(start: int, hours: int) -> list[tuple[int, str, int]]:
    """Return rows whose mean is 1.5 in each whole hour, and higher in the rest of a partly expired one."""
    return [(start + index * HOUR // 4, "a", index % 4) for index in range(4 * hours)]


def wait_for_expiry(trial: Trial, sql: SqlSession) -> None:
    """Wait until expired rows are deleted, and not only hidden."""
    (machine,) = trial.machines(1).values()
    before = dict(machine.data.last_deletions)
    sql("FLUSH")
    trial.until(lambda: machine.data.last_deletions != before)


def test_partly_expired_window_is_not_recomputed_even_after_the_ttl_is_removed(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    sql(CREATE_HOURLY)
    assert refreshed(sql) == []
    insert(sql, quarter_hours(now - 8 * HOUR, 8))
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")  # it must wait for the view to read these rows
    insert(sql, [(now - HOUR - 1, "a", 100), (now - 1, "a", 4)])
    frozen = [(now - age * HOUR, "a", 1.5) for age in range(8, 1, -1)]
    assert refreshed(sql) == [*frozen, (now - HOUR, "a", 2)]
    wait_for_expiry(trial, sql)
    sql("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    trial.restart_all()
    sql(f"DELETE FROM meters WHERE time >= {now - HOUR - 1} OR time < {now - 6 * HOUR}")
    assert refreshed(sql) == frozen
    assert now - 2 * HOUR < status(sql)["frozen_before"] < now - HOUR
    sql(f"DELETE FROM hourly WHERE meter = 'a' AND time < {now - 6 * HOUR}")
    assert refreshed(sql) == frozen[2:]


@pytest.mark.parametrize("clock_correction_ms", [0, -HOUR])
def test_window_that_expires_during_its_refresh_keeps_its_rows(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch, clock_correction_ms: int
) -> None:
    start, computed_rows = start_of_next_hour(trial) - HOUR, RollupReads.computed_rows
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    insert(sql, quarter_hours(start, 1))
    sql(CREATE_HOURLY)
    assert refreshed(sql) == [(start, "a", 1.5)]

    async def expire_first(*arguments: Any) -> Any:
        advance_clocks(trial, HOUR)
        rows = await computed_rows(*arguments)
        assert rows[0].columns[2].tolist() == [3]
        advance_clocks(trial, clock_correction_ms)
        return rows

    monkeypatch.setattr(RollupReads, "computed_rows", expire_first)
    insert(sql, [(start, "a", 0)])
    assert refreshed(sql) == [(start, "a", 1.5)]
    assert sql("SELECT avg(kw) FROM meters") == [(1.5 if clock_correction_ms else 3,)]


def test_view_outlives_the_partitions_and_devices_of_its_source() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=HOUR, cleanup_interval_ms=500) as trial:
        sql, start = create_meters(trial), start_of_next_hour(trial)
        sql(f"ALTER TABLE meters SET PROPERTIES TTL={DAY}")
        insert(sql, quarter_hours(start, 2))
        sql(CREATE_HOURLY)
        sql("REFRESH MATERIALIZED VIEW hourly")
        advance_clocks(trial, WEEK)
        sql("FLUSH")
        cleanup = trial.nodes[1].maintenance.cleanup
        trial.until(lambda: (cleanup.retired_partitions, cleanup.removed_devices) == (2, 1))
        sql(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE"))
        assert refreshed(sql) == [(start, "a", 1.5), (start + HOUR, "a", 1.5)]


def test_longer_ttl_of_the_view_fills_older_windows_again(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    expected = [(now - age * HOUR, "a", 1.5) for age in range(8, 0, -1)]
    insert(sql, quarter_hours(now - 8 * HOUR, 8))
    sql(f"CREATE MATERIALIZED VIEW hourly WITH (TTL={6 * HOUR}) AS {HOURLY_QUERY}")
    assert refreshed(sql) == expected[-5:]
    sql(f"ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL={2 * HOUR}")
    wait_for_expiry(trial, sql)
    assert refreshed(sql) == expected[-1:]
    sql("ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL='INF'")
    assert refreshed(sql) == expected


@pytest.mark.parametrize(
    ("path", "mean"),
    [("root.grid", 1.5), ("root.grid.north.**", 1.5), ("root.grid.north.a", 1.5), ("root.grid.south.**", 2)],
)
def test_ttl_in_the_tree_freezes_the_views_that_it_affects(
    trial: Trial, sql: SqlSession, path: str, mean: float
) -> None:
    tree, start = SqlSession(trial, tables=False), start_of_next_hour(trial) - 5 * HOUR
    values = ", ".join(f"({time}, {value})" for time, _, value in quarter_hours(start, 1))
    for site in ("north", "south"):
        tree(f"INSERT INTO root.grid.{site}.a (time, kw) VALUES {values}")
    sql("CREATE VIEW north (meter TAG, kw FIELD) AS root.grid.north.**")
    sql(CREATE_HOURLY.replace("meters", "north"))
    sql("REFRESH MATERIALIZED VIEW hourly")
    tree(f"SET TTL TO {path} {2 * HOUR}")
    tree(f"DELETE FROM root.grid.north.a.kw WHERE time = {start + 1}")
    assert refreshed(sql) == [(start, "a", 1.5)]
    wait_for_expiry(trial, sql)
    tree(f"UNSET TTL FROM {path}")
    tree(f"INSERT INTO root.grid.north.a (time, kw) VALUES ({start + 1}, 4)")
    assert refreshed(sql) == [(start, "a", mean)]


def test_restored_view_keeps_frozen_windows_and_catches_up(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    insert(sql, quarter_hours(now - 5 * HOUR, 1))
    sql(CREATE_HOURLY)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    wait_for_expiry(trial, sql)
    sql("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    insert(sql, [(now, "deleted", 1)])
    sql("REFRESH MATERIALIZED VIEW hourly")
    sql("DELETE FROM meters")
    insert(sql, [(now + WEEK, "added", 2)])
    sql("SET SYSTEM TO READONLY")
    assert not run_job(trial, "backup")["failure"]
    assert (now, "deleted", 1) in stored(sql)
    files = dict(files_below(trial.disk(1), "/backup"))
    with target_with(files, nodes=2) as target:
        assert not run_job(target, "restore")["failure"]
        assert refreshed(SqlSession(target, 2)) == [(now - 5 * HOUR, "a", 1.5), (now + WEEK, "added", 2)]


def test_expiry_while_a_view_is_stopped_survives_a_restore(trial: Trial, sql: SqlSession) -> None:
    start = start_of_next_hour(trial) - 5 * HOUR
    insert(sql, quarter_hours(start, 1))
    sql(CREATE_HOURLY.replace("GROUP", "WHERE note IS NULL GROUP"))
    sql("REFRESH MATERIALIZED VIEW hourly")
    sql("ALTER TABLE meters DROP COLUMN note")
    sql("PURGE UNDO")  # or expiry would wait for that undo
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    wait_for_expiry(trial, sql)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    sql("DROP DATABASE plant")
    assert not run_job(trial, "restore", repository="/backup", database="plant", without_ttl=True)["failure"]
    sql(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE"))
    assert sql("SELECT * FROM meters") == []
    assert refreshed(sql) == [(start, "a", 1.5)]


def test_frozen_windows_survive_a_change_of_the_source(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    insert(sql, [(now - 5 * HOUR, "a", 1), (now, "a", 2)])
    sql(CREATE_HOURLY)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    sql("CREATE TABLE successor (meter TAG, kw DOUBLE)")
    sql(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE").replace("meters", "successor"))
    assert refreshed(sql) == [(now - 5 * HOUR, "a", 1)]


def test_shorter_ttl_of_a_view_waits_for_the_whole_chain(sql: SqlSession) -> None:
    sql(CREATE_HOURLY)
    sql(CREATE_HOURLY.replace("hourly", "daily").replace("meters", "hourly").replace("1h", "1d"))
    assert refreshed(sql, "daily") == []
    insert(sql, [(1, "a", 1)])
    sql(f"ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL={WEEK}")
    assert refreshed(sql, "daily") == [(0, "a", 1)]


def test_statements_that_shorten_a_ttl_in_the_tree_wait_for_the_view(trial: Trial, sql: SqlSession) -> None:
    tree, old_client = SqlSession(trial, tables=False), SqlSession(trial, tables=False, dialect=V0_12)
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    sql(CREATE_HOURLY.replace("meters", "grid"))
    tree("SET TTL TO root.grid.c INF")
    assert refreshed(sql) == []
    for meter, session, statement in (
        ("a", tree, f"SET TTL TO root.grid.a {DAY}"),
        ("b", old_client, f"SET TTL TO root.grid {DAY}"),
        ("c", tree, "UNSET TTL FROM root.grid.c"),
    ):
        tree(f"INSERT INTO root.grid.{meter} (time, kw) VALUES (1, 5.0)")
        session(statement)
        assert sql("SELECT * FROM grid") == []
    assert refreshed(sql) == [(0, meter, 5) for meter in "abc"]


def test_ttl_of_a_device_freezes_only_the_rows_that_it_contributes_to(trial: Trial, sql: SqlSession) -> None:
    tree, keys = SqlSession(trial, tables=False), {"devices": "meter, site,", "sites": "site,", "names": "meter,"}

    def write(time: int, *devices: str) -> None:
        for device in devices:
            tree(f"INSERT INTO root.grid.{device} (time, kw) VALUES ({time}, 1.0)")

    def counts() -> list[set[tuple[Any, ...]]]:
        return [{row[1:] for row in refreshed(sql, view)} for view in (*keys, "total")]

    write(1, "north.`a.1`", "north.b", "south.b")
    sql("CREATE VIEW grid (site TAG, meter TAG, kw FIELD) AS root.grid.**")
    for view, tags in (keys | {"total": ""}).items():
        sql(f"CREATE MATERIALIZED VIEW {view} AS SELECT date_bin(1h, time), {tags} count(*) n FROM grid GROUP BY ALL")
    tree(f"SET TTL TO root.grid.north.`a.1` {DAY}")
    tree(f"SET TTL TO root.grid.south.b.** {DAY}")  # these devices are too deep for the view
    write(2, "north.b", "south.b")
    frozen = [{("a.1", "north", 1)}, {("north", 2)}, {("a.1", 1)}, {(3,)}]
    current = [{("b", "north", 2), ("b", "south", 2)}, {("south", 2)}, {("b", 4)}, set()]
    assert counts() == list(map(set.union, frozen, current))
    wait_for_expiry(trial, sql)
    tree("UNSET TTL FROM root.grid.north.`a.1`")
    trial.restart_all()
    tree("DELETE FROM root.grid.**")
    assert counts() == frozen


def test_the_refusal_of_a_short_ttl_names_the_view_only_if_it_is_visible(trial: Trial, sql: SqlSession) -> None:
    sql(CREATE_HOURLY)
    sql("ALTER TABLE meters SET PROPERTIES TTL=2h")
    refuses(sql, "ALTER TABLE meters SET PROPERTIES TTL=1h", "windows of the materialized view 'plant.hourly'")
    keeper = create_user(trial, "keeper", "ALL ON TABLE plant.meters")
    hidden = "^(?!.*hourly).*windows of a materialized view on which you have no privilege"
    refuses(keeper, "ALTER TABLE plant.meters SET PROPERTIES TTL=30m", hidden)
