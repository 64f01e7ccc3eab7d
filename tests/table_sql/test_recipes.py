"""The queries of docs/recipes.md give the results of plain Python on untidy data, in both dialects.

The model steps through time in ticks of five minutes, on which all readings lie.
"""

import math
import random
import re
from collections import Counter, defaultdict
from datetime import datetime, timedelta
from functools import cache
from itertools import groupby, pairwise
from typing import NamedTuple

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.counter_model import tolerant_steps
from tests.support.memory_tables import NOW_MS, MemoryTables
from tests.support.recipes import BERLIN, PAGE, RECIPES, SETUP

HOUR = 3_600_000
TICKS_PER_HOUR = 12
TICK = HOUR // TICKS_PER_HOUR
MAX_AGE = 72 * HOUR


def ms(day, hour=0):
    return int(datetime(2025, 3, day, hour, tzinfo=BERLIN).timestamp()) * 1_000


def clock(time):
    return datetime.fromtimestamp(time // 1_000, BERLIN)


def day_of(time):
    return clock(time).replace(hour=0, minute=0, second=0).timestamp() * 1_000


def shift_of(time):
    local = clock(time)
    return (local.replace(minute=0) - timedelta(hours=(local.hour - 6) % 8)).timestamp() * 1_000


class Reading(NamedTuple):
    time: int
    meter: str
    kwh: float | None
    power: float | None
    state: str | None


def readings(meter, count, end):
    """Yield irregular readings with nulls, NaN, dips, passing zeros and resets."""
    rng = random.Random(meter)
    register = 25_000
    for index, time in enumerate(sorted({ms(26), end, *rng.sample(range(ms(26), end, TICK), count)})):
        register = 3 if index % 45 == 44 else register + rng.choice((0, 0, 1, 7))
        kwh = rng.choice((register, register, register - 0.5, register - 0.25, 0, None, math.nan))
        power = rng.choice((None, math.nan, *(rng.uniform(0, 9) for _ in range(6))))
        state = rng.choice(("run", "off", "fault", None))
        yield Reading(time, meter, register, 4, "run") if time == end else Reading(time, meter, kwh, power, state)


def positions(vehicle):
    rng = random.Random(vehicle)
    time = ms(30)
    for _ in range(60):
        time += rng.choice((1, 2, 5, 5, 6, 40)) * 60_000
        fix = rng.uniform(-17, -16), rng.choice((-1, 1)) * rng.uniform(179, 180)
        yield time, vehicle, *rng.choice((fix, fix, fix, (0, 0), (None, fix[1]), (fix[0], math.nan)))


# The values of m3 grow too old during the first day of the recipes.
METERS = {
    "m1": [*readings("m1", 200, ms(31, 9)), Reading(NOW_MS + 60_000, "m1", None, 1, None)],
    "m2": [*readings("m2", 25, ms(31)), Reading(NOW_MS + 900 * HOUR, "m2", None, 2, None)],
    "m3": [*readings("m3", 5, ms(26, 9)), Reading(ms(31, 5), "m3", 26_000, 3, "off")],
}
PRICES = [(ms(29, 9), 0.3), (ms(30, 3), -0.05), (ms(30, 17), 0.4)]
VEHICLES = {vehicle: list(positions(vehicle)) for vehicle in ("v1", "v2")}


@cache
def steps(meter):
    """Return the start, end and growth of each step of a meter's counter."""
    rows = [row for row in METERS[meter] if row.kwh and row.kwh > 0]
    growths = list(tolerant_steps([row.kwh for row in rows], 1))[1:]
    return [(first.time, second.time, kwh) for (first, second), kwh in zip(pairwise(rows), growths, strict=True)]


def held(meter, field, time):
    values = (getattr(row, field) for row in reversed(METERS[meter]) if time - MAX_AGE < row.time <= time)
    value = next((value for value in values if value is not None), None)
    return None if value is math.nan else value


@cache
def ticks():
    """Return each meter's growth, power and state during each tick of the two days."""
    return [
        Reading(
            time,
            meter,
            total(kwh * TICK / (end - start) for start, end, kwh in steps(meter) if start <= time < end),
            held(meter, "power", time),
            held(meter, "state", time),
        )
        for meter in METERS
        for time in range(ms(29), ms(31), TICK)
    ]


def total(values):
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def grouped(rows, key, results):
    """Return the keys and results of each group, sorted with nulls last."""
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    order = sorted(groups, key=lambda keys: [(each is None, each) for each in keys])
    return [(*keys, *results(groups[keys])) for keys in order]


def by_day(results):
    return grouped(ticks(), lambda row: (row.meter, day_of(row.time)), results)


def by_meter(results):
    return grouped(ticks(), lambda row: (row.meter,), results)


def powers(rows):
    return [row.power for row in rows if row.power is not None]


def reported_energy():
    days = Counter()
    for meter in METERS:
        for _, end, kwh in steps(meter):
            days[meter, day_of(end - 1) + 1] += kwh
    return [(*key, kwh) for key, kwh in days.items()]


def integral(rows):
    known = powers(rows)
    return (sum(known) / TICKS_PER_HOUR, len(known) / TICKS_PER_HOUR) if known else (None, None)


def tariffs(rows):
    peak = [row for row in rows if 7.5 <= clock(row.time).hour + clock(row.time).minute / 60 < 20]
    return total(row.kwh for row in rows), total(row.kwh for row in peak)


def cost(rows):
    periods = pairwise([*PRICES, (math.inf, None)])
    paid = sum(row.kwh * price for (start, price), (end, _) in periods for row in rows if start <= row.time < end)
    return paid, total(row.kwh for row in rows if row.time < PRICES[0][0])


def states_by_shift():
    rows = [row for row in ticks() if row.meter == "m1" and ms(29, 14) <= row.time < ms(30, 14)]
    return grouped(rows, lambda row: (shift_of(row.time), row.state), lambda rows: [len(rows) / TICKS_PER_HOUR])


def starts():
    changes = (pair for rows in METERS.values() for pair in pairwise(row for row in rows if row.state))
    rows = [later for earlier, later in changes if earlier.state != later.state == "run"]
    return grouped(rows, lambda row: (row.meter, shift_of(row.time)), lambda rows: [len(rows)])


def episodes():
    known = (row for rows in METERS.values() for row in rows if row.power not in (None, math.nan))
    runs = [list(run) for (_, is_above), run in groupby(known, lambda row: (row.meter, row.power > 5)) if is_above]
    return [(run[0].meter, run[0].time, run[-1].time, len(run), max(powers(run))) for run in runs]


def means(rows):
    return [function(powers(rows)) if powers(rows) else None for function in (np.mean, min, max)]


def samples():
    times = ms(29, 12), ms(29, 18), ms(30), ms(30, 6)
    return [(time, held("m1", "power", time), held("m1", "state", time)) for time in times]


def pivot(rows):
    return [means([row for row in rows if row.meter == meter])[0] for meter in ("m1", "m2")]


def trips():
    for vehicle, rows in VEHICLES.items():
        times = np.array([row[0] for row in rows])
        for trip in np.split(times, np.flatnonzero(np.diff(times) > TICK) + 1):
            yield vehicle, trip[0], trip[-1], len(trip)


def distances():
    """Yield each vehicle's distance, from the angles between the vectors of its positions."""
    for vehicle, rows in VEHICLES.items():
        lat, lon = np.radians([row[2:] for row in rows if row[2] and row[3] is not math.nan]).T
        vectors = np.column_stack([np.cos(lat) * np.cos(lon), np.cos(lat) * np.sin(lon), np.sin(lat)])
        yield vehicle, sum(6371 * np.arccos(first @ second) for first, second in pairwise(vectors))


MODELS = {
    "Daily energy": lambda: by_day(lambda rows: [total(row.kwh for row in rows)]),
    "Daily energy 2": reported_energy,
    "Energy from power": lambda: by_day(integral),
    "Tariffs": lambda: by_meter(tariffs),
    "Cost at changing prices": lambda: by_meter(cost),
    "Running hours by day": lambda: by_day(lambda rows: [sum(row.state == "run" for row in rows) / TICKS_PER_HOUR]),
    "States by shift": states_by_shift,
    "Totals by shift": starts,
    "Episodes above a limit": episodes,
    "The mean of irregular readings": lambda: by_day(means),
    "Resampling": samples,
    "Pivots": lambda: grouped(ticks(), lambda row: (day_of(row.time),), pivot),
    "The 95th percentile": lambda: by_meter(lambda rows: [np.percentile(powers(rows[::3]), 95)]),
    "Trips": trips,
    "Distance driven": distances,
    "Silent devices": lambda: [("m2", ms(31)), ("m3", ms(31, 5))],
    "Silent devices 2": lambda: [("m1", NOW_MS + 60_000, 1), ("m2", ms(31), 4), ("m3", ms(31, 5), 3)],
    "Readings dated in the future": lambda: [("m2", 1, NOW_MS + 900 * HOUR)],
}


@pytest.fixture(params=["query", "postgres_query"])
def run(request):
    db = MemoryTables()
    devices = {"meters": METERS.values(), "prices": [PRICES], "vehicles": VEHICLES.values()}
    for name, columns in re.findall(r"CREATE TABLE (\w+) \((.*)\)", SETUP):
        db.create(name, columns, [row for rows in devices[name] for row in rows])

    def rows_of(text):
        _, rows = getattr(db, request.param)(text, zone=BERLIN)
        assert not db.warnings
        return [
            tuple(round(cell.timestamp() * 1_000) if isinstance(cell, datetime) else cell for cell in row)
            for row in rows
        ]

    return rows_of


@pytest.mark.parametrize("title", RECIPES)
def test_each_recipe_equals_its_model_without_a_warning(run, title):
    assert run(RECIPES[title].query) == [pytest.approx(row, abs=1e-6) for row in MODELS[title]()] != []


def test_short_episodes_can_be_left_out(run):
    having = re.search("`(HAVING .*?)`", PAGE)[1]
    text = RECIPES["Episodes above a limit"].query.replace("ORDER BY 1", f"{having} ORDER BY 1")
    assert run(text) == [row for row in episodes() if row[2] - row[1] >= 2 * HOUR] != []


@pytest.mark.parametrize("title", ["Silent devices", "Silent devices 2"])
def test_silent_devices_and_latest_rows_read_only_latest_values(run, title):
    assert "Pushed latest values" in str(run(f"EXPLAIN {RECIPES[title].query}"))


@pytest.mark.parametrize("source", ["meters", "meters m", "(SELECT * FROM meters)"])
@pytest.mark.parametrize("pattern", ["A+", "^A{2,} B*? | C$", "A {- B -} C?"])
def test_match_recognize_is_refused_with_the_recipe(run, source, pattern):
    with pytest.raises(CallerError, match=r"MATCH_RECOGNIZE is not supported.*recipes.md#episodes-above-a-limit"):
        run(f"SELECT * FROM {source} match_recognize (ORDER BY time PATTERN ({pattern}) DEFINE A AS power > 5) AS r")
