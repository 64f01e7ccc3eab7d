"""The functions that compare a reading with the previous one are not confused by copies of a row."""

from collections import defaultdict
from itertools import pairwise

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

READINGS = {
    "m1": [(0, 100), (3, 110), (4, None), (9, 110), (13, 4), (21, 10)],
    "m2": [(0, None), (3, 7), (12, 19), (13, 20)],
    None: [(3, 1), (22, 3)],
}
AREAS = {"m1": ["hall", "site"], "m2": ["site", "yard", "east"]}
TWICE = "SELECT time, meter, kwh, {} AS part FROM meters"
# Each source has the columns time, meter, kwh and part. The function lists the parts of a row.
SOURCES = {
    "(SELECT m.*, area AS part FROM meters m JOIN areas a ON a.meter = m.meter)": lambda meter, _: AREAS.get(meter, []),
    "(SELECT m.*, area AS part FROM areas a RIGHT JOIN meters m USING (meter))": lambda meter, _: AREAS.get(
        meter, [None]
    ),
    **{
        f"(WITH RECURSIVE up AS ({start} UNION {step}) SELECT * FROM up)": lambda *_: [1, 2, 3]
        for start, step in (
            (TWICE.format(1), "ALL SELECT time, meter, kwh, part + 1 FROM up WHERE part < 3"),
            (TWICE.format(1), "SELECT time, meter, kwh, least(part + 1, 3) FROM up"),
            (
                "SELECT meter AS node, *, 1 AS part FROM meters",
                "SELECT 'hall', time, meter, kwh, part + 1 FROM up WHERE part < 3",
            ),
            (
                "SELECT time, upper(meter) AS name, lower(meter) AS meter, kwh, 1 AS part FROM meters",
                "ALL SELECT time, 'hall', meter, kwh, n FROM up JOIN (VALUES (2), (3)) v(n) ON n = part + 1",
            ),
        )
    },
    "meters CROSS JOIN (VALUES (1), (2), (2)) v(part)": lambda *_: [1, 2, 2],
    "meters, unnest(ARRAY[1, 2]) u(part)": lambda *_: [1, 2],
    "(SELECT *, unnest(ARRAY[1, 2]) AS part FROM meters)": lambda *_: [1, 2],
    f"({TWICE.format(1)} UNION ALL {TWICE.format(2)} WHERE time > 3)": lambda _, time: [1, 2] if time > 3 else [1],
    "(SELECT time, meter, max(kwh) kwh, part FROM meters, unnest(ARRAY[1, 2]) v(part) GROUP BY ALL)": lambda *_: [
        1,
        2,
    ],
    "(SELECT *, window_start AS part FROM HOP(DATA => meters, SIZE => 10ms, SLIDE => 5ms))": lambda _, time: [
        start for start in range(-5, 25, 5) if start <= time < start + 10
    ],
    "(SELECT *, window_end AS part FROM CUMULATE(DATA => meters, SIZE => 15ms, STEP => 5ms))": lambda _, time: [
        end for end in range(5, 35, 5) if time < end <= time - time % 15 + 15
    ],
}


@pytest.fixture(scope="module")
def db():
    rows = [(time, meter, kwh) for meter, readings in READINGS.items() for time, kwh in readings]
    areas = [(0, area, meter) for meter, names in AREAS.items() for area in names]
    tables = MemoryTables().create("meters", "meter STRING TAG, kwh INT64", rows)
    return tables.create("areas", "area STRING TAG, meter STRING TAG", areas)


def growth(before, after):
    return after if after < before else after - before


def steps_of(readings):
    known = [(time, kwh) for time, kwh in readings if kwh is not None]
    return {time: float(growth(before, after)) for (_, before), (time, after) in pairwise(known)}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("pushdown", [True, False])
def test_every_copy_of_a_row_has_its_counter_diff(db, source, pushdown):
    expected = [
        (meter, time, part, steps_of(readings).get(time))
        for meter, readings in READINGS.items()
        for time, _ in readings
        for part in SOURCES[source](meter, time)
    ]
    _, rows = db.query(f"SELECT meter, time, part, counter_diff(kwh) FROM {source}", pushdown=pushdown)
    assert sorted(rows, key=repr) == sorted(expected, key=repr)
    totals = defaultdict(float)
    for _, _, part, step in expected:
        totals[part] += step or 0
    text = f"SELECT part, coalesce(sum(counter_diff(kwh)), 0) FROM {source} GROUP BY 1"
    assert dict(db.query(text, pushdown=pushdown)[1]) == totals


