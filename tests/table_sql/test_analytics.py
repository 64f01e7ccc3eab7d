"""Statistics, subtotals, row selection and window table functions, compared with DuckDB's own or with plain Python."""

import json
import random
from collections import Counter
from contextlib import closing
from functools import partial
from itertools import pairwise

import duckdb
import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.execute.engine import Engine, EngineLimits
from tests.support.memory_tables import MemoryTables

_random = random.Random(1)
ROWS = [
    (time, site, unit, _random.choice((None, *range(8))), _random.choice((None, *range(-40, 40))))
    for site, unit in (("n", "a"), ("n", "b"), (None, "c"))
    for time in sorted(_random.sample(range(-30, 90), 40))
]


@pytest.fixture(scope="module")
def db():
    return MemoryTables().create("t", "site STRING TAG, unit STRING TAG, n INT32, x DOUBLE", ROWS)


@pytest.fixture(scope="module")
def reference():
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("CREATE TABLE t (time BIGINT, site TEXT, unit TEXT, n INT, x DOUBLE)")
        connection.execute(f"INSERT INTO t VALUES {str(ROWS)[1:-1].replace('None', 'NULL')}")
        yield connection


def normalized(rows):
    return Counter(tuple(round(cell, 8) if isinstance(cell, float) else cell for cell in row) for row in rows)


@pytest.mark.parametrize(
    "text",
    [
        "SELECT site, median(x), median(DISTINCT n), median(x) FILTER (WHERE n > 99) FROM t GROUP BY ALL",
        "SELECT n % 2, percentile_disc(0.3) WITHIN GROUP (ORDER BY x), 1 + count(*), unit FROM t GROUP BY ALL",
        "SELECT median(x) OVER (PARTITION BY unit ORDER BY time ROWS 3 PRECEDING) FROM t",
        "SELECT unit, regr_slope(x, time), regr_r2(x, n), bool_and(n > 0), bool_or(x > 9) FROM t GROUP BY CUBE (unit)",
        "SELECT site, unit, grouping(site, unit), avg(x), count(unit), max(unit) FROM t GROUP BY CUBE (site, unit)",
        "SELECT site, n, stddev(x), count(DISTINCT x) FROM t GROUP BY site, ROLLUP (n)",
        "SELECT site, unit, median(x), max(time) FROM t GROUP BY GROUPING SETS ((site, unit), (unit), ())",
        "SELECT * FROM (SELECT site, count(*) FROM t GROUP BY ROLLUP (site)) WHERE site IS NULL",
        "SELECT site, count(*) FROM t WHERE time > 999 GROUP BY ROLLUP (site)",
        "SELECT site FROM t GROUP BY ROLLUP (site)",
        "SELECT * FROM t WHERE (unit, time) IN (SELECT unit, max(time) FROM t GROUP BY 1) OR (unit, time) < ('b', 0)",
        "SELECT coalesce(x, '0.5'), n * '2' FROM t WHERE x > '-9.5' AND n IN ('1', '2') OR (n > 5) = 'true'",
        "SELECT concat_ws('/', site, n) FROM t WHERE n BETWEEN '1' AND '3' AND x <> 'NaN'",
        "SELECT unit, quantile_cont(x, ARRAY[0.5, 0.9])[2] FROM t GROUP BY unit",
        "SELECT unit, (SELECT median(x) FROM t WHERE unit = o.unit) FROM t o GROUP BY unit",
        "SELECT n, string_agg(DISTINCT unit, '+' ORDER BY unit DESC) FROM t GROUP BY n",
        "SELECT unit, time, count(*) OVER () FROM t QUALIFY rank() OVER (PARTITION BY unit ORDER BY time DESC) <= 2",
        "SELECT time, x FROM t QUALIFY x > avg(x) OVER () ORDER BY time, x LIMIT 3",
        "SELECT unit, rank() OVER (ORDER BY sum(x)) AS place FROM t GROUP BY unit QUALIFY place = 1",
        "SELECT DISTINCT ON (unit) * FROM t WHERE time < 50 ORDER BY unit, time DESC",
        "SELECT DISTINCT ON (site) unit, n + x FROM t ORDER BY time, unit",
        "SELECT DISTINCT ON (unit) unit FROM t",
        "SELECT DISTINCT ON (unit) time FROM t WHERE n = 3 ORDER BY unit, time DESC",
        "SELECT unit FROM (SELECT DISTINCT ON (unit) * FROM t ORDER BY unit, time DESC) WHERE time < 89",
        "SELECT DISTINCT ON (u) u, y FROM (SELECT upper(unit) AS u, x * 2 AS y, time FROM t) ORDER BY u, time DESC",
        "SELECT max(COLUMNS('^[nx]$')) - min(COLUMNS('^[nx]$')), count(COLUMNS(*)) FROM t WHERE COLUMNS('^[nx]$') > 2",
    ],
)
def test_results_equal_duckdbs(db, reference, text):
    expected = normalized(reference.sql(text).fetchall())
    assert normalized(db.query(text)[1]) == expected
    assert normalized(db.query(text, pushdown=False)[1]) == expected


