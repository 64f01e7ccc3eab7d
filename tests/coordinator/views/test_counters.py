"""Materialized views keep the steps of counters, including those across the edges of windows."""

import random
from collections import Counter
from datetime import UTC
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.table_sql.planner import translate
from iotdb_cluster.table_sql.views.analysis import plan_rollup
from iotdb_cluster.table_sql.views.counters import with_previous_readings
from tests.coordinator.views.support import (
    HOUR,
    WEEK,
    advance_clocks,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
)
from tests.coordinator.views.test_expiry import wait_for_expiry
from tests.support.counter_model import plain_step, tolerant_steps, untidy_meter
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

CREATE_ENERGY = (
    "CREATE MATERIALIZED VIEW hourly AS "
    "SELECT date_bin(1h, time) AS time, meter, sum(counter_diff(kw)) AS energy FROM meters GROUP BY 1, 2"
)
Readings = dict[tuple[int, str, str], list[int | None]]  # two counters by time, site and meter


def energy_by_site(readings: Readings) -> list[tuple[Any, ...]]:
    totals: dict[tuple[int, str], list[int | None]] = {}
    previous: dict[tuple[str, str, int], int] = {}
    for (time, site, meter), values in sorted(readings.items()):
        row = totals.setdefault((time - time % HOUR, site), [None, None])
        for index, value in enumerate(values):
            if value is not None:
                if (before := previous.get((site, meter, index))) is not None:
                    row[index] = (row[index] or 0) + plain_step(before, value)
                previous[site, meter, index] = value
    return [(*key, *totals[key]) for key in sorted(totals)]


@pytest.mark.slow
def test_view_follows_late_rows_overwrites_deletes_gaps_and_resets(sql: SqlSession) -> None:
    rng = random.Random(1)
    times = [hour * HOUR + offset for hour in (-2, -1, 0, 1, 9, 167, 168, 900) for offset in (0, 5, HOUR - 1)]
    readings: Readings = {}
    sql("CREATE TABLE counters (site TAG, meter TAG, kwh DOUBLE, starts INT64)")
    sql(
        "CREATE MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time), site, "
        "sum(counter_diff(kwh, strict => false)) AS kwh, "
        "sum(counter_diff(starts, strict => false)) AS starts FROM counters GROUP BY 1, 2"
    )
    for step in range(14):
        if step % 3 == 2:
            low, _, meter = rng.choice(list(readings))
            high = low + rng.choice((0, 3 * HOUR))
            sql(f"DELETE FROM counters WHERE meter = '{meter}' AND time >= {low} AND time <= {high}")
            readings = {key: row for key, row in readings.items() if key[2] != meter or not low <= key[0] <= high}
        else:
            for _ in range(2 if step else 40):
                key = rng.choice(times), rng.choice("xy"), rng.choice("ab")
                index = rng.randrange(2)
                value = readings.setdefault(key, [None, None])[index] = rng.randrange(100)
                sql(f"INSERT INTO counters (time, site, meter, {('kwh', 'starts')[index]}) VALUES {(*key, value)}")
        assert refreshed(sql) == energy_by_site(readings)


