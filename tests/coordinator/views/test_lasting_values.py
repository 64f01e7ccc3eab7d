"""Materialized views over HOLD follow late rows and the clock, and keep what expired readings gave them."""

import asyncio
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.tables import view_binding
from iotdb_cluster.coordinator.views.reads import RollupReads
from tests.coordinator.views.support import (
    HOUR,
    advance_clocks,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
    stored,
)
from tests.coordinator.views.test_expiry import wait_for_expiry
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.table_sql.hold import model


def create(result: str = "avg(kw)", arguments: str = "SIZE => 1h, MAX_AGE => 3h", key: str = "meter") -> str:
    query = f"SELECT window_start AS time, {key}, {result} AS x FROM HOLD(DATA => meters, {arguments}) GROUP BY 1, 2"
    return f"CREATE OR REPLACE MATERIALIZED VIEW hourly AS {query}"


def by_hour(sql: SqlSession, origin: int = 0) -> dict[int, float | None]:
    return {(time - origin) // HOUR: value for time, _, value in refreshed(sql)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_view_equals_the_model(trial: Trial, sql: SqlSession, seed: int) -> None:
    rng = Random(seed)
    zone, date = model.CLOCK_CHANGES[seed % 5]
    center = model.midnight(date)
    now = center + 70 * model.DAY
    advance_clocks(trial, now - trial.nodes[1].context.world.clock.wall_ms())
    case = replace(
        model.Case.drawn(rng, zone, center),
        size=("1 hour", "8 hours", "1 day", "1 month")[seed % 4],
        max_age=rng.choice((5, 30, 96)) * model.TICK,
        low=0,
        high=now,
    )
    sql(f"CREATE TABLE signals ({model.COLUMNS})")
    model.write_rows(sql, rows := model.random_rows(rng, center, (3, 20)))
    sql(f"CREATE MATERIALIZED VIEW hourly AS {case.sql(has_range=False)}")
    for _ in range(6):
        model.assert_same_rows(refreshed(sql), case.expected(rows, now, skips_silence=True), case.sql())
        model.change_rows(rng, sql, rows, center)


def test_a_late_row_changes_the_windows_on_both_sides_but_not_before_the_previous_reading(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 100), (2 * HOUR, "a", 102), (8 * HOUR, "a", 108)])
    sql(create("sum(counter_diff(kw, strict => false))", "SIZE => 1h, MAX_AGE => 6h"))
    assert list(by_hour(sql).values())[:9] == [1] * 8 + [None]
    with patch.object(RollupReads, "computed_rows", autospec=True, side_effect=RollupReads.computed_rows) as slices:
        insert(sql, [(6 * HOUR, "a", 104)])
        assert list(by_hour(sql).values())[:9] == [1, 1, 0.5, 0.5, 0.5, 0.5, 2, 2, None]
    assert min(call.args[1] for call in slices.call_args_list) == 2 * HOUR


