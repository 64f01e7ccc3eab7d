"""Random readings and queries for HOLD, and a model that steps through time by half hours and knows no spans."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import groupby, pairwise
from random import Random
from zoneinfo import ZoneInfo

import pytest

TICK = 1_800_000
TICK_S = TICK // 1_000
DAY = 48 * TICK
COLUMNS = "meter STRING TAG, kw DOUBLE, n INT32, state STRING, kwh DOUBLE"
FIELDS = ("kw", "n", "state", "kwh")
CLOCK_CHANGES = [  # each is near the end of a month
    ("Europe/Berlin", "2030-03-31"),
    ("Europe/Berlin", "2032-10-31"),
    ("Australia/Lord_Howe", "2029-04-01"),
    ("America/Havana", "2031-11-02"),
    ("UTC", "2030-02-28"),
]
SIZES = {"30 minutes": 1, "1 hour": 2, "8 hours": 16, "1 day": 48, "1 month": 0}  # in ticks


def midnight(date):
    return int(datetime.fromisoformat(date).replace(tzinfo=UTC).timestamp()) * 1_000


def literal(time):
    return f"'{datetime.fromtimestamp(time // 1_000, UTC).isoformat()}'"


def random_rows(rng: Random, center, counts=(1, 3, 12, 40)):
    """Return rows by meter and time, within three days of a time."""
    rows = {}
    for meter in "abc":
        for _ in range(rng.choice(counts)):
            time = center + rng.randint(-144, 144) * TICK
            total = 500.0 + (time - center) // TICK
            values = {
                "kw": rng.choice((math.nan, 0.0, 1.5, -2.0, 6.0, 9.25)),
                "n": rng.randrange(5),
                "state": rng.choice(("run", "idle", "")),
                "kwh": rng.choice((math.nan, 0.0, 3.0, total - 20, total, total, total)),
            }
            rows[meter, time] = {name: value for name, value in values.items() if rng.random() < 0.6} or {"n": 1}
    return rows


@cache
def windows_by_tick(zone, center, size, offset_hours):
    """Return the start and end of the window of each tick."""
    ticks = SIZES[size]
    reach = (14 if ticks else 40) * DAY
    keys = {}
    peak = timedelta()
    for time in range(center - reach, center + reach, TICK):
        local = datetime.fromtimestamp(time // 1_000, ZoneInfo(zone))
        clock = local.replace(tzinfo=UTC) - timedelta(hours=offset_hours)
        elapsed = clock - datetime(2000, 1, 3, tzinfo=UTC)
        peak = max(peak, elapsed)
        if not ticks:
            keys[time] = clock.month
        elif ticks <= 2:  # a clock change starts a short window
            keys[time] = elapsed // timedelta(milliseconds=ticks * TICK), local.utcoffset()
        else:
            keys[time] = peak // timedelta(milliseconds=ticks * TICK)
    runs = [list(times) for _, times in groupby(keys, keys.get)]
    return {time: (run[0], run[-1] + TICK) for run in runs for time in run}


def _sum(values):
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _known(ticks, name):
    return [tick[name] for tick in ticks if tick[name] is not None]


def _mean(ticks, name):
    return _sum(value / len(known) for known in [_known(ticks, name)] for value in known)


AGGREGATES = {
    "avg(kw)": lambda ticks: _mean(ticks, "kw"),
    "avg(n)": lambda ticks: _mean(ticks, "n"),
    "avg(kw) FILTER (WHERE n > 1)": lambda ticks: _mean([tick for tick in ticks if (tick["n"] or 0) > 1], "kw"),
    "sum(kw * seconds)": lambda ticks: _sum(kw * TICK_S for kw in _known(ticks, "kw")),
    "sum(seconds)": lambda ticks: len(ticks) * TICK_S,
    "sum(seconds) FILTER (WHERE kw IS NULL)": lambda ticks: _sum(TICK_S for tick in ticks if tick["kw"] is None),
    "sum(seconds) FILTER (WHERE state = 'run')": lambda ticks: _sum(TICK_S for tick in ticks if tick["state"] == "run"),
    "first(kw, time)": lambda ticks: next(iter(_known(ticks, "start")), None),
    "last(kw, time)": lambda ticks: next(reversed(_known(ticks, "end")), None),
    "max(kw)": lambda ticks: max(_known(ticks, "start") + _known(ticks, "end"), default=None),
    "last(state, time)": lambda ticks: next(reversed(_known(ticks, "state")), None),
    "sum(counter_diff(kwh, strict => false))": lambda ticks: _sum(_known(ticks, "growth")),
    "sum(counter_diff(kwh, tolerance => 25, strict => false))": lambda ticks: _sum(_known(ticks, "tolerant_growth")),
}
CONDITIONS = {
    "meter <> 'x'": lambda _: True,
    "meter IN ('a', 'c')": lambda tick: tick["meter"] != "b",
    "n >= 2": lambda tick: (tick["n"] or 0) >= 2,
    "(state = 'run' OR meter = 'a')": lambda tick: tick["state"] == "run" or tick["meter"] == "a",
}


@dataclass(frozen=True)
class Case:
    """A grouped query that selects `low <= bounded < high`."""

    zone: str
    center: int
    size: str | None
    offset_hours: int
    max_age: int | None
    is_linear: bool
    aggregates: tuple[str, ...]
    condition: str
    bounded: str
    low: int
    high: int

    @classmethod
    def drawn(cls, rng: Random, zone, center):
        size = rng.choice((*SIZES, None))
        low = center + rng.choice((-2_000, rng.randint(-160, 120), rng.randint(-60, 30))) * TICK
        return cls(
            zone,
            center,
            size,
            rng.choice((0, 0, 6)),
            rng.choice((None, None, TICK, 5 * TICK, 30 * TICK, 2 * DAY)),
            rng.random() < 0.5,
            ("avg(kw)", "avg(n)") if rng.random() < 0.3 else tuple(rng.sample(list(AGGREGATES), rng.randint(1, 5))),
            rng.choice(list(CONDITIONS)),
            rng.choice(("time", "window_start", "window_end")) if size else "time",
            low,
            min(max(low, center - DAY) + rng.randint(1, 200) * TICK, center + 4 * DAY),
        )

    def sql(self, *, has_range=True):
        arguments = "DATA => signals"
        if self.size:
            arguments += f", SIZE => '{self.size}', TIMEZONE => '{self.zone}', OFFSET => '{self.offset_hours} hours'"
        arguments += f", MAX_AGE => '{self.max_age // 60_000} minutes'" if self.max_age else ""
        arguments += ", LINEAR => kw" if self.is_linear else ""
        keys = "meter, window_start" if self.size else "meter"
        results = ", ".join(f"{call} AS r{number}" for number, call in enumerate(self.aggregates))
        bounds = f" AND {self.bounded} >= {literal(self.low)} AND {self.bounded} < {literal(self.high)}"
        where = self.condition + (bounds if has_range else "")
        return f"SELECT {keys}, {results} FROM HOLD({arguments}) WHERE {where} GROUP BY {keys}"

    def expected(self, rows, now, *, skips_silence=False):
        groups = defaultdict(list)
        windows = windows_by_tick(self.zone, self.center, self.size or "30 minutes", self.offset_hours)
        bounds = {
            time: {"time": time, "window_start": start, "window_end": end} for time, (start, end) in windows.items()
        }
        selected = [time for time in windows if time < now and self.low <= bounds[time][self.bounded] < self.high]
        for meter in "abc" if selected else "":
            own = {time: row for (name, time), row in sorted(rows.items()) if name == meter}
            begun = [time for time in own if time <= selected[-1]]
            readings = {name: [(time, row[name]) for time, row in own.items() if name in row] for name in FIELDS}
            for time in selected:
                start, end = windows[time]
                if any(row < end and not (skips_silence and row + self.max_age <= start) for row in begun):
                    tick = self._tick(readings, time) | {"meter": meter}
                    if CONDITIONS[self.condition](tick):
                        groups[(meter, start) if self.size else (meter,)].append(tick)
        return [(*key, *(AGGREGATES[call](ticks) for call in self.aggregates)) for key, ticks in groups.items()]

    def _tick(self, readings, time):
        tick = {name: self._held(readings[name], time) for name in ("kw", "n", "state")}
        tick["start"] = tick["end"] = tick["kw"]
        if self.is_linear and (step := self._step(readings["kw"], time)):
            (begin, first), (end, second) = step
            if not math.isnan(first + second):
                for name, at in (("start", time), ("kw", time + TICK / 2), ("end", time + TICK)):
                    tick[name] = (first * (end - at) + second * (at - begin)) / (end - begin)
        for name, least, tolerance in (("growth", -1, 0), ("tolerant_growth", 0, 25)):
            tick[name] = None
            if step := self._step([each for each in readings["kwh"] if each[1] > least], time):
                (begin, first), (end, second) = step
                is_reset = second < first - tolerance and second <= 0.99 * first
                tick[name] = (second if is_reset else second - first) * TICK / (end - begin)
        return tick

    def _held(self, readings, time):
        fresh = [value for at, value in readings if 0 <= time - at < (self.max_age or math.inf)]
        return fresh[-1] if fresh and fresh[-1] is not math.nan else None

    def _step(self, readings, time):
        for earlier, later in pairwise(readings):
            if earlier[0] <= time < later[0] and later[0] - earlier[0] <= (self.max_age or math.inf):
                return earlier, later
        return None


def assert_same_rows(rows, expected, context=""):
    """Compare rows that differ in their first two cells. Times must be equal, and floats nearly so."""
    rows, expected = (sorted(each, key=lambda row: row[:2]) for each in (rows, expected))
    assert len(rows) == len(expected), (context, rows[:3], expected[:3])
    for row, wanted in zip(rows, expected, strict=True):
        assert row == wanted or row == pytest.approx(wanted, abs=1e-6), context


def write_rows(sql, rows):
    def cell(value):
        return "NULL" if value is None else "'NaN'" if value is math.nan else repr(value)

    cells = ([time, meter, *map(row.get, FIELDS)] for (meter, time), row in rows.items())
    sql("INSERT INTO signals VALUES " + ", ".join(f"({', '.join(map(cell, each))})" for each in cells))


def change_rows(rng: Random, sql, rows, center):
    """Write late rows or delete some, in the table and in the model's `rows`."""
    if rows and rng.random() < 0.5:
        meter, low = rng.choice(list(rows))
        high = low + rng.choice((0, 10 * TICK, 2 * DAY))
        sql(f"DELETE FROM signals WHERE meter = '{meter}' AND time >= {low} AND time <= {high}")
        for key in [key for key in rows if key[0] == meter and low <= key[1] <= high]:
            del rows[key]
    else:
        write_rows(sql, late := random_rows(rng, center, (1,)))
        rows.update({key: rows.get(key, {}) | row for key, row in late.items()})