@pytest.mark.parametrize(
    "meter",
    ["'it''s'", *(pytest.param(each, marks=pytest.mark.slow) for each in ("NULL", None))],
    ids=["tag", "null tag", "no tags"],
)
def test_steps_reach_across_windows_of_nan(sql: SqlSession, meter: str | None) -> None:
    def write(values: dict[int, object]) -> dict[int, float]:
        rows = (f"({hour * HOUR}, {meter or 'NULL'}, {value!r})" for hour, value in values.items())
        sql(f"INSERT INTO counters (time, meter, kwh) VALUES {', '.join(rows)}")
        return {time // HOUR: kwh for time, kwh in refreshed(sql) if kwh is not None}

    sql(f"CREATE TABLE counters (meter STRING {'TAG' if meter else 'FIELD'}, kwh FLOAT)")
    query = "SELECT date_bin(1h, time), sum(counter_diff(kwh)) AS kwh FROM counters GROUP BY 1"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    assert write({-9: "NaN", 0: 500, 100: "NaN", 200: "NaN"}) == {}
    assert write({400: 510}) == {400: 10}
    assert write({50: 504}) == {50: 4, 400: 6}
    assert write({50: "NaN"}) == {400: 10}
    assert write({0: "NaN"}) == {}


@pytest.mark.slow
def test_devices_and_counters_have_their_own_gaps_of_nan(sql: SqlSession) -> None:
    rng = random.Random(3)
    readings: Readings = {}
    sql("CREATE TABLE counters (site TAG, meter TAG, kwh DOUBLE, gas FLOAT)")
    sql(
        "CREATE MATERIALIZED VIEW hourly AS SELECT date_bin(1h, time), site, "
        "sum(counter_diff(kwh, strict => false)) AS kwh, "
        "sum(counter_diff(gas, strict => false)) AS gas FROM counters WHERE meter <> 'c' GROUP BY 1, 2"
    )
    for hour in rng.sample(range(0, 70, 10), 7):
        rows = {
            (hour * HOUR, site, meter): [rng.choice((None, rng.randrange(100))) for _ in range(2)]
            for site in "xy"
            for meter in "abc"
        }
        values = ", ".join(repr((*key, *row)) for key, row in rows.items()).replace("None", "'NaN'")
        sql(f"INSERT INTO counters VALUES {values}")
        readings |= {key: row for key, row in rows.items() if key[2] != "c"}
        assert refreshed(sql) == energy_by_site(readings)


@pytest.mark.parametrize(
    "query",
    [
        'SELECT date_trunc(\'day\', m.time), model, max("COUNTER_DIFF" /* FROM */ (m."KW")) IS DISTINCT FROM 2 AS x, '
        "increase(kw, within_group => true) AS i, last(note) AS n -- counter_diff(kw)\n"
        "FROM plant.meters m WHERE meter <> 'c' GROUP BY ALL",
        "SELECT date_bin(1h, time), sum(counter_diff(meters.kw)) FILTER (WHERE extract(hour FROM time) < 1) AS x, "
        "10 / count(note) AS y FROM meters GROUP BY 1 HAVING count(counter_diff(kw)) > 0 ORDER BY 1",
    ],
)
def test_view_equals_its_query_however_that_is_worded(sql: SqlSession, query: str) -> None:
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    for week in range(2):
        rows = [(week * WEEK + i, "abc"[i % 3], "M", (6 * week + i) ** 2, f"n{i}") for i in range(6)]
        sql(f"INSERT INTO meters (time, meter, model, kw, note) VALUES {', '.join(map(repr, rows))}")
        assert refreshed(sql) == sorted(sql(query)) != []
        sql(f"ALTER TABLE meters ADD COLUMN added_{week} TAG")


@pytest.mark.parametrize(
    "extra", ["max(COLUMNS('[ck].*')) AS \"x$0\"", 'count(COLUMNS(*)) AS "n_$0"', "max(plant.meters.kw) AS x"]
)
@pytest.mark.parametrize("step", ["counter_diff(kw)", "abs(kw)"])
def test_names_and_patterns_mean_the_same_as_in_the_query(sql: SqlSession, extra: str, step: str) -> None:
    query = f"SELECT date_bin(1h, time) AS time, meter, sum({step}) AS e, {extra} FROM plant.meters GROUP BY 1, 2"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    insert(sql, [(0, "a", 10), (1, "a", 12), (WEEK, "a", 17)])
    expected = sorted(sql(query))
    sql("ALTER TABLE meters ADD COLUMN cost DOUBLE")
    assert refreshed(sql) == expected
    assert [row[2] for row in expected] == ([2, 5] if "counter" in step else [22, 17])


def test_tolerant_steps_reach_across_windows_of_zeros(sql: SqlSession) -> None:
    def write(values: dict[int, int]) -> dict[int, float]:
        sql(f"INSERT INTO counters VALUES {', '.join(str((hour * HOUR, kwh)) for hour, kwh in values.items())}")
        return {time // HOUR: kwh for time, kwh in refreshed(sql) if kwh is not None}

    sql("CREATE TABLE counters (kwh INT32)")
    query = "SELECT date_bin(1h, time), sum(counter_diff(kwh, tolerance => 2)) AS kwh FROM counters GROUP BY 1"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    assert write({0: 500, 10: 0, 20: 0}) == {}
    assert write({40: 510}) == {40: 10}
    assert write({5: 499}) == {5: -1, 40: 11}
    assert write({5: 0}) == {40: 10}


@pytest.mark.slow
def test_tolerant_view_equals_its_query_and_the_model_after_late_rows_and_deletes(sql: SqlSession) -> None:
    rng = random.Random(4)
    sql("CREATE TABLE counters (meter TAG, kwh DOUBLE, slack INT32)")
    query = (
        "SELECT date_bin(1h, time), meter, "
        "sum(counter_diff(kwh, tolerance => slack, rollover => 1000, strict => false)) AS kwh, "
        "sum(counter_diff(kwh, strict => false)) AS plain FROM counters GROUP BY 1, 2"
    )
    sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    series = {meter: untidy_meter(rng, 48)[0] for meter in "abcdef"}
    present: set[int] = set()
    for start in (0, 32, 16, 40, 8, 24):
        rows = [(at * HOUR // 2, meter, series[meter][at], 2) for meter in series for at in range(start, start + 8)]
        sql(f"INSERT INTO counters VALUES {', '.join(map(repr, rows))}".replace("None", "'NaN'"))
        present.update(range(start, start + 8))
        present.remove(deleted := rng.choice(sorted(present)))
        sql(f"DELETE FROM counters WHERE time = {deleted * HOUR // 2}")
        expected: Counter[tuple[int, str]] = Counter()
        for meter, values in series.items():
            steps = tolerant_steps((values[at] for at in sorted(present)), 2, 1000)
            for at, step in zip(sorted(present), steps, strict=True):
                expected[at // 2 * HOUR, meter] += int(step or 0)
        stored = refreshed(sql)
        assert stored == sql(f"{query} ORDER BY 1, 2")
        assert {(time, meter): kwh or 0 for time, meter, kwh, _ in stored} == expected


@pytest.mark.parametrize(
    ("result", "has_counter"),
    [("sum(counter_diff(kw))", True), ("irate(kw)", True), ("avg(rate)", False), ("count('increase(kw)')", False)],
)
def test_the_analysis_knows_whether_a_view_has_a_counter(result: str, has_counter: bool) -> None:
    tables = MemoryTables().create("meters", "meter STRING TAG, kw DOUBLE, rate DOUBLE")
    query = f"SELECT date_bin(1h, time), meter, {result} AS x FROM meters GROUP BY 1, 2"
    assert plan_rollup(query, ParseContext(UTC), tables.table).has_counter_function == has_counter


def test_a_pattern_in_where_must_not_match_a_field(sql: SqlSession) -> None:
    view = CREATE_ENERGY.replace("GROUP BY", "WHERE COLUMNS('{}') IS NOT NULL GROUP BY")
    refuses(sql, view.format("kw"), "only test tags")
    sql(view.format("meter"))
    insert(sql, [(0, "a", 10), (WEEK, "a", 17)])
    assert refreshed(sql) == [(0, "a", None), (WEEK, "a", 7)]


@pytest.mark.slow
def test_views_of_many_forms_can_have_a_counter(sql: SqlSession) -> None:
    forms = [
        "date_bin(1h, time) AS time, meter, avg(kw) AS kw {} GROUP BY 1, 2",
        "date_bin(1d, time), meter, model, count(*) n {} GROUP BY ALL",
        "date_trunc('month', time) AS start, count(*) AS n {} GROUP BY 1 ORDER BY 1",
        "date_trunc('hour', time), median(kw) AS m, increase(kw, within_group => true) AS i, "
        "time_weighted_avg(kw, within_group => true) AS w {} GROUP BY ALL",
        "date_bin(7m, time, 5), note, meter, last(kw) AS l, max(time) AS t {} GROUP BY 1, 2, 3",
        "max(note) AS n, date_bin(1h, time) AS h, min(kw) > 1 AS b {} m WHERE m.meter <> 'a' GROUP BY h",
        "date_bin(1h, time), upper(meter) AS m {} GROUP BY 1, 2 HAVING sum(kw) > 4 ORDER BY 2",
        "date_bin(2h, time), count(DISTINCT note) AS n, sum(60 / CAST(kw AS INT32)) AS q {} GROUP BY 1",
        "date_bin(1h, time), array_agg(kw ORDER BY kw) AS a, max(time) - min(time) AS d {} GROUP BY 1",
        "date_bin(1h, time), max(CAST(note AS INT32)) AS n, max(kw) FILTER (WHERE kw > 4) AS top {} GROUP BY 1",
    ]
    queries = [f"SELECT {form.format(', sum(counter_diff(kw)) AS energy FROM plant.meters')}" for form in forms]
    for number, query in enumerate(queries):
        sql(f"CREATE MATERIALIZED VIEW v{number} AS {query}")
    rng = random.Random(2)
    for start in (5 * WEEK, 0, WEEK):
        rows = [(start + i * HOUR // 2, "abA"[i % 3], "M", rng.randrange(1, 10), str(i % 2)) for i in range(9)]
        sql(f"INSERT INTO meters (time, meter, model, kw, note) VALUES {', '.join(map(repr, rows))}")
        for number, query in enumerate(queries):
            assert sorted(refreshed(sql, f"v{number}"), key=repr) == sorted(sql(query), key=repr) != [], query


def test_only_the_latest_values_of_the_selected_devices_are_read_before_a_range() -> None:
    tables = MemoryTables().create("m", "meter STRING TAG, model STRING ATTRIBUTE, kwh DOUBLE, starts INT32")
    options = TableQueryOptions(ParseContext(UTC))
    query = (
        "SELECT date_bin(1h, time), model, sum(counter_diff(kwh)), max(counter_diff(starts)) "
        "FROM m WHERE meter = 'a' GROUP BY 1, 2"
    )
    scans = translate(options.workspace(split_statement(query)), tables.table, extension=with_previous_readings).scans
    rows, *earlier = (scan.for_range(HOUR, WEEK) for scan in scans)
    assert (rows.low, rows.high) == (HOUR, WEEK)
    assert [(scan.high, scan.form.ends) for scan in earlier] == [(HOUR - 1, ("last",))] * 2
    assert [scan.choices for scan in scans] == [{"meter": {"a"}}] * 3


def test_source_can_lack_tags_or_lie_in_the_tree(trial: Trial, sql: SqlSession) -> None:
    tree = SqlSession(trial)
    tree("SET SQL_DIALECT = TREE")
    tree("CREATE TIMESERIES root.grid.a.kw WITH DATATYPE=DOUBLE")
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    sql("CREATE TABLE single (kw DOUBLE)")
    for source in ("grid", "single"):
        query = f"SELECT date_bin(1h, time), sum(counter_diff(kw)) AS e FROM {source} GROUP BY 1"
        sql(f"CREATE MATERIALIZED VIEW of_{source} AS {query}")
    for row, expected in (((WEEK, 9), [(WEEK, None)]), ((0, 2), [(0, None), (WEEK, 7)])):
        tree(f"INSERT INTO root.grid.a (time, kw) VALUES {row}")
        sql(f"INSERT INTO single (time, kw) VALUES {row}")
        assert refreshed(sql, "of_grid") == refreshed(sql, "of_single") == expected


def test_step_from_an_expired_reading_survives_refreshes_and_a_restore(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    old = now - 9 * HOUR
    insert(sql, [(old, "a", 10), (old, "b", 10), (old, "c", 10), (now, "a", 50), (now + 1, "a", 51), (now, "b", 30)])
    sql(CREATE_ENERGY)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={5 * HOUR}")
    advance_clocks(trial, HOUR)
    wait_for_expiry(trial, sql)
    # The gap of "b" is partly filled. "c" returns after more than the TTL.
    insert(sql, [(now - HOUR, "b", 25), (now, "c", 70), (now + HOUR, "a", 55)])
    refreshed(sql)
    insert(sql, [(now + 1, "c", 72)])
    expected = [(now - HOUR, "b", 15), (now, "a", 41), (now, "b", 5), (now, "c", 62), (now + HOUR, "a", 4)]
    assert refreshed(sql)[3:] == expected
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    sql("DROP DATABASE plant")
    assert not run_job(trial, "restore", repository="/backup", database="plant", without_ttl=True)["failure"]
    assert refreshed(sql)[3:] == expected
    sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time >= {now}")
    assert refreshed(sql)[3:] == expected
    sql("DELETE FROM meters WHERE meter = 'a'")
    assert refreshed(sql)[3:] == [row for row in expected if row[1] != "a"]


@pytest.mark.parametrize("having", ["", " HAVING sum(counter_diff(kw)) > 5"])
def test_row_after_a_frozen_window_changes_although_its_previous_reading_is_deleted(
    sql: SqlSession, having: str
) -> None:
    insert(sql, [(0, "a", 10), (HOUR, "a", 20)])
    sql(CREATE_ENERGY + having)
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR}")
    insert(sql, [(HOUR + 1, "a", 21)])
    assert refreshed(sql)[-1] == (HOUR, "a", 11)
    sql(f"DELETE FROM meters WHERE time < {HOUR}")
    insert(sql, [(HOUR + 1, "a", 21)])
    assert refreshed(sql)[-1] == (HOUR, "a", 11)
    insert(sql, [(HOUR + 2, "a", 40)])
    assert refreshed(sql)[-1] == (HOUR, "a", 30)
    sql(f"DELETE FROM meters WHERE time >= {HOUR}")
    assert all(time < HOUR for time, *_ in refreshed(sql))
    assert status(sql)["state"] == "CURRENT"


def test_interrupted_refresh_still_corrects_the_next_reading(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    insert(sql, [(0, "a", 10), (WEEK, "a", 50)])
    sql(CREATE_ENERGY)
    refreshed(sql)
    computed_rows = RollupReads.computed_rows
    failures = [CallerError(Status.TIME_OUT, "no leader")]

    async def fail_once(reads: RollupReads, low: int, *arguments: Any) -> Any:
        if low == WEEK and failures:
            raise failures.pop()
        return await computed_rows(reads, low, *arguments)

    monkeypatch.setattr(RollupReads, "computed_rows", fail_once)
    insert(sql, [(HOUR, "a", 15)])
    assert refreshed(sql) == [(0, "a", None), (HOUR, "a", 5), (WEEK, "a", 35)]
    assert not failures
