"""The usual wordings of aggregates by tag and local time are computed from states, and agree with the plain plan."""

import random

import pytest

from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.tables.scans.interface import AggregateScan, FragmentScan
from tests.support.memory_tables import MemoryTables

QUARTER_HOUR = 900_000
CLOCK_CHANGES = 1_743_296_400_000, 1_761_440_400_000  # in Berlin, on March 30 and October 26, 2025
KEYS = [
    "date_bin(INTERVAL '1 day', time, TIMESTAMPTZ '2025-01-01 00:00+05:30')",
    "date_trunc('hour', time)",
    "date_trunc('month', time, 'Asia/Kolkata')",
    "CAST(time AS DATE)",
    "CAST(time AT TIME ZONE 'Asia/Kolkata' AS DATE)",
    "date_trunc('day', time AT TIME ZONE 'Asia/Kolkata')",
    "date_bin(INTERVAL '1 day', time AT TIME ZONE 'Asia/Kolkata', DATE '2025-01-01')",
    "date_bin(INTERVAL '150 minutes', time AT TIME ZONE 'Europe/Berlin', DATE '2025-10-26')",
    "time_bucket('1 day', time, 'Asia/Kolkata')",
    "to_char(time, 'YYYY-MM')",
]
WINDOW_TESTS = [
    "CAST(time AS DATE) = '2025-10-26'",
    "CAST(time AS DATE) IN ('2025-03-30', '2025-10-27')",
    "date_trunc('day', time) <> '2025-03-30' AND time > '2025-03-29 11:10Z'",
    "extract(hour FROM time) BETWEEN 2 AND 16 AND extract(dow FROM time) = 0",
    "to_char(time, 'YYYY-MM') = '2025-03' OR device = 'd1'",
    "CAST(time AS DATE) = '2025-06-01'",
]
ROW_TESTS = [
    "CAST(time AS DATE) = '2025-10-26' AND v > 3",
    "CAST(time AS DATE) = '2025-03-30' OR time > '2025-10-26 11:10Z'",
    "extract(minute FROM time) = 15",
]


@pytest.fixture(scope="module")
def tables():
    rng = random.Random(1)
    rows = [
        (change + step * QUARTER_HOUR - rng.randrange(2), f"s{number % 2}", f"d{number}", rng.randrange(9) or None)
        for change in CLOCK_CHANGES
        for number in range(3)
        for step in {*range(-8, 8), *rng.sample(range(-200, 200), 30)}
    ]
    tables = MemoryTables().create("t", "site STRING TAG, device STRING TAG, v INT32", rows)
    tables.partition_interval = 672 * QUARTER_HOUR
    return tables


def scan_kinds(tables, query):
    """Check a query in both dialects, and return the kinds of scans that aggregated its rows."""
    kinds = set()
    zone = zone_info("Europe/Berlin")
    for run in (tables.query, tables.postgres_query):
        expected = sorted(run(query, zone=zone, pushdown=False)[1], key=repr)
        tables.requests.clear()
        assert sorted(run(query, zone=zone)[1], key=repr) == expected
        kinds.update(map(type, tables.requests))
    return kinds & {AggregateScan, FragmentScan}


@pytest.mark.parametrize("key", KEYS)
def test_local_windows_use_states(tables, key):
    query = f"SELECT site, {key}, count(*), sum(v), max(v), first(v, time), last(v, time) FROM t GROUP BY 1, 2"
    assert scan_kinds(tables, query) == {AggregateScan}


@pytest.mark.parametrize("test", WINDOW_TESTS + ROW_TESTS)
@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*), sum(v), min(time) FROM t WHERE {}",
        "SELECT site, device, last(v, time) FROM t WHERE {} GROUP BY 1, 2",
        "SELECT date_trunc('day', time), count(v) FROM t WHERE {} GROUP BY 1 ORDER BY 1 DESC LIMIT 2",
    ],
)
def test_only_a_filter_that_keeps_whole_windows_uses_states(tables, query, test):
    assert scan_kinds(tables, query.format(test)) == {AggregateScan if test in WINDOW_TESTS else FragmentScan}


def test_a_local_window_may_be_wider_than_the_range_of_nanoseconds():
    tables = MemoryTables().create("t", "device STRING TAG", [(time * 10**6, "d1") for time in CLOCK_CHANGES])
    key = "date_bin(INTERVAL '200000 days', time AT TIME ZONE 'UTC', DATE '2025-06-01')"
    assert tables.query(f"SELECT count(*) FROM t GROUP BY {key}", precision="ns")[1] == [(1,), (1,)]
