"""Counters and time-weighted means follow each device, also through unions, groups and joins, in both dialects."""

import random
from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import NOW_MS, MemoryTables

BERLIN, HOUR = ZoneInfo("Europe/Berlin"), 3_600_000
COLUMNS = "meter STRING TAG, kwh DOUBLE, power DOUBLE, state STRING"


def readings(meter):
    """Return irregular readings around a clock change, with one reset. Only meter b still reports."""
    rng, start = random.Random(meter), int(datetime(2025, 3, 28, tzinfo=BERLIN).timestamp()) * 1_000
    times = [start + hour * HOUR for hour in sorted({24, *rng.sample(range(120), 60)})] + [NOW_MS] * (meter == "b")
    return [
        (time, meter, (index % 40) ** 2 + ord(meter), rng.uniform(0, 9), rng.choice(("on", "off", None)))
        for index, time in enumerate(times)
    ]


METERS = {meter: readings(meter) for meter in "ab"}


@pytest.fixture(params=["query", "postgres_query"])
def run(request):
    db = MemoryTables().create("meters", COLUMNS, METERS["a"] + METERS["b"])

    def rows(text):
        return [
            tuple(cell.timestamp() * 1_000 if isinstance(cell, datetime) else cell for cell in row)
            for row in getattr(db, request.param)(text, zone=BERLIN)[1]
        ]

    return rows


@pytest.mark.parametrize("meter", METERS)
def test_time_weighted_means(run, meter):
    times, _, _, power, _ = zip(*METERS[meter], strict=True)
    text = "SELECT meter, time_weighted_avg(power{}) FROM meters GROUP BY meter"
    assert dict(run(text.format(", 'previous'")))[meter] == pytest.approx(
        np.average(power[:-1], weights=np.diff(times))
    )
    assert dict(run(text.format("")))[meter] == pytest.approx(np.trapezoid(power, times) / np.ptp(times))


@pytest.mark.parametrize(
    ("rows", "factor"),
    [
        ("SELECT * FROM meters WHERE power < 5 UNION SELECT * FROM meters WHERE power > 3", 1),
        (" UNION ALL ".join(f"SELECT time, kwh FROM meters WHERE floor(power / 3) = {n}" for n in range(3)), 1),
        ("SELECT time, 'in' AS way, kwh FROM meters UNION ALL SELECT time, 'out', 2 * kwh FROM meters", 3),
        ("SELECT time, max(kwh) AS kwh FROM meters GROUP BY time, meter, state", 1),
    ],
)
def test_counters_keep_devices_apart_after_unions_and_groups(run, rows, factor):
    steps = [(before[2], after[2]) for device in METERS.values() for before, after in pairwise(device)]
    total = factor * sum(after if after < before else after - before for before, after in steps)
    assert run(f"SELECT increase(kwh), sum(counter_diff(kwh)) FROM ({rows}) AS combined") == [(total, total)]


@pytest.mark.parametrize("port", ["query", "postgres_query"])
@pytest.mark.parametrize("call", ["increase(n)", "sum(counter_diff(n))"])
@pytest.mark.parametrize("operator", ["UNION ALL", "UNION"])
@pytest.mark.parametrize("second", ["n FROM water", "spare FROM gas"])
def test_a_union_of_different_fields_must_say_whether_they_are_one_series(port, call, operator, second):
    columns = "meter STRING TAG, n DOUBLE, spare DOUBLE"
    db = MemoryTables().create(
        "gas", columns, [(1, "a", 20, None), (2, "a", 23, None), (3, "a", None, 700), (4, "a", None, 705)]
    )
    db.create("water", columns, [(3, "a", 700, None), (4, "a", 705, None)])

    def growth(left, right):
        rows = f"SELECT time, meter, {left} n FROM gas {operator} SELECT time, meter, {right} {second}"
        return getattr(db, port)(f"SELECT {call} FROM ({rows}) AS combined")[1]

    with pytest.raises(CallerError, match="select a constant string on each side"):
        growth("", "")
    assert growth("'gas' AS kind,", "'water',") == [(3 + 5,)]
    assert growth("'gas' AS kind,", "'gas',") == [(705 - 20,)]


@pytest.mark.parametrize("call", ["increase(kwh{})", "sum(counter_diff(kwh{}))"])
def test_the_error_for_a_counter_over_a_join_names_the_argument_that_corrects_it(run, call):
    rows = "meters m JOIN (SELECT DISTINCT ON (meter) meter, time FROM meters) installed USING (meter)"
    with pytest.raises(CallerError, match=r"pass one as the last argument, such as m\.time"):
        run(f"SELECT {call.format('')} FROM {rows}")
    assert run(f"SELECT {call.format(', m.time')} FROM {rows}") == run("SELECT increase(kwh) FROM meters")