@pytest.mark.slow
def test_time_passes_without_rows_and_across_a_restart(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    insert(sql, [(now, "a", 6)])
    sql(create("sum(kw * seconds) / 3600"))
    assert by_hour(sql, now) == {0: pytest.approx(3, abs=0.1)}
    advance_clocks(trial, HOUR)
    trial.run(asyncio.sleep(50))
    assert [row[2] for row in stored(sql)] == [6, pytest.approx(3, abs=0.2)]

    trial.crash(1)
    advance_clocks(trial, 9 * HOUR)
    trial.restart(1)
    trial.until_serving()
    assert by_hour(sql, now) == {0: 6, 1: 6, 2: 6}
    assert status(sql)["state"] == "CURRENT"


@pytest.mark.slow
def test_windows_freeze_before_the_readings_that_last_into_them_expire(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    insert(sql, [(now - 10 * HOUR, "a", 6)])
    sql("FLUSH")  # a file of its own is erased at once
    insert(sql, [(now - 15 * HOUR // 2, "a", 2)])
    sql(create())
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * HOUR}")
    assert status(sql)["frozen_before"] // HOUR == now // HOUR - 7
    insert(sql, [(now - 15 * HOUR // 2, "a", 4)])
    expected = {-10: 6, -9: 6, -8: 4, -7: 2, -6: 4, -5: 4}
    assert by_hour(sql, now) == expected

    wait_for_expiry(trial, sql)
    sql("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    sql(create())
    assert by_hour(sql, now) == expected
    assert "Skipped" in sql.response("REFRESH MATERIALIZED VIEW hourly WHERE time >= 0")
    assert by_hour(sql, now) == expected

    insert(sql, [(now - 10 * HOUR, "a", 6)])
    sql("REFRESH MATERIALIZED VIEW hourly WHERE time >= 0")
    assert by_hour(sql, now) == expected | {-8: 5, -7: 4}


def test_freezing_protects_the_windows_after_deleted_rows(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 6)])
    sql(create())
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    sql(f"DELETE FROM meters WHERE time < {HOUR}")
    assert by_hour(sql) == {0: 6, 1: 6, 2: 6}


def test_view_follows_attributes_and_survives_renamed_and_clashing_columns(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 6)])
    sql(create("max(kw)", "SIZE => 1h, MAX_AGE => 2h, LINEAR => kw", "model"))
    assert refreshed(sql) == [(0, None, 6), (HOUR, None, 6)]
    sql("ALTER TABLE meters RENAME COLUMN kw TO seconds")
    sql("UPDATE meters SET model = 'x'")
    assert refreshed(sql) == [(0, "x", 6), (HOUR, "x", 6)]


def test_a_filter_cuts_each_window_or_is_refused(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 0), (7 * HOUR, "a", 6), (17 * HOUR, "a", 0)])
    peak = "sum(kw * seconds) FILTER (WHERE time >= window_start + 6h AND {} < window_start + 9h) / 3600"
    assert not sql.warnings(create(peak.format("time"), "SIZE => 1d, MAX_AGE => 1d"))
    assert by_hour(sql) == {0: 12, 24: 0}
    insert(sql, [(8 * HOUR, "a", 2)])
    assert by_hour(sql) == {0: 8, 24: 0}
    with pytest.raises(CallerError, match="would count as a whole"):
        sql(create(peak.format("span_end"), "SIZE => 1d, MAX_AGE => 1d"))


def test_the_upgrade_corrects_windows_that_counted_whole_spans(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 6)])
    first_quarter = "sum(seconds) FILTER (WHERE time < window_start + INTERVAL '15 minutes')"
    with (
        patch.object(view_binding, "WINDOW_CUTS", "the fingerprint of 0.8.0"),
        patch("iotdb_cluster.table_sql.bind.hold.ranges._cut_at_bounds"),
    ):
        sql(create(first_quarter))
        assert by_hour(sql)[0] == 3_600
    clear_caches()  # the plans of the earlier release
    assert by_hour(sql)[0] == 900


def test_unsuitable_definitions_are_refused(sql: SqlSession) -> None:
    refuses(sql, create(arguments="SIZE => 1h"), "needs a SIZE, and a MAX_AGE")
    refuses(sql, create().replace("window_start", "date_bin(1h, time)"), "GROUP BY window_start")
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={3 * HOUR}")
    refuses(sql, create(), "more than 7h, or lower its MAX_AGE")


@pytest.mark.slow
def test_windows_that_freeze_while_the_cluster_is_down_are_a_gap(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(start_of_next_hour(trial), "a", 6)])
    sql(create())
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * HOUR}")
    trial.crash(1)
    advance_clocks(trial, 9 * HOUR)
    trial.restart(1)
    trial.until_serving()
    assert "INCOMPLETE" in sql.response("REFRESH MATERIALIZED VIEW hourly")