@pytest.mark.parametrize("source", SOURCES)
def test_increase_and_weighted_mean_count_a_reading_once_in_each_group(db, source):
    groups = defaultdict(lambda: defaultdict(dict))
    for meter, readings in READINGS.items():
        for time, kwh in readings:
            for part in SOURCES[source](meter, time) if kwh is not None else ():
                groups[part][meter][time] = kwh
    option = ", within_group => true" if "window_" in source else ""
    _, rows = db.query(f"SELECT part, increase(kwh{option}), time_weighted_avg(kwh{option}) FROM {source} GROUP BY 1")
    assert {part for part, increase, _ in rows if increase is not None} == groups.keys()
    for part, increase, mean in (row for row in rows if row[0] in groups):
        pairs = [pair for series in groups[part].values() for pair in pairwise(series.items())]
        assert increase == sum(growth(before, after) for (_, before), (_, after) in pairs)
        if pairs:
            area = sum((end - start) * (before + after) / 2 for (start, before), (end, after) in pairs)
            assert mean == pytest.approx(area / sum(end - start for (start, _), (end, _) in pairs))


def test_a_weighted_mean_of_single_readings_does_not_count_their_copies(db):
    text = "SELECT time_weighted_avg(kwh, m.time) FROM meters m JOIN areas USING (meter) WHERE m.time = 3"
    assert db.query(text)[1] == [((110 + 7) / 2,)]


def test_energy_of_a_meter_counts_for_each_of_its_areas():
    db = MemoryTables().create("meters", "meter STRING TAG, kwh DOUBLE", [(1, "m1", 100.0), (2, "m1", 110.0)])
    db.create("areas", "area STRING TAG, meter STRING TAG", [(0, "hall", "m1"), (0, "site", "m1")])
    text = (
        "SELECT area, sum(counter_diff(kwh, m.time)), increase(kwh, m.time) "
        "FROM meters m JOIN areas a ON a.meter = m.meter GROUP BY 1 ORDER BY 1"
    )
    assert db.query(text)[1] == db.postgres_query(text)[1] == [("hall", 10, 10), ("site", 10, 10)]


def test_counter_diff_is_repeated_with_the_rows_of_a_set_in_the_select_list(db):
    text = "SELECT unnest(ARRAY[1, 2]), counter_diff(kwh) FROM meters WHERE meter IS NULL ORDER BY time"
    assert db.query(text)[1] == db.postgres_query(text)[1] == [(1, None), (2, None), (1, 2), (2, 2)]


@pytest.mark.parametrize("call", ["sum(counter_diff(kwh + part))", "increase(kwh + part)"])
def test_different_readings_with_one_time_are_refused(db, call):
    with pytest.raises(CallerError, match="two different readings have the same time"):
        db.query(f"SELECT {call} FROM meters, (VALUES (1), (2), (1)) v(part)")


def test_counter_diff_accepts_the_extreme_times():
    db = MemoryTables().create("t", "n INT64", [(-(2**63), 1), (2**63 - 1, 5)])
    assert db.query("SELECT sum(counter_diff(n)) FROM t, (VALUES (1), (2))")[1] == [(8,)]


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
@pytest.mark.parametrize(
    "rows",
    [
        # The readings move up a hierarchy without their tag.
        "SELECT time, kwh, lower(meter) AS node FROM meters WHERE meter IS NOT NULL "
        "UNION ALL SELECT r.time, kwh, area FROM r JOIN areas ON meter = node",
        # They enter in a step.
        "SELECT CAST(NULL AS TIMESTAMPTZ) AS time, CAST(NULL AS BIGINT) AS kwh, 'none' AS node "
        "UNION ALL SELECT m.time, m.kwh, 'site' FROM r, meters m WHERE node = 'none' AND meter IS NOT NULL",
        # Each step combines a device's next reading with the previous step.
        "SELECT time, kwh, 'site' AS node, meter FROM meters WHERE meter IS NOT NULL AND extract(epoch FROM time) = 0 "
        "UNION SELECT m.time, m.kwh + coalesce(0 * r.kwh, 0), node, m.meter FROM r JOIN meters m USING (meter)",
        "SELECT time, kwh, 'site' AS node, meter FROM meters WHERE meter IS NOT NULL AND extract(epoch FROM time) = 0 "
        "UNION ALL SELECT m.time, m.kwh + coalesce(0 * r.kwh, 0), node, r.meter FROM r JOIN meters m USING (meter) "
        "WHERE m.time > r.time",
    ],
)
def test_a_recursion_keeps_devices_apart(db, run, rows):
    values = [[kwh for _, kwh in READINGS[meter] if kwh is not None] for meter in AREAS]
    expected = sum(growth(*pair) for series in values for pair in pairwise(series))
    assert run(db, f"WITH RECURSIVE r AS ({rows}) SELECT increase(kwh) FROM r WHERE node = 'site'")[1] == [(expected,)]


def test_the_elements_of_an_array_keep_their_device(db):
    elements = "SELECT unnest(ARRAY[time]) AS time, unnest(ARRAY[kwh]) AS kwh FROM meters"
    assert db.query(f"SELECT increase(kwh) FROM ({elements})")[1] == [(10 + 4 + 6 + 13 + 2,)]
