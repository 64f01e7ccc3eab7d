"""A materialized view never passes off a part of its result as the whole."""

import asyncio
from typing import Any

import msgspec
import pytest

from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.trackers import TrackerClient
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import features_at
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    DAY,
    HOUR,
    advance_clocks,
    create_user,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
    stored,
)
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

TOO_SHORT = "would freeze before they are complete"
MONTHLY = (
    "CREATE MATERIALIZED VIEW monthly AS SELECT date_trunc('month', time) AS time, sum(kw) AS kw FROM {} GROUP BY 1"
)


# --- late rows --------------------------------------------------------------------------------------------------------


def partly_expired_hour(trial: Trial, sql: SqlSession) -> int:
    """Create the hourly view, and return the start of its window whose first half has expired."""
    start = start_of_next_hour(trial) - 5 * HOUR
    insert(sql, [(start, "a", 2)])
    sql(CREATE_HOURLY)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={5 * HOUR}")
    return start


def test_a_query_that_reads_a_gap_is_told_so(trial: Trial, sql: SqlSession) -> None:
    start = partly_expired_hour(trial, sql)
    sql("CREATE VIEW saved AS SELECT * FROM hourly")
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time), sum(kw) AS kw FROM hourly GROUP BY 1")
    assert not sql.query_warnings("SELECT * FROM hourly")
    insert(sql, [(start + HOUR - 1, "a", 10)])
    sql("REFRESH MATERIALIZED VIEW daily")
    day = start - start % DAY
    for rows, is_affected in (
        ("hourly", True),
        (f"hourly WHERE time = {start}", True),
        (f"saved WHERE time <= {start}", True),
        (f"daily WHERE time = {day}", True),
        (f"hourly WHERE time >= {start + HOUR}", False),
        (f"saved WHERE time < {start}", False),
        (f"daily WHERE time < {day - DAY}", False),
        ("meters", False),
    ):
        for items in "*", "count(*)", "median(kw)":
            warnings = sql.query_warnings(f"SELECT {items} FROM {rows}")
            assert ["plant.hourly" in warning for warning in warnings] == [True] * is_affected, rows
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    assert not sql.query_warnings("SELECT * FROM daily")


def test_a_late_row_in_a_frozen_window_is_a_gap_until_the_window_is_computed(trial: Trial, sql: SqlSession) -> None:
    start = partly_expired_hour(trial, sql)
    insert(sql, [(start + HOUR, "a", 7)])
    sql(f"DELETE FROM meters WHERE meter = 'b' AND time < {start + HOUR}")
    assert (refreshed(sql)[1:], status(sql)["state"]) == ([(start + HOUR, "a", 7)], "CURRENT")

    insert(sql, [(start + HOUR - 1, "a", 10)])
    (warning,) = sql.warnings("REFRESH MATERIALIZED VIEW hourly")
    assert "INCOMPLETE" in warning
    trial.restart_all()
    sql = SqlSession(trial)
    assert (refreshed(sql)[0], status(sql)["state"]) == ((start, "a", 2), "INCOMPLETE")
    sql("ALTER TABLE meters SET PROPERTIES TTL=1d")
    sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time = {start}")
    assert status(sql)["state"] == "CURRENT"


@pytest.mark.parametrize(
    ("bucket", "minute"),
    [("20m, time, 'Europe/Berlin'", 20), ("10m, time, 'Asia/Kathmandu'", 5), ("1h, time, 'Europe/Berlin', 5m", 5)],
)
def test_a_row_just_after_a_frozen_local_window_is_no_gap(
    trial: Trial, sql: SqlSession, bucket: str, minute: int
) -> None:
    start = start_of_next_hour(trial) - 5 * HOUR + minute * 60_000
    sql(CREATE_HOURLY.replace("date_bin(1h, time)", f"time_bucket({bucket})"))
    refreshed(sql)
    ((now,),) = sql("SELECT now()")
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={now - start + 180_000}")
    insert(sql, [(start, "a", 7)])
    assert (refreshed(sql), status(sql)["state"]) == ([(start, "a", 7)], "CURRENT")
    insert(sql, [(start - 1, "a", 7)])
    assert (refreshed(sql), status(sql)["state"]) == ([(start, "a", 7)], "INCOMPLETE")


