"""A new view gets a warning if a window of the views below it reaches across one of its own bounds."""

import re
from datetime import UTC, datetime, timedelta
from itertools import product
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.table_sql.expressions.temporal.bins import Bins, unit_bins
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY
from iotdb_cluster.table_sql.views.nesting import nests
from tests.coordinator.views.support import HOUR, insert, refreshed
from tests.support.simulated_sessions import SqlSession

INDIAN_DAY = "date_trunc('day', time, 'Asia/Kolkata')"
# The windows of a source and of a view over it, and those that the warning suggests for the source.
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
    """Create a view, and return the windows that its warnings suggest, or the text of any other warning."""
    warnings = sql.warnings(f"CREATE {kind} {name} AS SELECT {window} AS time, sum(kw) AS kw FROM {source} GROUP BY 1")
    return [re.sub(r".* groups it by (.*); see .*", r"\1", warning) for warning in warnings]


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
    define(sql, "daily", INDIAN_DAY, "sums")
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


def test_repeating_a_definition_checks_an_existing_view(sql: SqlSession) -> None:
    define(sql, "sums", "date_bin(1h, time)", "meters")
    assert define(sql, "daily", INDIAN_DAY, "sums") == define(sql, "IF NOT EXISTS daily", INDIAN_DAY, "sums") != []


def test_a_source_whose_query_cannot_run_is_reported(sql: SqlSession) -> None:
    define(sql, "sums", "date_bin(1h, time)", "meters")
    sql("DROP TABLE meters")
    (warning,) = define(sql, "daily", INDIAN_DAY, "sums")
    assert "can no longer run" in warning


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
