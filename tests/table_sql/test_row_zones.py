"""A time zone from a column gives the same results as that zone written as a constant, which DuckDB converts."""

from datetime import datetime

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

ZONES = ("europe/berlin", "America/Santiago", "Australia/Lord_Howe", "+05:30", "CET")
CHANGES = (
    "2025-03-30T01:00Z",
    "2025-10-26T01:00Z",
    "2025-04-06T03:00Z",
    "2025-09-07T04:00Z",
    "2025-04-05T15:00Z",
    "1969-12-31T23:00Z",
)
TIMES_MS = sorted(
    {
        int(datetime.fromisoformat(change).timestamp()) * 1_000 + step * 1_800_000
        for change in CHANGES
        for step in range(-9, 9)
    }
)
EXPRESSIONS = (
    "time AT TIME ZONE {0}",
    "timezone({0}, time AT TIME ZONE 'UTC')",
    "extract(hour FROM time AT TIME ZONE {0})",
    *(f"date_trunc('{unit}', time, {{0}})" for unit in ("hour", "day", "week", "quarter")),
    "time_bucket('1 hour', time, {0})",
    "time_bucket('8 hours', time, {0}, INTERVAL '6 hours')",
    "time_bucket('7 hours', time, {0}, '2025-01-01 00:00:00+00:00')",
    "time_bucket('2 months', time, {0}, '2025-01-30 02:00:00+00:00')",
)


def tables(zones, per_ms=1):
    db = MemoryTables().create(
        "t", "k STRING TAG, n INT32", [(time * per_ms, str(zone), 1) for zone in zones for time in TIMES_MS]
    )
    return db.create("d", "k STRING TAG, tz STRING, m INT32", [(0, str(zone), zone, 1) for zone in zones])


@pytest.mark.parametrize(("precision", "per_ms"), [("ms", 1), ("ns", 10**6)])
@pytest.mark.parametrize("method", ["query", "postgres_query"])
def test_each_row_is_converted_in_its_own_zone(method, precision, per_ms):
    run = getattr(tables((*ZONES, None), per_ms), method)
    columns = ", ".join(EXPRESSIONS)
    source = "(SELECT t.time, tz FROM t JOIN d USING (k)) r"
    _, rows = run(f"SELECT tz, {columns.format('tz')} FROM {source} ORDER BY time", precision=precision)
    for zone in ZONES:
        _, expected = run(
            f"SELECT k, {columns.format(repr(zone))} FROM t WHERE k = '{zone}' ORDER BY time", precision=precision
        )
        assert [row for row in rows if row[0] == zone] == expected
    assert {row for row in rows if row[0] is None} == {(None,) * (len(EXPRESSIONS) + 1)}


def test_a_local_date_narrows_the_scan_and_groups_rows():
    db = tables(ZONES)
    text = (
        "SELECT date_trunc('day', time, {0}), count(*) FROM t WHERE CAST(time AT TIME ZONE {0} AS DATE) = '2025-04-05' "
    )
    text += "AND k = 'America/Santiago' GROUP BY 1"
    assert db.query(text.format("k"))[1] == db.query(text.format("'America/Santiago'"))[1] != []
    assert "Pushed time range" in str(db.query("EXPLAIN " + text.format("k")))


def test_an_unknown_zone_fails_only_if_its_row_is_selected():
    db = tables(("Mars/Olympus", None))
    assert db.query("SELECT time AT TIME ZONE tz FROM d WHERE tz IS NULL")[1] == [(None,)]
    with pytest.raises(CallerError, match="unknown time zone 'Mars/Olympus'"):
        db.query("SELECT time AT TIME ZONE tz FROM d")