@pytest.mark.parametrize("length_s", [610, 3_607])
def test_a_row_just_after_a_frozen_local_window_of_odd_length_is_no_gap(
    trial: Trial, sql: SqlSession, length_s: int
) -> None:
    bucket = f"time_bucket({length_s}s, time, 'Europe/Berlin')"
    time = start_of_next_hour(trial) - 5 * HOUR
    ((start, now),) = sql(f"SELECT {bucket}, now() FROM (SELECT CAST({time} AS TIMESTAMP) AS time) t")
    sql(CREATE_HOURLY.replace("date_bin(1h, time)", bucket))
    refreshed(sql)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={now - start + 180_000}")
    insert(sql, [(start, "a", 7)])
    assert (refreshed(sql), status(sql)["state"]) == ([(start, "a", 7)], "CURRENT")


def test_a_late_row_just_before_the_claim_is_a_gap(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, claim = partly_expired_hour(trial, sql), TrackerClient.claim
    sender = SqlSession(trial)

    async def insert_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        line = f"meters,meter=a kw=10 {start + HOUR - 1}".encode()
        await sender.service.handler.insert_lines(sender.session, "plant", line, 10**6)
        return await claim(*arguments)

    monkeypatch.setattr(TrackerClient, "claim", insert_first)
    insert(sql, [(start + 2 * HOUR, "a", 1)])
    assert (refreshed(sql)[0], status(sql)["state"]) == ((start, "a", 2), "INCOMPLETE")


def test_a_row_whose_window_freezes_during_the_refresh_is_a_gap(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, computed_rows = partly_expired_hour(trial, sql), RollupReads.computed_rows
    advance_clocks(trial, HOUR // 2 - 20_000)
    refreshed(sql)

    async def expire_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        await asyncio.sleep(25)
        return await computed_rows(*arguments)

    monkeypatch.setattr(RollupReads, "computed_rows", expire_first)
    insert(sql, [(start + 2 * HOUR - 1, "a", 1)])
    assert (refreshed(sql), status(sql)["state"]) == ([(start, "a", 2)], "INCOMPLETE")


def test_in_the_tree_only_the_cutoff_of_a_device_makes_its_late_row_a_gap(trial: Trial, sql: SqlSession) -> None:
    now, tree = start_of_next_hour(trial), SqlSession(trial, tables=False)
    tree(f"INSERT INTO root.p.short(time, kw) VALUES ({now}, 1.0)")
    tree(f"SET TTL TO root.p.short {3 * HOUR}")
    sql("CREATE VIEW p (meter TAG, kw FIELD) AS root.p.**")
    sql(CREATE_HOURLY.replace("FROM meters", "FROM p"))
    refreshed(sql)
    tree(f"INSERT INTO root.p.long(time, kw) VALUES ({now - 9 * HOUR}, 2.0)")
    assert (refreshed(sql)[0], status(sql)["state"]) == ((now - 9 * HOUR, "long", 2), "CURRENT")
    tree(f"INSERT INTO root.p.short(time, kw) VALUES ({now - 2 * HOUR - 1}, 3.0)")
    assert (len(refreshed(sql)), status(sql)["state"]) == (2, "INCOMPLETE")


# --- TTLs that are too short ------------------------------------------------------------------------------------------


def test_a_table_and_its_view_cannot_get_a_short_ttl_in_any_order(sql: SqlSession) -> None:
    sql("ALTER DATABASE plant SET PROPERTIES TTL=31d")
    sql("CREATE TABLE inherits (kw DOUBLE)")
    refuses(sql, MONTHLY.format("inherits"), "TTL of more than 31d")
    sql(MONTHLY.format("meters"))
    refuses(sql, MONTHLY.format("inherits").replace("CREATE", "CREATE OR REPLACE"), TOO_SHORT)
    sql(MONTHLY.format("inherits").replace("VIEW", "VIEW IF NOT EXISTS"))
    for ttl in "9d", "DEFAULT":
        refuses(sql, f"ALTER TABLE meters SET PROPERTIES TTL={ttl}", TOO_SHORT)
    assert dict(sql("SHOW TABLES"))["meters"] == "INF"
    sql("ALTER TABLE meters SET PROPERTIES TTL=32d")


def test_a_view_cannot_get_a_ttl_that_is_short_for_itself_or_its_readers(sql: SqlSession) -> None:
    with_ttl = CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE").replace(" AS ", " WITH (TTL={}) AS ", 1)
    refuses(sql, with_ttl.format(30), "at least 1h")
    sql(CREATE_HOURLY)
    refuses(sql, "ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL=59m", "at least 1h")
    sql(MONTHLY.format("hourly"))
    refuses(sql, "ALTER MATERIALIZED VIEW hourly SET PROPERTIES TTL=2d", TOO_SHORT)
    refuses(sql, with_ttl.format("2d"), TOO_SHORT)
    sql(with_ttl.format("40d"))


def test_the_tree_cannot_get_a_short_ttl_in_any_order(trial: Trial, sql: SqlSession) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE DATABASE root.p.a")
    sql("CREATE VIEW p (site TAG, meter TAG, kw DOUBLE FIELD) AS root.p.**")
    tree(f"SET TTL TO root.p.a.m1 {DAY}")
    refuses(sql, MONTHLY.format("p"), TOO_SHORT)
    tree("UNSET TTL FROM root.p.a.m1")
    sql(MONTHLY.format("p"))
    for path in "root.p.a", "root.p.a.m2", "root.**":
        refuses(tree, f"SET TTL TO {path} {DAY}", TOO_SHORT)
    refuses(tree, f"CREATE DATABASE root.p.b WITH TTL={DAY}", TOO_SHORT)
    refuses(sql, "ALTER VIEW p SET PROPERTIES TTL=1d", TOO_SHORT)
    tree(f"CREATE DATABASE root.elsewhere WITH TTL={DAY}")
    tree(f"CREATE DATABASE root.p.b WITH TTL={40 * DAY}")
    tree(f"SET TTL TO root.p.** {50 * DAY}")
    tree(f"SET TTL TO root.** {DAY}")
    refuses(tree, "UNSET TTL FROM root.p.**", TOO_SHORT)


# --- the first fill ---------------------------------------------------------------------------------------------------


def slow_down_fills(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    computed_rows = RollupReads.computed_rows

    async def delayed(*arguments: Any) -> Any:
        await asyncio.sleep(seconds)
        return await computed_rows(*arguments)

    monkeypatch.setattr(RollupReads, "computed_rows", delayed)


def test_a_query_waits_for_the_first_fill_of_each_view_below_it(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [(day * 20 * DAY, "a", day) for day in range(5)]
    insert(sql, rows)
    slow_down_fills(monkeypatch, 0.5)
    sql(CREATE_HOURLY)
    sql(MONTHLY.format("hourly"))
    sql("CREATE VIEW total AS SELECT sum(kw) AS kw FROM monthly")
    assert sql("SELECT * FROM total") == [(10,)]
    sql(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE").replace("avg(kw)", "avg(kw) * 2"))
    assert stored(sql) == [(time, meter, 2 * kw) for time, meter, kw in rows]


def test_a_long_fill_fails_the_query_also_after_a_restart(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [(day * 100 * DAY, "a", day) for day in range(20)]
    insert(sql, rows)
    slow_down_fills(monkeypatch, 4)
    sql(CREATE_HOURLY)
    reader = create_user(trial, "anna", "SELECT ON plant.hourly")
    refuses(reader, "SELECT count(*) FROM hourly", "not filled yet: REFRESH MATERIALIZED VIEW plant.hourly")
    trial.restart_all()
    sql = SqlSession(trial)
    refuses(sql, "SELECT * FROM hourly", "not filled yet")
    monkeypatch.undo()
    assert refreshed(sql) == rows

    slow_down_fills(monkeypatch, 4)
    sql(CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE"))  # the same query keeps it readable
    assert stored(sql) == rows


def test_a_fill_that_fails_for_one_group_is_readable_only_by_choice(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 1), (0, "b", 0)])
    sql(CREATE_HOURLY.replace("avg(kw)", "6 / CAST(max(kw) AS INT64)"))
    refuses(sql, "SELECT * FROM hourly", "(?i)division by zero.*ALTER MATERIALIZED VIEW plant.hourly ACCEPT GAPS")
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    assert stored(sql) == [(0, "a", 6)]


def test_the_fill_is_not_recorded_while_an_older_node_may_run(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MetaState, "features", features_at(11))
    slow_down_fills(monkeypatch, 4)
    insert(sql, [(0, "a", 1)])
    sql(CREATE_HOURLY)
    assert b"is_filling" not in msgspec.json.encode(trial.state().tables.get("plant", "hourly"))
    assert refreshed(sql) == [(0, "a", 1)]
