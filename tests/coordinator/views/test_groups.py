"""Refreshes compute only changed groups, divide large windows, confine errors, and stay within their share of time."""

import asyncio
from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.alerts.refresher import AlertRefresher
from iotdb_cluster.coordinator.jobs.time_shares import SharedClock, fair_share
from iotdb_cluster.coordinator.views import changes, parts, ranges, trackers
from iotdb_cluster.coordinator.views.gaps import Interruption
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.trackers import TrackerClient
from iotdb_cluster.data.change_tracking import ClaimChanges
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    HOUR,
    WEEK,
    insert,
    metric,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
    stored,
)
from tests.coordinator.views.test_open_windows import spy
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

METERS = "abcdefghi"
CREATE_RATIOS = CREATE_HOURLY.replace("avg(kw)", "6 / CAST(max(kw) AS INT32)")
REFRESH = "REFRESH MATERIALIZED VIEW hourly"


def slow_down(monkeypatch: pytest.MonkeyPatch, duration_s: float) -> list[tuple[int, int]]:
    """Delay the queries of views, and return a list that receives the start and the row count of each."""
    computed_rows, queries = RollupReads.computed_rows, []

    async def slow_query(reads: RollupReads, low: int, *arguments: Any) -> Any:
        await asyncio.sleep(duration_s)
        batches = await computed_rows(reads, low, *arguments)
        queries.append((low, sum(map(len, batches))))
        return batches

    monkeypatch.setattr(RollupReads, "computed_rows", slow_query)
    return queries


def test_changes_of_one_meter_cost_only_its_rows_along_a_chain(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert(sql, [(hour * HOUR, meter, hour) for hour in range(3) for meter in METERS])
    sql(CREATE_HOURLY.replace("avg(kw)", "sum(counter_diff(kw))"))
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time), meter, max(kw) AS kw FROM hourly GROUP BY 1, 2")
    refreshed(sql, "daily")
    queries = slow_down(monkeypatch, 0)
    sql(f"UPDATE meters SET kw = 0.5 WHERE meter = 'a' AND time = {HOUR}")
    assert refreshed(sql, "daily")[0] == (0, "a", 1.5)
    sql("DELETE FROM meters WHERE meter = 'b'")
    sql("DELETE DEVICES FROM meters WHERE meter = 'c'")
    refreshed(sql, "daily")
    assert refreshed(sql, "daily") == [(0, "a", 1.5), *((0, meter, 1) for meter in METERS[3:])]
    assert sum(rows for _, rows in queries) == 3


@pytest.mark.parametrize(("changed", "computed"), [(4, 4), (5, 9)])
def test_change_of_most_meters_is_not_worth_selecting(sql: SqlSession, monkeypatch, changed: int, computed: int):
    monkeypatch.setattr(changes, "NAMED_DEVICES_MIN", 2)
    insert(sql, [(0, meter, 1) for meter in METERS])
    sql(CREATE_HOURLY)
    refreshed(sql)
    queries = slow_down(monkeypatch, 0)
    insert(sql, [(0, meter, 2) for meter in METERS[:changed]])
    assert [kw for _, _, kw in refreshed(sql)] == [2] * changed + [1] * (len(METERS) - changed)
    assert sum(rows for _, rows in queries) == computed


def test_failed_refresh_does_not_extend_a_change_to_all_groups(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: Any) -> None:
        monkeypatch.undo()
        raise OutcomeUnknown("the query timed out")

    insert(sql, [(hour * HOUR, meter, 1) for hour in range(3) for meter in METERS])
    sql(CREATE_HOURLY)
    rows = refreshed(sql)
    monkeypatch.setattr(RollupReads, "computed_rows", time_out)
    sql("DELETE DEVICES FROM meters WHERE meter = 'a'")
    assert refreshed(sql) == [row for row in rows if row[1] != "a"]
    assert metric(trial, "computed_rows_total") == len(rows)