def test_columns_are_named_after_their_matches(db):
    header, _ = db.query("""SELECT COLUMNS('n'), -COLUMNS('x'), COLUMNS('(..)it') AS "$1 of $0" FROM t""")
    assert header == ["n:INT32", "_col1_x:DOUBLE", "un of unit:STRING"]


def test_weighted_percentile_and_most_frequent_values(db):
    ((weighted, frequent),) = db.query("SELECT approx_percentile(x, n, 0.37), approx_most_frequent(n, 3, 9) FROM t")[1]
    assert weighted == pytest.approx(
        np.percentile([x for *_, n, x in ROWS if x is not None for _ in range(n or 0)], 37)
    )
    counts = Counter(sorted(str(n) for *_, n, _ in ROWS if n is not None))
    assert list(json.loads(frequent).items()) == counts.most_common(3)


@pytest.mark.parametrize(
    "source",
    [
        "t",
        "(SELECT time, n + 0 AS n FROM t ORDER BY time)",
        "(SELECT time, max(n) AS n FROM t GROUP BY time, unit)",
        "t JOIN (VALUES (1)) ON true",
        "CAPACITY(t, 7)",
    ],
)
def test_counter_functions_keep_devices_apart(db, source):
    series = ([row[3] for row in ROWS if row[2] == unit and row[3] is not None] for unit in "abc")
    total = sum(after if after < before else after - before for values in series for before, after in pairwise(values))
    assert db.query(f"SELECT increase(n), sum(counter_diff(n)) FROM {source}")[1] == [(total, total)]


@pytest.mark.parametrize(
    ("call", "windows"),
    [
        ("TUMBLE(DATA => t, SIZE => 10ms, ORIGIN => 3)", [(start, start + 10) for start in range(-97, 99, 10)]),
        ("HOP(t, 'time', INTERVAL '10 ms', 4ms)", [(start, start + 10) for start in range(-96, 99, 4)]),
        ("TABLE(HOP(TABLE(t), SLIDE => 8ms, SIZE => 3ms))", [(start, start + 3) for start in range(-96, 99, 8)]),
        (
            "CUMULATE(DATA => (SELECT time FROM t), SIZE => 12ms, STEP => 4ms)",
            [(start, start + size) for start in range(-96, 99, 12) for size in (4, 8, 12)],
        ),
    ],
)
def test_time_windows_contain_their_rows(db, call, windows):
    expected = Counter((start, end) for start, end in windows for time, *_ in ROWS if start <= time < end and time < 70)
    text = f"SELECT w.window_start, window_end, count(*) FROM {call} w WHERE time < 70 GROUP BY 1, 2"
    assert {(start, end): count for start, end, count in db.query(text)[1]} == expected
    assert ("Pushed aggregates by 10ms" in str(db.query(f"EXPLAIN {text}"))) == call.startswith("TUMBLE")


def deviates(delta, window, row):
    baseline = next((earlier[3] for earlier in window if earlier[3] is not None), None)
    return None not in (baseline, row[3]) and abs(row[3] - baseline) > delta


