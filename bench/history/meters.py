"""The history workload: meters that report five fields every 15 minutes, and twelve dashboard and report queries."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from bench.history.encoding import Chunk, tag_column

START_MS, STEP_MS, DAY_MS = 1_735_776_000_000, 900_000, 86_400_000
TICKS_PER_WEEK, SITES = 7 * DAY_MS // STEP_MS, 20
FIELDS = ("kw", "amps", "volts", "kwh", "temp")
LATE_SHARE, LATE_WEEKS_MAX = 0.05, 3
WEEKS_BETWEEN_DELETES = 4

QUERIES = {
    "latest": "SELECT meter, last({field}) AS v FROM meters GROUP BY meter",
    "newest_rows": "SELECT {field} AS v FROM meters ORDER BY {time} DESC LIMIT {meters}",
    "meter_day": "SELECT {time}, {field} AS v FROM meters WHERE meter = '{meter}' AND {time} >= {last_day}",
    "meter_all": "SELECT {time}, {field} AS v FROM meters WHERE meter = '{meter}'",
    "meter_daily": "SELECT {day} AS d, avg({field}) AS v FROM meters WHERE meter = '{meter}' GROUP BY 1",
    "site_daily": "SELECT {day} AS d, avg({field}) AS v FROM meters WHERE site = '{site}' GROUP BY 1",
    "fleet_daily": "SELECT {day} AS d, avg({field}) AS v FROM meters WHERE {time} >= {since} GROUP BY 1",
    "top10": "SELECT meter, avg({field}) AS v FROM meters WHERE {time} >= {since} "
    "GROUP BY meter ORDER BY v DESC LIMIT 10",
    "count": "SELECT count(*) AS v FROM meters WHERE {time} >= {since}",
    "rare_events": "SELECT {time}, meter, volts AS v FROM meters WHERE volts > {volts}",
    "expression": "SELECT site, avg(volts * amps) AS v FROM meters WHERE {time} >= {since} GROUP BY site",
    "filtered": "SELECT site, count(*) AS v FROM meters WHERE amps > {amps} GROUP BY site",
}
_REPLACEMENTS = {
    "table": {},
    "duckdb": {
        "latest": "SELECT meter, arg_max({field}, time) AS v FROM meters GROUP BY meter",
        # The day is converted to its start after the aggregation, where that costs nothing.
        **{name: f"SELECT d * {DAY_MS}, v FROM ({sql})" for name, sql in QUERIES.items() if "{day}" in sql},
    },
    "questdb": {"latest": "SELECT meter, {field} AS v FROM meters LATEST ON timestamp PARTITION BY meter"},
    "tree": {
        "latest": "SELECT LAST {field} FROM root.grid.**",
        "newest_rows": "SELECT {field} FROM root.grid.** ORDER BY TIME DESC LIMIT {meters} ALIGN BY DEVICE",
        "meter_day": "SELECT {field} FROM {device} WHERE time >= {last_day}",
        "meter_all": "SELECT {field} FROM {device}",
        "meter_daily": "SELECT avg({field}) FROM {device} GROUP BY ([{start}, {end}), 1d)",
        "site_daily": "SELECT avg({field}) FROM root.grid.{site}.* GROUP BY ([{start}, {end}), 1d), LEVEL = 2",
        "fleet_daily": "SELECT avg({field}) FROM root.grid.** GROUP BY ([{since}, {end}), 1d), LEVEL = 1",
        "top10": "SELECT avg({field}) FROM root.grid.** WHERE time >= {since} "
        "ORDER BY avg({field}) DESC LIMIT 10 ALIGN BY DEVICE",
        "count": "SELECT count(volts) FROM root.grid.** WHERE time >= {since} GROUP BY LEVEL = 1",
        "rare_events": "SELECT volts FROM root.grid.** WHERE volts > {volts} ALIGN BY DEVICE",
        "expression": "SELECT avg(volts * amps) FROM root.grid.** WHERE time >= {since} ALIGN BY DEVICE",
        "filtered": "SELECT count(amps) FROM root.grid.** WHERE amps > {amps} ALIGN BY DEVICE",
    },
}
# Tree SQL cannot group these by site, so it reports them by meter.
_REPLACEMENTS["duckdb for tree"] = _REPLACEMENTS["duckdb"] | {
    "latest": "SELECT max(time), meter, arg_max({field}, time) FROM meters GROUP BY meter",
    "newest_rows": "SELECT time, meter, {field} FROM meters ORDER BY time DESC LIMIT {meters}",
    "expression": QUERIES["expression"].replace("site", "meter"),
    "filtered": "SELECT meter, count(*) FILTER (amps > {amps}) FROM meters GROUP BY meter",
}
_DAYS = {"table": "date_bin(1d, time)", "questdb": "timestamp_floor('d', timestamp)"}


@dataclass(frozen=True)
class Meters:
    """The meter data set. If `untidy`, some rows arrive weeks late, and some ranges are deleted after the load."""

    meters: int
    weeks: int
    seed: int
    untidy: bool = False
    by_meter: bool = False  # each week is sent meter by meter, which costs the server less
    database = "grid"

    def __str__(self) -> str:
        variant = "-untidy" * self.untidy + "-by-meter" * self.by_meter
        return f"meters{self.meters}-weeks{self.weeks}-seed{self.seed}{variant}"

    def chunks(self) -> Iterator[Chunk]:
        """Yield the rows that arrive in each week."""
        pending: dict[int, list[pa.Table]] = {}
        # Tags of equal length are parsed faster.
        meters = sorted(range(self.meters), key=lambda number: (len(str(number)), number % SITES))
        order = np.add.outer(meters, self.meters * np.arange(TICKS_PER_WEEK)).ravel()
        for week in range(self.weeks):
            rows = self.week(week).take(order) if self.by_meter else self.week(week)
            if self.untidy:
                rng = np.random.default_rng([self.seed, week, 1])
                delays = (rng.random(len(rows)) < LATE_SHARE) * rng.integers(1, LATE_WEEKS_MAX + 1, len(rows))
                for delay in range(LATE_WEEKS_MAX + 1):
                    pending.setdefault(week + delay, []).append(rows.filter(delays == delay))
                rows = pa.concat_tables(pending.pop(week)).combine_chunks()
            yield {"meters": rows}
        for late in pending.values():
            yield {"meters": pa.concat_tables(late).combine_chunks()}

    def week(self, week: int) -> pa.Table:
        """Return all rows of a week, by time and meter."""
        rng, shape = np.random.default_rng([self.seed, week]), (TICKS_PER_WEEK, self.meters)
        ticks, numbers = week * TICKS_PER_WEEK + np.arange(TICKS_PER_WEEK)[:, None], np.arange(self.meters)
        sizes = numbers % 17
        amps = np.abs(5 + sizes + 4 * np.sin(ticks / 96 * 2 * np.pi) + rng.normal(0, 1, shape)).round(2)
        volts = rng.normal(230, 1.5, shape).round(1)
        volts.flat[rng.integers(volts.size, size=2)] += 40  # the rare events
        fields = {
            "volts": volts,
            "amps": amps,
            "kw": (volts * amps / 1_000).round(3),
            "kwh": (ticks * (0.3 + sizes / 20) + rng.random(shape) / 5).round(2),
            "temp": (15 + 10 * np.sin(ticks / 5_570) + rng.normal(0, 0.3, shape)).round(1),
        }
        keys = {
            "time": np.repeat(START_MS + ticks * STEP_MS, self.meters),
            "site": tag_column([f"s{site}" for site in range(SITES)], np.tile(numbers % SITES, TICKS_PER_WEEK)),
            "meter": tag_column([f"m{number}" for number in numbers], np.tile(numbers, TICKS_PER_WEEK)),
        }
        return pa.table(keys | {name: values.ravel() for name, values in fields.items()})

    def deletes(self) -> Iterator[str]:
        """Yield statements that delete three days of a meter, a day of a site and an hour of all meters."""
        rng = np.random.default_rng([self.seed, 0, 2])
        for week in range(0, self.weeks if self.untidy else 0, WEEKS_BETWEEN_DELETES):
            meter, site = f" AND meter = 'm{rng.integers(self.meters)}'", f" AND site = 's{rng.integers(SITES)}'"
            for devices, length in ((meter, 3 * DAY_MS), (site, DAY_MS), ("", DAY_MS // 24)):
                begin = START_MS + 7 * week * DAY_MS + rng.integers(3 * DAY_MS)
                yield f"DELETE FROM meters WHERE time >= {begin} AND time < {begin + length}{devices}"

    def sql(self, name: str, dialect: str, run: int) -> str:
        """Return a query with the parameters of that run."""
        number, end = (self.seed + 137 * run) % self.meters, START_MS + 7 * self.weeks * DAY_MS
        times = {"start": START_MS, "since": START_MS + run * DAY_MS, "last_day": end - DAY_MS, "end": end}
        is_quest = dialect == "questdb"
        return (QUERIES | _REPLACEMENTS[dialect])[name].format(
            **{key: f"'{np.datetime64(ms, 'ms')}Z'" if is_quest else ms for key, ms in times.items()},
            time="timestamp" if is_quest else "time",
            day=_DAYS.get(dialect, f"time // {DAY_MS}"),
            field=FIELDS[run % len(FIELDS)],
            meter=f"m{number}",
            device=f"root.grid.s{number % SITES}.m{number}",
            site=f"s{run}",
            meters=self.meters,
            volts=255 + run,
            amps=12 + run,
        )