def test_scattered_readings_of_a_counter_name_their_devices_once(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    hours, derived = (0, 40, 80), []
    insert(sql, [((hour + 1) * HOUR, "a", hour + 1) for hour in hours])
    sql(CREATE_HOURLY.replace("avg(kw)", "sum(counter_diff(kw))"))
    refreshed(sql)
    spy(monkeypatch, TrackerClient, "release", lambda *arguments: derived.extend(arguments[-1].by_device))
    insert(sql, [(hour * HOUR, "a", hour) for hour in hours])
    assert [row[2] for row in refreshed(sql)] == [None, 1, 39, 1, 39, 1]
    assert len(derived) == 1


def test_attribute_finds_the_group_of_a_written_row_but_not_of_a_deleted_one(trial: Trial, sql: SqlSession) -> None:
    sql("INSERT INTO meters (time, meter, model, kw) VALUES (0, 'a', 'x', 1), (0, 'b', 'x', 3), (0, 'c', 'y', 7)")
    sql(CREATE_HOURLY.replace("meter,", "model,"))
    refreshed(sql)
    insert(sql, [(1, "a", 8)])
    assert refreshed(sql) == [(0, "x", 4), (0, "y", 7)]
    assert metric(trial, "computed_rows_total") == 3
    sql("DELETE DEVICES FROM meters WHERE meter = 'a'")
    assert refreshed(sql) == [(0, "x", 3), (0, "y", 7)]


def test_devices_of_the_tree_are_selected_by_their_levels(trial: Trial, sql: SqlSession) -> None:
    tree = SqlSession(trial)
    tree.session.tables = False
    for device in ("hall.a", "hall.`b.1`", "hall.c", "yard.a"):
        tree(f"INSERT INTO root.site.{device} (time, kw) VALUES (0, 1.0)")
    sql("CREATE VIEW hall (meter TAG, kw DOUBLE FIELD) AS root.site.hall.**")
    sql(CREATE_HOURLY.replace("FROM meters", "FROM hall"))
    refreshed(sql)
    for device in ("hall.`b.1`", "yard.a"):
        tree(f"INSERT INTO root.site.{device} (time, kw) VALUES (1, 3.0)")
    tree("DELETE FROM root.site.*.c.kw")
    assert refreshed(sql) == [(0, "a", 1), (0, "b.1", 2)]
    assert metric(trial, "computed_rows_total") == 4


def test_view_continues_without_a_fill_when_devices_begin_to_be_tracked(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trackers, "ClaimChanges", lambda source, *_: ClaimChanges(source, 0))  # as release 0.7.0 claims
    insert(sql, [(week * WEEK, meter, 1) for week in range(3) for meter in "ab"])
    sql(CREATE_HOURLY)
    refreshed(sql)
    insert(sql, [(0, "a", 2)])
    monkeypatch.undo()
    refreshed(sql)
    insert(sql, [(0, "b", 3)])
    assert refreshed(sql)[:2] == [(0, "a", 2), (0, "b", 3)]
    assert metric(trial, "computed_rows_total") == 6 + 2 + 1


def test_failing_groups_do_not_stop_the_others(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranges, "FAILED_WINDOWS_MAX", 1)
    insert(sql, [(hour * HOUR, meter, int(meter not in "cg")) for hour in range(2) for meter in METERS])
    sql(CREATE_RATIOS)
    refuses(sql, REFRESH, "in the group 'c'")
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")  # of the first fill
    assert stored(sql) == [(hour * HOUR, meter, 6) for hour in range(2) for meter in "abdefhi"]
    insert(sql, [(1, "a", 2), (1, "g", 3)])
    refuses(sql, REFRESH, "in the group 'c'")
    assert [row for row in stored(sql) if row[2] != 6] == [(0, "a", 3), (0, "g", 2)]
    sql("DELETE FROM meters WHERE kw = 0")
    assert len(refreshed(sql)) == 15
    assert status(sql)["state"] == "CURRENT"


def test_changes_do_not_wait_for_the_end_of_a_search_for_failing_groups(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranges, "PHASE_MS", 50)
    slow_down(monkeypatch, 0.1)
    sql(CREATE_RATIOS)
    sql(REFRESH)
    insert(sql, [(0, meter, int(meter in "ai")) for meter in METERS])
    trial.poll(lambda: metric(trial, "failing") == 1)
    insert(sql, [(1, "a", 2)])
    trial.poll(lambda: metric(trial, "written_rows_total") >= 2)
    assert stored(sql) == [(0, "a", 3)]
    trial.poll(lambda: metric(trial, "written_rows_total") == 3)
    refuses(sql, REFRESH, "in the group 'b'.*7 groups have failed")
    assert stored(sql) == [(0, "a", 3), (0, "i", 6)]


def test_view_of_a_failing_view_names_the_cause(sql: SqlSession) -> None:
    insert(sql, [(0, "a", 0)])
    sql(CREATE_RATIOS)
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time) AS time, count(*) AS n FROM hourly GROUP BY 1")
    refuses(sql, REFRESH, "in the group 'a'")
    error = "SELECT last_error FROM information_schema.materialized_views WHERE table_name = 'daily'"
    assert sql(error) == [("its source cannot be refreshed: see that materialized view",)]
    insert(sql, [(0, "a", 1)])
    sql("REFRESH MATERIALIZED VIEW daily")
    assert sql(error) == [(None,)]


