"""Which windows a refresh recomputes, and what it stores."""

import asyncio
import random
from collections import Counter
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler
from iotdb_cluster.coordinator.table_queries import reader
from iotdb_cluster.coordinator.views import ranges
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.server.http.rest import calls
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    HOUR,
    WEEK,
    insert,
    metric,
    refreshed,
    status,
    stored,
)
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_late_rows_arrive_within_a_minute_and_recompute_only_their_groups(trial: Trial, sql: SqlSession) -> None:
    expected = {(hour * HOUR, meter): hour for hour in range(400) for meter in "ab"}
    insert(sql, [(*key, value) for key, value in expected.items()])
    sql(CREATE_HOURLY)
    assert refreshed(sql) == [(*key, value) for key, value in expected.items()]
    insert(sql, [(3 * HOUR + 1, "a", 5), (90 * HOUR, "a", 0), (301 * HOUR - 1, "b", 0)])
    expected |= {(3 * HOUR, "a"): 4, (90 * HOUR, "a"): 0, (300 * HOUR, "b"): 150}
    trial.simulation.run_until(60_000)
    assert stored(sql) == [(*key, value) for key, value in expected.items()]
    assert (metric(trial, "computed_rows_total"), metric(trial, "written_rows_total")) == (803, 803)


def test_deletes_remove_values_groups_and_windows(sql: SqlSession) -> None:
    insert(sql, [(hour * HOUR, meter, 1) for hour in range(3) for meter in "abc"])
    sql("INSERT INTO meters (time, meter, note) VALUES (1, 'a', 'no reading')")
    sql(CREATE_HOURLY)
    assert len(refreshed(sql)) == 9
    sql(f"DELETE FROM meters WHERE time = {HOUR} OR (time = 0 AND meter = 'a')")
    sql("DELETE DEVICES FROM meters WHERE meter = 'b'")
    assert refreshed(sql) == [(0, "a", None), (0, "c", 1), (2 * HOUR, "a", 1), (2 * HOUR, "c", 1)]
    sql("DELETE FROM meters")
    assert refreshed(sql) == []


def test_attribute_changes_regroup_the_history_of_their_devices(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(0, "a", 1), (WEEK, "a", 2), (WEEK, "b", 4)])
    sql(CREATE_HOURLY.replace("meter,", "model,"))
    assert refreshed(sql) == [(0, None, 1), (WEEK, None, 3)]
    sql(f"INSERT INTO meters (time, meter, model, kw) VALUES ({2 * WEEK}, 'new', 'z', 8)")
    assert len(refreshed(sql)) == metric(trial, "computed_rows_total") == 3
    sql("UPDATE meters SET model = 'x' WHERE meter = 'a'")
    assert refreshed(sql) == [(0, "x", 1), (WEEK, "x", 2), (WEEK, None, 4), (2 * WEEK, "z", 8)]
    sql(f"INSERT INTO meters (time, meter, model, kw) VALUES ({2 * WEEK}, 'b', 'x', 6)")
    assert refreshed(sql) == [(0, "x", 1), (WEEK, "x", 3), (2 * WEEK, "x", 6), (2 * WEEK, "z", 8)]


def test_stray_timestamps_get_their_own_windows(sql: SqlSession) -> None:
    times = [-(2**62), -1, 1_700_000_000_000, 9_000_000_000_000]
    insert(sql, [(time, "a", 1) for time in (INT64_MIN + 1, *times)])
    sql(CREATE_HOURLY)
    assert refreshed(sql) == [(time - time % HOUR, "a", 1) for time in times]


