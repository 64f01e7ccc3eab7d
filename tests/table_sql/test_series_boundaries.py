"""Functions of a series stay within a device, and neither lose nor invent growth."""

import math
import random
from collections import defaultdict
from itertools import pairwise

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.counter_model import plain_step
from tests.support.memory_tables import MemoryTables

HOUR = 3_600_000
DEVICES = ("north", "p1"), ("north", "p2"), ("south", "p1"), (None, "p3")
COLUMNS = "site STRING TAG, unit STRING TAG, v DOUBLE, state STRING"
BOTH_PORTS = pytest.mark.parametrize("port", ["query", "postgres_query"])
METHODS = pytest.mark.parametrize("method", ["PREVIOUS", "NEXT", "LINEAR", "PREVIOUS TIME_BOUND 2h"])


def plant(seed):
    """Return tables with a few hourly readings of each device, and those readings by device and hour."""
    rng = random.Random(seed)
    series = {
        device: {hour: rng.choice((None, 1_000.0 * n + rng.randrange(99))) for hour in sorted(rng.sample(range(12), 7))}
        for n, device in enumerate(DEVICES)
    }
    rows = [(hour * HOUR, *device, v, "on") for device, own in series.items() for hour, v in own.items()]
    return MemoryTables().create("m", COLUMNS, rows), series


def filled(readings, method):
    """Fill the values of one device, which are given by hour."""
    known = [(hour, v) for hour, v in readings.items() if v is not None]
    result = {}
    for hour in readings:
        before = max((each for each in known if each[0] <= hour), default=None)
        after = min((each for each in known if each[0] >= hour), default=None)
        if method == "LINEAR":
            share = before and after and (hour - before[0]) / max(after[0] - before[0], 1)
            result[hour] = None if share is None else before[1] + (after[1] - before[1]) * share
        else:
            nearest = after if method == "NEXT" else before
            result[hour] = nearest[1] if nearest and ("BOUND" not in method or hour - nearest[0] <= 2) else None
    return result


