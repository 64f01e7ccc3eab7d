"""The queries of docs/recipes.md give the results of plain Python, in both dialects."""

import random
import re
from collections import Counter
from datetime import datetime
from itertools import groupby, pairwise
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import NOW_MS, MemoryTables

BERLIN, HOUR = ZoneInfo("Europe/Berlin"), 3_600_000
PAGE = (Path(__file__).parents[2] / "docs" / "recipes.md").read_text()
CREATE, ENERGY, STATES, EPISODES, SILENT, LATEST, FUTURE, P95, MEAN = re.findall(r"```sql\n(.*?)\n```", PAGE, re.DOTALL)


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
    db = MemoryTables().create("meters", CREATE.partition("(")[2].rstrip(")"), METERS["a"] + METERS["b"])

    def rows(text):
        return [
            tuple(cell.timestamp() * 1_000 if isinstance(cell, datetime) else cell for cell in row)
            for row in getattr(db, request.param)(text, zone=BERLIN)[1]
        ]

    return rows


def test_daily_energy_adds_up_to_the_increase(run):
    expected = Counter()
    for meter, rows in METERS.items():
        for (_, _, before, *_), (time, _, after, *_) in pairwise(rows):
            day = datetime.fromtimestamp(time // 1_000 - 1, BERLIN).replace(hour=0, minute=0, second=0)
            expected[meter, day.timestamp() * 1_000] += after if after < before else after - before
    assert {(meter, day): energy for meter, day, energy in run(ENERGY) if energy} == expected
    assert run("SELECT increase(kwh) FROM meters") == [(expected.total(),)]


def test_time_in_a_state(run):
    expected = Counter()
    for meter, rows in METERS.items():
        for row, following in pairwise(row for row in rows if row[4]):
            expected[meter, row[4]] += (following[0] - row[0]) / HOUR
    assert {(meter, state): float(hours) for meter, state, hours in run(STATES)} == pytest.approx(dict(expected))


def test_episodes_above_a_limit(run):
    groups = (group for rows in METERS.values() for group in groupby(rows, lambda row: row[3] > 5))
    episodes = [list(rows) for is_above, rows in groups if is_above]
    expected = [(rows[0][1], rows[0][0], rows[-1][0], len(rows), max(row[3] for row in rows)) for rows in episodes]
    assert run(EPISODES) == expected
    having = re.search("`(HAVING .*?)`", PAGE)[1]
    long_episodes = [row for row in expected if row[2] - row[1] >= 2 * HOUR]
    assert run(EPISODES.replace("ORDER BY 1", f"{having} ORDER BY 1")) == long_episodes != []


@pytest.mark.parametrize("source", ["meters", "meters m", "(SELECT * FROM meters)"])
@pytest.mark.parametrize("pattern", ["A+", "^A{2,} B*? | C$", "A {- B -} C?"])
def test_match_recognize_is_refused_with_the_recipe(run, source, pattern):
    with pytest.raises(CallerError, match=r"MATCH_RECOGNIZE is not supported.*recipes.md#episodes-above-a-limit"):
        run(f"SELECT * FROM {source} match_recognize (ORDER BY time PATTERN ({pattern}) DEFINE A AS power > 5) AS r")


def test_silent_devices_and_latest_rows_read_only_latest_values(run):
    assert run(SILENT) == [("a", METERS["a"][-1][0])]
    assert run(LATEST) == [(meter, rows[-1][0], rows[-1][3]) for meter, rows in METERS.items()]
    assert all("Pushed latest values" in str(run(f"EXPLAIN {text}")) for text in (SILENT, LATEST))


@pytest.mark.parametrize("dialect", ["query", "postgres_query"])
def test_readings_in_the_future_are_reported_and_hide_nothing(dialect):
    rows = [(NOW_MS - 2 * HOUR, "dead", 1.0), (NOW_MS + 60_000, "fast", 2.0), (NOW_MS, "live", 3.0)]
    rows += [(2_085_978_496_000, meter, -20.0) for meter in ("dead", "live")]
    query = getattr(MemoryTables().create("meters", "meter STRING TAG, power DOUBLE", rows), dialect)
    assert [row[0] for row in query(SILENT)[1]] == ["dead"]
    assert [row[2] for row in query(LATEST)[1]] == [1.0, 2.0, 3.0]
    assert [row[0] for row in query(FUTURE)[1]] == ["dead", "live"]


@pytest.mark.parametrize("meter", METERS)
def test_percentile_and_time_weighted_means(run, meter):
    times, _, _, power, _ = zip(*METERS[meter], strict=True)
    assert dict(run(P95))[meter] == pytest.approx(np.percentile(power, 95))
    assert dict(run(MEAN))[meter] == pytest.approx(np.average(power[:-1], weights=np.diff(times)))
    linear = dict(run(MEAN.replace(", 'previous'", "")))[meter]
    assert linear == pytest.approx(np.trapezoid(power, times) / np.ptp(times))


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


@pytest.mark.parametrize("call", ["increase(kwh{})", "sum(counter_diff(kwh{}))"])
def test_the_error_for_a_counter_over_a_join_names_the_argument_that_corrects_it(run, call):
    rows = "meters m JOIN (SELECT DISTINCT ON (meter) meter, time FROM meters) installed USING (meter)"
    with pytest.raises(CallerError, match=r"pass one as the last argument, such as m\.time"):
        run(f"SELECT {call.format('')} FROM {rows}")
    assert run(f"SELECT {call.format(', m.time')} FROM {rows}") == run("SELECT increase(kwh) FROM meters")