def test_large_window_pauses_between_its_parts_and_misses_no_change(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "PART_DEVICES_MAX", 3)
    monkeypatch.setattr(ranges, "PHASE_MS", 500)
    now = start_of_next_hour(trial)
    queries = slow_down(monkeypatch, 1)
    insert(sql, [(0, meter, 1) for meter in METERS])
    sql(CREATE_HOURLY)
    trial.poll(lambda: metric(trial, "written_rows_total") > 0)
    queries.clear()
    insert(sql, [(1, "a", 3), (now, "i", 5)])
    assert refreshed(sql) == [(0, "a", 2), *((0, meter, 1) for meter in METERS[1:]), (now, "i", 5)]
    assert [query for query in queries if query[1]] == [(now, 1), (0, 3), (0, 3), (0, 1)]


def test_costly_view_rests_and_reports_its_lag(trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    sql(CREATE_HOURLY.replace("avg", "median"))
    refreshed(sql)
    queries = slow_down(monkeypatch, 30)
    lags = []
    for step in range(11):
        insert(sql, [(step, "a", step)])
        trial.run(asyncio.sleep(10))
        lags.append(metric(trial, "lag_seconds"))
    assert len(queries) == 1
    assert max(lags) > 60
    assert status(sql)["state"] == "REFRESHING"


@pytest.mark.parametrize("is_idle_at_first", [False, True], ids=["pending rows", "idle at first"])
@pytest.mark.parametrize(("age", "count"), [(0, 2), (WEEK, 1)], ids=["current window", "backlog"])
def test_first_refresh_of_a_leader_rests_only_for_a_backlog(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch, age: int, count: int, is_idle_at_first: bool
) -> None:
    start = start_of_next_hour(trial) - age
    sql(CREATE_HOURLY)
    refreshed(sql)
    queries = slow_down(monkeypatch, 30)
    if not is_idle_at_first:
        insert(sql, [(start, "a", 0)])
    trial.restart_all()
    if is_idle_at_first:
        refreshed(sql)
    for step in range(11):
        insert(sql, [(start + step, "a", step)])
        trial.run(asyncio.sleep(10))
    assert len(queries) == count  # each rest lasts 60 s


def test_views_that_work_at_once_are_charged_that_time_once(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("hourly", "twin"):
        sql(CREATE_HOURLY.replace("avg", "median").replace("hourly", name))
        refreshed(sql, name)
    queries = slow_down(monkeypatch, 30)
    counts = []
    for step in range(18):
        insert(sql, [(step, "a", step)])
        trial.run(asyncio.sleep(10))
        counts.append(len(queries))
    assert (counts[7], counts[-1]) == (2, 4)  # charged all 30 s, the second view would rest for 150 s


def test_costly_alerts_take_nothing_from_the_share_of_views(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    refresh = AlertRefresher.refresh

    async def costly_refresh(refresher: AlertRefresher, interruption: Interruption) -> ranges.RefreshResult:
        result = await refresh(refresher, interruption)
        refresher.busy_ms = 5_000
        return result

    monkeypatch.setattr(AlertRefresher, "refresh", costly_refresh)
    sql(CREATE_HOURLY.replace("avg", "median"))
    for limit in range(6):
        sql(f"CREATE ALERT above_{limit} ON meters WHEN kw > {limit}")
        sql(f"REFRESH ALERT above_{limit}")
    refreshed(sql)
    queries = slow_down(monkeypatch, 10)
    for step in range(18):
        insert(sql, [(step, "a", step)])
        trial.run(asyncio.sleep(10))
    assert len(queries) >= 4  # with a seventh of a third, the first rest would last 200 s


def test_the_times_of_overlapping_jobs_add_up_to_the_busy_time() -> None:
    clock = SharedClock()
    first_ms, second_ms = clock.begin(100), clock.begin(110)
    assert clock.end(130) - first_ms == 10 + 20 / 2
    assert clock.end(135) - second_ms == 20 / 2 + 5
    third_ms = clock.begin(500)
    assert clock.end(507) - third_ms == 7


@pytest.mark.parametrize(("others", "share"), [([], 12), ([1, 2], 9), ([50, 2], 5), ([5, 50], 4)])
def test_costly_jobs_divide_what_cheap_ones_leave(others: list[float], share: float) -> None:
    assert fair_share(12, others) == share