@pytest.mark.parametrize(
    ("call", "is_break"),
    [
        ("SESSION({}, GAP => 3ms)", lambda window, row: row[0] - window[-1][0] > 3),
        ("CAPACITY({}, SIZE => 7)", lambda window, _: len(window) == 7),
        ("VARIATION({}, COL => 'n', DELTA => 3.0)", partial(deviates, 3)),
        ("VARIATION({}, COL => 'n', DELTA => 0)", partial(deviates, 0)),
    ],
)
@pytest.mark.parametrize("data", ["t PARTITION BY (site, unit) ORDER BY time", "t", "(SELECT * FROM t ORDER BY time)"])
def test_row_windows_are_formed_for_each_device_before_where(db, call, is_break, data):
    expected = []
    for unit in "abc":
        windows = []
        for row in (row for row in ROWS if row[2] == unit):
            if not windows or is_break(windows[-1], row):
                windows.append([])
            windows[-1].append(row)
        for index, window in enumerate(windows):
            added = (window[0][0], window[-1][0]) if call.startswith("SESSION") else (index,)
            expected += [(*added, *row) for row in window if row[0] > 20]
    source = call.format(f"DATA => {data}")
    assert db.query(f"SELECT * FROM {source} WHERE time > 20 ORDER BY unit, time")[1] == expected


def test_variation_continues_across_vectors():
    db = MemoryTables().create("t", "k STRING TAG, v INT32", [(time, "ab"[time % 2], time) for time in range(5_000)])
    text = "SELECT count(*) FROM VARIATION(t PARTITION BY k, 'v', 9) WHERE window_index = v / 10"
    assert db.query(text)[1] == [(5_000,)]


@pytest.mark.slow
def test_percentile_spills_and_string_agg_stops_at_the_memory_limit(tmp_path):
    db = MemoryTables().create("t", "v INT32", [(time * 100_000, 1) for time in range(1, 31)])
    source = "HOP(t, 'time', 100s, 1ms)"  # the starts are 1 to 3,000,000
    with closing(Engine(EngineLimits(24 * MIB, str(tmp_path), 512 * MIB))) as engine:
        assert db.query(f"SELECT median(window_start * 1.0) FROM {source}", engine=engine)[1] == [(1_500_000.5,)]
        with pytest.raises(CallerError, match="more than 24 MiB"):
            db.query(f"SELECT string_agg('some twenty letters', ',') FROM {source}", engine=engine)


# fmt: off
ERRORS = {
    "percentile(x, 95) FROM t": "between 0 and 1", "percentile(x, n) FROM t": "constant number",
    "approx_percentile(x, -n, 0.5) FROM t": "negative", "sum(x) WITHIN GROUP (ORDER BY x) FROM t": "WITHIN GROUP",
    "upper(string_agg(repeat(unit, 200), '')) FROM t": "at most 16384", "time_weighted_avg(x, 'odd') FROM t": "method",
    "increase(n) FROM (SELECT time, n FROM t UNION SELECT 0, 1)": "select all tags",
    "1 FROM t WHERE counter_diff(n) > 0": "only allowed", "grouping(n) FROM t GROUP BY unit": "keys of GROUP BY",
    "1 FROM t GROUP BY CUBE (n, n, n, n, n, n, n)": "at most 64", "COLUMNS('q') FROM t": "no column",
    "COLUMNS('(') FROM t": "invalid", "COLUMNS('n') + COLUMNS('x') FROM t": "same argument",
    "* FROM TUMBLE(t)": "needs the argument SIZE", "* FROM TUMBLE(t, 'x', 1s)": "must be a TIMESTAMP",
    "* FROM TUMBLE(t, WIDTH => 1s)": "takes these arguments", "* FROM HOP(t, 'time', 1d, 1ms)": "at most 100,000",
    "* FROM CUMULATE(t, 'time', 5s, 2s)": "multiple", "* FROM CAPACITY(t, 0)": "positive",
}
# fmt: on


@pytest.mark.parametrize("text", ERRORS)
def test_invalid_calls_are_explained(db, text):
    with pytest.raises(CallerError, match=ERRORS[text]):
        db.query(f"SELECT {text}")


def test_percentiles_beside_infinite_values_are_infinite():
    db = MemoryTables().create("t", "x DOUBLE", enumerate([-np.inf, 1, np.inf, np.inf]))
    assert db.query("SELECT percentile(x, 0.1), median(x), percentile(x, 0.9) FROM t")[1] == [(-np.inf, np.inf, np.inf)]


def test_no_number_is_less_than_a_quoted_nan(db):
    assert db.query("SELECT count(*) FROM t WHERE x < 'NaN'")[1] == [(0,)]
