"""Counts the sequential round trips of queries, as their virtual time on a network with a long, fixed delay."""

import pytest

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.storage.read import device_scan
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

HOUR = 3_600_000
DAY = 24 * HOUR
NOW = 138 * DAY  # in the 20th partition
ROUND_TRIP_MS = 100
TRIPS_MAX = {3: 3, 5: 5}  # by the number of nodes
NEWEST_TRIPS_MAX = 10
COLUMNS = [("dev", ClientType.STRING, TAG), ("v", ClientType.DOUBLE, FIELD)]
# Four devices have a long history, and one of them has stopped. The rows are listed newest first.
ROWS = [
    (time, f"d{device:02}", time // HOUR % 97 + 0.5)
    for time in range(NOW, 0, -6 * HOUR)
    for device in range(time > 20 * DAY, 30 if time > NOW - DAY else 4)
]
ONE = [(time, value) for time, device, value in ROWS if device == "d01"]
TODAY = f"time > {NOW - DAY}"
PEAK = max(value for _, value in ONE[:4])
SINGLE = {
    "SELECT v FROM root.tree.d": [(value,) for _, value in ONE[::-1]],
    f"SELECT max_value(v) FROM root.tree.d WHERE {TODAY}": [(PEAK,)],
    "SELECT last(v) FROM m WHERE dev = 'd01'": [ONE[0][1:]],
    "SELECT time, v FROM m WHERE dev = 'd01'": ONE[::-1],
    f"SELECT date_bin(1h, time), avg(v) FROM m WHERE {TODAY} GROUP BY 1 ORDER BY 1 DESC": ONE[:4],
    " UNION ALL ".join(f"SELECT max(v) FROM m WHERE dev = 'd1{n}' AND {TODAY}" for n in range(6)): [(PEAK,)] * 6,
}
NEWEST = {
    "SELECT v FROM root.tree.d ORDER BY time DESC LIMIT 100": [(value,) for _, value in ONE[:100]],
    "SELECT time, v FROM m WHERE dev = 'd01' ORDER BY time DESC LIMIT 100": ONE[:100],
    "SELECT * FROM m ORDER BY time DESC, dev LIMIT 150": ROWS[:150],
    "SELECT * FROM m WHERE v > 96 ORDER BY time DESC, dev LIMIT 12": [row for row in ROWS if row[2] > 96][:12],
}


@pytest.fixture(scope="module", params=TRIPS_MAX)
def distant(request):
    with Trial(1, nodes=request.param, partition_interval_ms=7 * DAY) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("m", COLUMNS, ROWS)
        SqlSession(trial, tables=False)(f"INSERT INTO root.tree.d(time, v) VALUES {str(ONE)[1:-1]}")
        trial.until(lambda: len({trial.leader(group.id) for group in trial.state().groups}) == request.param)
        trial.simulation.run_until(12_000)  # leadership stays where it is from here on
        for number, node in trial.nodes.items():
            SqlSession(trial, number)("SELECT count(*) FROM m")  # opens the connections
            node.context.world.workers.work_ms = (0.01, 0.02)
        trial.simulation.network.round_trip_ms = ROUND_TRIP_MS
        trial.simulation.run_until(3_000)
        yield trial


@pytest.mark.slow
@pytest.mark.parametrize("is_inline", [False, True])
def test_round_trips_do_not_grow_with_devices_partitions_or_scans(distant, monkeypatch, is_inline):
    set_fast_path(monkeypatch, works=is_inline)
    monkeypatch.setattr(device_scan, "LONG_HISTORY_ROWS", 3)
    clock = distant.world.clock
    excessive = {}
    for text, expected in (SINGLE | NEWEST).items():
        trips = []
        for number in distant.numbers:
            began_ms = clock.monotonic_ms()
            # The space bypasses the result cache, and the record of slow statements.
            assert SqlSession(distant, number, tables="root." not in text)(text + " " * is_inline) == expected, text
            trips.append(round((clock.monotonic_ms() - began_ms) / ROUND_TRIP_MS))
        if not 1 <= min(trips) <= max(trips) <= (NEWEST_TRIPS_MAX if text in NEWEST else TRIPS_MAX[len(trips)]):
            excessive[text] = trips
    assert not excessive


@pytest.mark.slow
@pytest.mark.parametrize("is_inline", [False, True])
def test_a_read_through_any_node_sees_the_write_that_was_just_acknowledged(distant, monkeypatch, is_inline):
    set_fast_path(monkeypatch, works=is_inline)
    table = f"fresh_{is_inline}"
    written = []
    for number in distant.numbers * 2:
        written.append((len(written) // 2 * 7 * DAY, f"d{len(written)}", 1.5))  # a new device, often in a new shard
        SqlSession(distant, len(written) // 2 % 3 + 1).insert(table, COLUMNS, written[-1:])
        assert SqlSession(distant, number)(f"SELECT * FROM {table} ORDER BY dev") == written
