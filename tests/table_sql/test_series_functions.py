"""Rates, FILL METHOD NEXT and the windows by rows give the results of plain Python."""

import random
from itertools import accumulate, groupby, pairwise

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables


def readings(device):
    """Return a counter with resets and nulls, at irregular times."""
    rng = random.Random(device)
    values = accumulate(rng.randrange(9) for _ in range(60))
    times = sorted(rng.sample(range(0, 100_000, 7), 60))
    return [(time, None if rng.random() < 0.3 else value % 40) for time, value in zip(times, values, strict=True)]


SERIES = {device: readings(device) for device in "abc"}


@pytest.fixture(scope="module")
def db():
    rows = [(time, device, value) for device, series in SERIES.items() for time, value in series]
    return MemoryTables().create("t", "k STRING TAG, v INT32", rows)


def expected_rates(points, start, end):
    """Return rate, delta and irate, and then increase, rate and delta of the window. Times are in seconds."""
    if len(points) < 2:
        return [None] * 6
    times, values = zip(*points, strict=True)
    steps = [after if after < before else after - before for before, after in pairwise(values)]
    span = times[-1] - times[0]
    interval = span / len(steps)
    lead, tail = (gap if gap < 1.1 * interval else interval / 2 for gap in (times[0] - start, end - times[-1]))
    slope = sum(steps) / span
    increase = slope and slope * (min(lead, values[0] / slope) + span + tail)
    delta = values[-1] - values[0]
    last_slope = steps[-1] / (times[-1] - times[-2])
    return [slope, delta, last_slope, increase, increase / (end - start), delta * (lead + span + tail) / span]


@pytest.mark.parametrize("source", ["t", "(SELECT * FROM t UNION ALL SELECT * FROM t)"])
@pytest.mark.parametrize(("precision", "per_second"), [("ms", 1e3), ("us", 1e6)])
def test_rates(db, source, precision, per_second):
    calls = ", ".join(f"{name}(v, time, window_start, window_end)" for name in ("increase", "rate", "delta"))
    windows = f"TUMBLE(DATA => {source}, SIZE => 8000{precision})"
    text = f"SELECT k, window_start, rate(v), delta(v), irate(v), {calls} FROM {windows} GROUP BY 1, 2"
    rows = db.query(text, precision=precision)[1]
    assert len(rows) > 30
    for device, start, *results in rows:
        points = [(t / per_second, v) for t, v in SERIES[device] if v is not None and start <= t < start + 8_000]
        assert results == pytest.approx(expected_rates(points, start / per_second, (start + 8_000) / per_second))


def test_rates_with_a_filter_on_the_postgres_port(db):
    call = "rate(v, time, '1970-01-01 00:00Z', to_timestamp(100.0005)) FILTER (WHERE v > 9)"
    points = [(time / 1e3, value) for time, value in SERIES["a"] if value and value > 9]
    ((rate,),) = db.postgres_query(f"SELECT {call} FROM t WHERE k = 'a'")[1]
    assert rate == pytest.approx(expected_rates(points, 0, 100.0005)[4])


def test_rates_equal_those_of_iotdb():
    db = MemoryTables().create("t", "v DOUBLE", [(1_000 * n, v) for n, v in enumerate((1.0, 3.0, 6.0, 7.0, 9.0), 1)])
    calls = "rate(v, time, 0, 6000), increase(v, time, 0, 6000), delta(v, time, 0, 6000), irate(v, time)"
    assert db.query(f"SELECT {calls} FROM t")[1] == [(1.8333333333333333, 11.0, 12.0, 2.0)]


@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("SELECT irate(v) FROM t", "one device"),
        ("SELECT rate(v, time, 0) FROM t", "both start and end"),
        ("SELECT rate(v, time, 0, 50000) FROM t GROUP BY k", "between start and end"),
        ("SELECT delta(v, time, time, 100000) FROM t GROUP BY k", "one window"),
        ("FROM CAPACITY(t, 2, 0)", "SLIDE of CAPACITY must be a positive"),
        ("FROM CAPACITY(t, 1000000, 1)", "at most 100,000 windows"),
        ("FROM VARIATION(t, 'v', 1, 'no')", "true or false"),
    ],
)
def test_invalid_calls_are_refused(db, text, reason, pushdown):
    with pytest.raises(CallerError, match=reason):
        db.query(text, pushdown=pushdown)


@pytest.mark.parametrize("bound", [None, 1_500])
@pytest.mark.parametrize(
    ("rest", "devices", "step"),
    [
        ("t FILL METHOD NEXT {} FILL_GROUP 2", "abc", 1),
        ("t WHERE k = 'a' FILL METHOD NEXT {}", "a", 1),
        ("(SELECT * FROM t WHERE k = 'b' ORDER BY time DESC) FILL METHOD NEXT {}", "b", -1),
    ],
)
def test_fill_with_the_next_value(db, rest, devices, step, bound):
    expected = []
    for device in devices:
        series = SERIES[device][::step]
        for index, (time, _) in enumerate(series):
            later = (v for t, v in series[index:] if v is not None and (bound is None or abs(t - time) <= bound))
            expected.append((time, device, next(later, None)))
    text = "SELECT time, k, v FROM " + rest.format(f"TIME_BOUND {bound}ms" if bound else "")
    assert db.query(text)[1] == expected
    first_gap = [value for _, value in SERIES[devices[0]][::step]].index(None) + 1
    assert db.query(f"{text} LIMIT {first_gap}")[1] == expected[:first_gap]


@pytest.mark.parametrize(("size", "slide"), [(3, 2), (2, 5), (4, 4), (7, 1)])
def test_sliding_windows_of_rows(db, size, slide):
    expected = [
        (device, start // slide, time)
        for device, series in SERIES.items()
        for start in range(0, len(series), slide)
        for time, _ in series[start : start + size]
        if time > 9_000
    ]
    windows = f"CAPACITY(DATA => t PARTITION BY k, SIZE => {size}, SLIDE => {slide})"
    assert db.query(f"SELECT k, window_index, time FROM {windows} WHERE time > 9000 ORDER BY 1, 2, 3")[1] == expected


@pytest.mark.parametrize("delta", [0, 6])
def test_a_run_of_nulls_can_be_a_window_of_variation(db, delta):
    expected = []
    for series in SERIES.values():
        index = -1
        for is_null, values in groupby((value for _, value in series), lambda value: value is None):
            first = None
            for position, value in enumerate(values):
                if position == 0 or (not is_null and abs(value - first) > delta):
                    index += 1
                    first = value
                expected.append((index,))
    text = f"SELECT window_index FROM VARIATION(t PARTITION BY k, 'v', {delta}{{}}) ORDER BY k, time"
    assert db.query(text.format(", IGNORE_NULL => false"))[1] == expected
    assert db.query(text.format(", IGNORE_NULL => true")) == db.query(text.format(""))


@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize("over", ["", "OVER ()"])
def test_correlation_is_null_for_a_constant_and_takes_times(db, over, pushdown):
    pairs = ("v, v * 0", "0.1, v", "v, if(v IS NULL, 2, 1)", "v, time")
    row = db.query(f"SELECT {', '.join(f'corr({pair}) {over}' for pair in pairs)} FROM t", pushdown=pushdown)[1][0]
    points = [point for series in SERIES.values() for point in series if point[1] is not None]
    assert row == (None, None, None, pytest.approx(np.corrcoef(points, rowvar=False)[0, 1]))
