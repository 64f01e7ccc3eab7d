"""Tests the type rules of table queries for literals, columns and subqueries, with and without pushdown."""

import math
import re
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables
from tests.table_sql import differential

HERE = Path(__file__).parent
HOUR = 3_600_000
START = int(datetime(2025, 3, 14, tzinfo=UTC).timestamp()) * 1000


@pytest.fixture
def db() -> MemoryTables:
    readings = [(8, "a", 21.3, 100, 1000), (9, "a", -999.9, 110, None), (10, "a", 21.1, None, 2000)]
    readings += [(7, "b", 21.3, 5000, 3000), (10, "b", 20, 5020, 4000)]
    rows = [(START + hour * HOUR, tag, float(np.float32(temp)), *rest) for hour, tag, temp, *rest in readings]
    tables = MemoryTables().create("m", "id STRING TAG, temp FLOAT, kwh DOUBLE, seen TIMESTAMP", rows)
    return tables.create("n", "v DOUBLE, w DOUBLE", [(1, 1, 10), (2, math.nan, None), (3, 5, 30)])


# fmt: off
COUNTS = {
    "m WHERE temp = 21.3": 2, "m WHERE temp >= 21.3": 2, "m WHERE temp BETWEEN 21.1 AND 21.3": 3,
    "m WHERE temp IN (21.3, 20, 1e300)": 3, "m WHERE temp <> -999.9": 4, "m WHERE nullif(temp, -999.9) = 21.3": 2,
    "m WHERE temp = (SELECT 21.3) OR id = 'c'": 2, "m JOIN (VALUES (21.3)) AS l(temp) USING (temp)": 2,
    "m WHERE temp IN (SELECT 21.1)": 1, "m WHERE temp < 1e300": 5, "m HAVING max(temp) = 21.3": 5,
    "m WHERE CAST(time AS DATE) >= DATE '2025-04-05' - 7d": 0, "m WHERE CAST(time AS DATE) = 2025-03-14": 5,
    "m WHERE CAST(time AS DATE) - (SELECT 1d) = '2025-03-13'": 5, "m WHERE time >= DATE '2025-04-14' - 1mo": 5,
    "m WHERE time > (SELECT '2025-03-14 09:00')": 2, f"m WHERE time - {START} > 9h": 2,
    f"m WHERE time > '{START + 9 * HOUR}'": 2, "m WHERE time > 2025/3/14 + 9h": 2, "m WHERE kwh > 2099-12": 2,
    "n WHERE v - (SELECT min(v) FROM n) > 1": 1, "n WHERE v > ALL (SELECT 2)": 1,
    "n WHERE 9 < ANY (SELECT v FROM n)": 0, "n WHERE v > ALL (SELECT v FROM n WHERE false)": 3,
    "n WHERE (v > w) IS NULL": 1,
}
QUERIES = {
    "SELECT mode('a'), mode(7), mode(-w), mode(DISTINCT w) FROM n": [("a", 7, -30, 10)],
    "SELECT 1 / least(-(temp - temp), temp), 1 / greatest(-(temp - temp), -temp) FROM m WHERE kwh = 100":
        [(-math.inf, -math.inf)],
    "SELECT substring(null, 1, -1), (SELECT CAST(null AS DATE)) + 1h": [(None, None)],
    "SELECT avg(nullif(temp, -999.9)) FROM m": [(pytest.approx(20.925),)],
    "SELECT (max(time) - min(time)) / 1h, max(time) - min(time) FROM m": [(3, 3 * HOUR)],
    "SELECT w*1000/8/2, w*2000/10/2, w/1000/50/20, w*2000-10-10, 3600/60/60, 2000/10/2*w FROM n WHERE time = 1":
        [(625, 1000, pytest.approx(1e-5), 19980, 1, 1000)],
    "SELECT max_by(id, temp), max_by(time, temp) FROM m": [("b", START + 7 * HOUR)],
    "SELECT last_by(id, time), last_by(temp, time), max_by(kwh, time) FROM m": [("b", 20, 5020)],
    "SELECT DISTINCT max_by(id, temp) OVER (), max_by(time, temp) OVER () FROM m": [("b", START + 7 * HOUR)],
    "SELECT max_by(upper(id), max(kwh)) OVER () FROM m GROUP BY upper(id)": [("B",), ("B",)],
    "SELECT CASE time % 2 WHEN 0 THEN 0 WHEN 1 THEN 6 / (time % 2) END FROM n GROUP BY time % 2 ORDER BY 1":
        [(0,), (6,)],
    "SELECT (SELECT CASE abs(a.v) WHEN 1 THEN n.w WHEN 2 THEN 0 END FROM n a WHERE time = 1) FROM n ORDER BY time":
        [(10,), (None,), (30,)],
    "SELECT seen, kwh FROM m WHERE id = 'a' FILL METHOD PREVIOUS TIME_BOUND 2s":
        [(1000, 100), (None, 110), (2000, 100)],
    "SELECT time, w FROM (SELECT * FROM n ORDER BY time DESC) FILL METHOD LINEAR": [(3, 30), (2, 20), (1, 10)],
    "SELECT time, w FROM (SELECT * FROM n ORDER BY v) FILL METHOD LINEAR": [(1, 10), (3, 30), (2, 20)],
    "SELECT time, w FROM (SELECT * FROM n ORDER BY time DESC) FILL METHOD PREVIOUS TIME_BOUND 1ms":
        [(3, 30), (2, 30), (1, 10)],
}
ERRORS = {
    "SELECT time >= '20250401' FROM m": "could be a date", "SELECT time >= '2025' FROM m": "could be a date",
    "SELECT time >= (SELECT '20250401') FROM m": "cannot cast", "SELECT w + 2000/10/2 FROM n": "could be a date",
    "SELECT w > 2048/8/2 FROM n": "could be a date", "SELECT date_bin(1d, time, 2025-03) FROM m": "could be a date",
    "SELECT extract(hour FROM max(time) - min(time)) FROM m": "does not take a duration",
    "SELECT extract(hour FROM max(age)) FROM (SELECT time - seen AS age FROM m)": "does not take a duration",
    "SELECT DATE '2025-04-05' - 1h": "whole days", "SELECT DATE '2025-04-05' - 604800000": "outside the years",
    "SELECT CAST(1d AS DATE)": "cannot cast DURATION", "SELECT lag(v, 1h) OVER () FROM n": "cannot be DURATION",
    "SELECT sum(v) OVER (ORDER BY time ROWS 1h PRECEDING) FROM n": "duration with RANGE",
    "SELECT lag(v, (SELECT -1)) OVER () FROM n": "must not be negative", "SELECT -(-2147483648)": "overflow",
}
# fmt: on


