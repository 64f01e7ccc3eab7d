"""A new view is refused if a window of the views below it reaches across one of its own bounds."""

import re
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from itertools import product
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins, unit_bins
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY
from iotdb_cluster.table_sql.views.nesting import nests
from tests.coordinator.views.support import HOUR, insert, refreshed
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

INDIAN_DAY = "date_trunc('day', time, 'Asia/Kolkata')"
# The windows of a source and of a view over it, and those that the error suggests for the source.
PAIRS = [
    ("date_bin(1h, time)", "date_trunc('day', time, 'Europe/Berlin')", None),
    ("date_bin(15m, time)", "date_trunc('week', time, 'Asia/Kathmandu')", None),
    ("date_trunc('day', time, 'Europe/Berlin')", "date_trunc('year', time, 'Europe/Paris')", None),
    ("date_bin(1h, time)", "time_bucket('8 hours', time, 'Europe/Berlin', INTERVAL '6 hours')", None),
    ("date_bin(1d, time)", "date_trunc('month', time, 'Europe/London')", "date_trunc('day', time, 'Europe/London')"),
    ("date_trunc('week', time, 'UTC')", "date_trunc('month', time, 'UTC')", "date_trunc('day', time, 'UTC')"),
    ("date_bin(1h, time)", "date_bin(1d, time, 1800000)", "date_bin(30m, time)"),
    ("date_bin(1h, time)", "date_bin(20m, time)", "date_bin(5m, time)"),
    ("date_bin(1h, time)", "date_bin(1d, time, 1)", "these same windows"),
    ("time_bucket(1h, time, 'Europe/Berlin', 1ms)", "date_trunc('day', time, 'Europe/Berlin')", None),
    ("time_bucket(1d, time, 'Europe/Berlin', 1ms)", "date_trunc('month', time, 'Europe/Berlin')", None),
    ("date_bin(1h, time, 1)", "date_bin(1d, time)", None),
    ("date_bin(1h, time, 2)", "date_bin(1d, time)", "date_trunc('hour', time, 'UTC')"),
    ("date_bin(1h, time, 1)", INDIAN_DAY, "date_trunc('hour', time, 'Asia/Kolkata')"),
]


def define(sql: SqlSession, name: str, window: str, source: str, kind: str = "MATERIALIZED VIEW") -> list[str]:
    """Create a view. If that is refused, return the windows that the error suggests, or else its text."""
    try:
        sql(f"CREATE {kind} {name} AS SELECT {window} AS time, sum(kw) AS kw FROM {source} GROUP BY 1")
    except CallerError as error:
        assert name not in [row[0] for row in sql("SHOW TABLES")]
        return [re.sub(r".* groups it by (.*); see .*", r"\1", error.message)]
    return []


def as_earlier_release() -> AbstractContextManager[object]:
    return patch("iotdb_cluster.table_sql.views.nesting.describe_crossing", return_value="")


def test_windows_are_compared_across_zones_origins_and_units(sql: SqlSession) -> None:
    for number, (inner, outer, fitting) in enumerate(PAIRS):
        assert not define(sql, f"inner{number}", inner, "meters")
        assert define(sql, f"outer{number}", outer, f"inner{number}") == [fitting] * bool(fitting), (inner, outer)


