"""`locf` and `interpolate` against a row-by-row model of TimescaleDB's rules."""

import random
from decimal import ROUND_HALF_UP, Decimal

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

WINDOW = "time_bucket_gapfill('1 second', time)"
START, FINISH = "to_timestamp(5)", "to_timestamp(25)"
RANGE = f"time >= {START} AND time < {FINISH}"
BEFORE = f"FROM t p WHERE p.k = t.k AND time < {START} ORDER BY time DESC LIMIT 1"
AFTER = f"FROM t p WHERE p.k = t.k AND time >= {FINISH} ORDER BY time LIMIT 1"
rng = random.Random(54)
SERIES = {
    key: {
        second: None if rng.random() < 0.2 else rng.randint(-9, 9) for second in sorted({15, *rng.sample(range(30), 7)})
    }
    for key in "abcdefgh"
}


@pytest.fixture(scope="module", params=["query", "postgres_query"])
def run(request):
    rows = [
        (1_000 * second, key, n, None if n is None else float(n))
        for key, points in SERIES.items()
        for second, n in points.items()
    ]
    return getattr(MemoryTables().create("t", "k STRING TAG, n INT32, x DOUBLE", rows), request.param)


def inside(points):
    return {second: value for second, value in points.items() if 5 <= second < 25}


def carried(points, second):
    return next((points[time] for time in reversed(points) if time <= second), None)


def on_line(points, second, convert=float):
    if second in points:
        return points[second]
    start = max((time for time in points if time < second), default=None)
    end = min((time for time in points if time > second), default=None)
    if points.get(start) is None or points.get(end) is None:
        return None
    return convert(points[start] + Decimal((points[end] - points[start]) * (second - start)) / (end - start))


MODELS = {
    "locf(max(n))": lambda points, second: carried(inside(points), second),
    "locf(coalesce(max(n), 99))": lambda points, second: carried(
        {t: 99 if n is None else n for t, n in inside(points).items()}, second
    ),
    "locf(avg(x), treat_null_as_missing => true)": lambda points, second: carried(
        {t: n for t, n in inside(points).items() if n is not None}, second
    ),
    f"locf(max(n), (SELECT n {BEFORE}))": carried,
    "interpolate(avg(x))": lambda points, second: on_line(inside(points), second),
    "interpolate(avg(n))": lambda points, second: on_line(inside(points), second),
    "interpolate(max(n))": lambda points, second: on_line(
        inside(points), second, lambda n: int(n.quantize(1, ROUND_HALF_UP))
    ),
    f"interpolate(avg(x), (SELECT (time, x) {BEFORE}), next => (SELECT (time, x) {AFTER}))": on_line,
}


@pytest.mark.slow
@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize("call", MODELS)
def test_added_windows_get_the_values_of_the_model(run, call, pushdown):
    _, rows = run(f"SELECT k, {WINDOW}, {call} FROM t WHERE {RANGE} GROUP BY 1, 2 ORDER BY 1, 2", pushdown=pushdown)
    expected = [MODELS[call](points, second) for points in SERIES.values() for second in range(5, 25)]
    assert [row[2] for row in rows] == pytest.approx(expected)


def test_a_later_condition_does_not_remove_the_windows_that_supply_a_value(run):
    filled = f"SELECT k, {WINDOW} AS w, locf(max(n)) AS n FROM t WHERE {RANGE} GROUP BY 1, 2"
    _, rows = run(f"SELECT n FROM ({filled}) f WHERE w = to_timestamp(24) ORDER BY k")
    assert rows == [(carried(points, 24),) for points in SERIES.values()]


@pytest.mark.parametrize(
    "bounds", [f"{START}, {FINISH}", f"'Asia/Tokyo', {START}, {FINISH}", f"finish => {FINISH}, start => {START}"]
)
def test_explicit_bounds_add_windows_but_remove_no_rows(run, bounds):
    _, rows = run(
        f"SELECT k, time_bucket_gapfill('1 second', time, {bounds}), locf(max(n)) FROM t GROUP BY 1, 2 ORDER BY 1, 2"
    )
    assert [row[2] for row in rows] == [
        carried(points, second) for points in SERIES.values() for second in sorted({*points, *range(5, 25)})
    ]


def test_the_postgres_dialect_fills_a_range_without_rows():
    db = MemoryTables().create("t", "n INT32", [(1, 1)])
    _, rows = db.postgres_query(f"SELECT {WINDOW}, locf(max(n), 7) FROM t WHERE {RANGE} GROUP BY 1")
    assert [(time.second, n) for time, n in rows] == [(second, 7) for second in range(5, 25)]


@pytest.mark.parametrize(
    ("call", "clause", "message"),
    [
        ("locf(max(n))", "k", "needs time_bucket_gapfill"),
        ("max(locf(n))", WINDOW, "not allowed in an aggregate"),
        ("1", f"{WINDOW} HAVING locf(max(n)) > 0", "not allowed in HAVING"),
        ("locf(n)", WINDOW, "must appear in GROUP BY"),
        ("locf(prev => 1)", WINDOW, "needs a value"),
        ("locf(max(n), NULL, max(n) > 1)", WINDOW, "true or false"),
        ("interpolate(max(k))", WINDOW, "needs a number"),
        ("interpolate(max(n), 1)", WINDOW, "write prev and next"),
        ("1", "time_bucket_gapfill('1 day', time, k)", "must be a constant"),
    ],
)
def test_misuse_is_explained(run, call, clause, message):
    with pytest.raises(CallerError, match=message):
        run(f"SELECT {call} FROM t WHERE {RANGE} GROUP BY {clause}")