@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize("source", COUNTS)
def test_mixed_type_condition_selects_expected_row_count(db: MemoryTables, source, pushdown):
    assert db.query(f"SELECT count(*) FROM {source}", pushdown=pushdown)[1] == [(COUNTS[source],)]


@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize("text", QUERIES)
def test_type_sensitive_query_returns_expected_rows(db: MemoryTables, text, pushdown):
    assert db.query(text, pushdown=pushdown)[1] == QUERIES[text]


@pytest.mark.parametrize("text", ERRORS)
def test_ambiguous_date_or_misused_duration_is_rejected(db: MemoryTables, text):
    with pytest.raises(CallerError, match=ERRORS[text]):
        db.query(text)


@pytest.mark.parametrize(("local", "utc"), [("2026-10-25T02:30:00", "00:30"), ("2026-03-29T02:30:00", "01:30")])
def test_local_time_at_dst_change_converts_alike_in_casts_and_literals(db: MemoryTables, local, utc):
    db.create("t", "s STRING", [(1, local)])
    text = f"SELECT CAST(s AS TIMESTAMP), CAST('{local}' AS TIMESTAMP), {local} FROM t"
    instant = datetime.fromisoformat(f"{local[:11]}{utc}Z").timestamp() * 1000
    assert db.query(text, zone=ZoneInfo("Europe/Berlin"))[1] == [(instant,) * 3]


def test_documented_counter_and_gap_queries_work_per_device(db: MemoryTables):
    page = (HERE.parents[1] / "docs" / "table-queries.md").read_text()
    increase, gaps = re.findall(r"```sql\n(.*?);\n```", page.split("## Counters and gaps")[1], re.DOTALL)[:2]
    eight = int(datetime(2025, 3, 1, 8, tzinfo=UTC).timestamp()) * 1000
    readings = [(0, "p1", 1, 100), (1, "p1", 2, None), (2, "p1", None, 110), (3, "p1", 4, 3)]
    readings += [(1, "p2", 7, 5000), (3, "p2", 9, 5020)]
    rows = [(eight + hour * HOUR, "north", *rest) for hour, *rest in readings]
    db.create("pumps", "site STRING TAG, unit STRING TAG, flow DOUBLE, starts INT32", rows)
    assert sorted(db.query(increase)[1]) == [("north", "p1", 13), ("north", "p2", 20)]
    assert [row[-1] for row in db.query(gaps)[1]] == [1, 2, 2, None, 7, 7]


@pytest.mark.slow
def test_random_expressions_agree_with_the_model():
    _, differences = differential.run(600, seed=1)
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize(("kind", "smallest"), [("INT32", -(2**31)), ("INT64", -(2**63))])
def test_smallest_integer_modulo_minus_one_is_zero(kind, smallest):
    db = MemoryTables().create("t", f"a {kind}, b {kind}", [(1, smallest, -1), (2, -5, 3)])
    assert db.query("SELECT a % b, a % -1, a % (SELECT -1) FROM t ORDER BY time")[1] == [(0, 0, 0), (-2, 0, 0)]