def test_the_suggested_definition_gives_the_right_days(sql: SqlSession) -> None:
    midnight = 18 * HOUR + HOUR // 2
    insert(sql, [(midnight - HOUR // 4, "a", 1), (midnight + HOUR // 4, "a", 10), (midnight + 12 * HOUR, "a", 100)])
    define(sql, "sums", "date_bin(1h, time)", "meters")
    (fitting,) = define(sql, "wrong", INDIAN_DAY, "sums")
    define(sql, "local_sums", fitting, "meters")
    assert not define(sql, "daily", INDIAN_DAY, "local_sums")
    assert [kw for _, kw in refreshed(sql, "daily")] == [1, 110]


def test_chains_and_saved_queries_are_followed(sql: SqlSession) -> None:
    hours = ["date_trunc('hour', time, 'Asia/Kolkata')"]
    month = INDIAN_DAY.replace("day", "month")
    define(sql, "sums", "date_bin(1h, time)", "meters")
    with as_earlier_release():
        assert not define(sql, "daily", INDIAN_DAY, "sums")
    assert define(sql, "monthly", month, "daily") == hours
    last_spans = "HOLD(sums, 1d, 1d, TIMEZONE => 'Asia/Kolkata') WHERE span_end = window_end"
    assert define(sql, "held", "window_start", last_spans)[-1:] == hours

    sql("CREATE VIEW copy AS SELECT * FROM sums WHERE kw > 0")
    assert define(sql, "days", INDIAN_DAY, "copy", "VIEW") == hours
    assert define(sql, "dates", "CAST(time AT TIME ZONE 'Asia/Kolkata' AS DATE)", "copy", "VIEW") == hours
    assert not define(sql, "weeks", "date_trunc('week', time, 'UTC')", "copy", "VIEW")
    assert define(sql, "months", "date_trunc('month', time, 'UTC')", "weeks", "VIEW") == [
        "date_trunc('day', time, 'UTC')"
    ]


def test_doctor_reports_stored_views_until_they_are_repaired(trial: Trial, sql: SqlSession) -> None:
    def findings() -> list[str]:
        trial.simulation.run_until(3_000)
        return [finding.what for finding in trial.nodes[1].coordinator.derived_jobs.warnings()]

    define(sql, "sums", "date_bin(1h, time)", "meters")
    define(sql, "right", "date_bin(1d, time)", "sums", "VIEW")
    with as_earlier_release():
        define(sql, "daily", INDIAN_DAY, "sums")
        define(sql, "days", INDIAN_DAY, "sums", "VIEW")
    trial.restart_all()
    (finding,) = findings()
    assert finding.endswith("(plant.daily, plant.days)")
    sql = SqlSession(trial)
    sql("DROP VIEW days")
    assert not define(sql, "daily", INDIAN_DAY, "meters", "OR REPLACE MATERIALIZED VIEW")
    assert findings() == []


def test_a_saved_query_keeps_windows_that_fit_its_readers(sql: SqlSession) -> None:
    replace = "CREATE OR REPLACE VIEW steps AS SELECT date_bin({}, time) AS time, sum(kw) AS kw FROM meters GROUP BY 1"
    sql(replace.format("1h"))
    assert not define(sql, "days", "date_bin(1d, time)", "steps", "VIEW")
    with pytest.raises(CallerError, match="replace or drop that view first"):
        sql(replace.format("7h"))
    sql(replace.format("6h"))


def test_the_windows_of_a_stopped_source_are_recognized(sql: SqlSession) -> None:
    sources = {"sums": "date_bin(1h, time)", "months": "date_trunc('month', time, 'UTC')"}
    for name, window in (*sources.items(), ("local", "date_trunc('day', time, 'Europe/Berlin')")):
        define(sql, name, window, "meters")
    sql("DROP TABLE meters")
    assert define(sql, "daily", INDIAN_DAY, "sums") == ["date_trunc('hour', time, 'Asia/Kolkata')"]
    assert not define(sql, "daily", "date_bin(1d, time)", "sums")
    assert not define(sql, "yearly", "date_trunc('year', time, 'UTC')", "months")
    assert not define(sql, "weekly", "date_trunc('week', time, 'Europe/Berlin')", "local")
    (error,) = define(sql, "other", "date_trunc('week', time, 'UTC')", "local")
    assert "can no longer run" in error


@pytest.mark.slow
def test_nesting_equals_a_comparison_of_every_quarter_hour() -> None:
    start = datetime(2030, 1, 1, tzinfo=UTC)
    times = [start + timedelta(minutes=15 * number) for number in range(4 * 24 * 366)]
    labels = {"hour": lambda at: (at.hour, at.utcoffset()), "day": datetime.date, "month": lambda at: at.month}
    labels["week"] = lambda at: at.isocalendar().week
    bounds: dict[Bins, set[int]] = {}
    for name in ("UTC", "Europe/London", "Asia/Kolkata", "Australia/Lord_Howe"):
        local = [time.astimezone(ZoneInfo(name)) for time in times]
        for unit, label in labels.items():
            keys = list(map(label, local))
            bins = unit_bins(unit, Calendar(ZoneInfo(name), "ms"), EMPTY).simplified()
            bounds[bins] = {index for index in range(1, len(keys)) if keys[index] != keys[index - 1]}
    for inner, outer in product(bounds, repeat=2):
        assert nests(inner, outer, int(start.timestamp()) * 1_000) == (bounds[outer] <= bounds[inner]), (inner, outer)