@pytest.mark.parametrize(
    ("window", "unit"),
    [
        ("date_bin(1mo, time, 2020-01-01T00:00:00)", {"day": 1}),
        ("date_trunc('month', time)", {"day": 1}),
        ("date_trunc('day', time)", {}),
    ],
)
def test_calendar_windows_are_in_the_zone_of_the_creator(
    trial: Trial, sql: SqlSession, window: str, unit: dict[str, int]
) -> None:
    zone, creator, expected = ZoneInfo("Europe/Berlin"), SqlSession(trial), Counter[int]()
    creator.session.zone = zone.key
    creator(f"CREATE MATERIALIZED VIEW counts AS SELECT {window} AS start, count(*) AS n FROM meters GROUP BY 1")
    first = int(datetime(2025, 3, 28, tzinfo=zone).timestamp()) * 1_000  # the clocks change two days later
    for times in (range(first, first + WEEK, HOUR), [first + 71 * HOUR - 1, first + 95 * HOUR + 1, 0]):
        insert(sql, [(time, "a", 1) for time in times])
        for time in times:
            start = datetime.fromtimestamp(time // 1_000, zone).replace(hour=0, minute=0, second=0, **unit)
            expected[int(start.timestamp()) * 1_000] += 1
        assert refreshed(sql, "counts") == sorted(expected.items())


@pytest.mark.slow
def test_views_of_many_forms_equal_their_queries_after_random_changes(sql: SqlSession) -> None:
    queries = [
        "SELECT date_trunc('hour', time), median(kw) AS m, increase(kw, within_group => true) AS i "
        "FROM meters GROUP BY ALL",
        "SELECT date_bin(7m, time, 5), note, meter, last(kw) AS l, max(time) AS t FROM meters GROUP BY 1, 2, 3",
        "SELECT max(note) AS n, date_bin(1h, time) AS h, min(kw) > 1 AS b FROM meters m WHERE m.kw < 8 GROUP BY h",
        "SELECT date_bin(1h, time), upper(meter) AS m FROM meters GROUP BY 1, 2 HAVING sum(kw) > 9 ORDER BY 2",
        "SELECT date_bin(2h, time), meter, count(DISTINCT note) AS n, sqrt(min(kw) - 3) AS r "
        f"FROM plant.meters WHERE time > {HOUR} AND meter <> 'a' GROUP BY 1, 2",
    ]
    rng, labels = random.Random(1), ["'a'", "'A'", "''", "'é.*'", "NULL"]
    for number, query in enumerate(queries):
        sql(f"CREATE MATERIALIZED VIEW v{number} AS {query}")
    for _ in range(4):
        cells = range(0, 6 * HOUR, HOUR // 3), labels, [*range(10), "NULL"], labels
        rows = [f"({', '.join(str(rng.choice(values)) for values in cells)})" for _ in range(25)]
        sql(f"INSERT INTO meters (time, meter, kw, note) VALUES {', '.join(rows)}")
        low = rng.randrange(5 * HOUR)
        sql(f"DELETE FROM meters WHERE time BETWEEN {low} AND {low + HOUR} OR meter = {rng.choice(labels[:4])}")
        for number, query in enumerate(queries):
            assert sorted(map(repr, refreshed(sql, f"v{number}"))) == sorted(map(repr, sql(query)))


@pytest.mark.slow
def test_long_fill_continues_over_several_refreshes(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed_rows = RollupReads.computed_rows

    async def slow_query(*arguments: Any) -> Any:
        await asyncio.sleep(0.3)
        return await computed_rows(*arguments)

    monkeypatch.setattr(RollupReads, "computed_rows", slow_query)
    monkeypatch.setattr(ranges, "PHASE_MS", 200)
    monkeypatch.setattr(reader, "is_filling", lambda *_: False)  # a query would wait for the end of the fill
    rows = [(week * WEEK, "a", week) for week in range(12)]
    insert(sql, rows[:-1])
    sql(CREATE_HOURLY)
    trial.until(lambda: metric(trial, "written_rows_total") > 0)
    insert(sql, rows[-1:])
    trial.until(lambda: metric(trial, "written_rows_total") > 4)
    assert rows[-1] in stored(sql)
    assert status(sql)["state"] == "REFRESHING"
    assert refreshed(sql) == rows
    assert metric(trial, "computed_rows_total") == len(rows)


def test_refresh_through_rest_outlasts_the_query_timeout(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed_rows = RollupReads.computed_rows

    async def slow_query(*arguments: Any) -> Any:
        await asyncio.sleep(sql.service.handler.query_timeout_ms() / 1000 + 5)
        return await computed_rows(*arguments)

    monkeypatch.setattr(RollupReads, "computed_rows", slow_query)
    insert(sql, [(1, "a", 1)])
    sql(CREATE_HOURLY)
    trial.run(calls.update(sql.service, sql.session, "REFRESH MATERIALIZED VIEW hourly"), limit_ms=HOUR)
    assert stored(sql) == [(0, "a", 1)]


@pytest.mark.parametrize(("hours", "meters"), [(1, "abcdefgh"), (9, "a")], ids=["groups", "windows"])
def test_refresh_outlasts_the_timeout_of_a_slice_that_can_be_divided(
    trial: Trial,
    sql: SqlSession,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    hours: int,
    meters: str,
) -> None:
    computed_rows = RollupReads.computed_rows
    timeouts = []

    async def query(*arguments: Any) -> Any:
        batches = await computed_rows(*arguments)
        if sum(map(len, batches)) > 2:
            timeouts.append(arguments)
            await asyncio.sleep(60)
            raise CallerError(Status.TIME_OUT, "the query timed out")
        if timeouts:
            await asyncio.sleep(40)
        return batches

    monkeypatch.setattr(RollupReads, "computed_rows", query)
    rows = [(hour * HOUR, meter, 1) for hour in range(hours) for meter in meters]
    sql(CREATE_HOURLY)
    refreshed(sql)
    insert(sql, rows)
    trial.run(calls.update(sql.service, sql.session, "REFRESH MATERIALIZED VIEW hourly"), limit_ms=HOUR)
    assert timeouts
    assert stored(sql) == rows
    assert "is not current" not in caplog.text  # REFRESH would also outlast a failed refresh


def test_timeouts_that_no_division_ends_are_reported(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: Any) -> None:
        await asyncio.sleep(60)
        raise CallerError(Status.TIME_OUT, "the query timed out")

    monkeypatch.setattr(RollupReads, "computed_rows", time_out)
    insert(sql, [(0, f"m{number}", 1) for number in range(1_000)])
    sql(CREATE_HOURLY)
    trial.poll(lambda: metric(trial, "failing") == 1, limit_ms=200_000, pause_s=2)
    assert status(sql)["last_error"] == "the query timed out"


def test_refresh_that_may_no_longer_write_ends_at_its_first_timeout(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = []

    async def time_out(*arguments: Any) -> None:
        reads.append(arguments)
        await asyncio.sleep(60)
        raise CallerError(Status.TIME_OUT, "the query timed out")

    monkeypatch.setattr(RollupReads, "computed_rows", time_out)
    insert(sql, [(0, f"m{number}", 1) for number in range(100)])
    sql(CREATE_HOURLY)
    trial.poll(lambda: bool(reads))
    sql("SET SYSTEM TO READONLY")
    trial.run(asyncio.sleep(200), limit_ms=HOUR)
    assert len(reads) == 1


def test_refresh_of_a_range_reports_a_failed_read_on_a_node_that_runs_no_jobs(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: Any) -> None:
        monkeypatch.setattr(JobScheduler, "is_active", False)
        raise CallerError(Status.QUERY_PROCESS_ERROR, "the read has failed")

    insert(sql, [(0, "a", 1)])
    sql(CREATE_HOURLY)
    refreshed(sql)
    monkeypatch.setattr(RollupReads, "computed_rows", fail)
    with pytest.raises(CallerError, match="the read has failed"):
        sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time >= 0 AND time < {2 * HOUR}")


def test_row_written_during_a_refresh_is_not_missed(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    stored_rows = RollupReads.stored_rows

    async def write_first(reads: RollupReads, low: int, *arguments: Any) -> Any:
        if low == 0:  # the current window comes first
            monkeypatch.undo()
            await sql.rows("INSERT INTO meters (time, meter, kw) VALUES (2, 'a', 3)")
        return await stored_rows(reads, low, *arguments)

    monkeypatch.setattr(RollupReads, "stored_rows", write_first)
    insert(sql, [(1, "a", 1)])
    sql(CREATE_HOURLY)
    sql("REFRESH MATERIALIZED VIEW hourly")
    assert refreshed(sql) == [(0, "a", 2)]


@pytest.mark.parametrize(
    "window", ["time_bucket(30m, time, 'Europe/Berlin')", "date_trunc('hour', time, 'Europe/Berlin')"]
)
def test_late_rows_in_a_repeated_hour_update_their_local_windows(sql: SqlSession, window: str) -> None:
    query = f"SELECT {window} AS start, count(*) AS n FROM meters GROUP BY 1 ORDER BY 1"
    change = int(datetime.fromisoformat("2025-10-26T01:00Z").timestamp()) * 1_000
    sql(f"CREATE MATERIALIZED VIEW counts AS {query}")
    for times in (range(change - 2 * HOUR, change + 2 * HOUR, HOUR // 4), [change + 1], [change - HOUR + 1]):
        insert(sql, [(time, "a", 1) for time in times])
        assert refreshed(sql, "counts") == sql(query)


@pytest.mark.slow
def test_fill_gets_past_many_failing_windows(trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranges, "FAILED_WINDOWS_MAX", 2)
    insert(sql, [(hour * HOUR, "a", hour // 3) for hour in range(4)])
    sql(CREATE_HOURLY.replace("avg(kw)", "6 / CAST(max(kw) AS INT32)"))
    trial.until(lambda: metric(trial, "written_rows_total") > 0)
    sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")
    assert stored(sql) == [(3 * HOUR, "a", 6)]


@pytest.mark.parametrize("aggregate", ["avg(kw)", "sum(counter_diff(kw))"])
def test_refresh_without_changes_logs_nothing(trial: Trial, sql: SqlSession, aggregate: str) -> None:
    def states_after_refresh() -> list[object]:
        sql("REFRESH MATERIALIZED VIEW hourly")
        return [trial.state().tables.dump(), *(machine.data.dump_state() for machine in trial.machines(1).values())]

    insert(sql, [(0, "a", 1), (HOUR, "a", 2)])
    sql(CREATE_HOURLY.replace("avg(kw)", aggregate))
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    earlier = states_after_refresh()
    insert(sql, [(1, "a", 3)])
    assert earlier != states_after_refresh() == states_after_refresh()