def by_device(db, text):
    """Run a query of time, site, unit and a value with and without the optimizer, and return the value by the rest."""
    results = [db.query(text, pushdown=pushdown)[1] for pushdown in (True, False)]
    first, second = ({(site, unit, time // HOUR): v for time, site, unit, v in rows} for rows in results)
    assert len(first) == len(results[0])
    assert first == pytest.approx(second)
    return first


def flat(series):
    return pytest.approx({(*device, hour): v for device, own in series.items() for hour, v in own.items()})


SOURCES = [
    "m",
    "(SELECT * FROM m ORDER BY time)",
    "(SELECT DISTINCT v, time, site, unit FROM m)",
    "(SELECT * FROM m WHERE unit = 'p1' UNION ALL SELECT * FROM m WHERE unit <> 'p1')",
    "(SELECT * FROM m WHERE time < 9000000 UNION SELECT * FROM m)",
    "(SELECT time, site, unit, max(v) AS v FROM m GROUP BY 1, 2, 3)",
    "(WITH w AS MATERIALIZED (SELECT * FROM m) SELECT * FROM w WHERE time IN (SELECT time FROM w))",
    "m JOIN (VALUES ('on')) s(state) USING (state)",
    "(VALUES ('on')) s(state) RIGHT JOIN m USING (state)",
]


@pytest.mark.parametrize("source", SOURCES)
def test_diff_restarts_at_each_device(source):
    db, series = plant(source)
    steps = {}
    for device, own in series.items():
        known = [(hour, v) for hour, v in own.items() if v is not None]
        steps[device] = dict.fromkeys(own) | {hour: v - before for (_, before), (hour, v) in pairwise(known)}
    assert by_device(db, f"SELECT time, site, unit, diff(v) FROM {source}") == flat(steps)
    grouped = f"SELECT date_bin(1h, time), site, unit, diff(max(v)) FROM {source} GROUP BY 1, 2, 3"
    assert by_device(db, grouped) == flat(steps)
    total = sum(step or 0 for own in steps.values() for step in own.values())
    assert db.query(f"SELECT sum(diff(v)) FROM (SELECT time, v FROM {source})")[1] == [(total,)]


@METHODS
@pytest.mark.parametrize("source", SOURCES)
def test_fill_stays_within_a_device(source, method):
    db, series = plant(source + method)
    expected = {device: filled(own, method) for device, own in series.items()}
    assert by_device(db, f"SELECT time, site, unit, v FROM {source} FILL METHOD {method}") == flat(expected)


@METHODS
def test_fill_of_a_union_and_of_added_windows(method):
    db, series = plant(method)
    side = "SELECT time, site, unit, v FROM m WHERE time"
    union = f"{side} < {5 * HOUR} UNION ALL {side} >= {5 * HOUR} FILL METHOD {method}"
    assert by_device(db, union) == flat({device: filled(own, method) for device, own in series.items()})
    windows = f"SELECT date_bin_gapfill(1h, time), site, unit, avg(v) FROM m WHERE time >= 0 AND time < {12 * HOUR}"
    expected = {device: filled(dict.fromkeys(range(12)) | own, method) for device, own in series.items()}
    assert by_device(db, f"{windows} GROUP BY 1, 2, 3 FILL METHOD {method}") == flat(expected)


@METHODS
@pytest.mark.parametrize("rows", ["g LEFT JOIN m", "m RIGHT JOIN g", "g FULL JOIN m", "m FULL JOIN g"])
def test_unmatched_rows_are_filled_from_the_device_that_the_join_gives_them(rows, method):
    db, series = plant(rows + method)
    del series[None, "p3"]
    db.rows["m"] = [row for row in db.rows["m"] if row["site"]]
    hours = range(0, 12, 2 if "FULL" in rows else 1)
    db.create("g", "site STRING TAG, unit STRING TAG", [(hour * HOUR, *device) for device in series for hour in hours])
    expected = {device: filled(dict.fromkeys(hours) | own, method) for device, own in series.items()}
    text = f"SELECT time, site, unit, v FROM {rows} USING (time, site, unit) FILL METHOD {method}"
    assert by_device(db, text) == flat(expected)


GRID = f"SELECT h, 'south', 'p1', v FROM (SELECT n * {HOUR} AS h FROM generate_series(0, 11) g(n)) g LEFT JOIN"


@pytest.mark.parametrize(
    "right",
    [
        "m ON time = h AND site = 'south' AND unit = 'p1'",
        "(SELECT * FROM m WHERE site = 'south' AND unit = 'p1') ON time = h",
        "(SELECT time, max(v) AS v FROM m WHERE site = 'south' GROUP BY 1) ON time = h",
    ],
)
def test_one_device_is_filled_along_a_series_of_times(right):
    db, series = plant(right)
    expected = filled(dict.fromkeys(range(12)) | series["south", "p1"], "PREVIOUS")
    assert by_device(db, f"{GRID} {right} FILL METHOD PREVIOUS") == flat({("south", "p1"): expected})


def side_by_side(signals, method):
    """Return the rows of several signals at all their hours, each filled on its own."""
    hours = sorted({hour for own in signals for hour in own})
    columns = [filled(dict.fromkeys(hours) | own, method) for own in signals]
    return [pytest.approx((hour * HOUR, *(column[hour] for column in columns))) for hour in hours]


@METHODS
@pytest.mark.parametrize(
    "text",
    [
        "SELECT time, a.v, b.v, c.v FROM a FULL JOIN b USING (time) FULL JOIN c USING (time)",
        "SELECT coalesce(a.time, b.time, c.time), a.v, b.v, c.v FROM a FULL JOIN b ON a.time = b.time "
        "FULL JOIN c ON c.time IN (a.time, b.time)",
        "SELECT time, a.v, b.v, c.v FROM (SELECT DISTINCT time FROM m WHERE site IS NOT NULL) g "
        "LEFT JOIN a USING (time) LEFT JOIN b USING (time) LEFT JOIN c USING (time)",
        "SELECT time, a.v, b.v, c.v FROM (SELECT time FROM a UNION SELECT time FROM b UNION SELECT time FROM c) g "
        "LEFT JOIN a USING (time) LEFT JOIN b USING (time) LEFT JOIN c USING (time)",
    ],
)
def test_devices_that_are_joined_side_by_side_are_filled_at_all_times(text, method):
    db, series = plant(text + method)
    sides = ", ".join(
        f"{name} AS (SELECT time, v FROM m WHERE site = '{site}' AND unit = '{unit}')"
        for name, (site, unit) in zip("abc", DEVICES, strict=False)
    )
    expected = side_by_side([series[device] for device in DEVICES[:3]], method)
    for pushdown in True, False:
        assert db.query(f"WITH {sides} {text} FILL METHOD {method} ORDER BY 1", pushdown=pushdown)[1] == expected


@METHODS
def test_a_chain_of_full_joins_is_filled_for_each_device(method):
    db, tables = MemoryTables(), []
    for name in "abcd":
        source, series = plant(name + method)
        rows = [(row["time"], row["site"], row["unit"], row["v"], "on") for row in source.rows["m"] if row["site"]]
        db.create(name, COLUMNS, rows)
        tables.append(series)
    joins = " ".join(f"FULL JOIN {name} USING (time, site, unit)" for name in "bcd")
    text = f"SELECT time, a.v, b.v, c.v, d.v FROM a {joins} FILL METHOD {method} ORDER BY site, unit, time"
    expected = [row for device in DEVICES[:3] for row in side_by_side([each[device] for each in tables], method)]
    assert db.query(text)[1] == expected


def test_groups_of_one_series_are_ordered_by_numbers_and_by_derived_times():
    db = MemoryTables().create("m", COLUMNS, [(hour * HOUR, "s", u, hour**2, "on") for hour in range(4) for u in "ab"])
    hours = "(SELECT unit, extract(hour FROM time) AS h, v FROM m)"
    for text in (
        f"SELECT unit, diff(max(v)) FROM {hours} GROUP BY unit, h",
        f"SELECT unit, diff(v) FROM (SELECT unit, max(v) AS v FROM {hours} GROUP BY unit, h)",
        "SELECT unit, diff(max(v)) FROM CAPACITY(m, 1) GROUP BY unit, window_index",
    ):
        assert db.query(f"{text} ORDER BY 1, 2")[1] == [(u, step) for u in "ab" for step in (1, 3, 5, None)], text


def test_devices_can_be_crossed_on_request():
    db = MemoryTables().create("m", COLUMNS, [(1, "s", "a", 5, "on"), (2, "s", "b", None, "on")])
    assert db.query("SELECT time, site, v FROM m FILL METHOD PREVIOUS FILL_GROUP 2")[1] == [(1, "s", 5), (2, "s", 5)]
    assert db.query("SELECT time, 0, v FROM m FILL METHOD PREVIOUS FILL_GROUP 2")[1] == [(1, 0, 5), (2, 0, 5)]
    sessions = "SELECT count(DISTINCT window_start) FROM SESSION(DATA => m {}, GAP => 5ms)"
    assert [db.query(sessions.format(keys))[1] for keys in ("", "PARTITION BY true")] == [[(2,)], [(1,)]]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (f"{GRID} m ON time = h FILL METHOD PREVIOUS", "FILL_GROUP"),
        (f"SELECT * FROM ({GRID} m ON time = h AND site = 'north') FILL METHOD NEXT", "FILL_GROUP"),
        ("SELECT time, v FROM m UNION SELECT time, v FROM m FILL METHOD LINEAR", "FILL_GROUP"),
        ("SELECT diff(v) FROM (SELECT DISTINCT time, unit, v FROM m)", "select all tags"),
        ("SELECT sum(counter_diff(v)) FROM (SELECT time, v FROM m EXCEPT SELECT time, v + 1 FROM m)", "all tags"),
        ("SELECT * FROM CAPACITY((SELECT DISTINCT time, v FROM m), 2)", "PARTITION BY"),
    ],
)
def test_an_unknown_device_is_refused(text, advice):
    with pytest.raises(CallerError, match=advice):
        plant(0)[0].query(text)


def test_distinct_rows_of_one_device_need_no_tags():
    db, _ = plant(0)
    one = "FROM m WHERE site = 'north' AND unit = 'p2'"
    text = "SELECT time, diff(v) FROM (SELECT {} time, v {}) ORDER BY 1"
    assert db.query(text.format("DISTINCT", one)) == db.query(text.format("", one))


DIVIDING = [
    "m GROUP BY date_trunc('hour', time)",
    "m GROUP BY unit, time::date",
    "m GROUP BY state",
    "(SELECT *, extract(hour FROM time) AS h FROM m) s GROUP BY unit, h",
    "m JOIN generate_series(TIMESTAMPTZ '1970-01-01', TIMESTAMPTZ '1970-01-02', INTERVAL '2 hours') g(h) "
    "ON time >= h AND time < h + INTERVAL '2 hours' GROUP BY h",
]


@BOTH_PORTS
@pytest.mark.parametrize("rows", DIVIDING)
@pytest.mark.parametrize(("function", "advice"), [("increase", "counter_diff"), ("time_weighted_avg", "HOLD")])
def test_groups_that_divide_a_device_are_refused(port, rows, function, advice):
    run = getattr(plant(0)[0], port)
    for calls in "{0}(v)", "{0}(v, within_group => false)", "{0}(v, within_group => true), {0}(v)":
        with pytest.raises(CallerError, match=advice):
            run(f"SELECT {calls.format(function)} FROM {rows}")
    assert run(f"SELECT {function}(floor(v / 1000), within_group => true) FROM {rows}")[1]


def test_a_saved_query_with_a_refused_form_fails_and_can_be_replaced(monkeypatch):
    db, _ = plant(0)
    text = "SELECT unit, date_bin(1h, time) AS time, {} AS growth FROM m GROUP BY 1, 2"
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("iotdb_cluster.table_sql.planner.check_readings", lambda *_: None)
        db.create_view("hourly", text.format("increase(v)"))
    with pytest.raises(CallerError, match="counter_diff"):
        db.query("SELECT * FROM hourly")
    db.create_view("hourly", text.format("sum(counter_diff(v, strict => false))"))
    assert db.query("SELECT * FROM hourly")[1]


@pytest.mark.parametrize("kind", ["DOUBLE", "FLOAT", "INT32", "INT64"])
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_a_meter_with_small_dips_has_grown_by_its_consumption(port, pushdown, kind):
    rng = random.Random(kind)
    rows, consumed, last_steps = [], defaultdict(int), {}
    for unit in "abc":
        readings = [register := rng.randrange(5_000, 90_000)]
        for _ in range(30):
            readings.append(register - rng.randrange(math.ceil(register / 100)))
            consumed[unit] += (growth := rng.randrange(50))
            readings.append(register := register + growth)
        last_steps[unit] = plain_step(*readings[-2:])
        rows += [(1_000 * second, unit, reading) for second, reading in enumerate(readings)]
    db = MemoryTables().create("m", f"unit STRING TAG, kwh {kind}", rows)
    run = getattr(db, port)
    text = "SELECT unit, increase(kwh), sum(counter_diff(kwh)), 60 * rate(kwh), irate(kwh) FROM m GROUP BY 1 ORDER BY 1"
    expected = [(unit, total, total, pytest.approx(total), last_steps[unit]) for unit, total in consumed.items()]
    assert run(text, pushdown=pushdown)[1] == expected
    assert not db.warnings
    held = run("SELECT unit, sum(counter_diff(kwh)) FROM HOLD(m) GROUP BY 1", pushdown=pushdown)[1]
    assert dict(held) == pytest.approx(consumed)


@pytest.mark.parametrize(("reading", "step"), [(991, -9), (990, 990), (0, 0)])
def test_a_fall_of_one_percent_is_a_reset(reading, step):
    db = MemoryTables().create("m", "n INT64", [(1, 1_000), (2, reading)])
    assert db.query("SELECT increase(n, strict => false), sum(counter_diff(n, strict => false)) FROM m")[1] == [
        (step, step)
    ]
