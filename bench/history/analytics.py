"""The 27 query types of the analytics workload, in the SQL of this server, DuckDB and QuestDB."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from bench.history.analytics_data import FLEETS, HOUR_MS, START_MS, USAGES, Analytics

MINUTE_MS = 60_000
MINUTES = {"1m": 1, "10m": 10, "1h": 60, "1d": 1_440}
HAS_NAME = "name IS NOT NULL"  # without a name, two trucks can be one device and overwrite each other


class Builder:
    """Builds one query. Its random parameters depend on the seed, type and number, but not on the dialect."""

    def __init__(self, data: Analytics, name: str, dialect: str, number: int) -> None:
        self.data, self.dialect = data, dialect
        self.time = "timestamp" if dialect == "questdb" else "time"
        self.random = random.Random(f"{data.seed} {name} {number}")
        self.span_ms = HOUR_MS * (data.cpu_hours if name in HOST_QUERIES else data.iot_hours)
        # The ranges of two consecutive queries mirror each other, which evens out the cost of the rounds.
        self.position = abs(number % 2 - random.Random(f"{data.seed} {name} pair {number // 2}").random())

    def _literal(self, ms: int) -> str:
        forms = {"table": "{}Z", "duckdb": "TIMESTAMP '{}'", "questdb": "'{}Z'"}
        return forms[self.dialect].format(np.datetime64(ms, "ms"))

    def _floor(self, width: str, column: str) -> str:
        return {
            "table": f"date_bin({width}, {column})",
            "duckdb": f"time_bucket(INTERVAL {MINUTES[width]} MINUTE, {column})",
            "questdb": f"timestamp_floor('{width}', {column})",
        }[self.dialect]

    def _windows(self, width: str, keys: list[str], aggregates: str, source: str) -> str:
        columns = f"AS slot, {', '.join([*keys, aggregates])} FROM {source}"
        if self.dialect == "questdb":
            return f"SELECT timestamp {columns} SAMPLE BY {width}"
        return f"SELECT {self._floor(width, 'time')} {columns} GROUP BY {', '.join(['1', *keys])}"

    def _latest(self, key: str, columns: list[str], source: str) -> str:
        seen, value, grouping = {
            "table": ("max(time)", "last_by({}, time)", "GROUP BY"),
            "duckdb": ("max(time)", "arg_max_null({}, time)", "GROUP BY"),
            "questdb": ("timestamp", "{}", "LATEST ON timestamp PARTITION BY"),
        }[self.dialect]
        values = ", ".join(f"{value.format(column)} AS last_{column}" for column in columns)
        return f"SELECT {key}, {seen} AS seen, {values} FROM {source} {grouping} {key}"

    def _range(self, minutes: int) -> range:
        length = min(minutes * MINUTE_MS, self.span_ms * 11 // 12)
        begin = START_MS + int(self.position * (self.span_ms - length))
        return range(begin, begin + length)

    def _within(self, minutes: int) -> str:
        times = self._range(minutes)
        return f"{self.time} >= {self._literal(times.start)} AND {self.time} < {self._literal(times.stop)}"

    def _hosts(self, count: int) -> str:
        numbers = self.random.sample(range(self.data.hosts), min(count, self.data.hosts))
        return "hostname IN ({})".format(", ".join(f"'host_{number}'" for number in numbers))

    def _usages(self, function: str, count: int) -> str:
        names = self.random.sample(USAGES[:count], count)
        return ", ".join(f"{function}({name}) AS {function}_{name}" for name in names)

    def _fleet(self) -> str:
        return f"fleet = '{self.random.choice(FLEETS)}' AND {HAS_NAME}"

    def _threshold(self, low: float, high: float) -> str:
        """Return a number with so many digits that no mean is within a rounding error of it."""
        return f"{self.random.uniform(low, high):.4f}37"

    def _speeds(self, keys: list[str], condition: str = HAS_NAME) -> str:
        return f"WITH speeds AS ({self._windows('10m', keys, 'avg(velocity) AS speed', f'readings WHERE {condition}')})"

    def maxima(self, fields: int, hosts: int, hours: int, width: str) -> str:
        source = f"cpu WHERE {self._hosts(hosts)} AND {self._within(60 * hours)}"
        return f"{self._windows(width, [], self._usages('max', fields), source)} ORDER BY slot"

    def means(self, fields: int) -> str:
        source = f"cpu WHERE {self._within(720)}"
        return f"{self._windows('1h', ['hostname'], self._usages('avg', fields), source)} ORDER BY slot, hostname"

    def high_cpu(self, hosts: int | None) -> str:
        conditions = ["usage_user > 90", self._within(720), *([self._hosts(hosts)] if hosts else [])]
        return f"SELECT {self.time}, hostname, {', '.join(USAGES)} FROM cpu WHERE {' AND '.join(conditions)}"

    def newest_windows(self) -> str:
        source = f"cpu WHERE {self.time} < {self._literal(self._range(60).stop)}"
        return f"{self._windows('1m', [], self._usages('max', 1), source)} ORDER BY slot DESC LIMIT 5"

    def last_point(self) -> str:
        return self._latest("hostname", self.random.sample(USAGES, len(USAGES)), "cpu")

    def last_location(self) -> str:
        columns = self.random.sample(["driver", "latitude", "longitude"], 3)
        return self._latest("name", columns, f"readings WHERE {self._fleet()}")

    def alarms(self, fields: list[str], comparison: str, low: float, high: float) -> str:
        latest = self._latest("name", ["driver", *fields], f"diagnostics WHERE {self._fleet()}")
        ratio = " / ".join(f"last_{field}" for field in fields)
        return f"SELECT * FROM ({latest}) t WHERE {ratio} {comparison} {self._threshold(low, high)}"

    def stationary(self) -> str:
        return f"""SELECT * FROM (SELECT name, driver, avg(velocity) AS speed FROM readings
            WHERE {self._fleet()} AND {self._within(10)} GROUP BY name, driver) t
            WHERE speed < {self._threshold(10, 20)}"""

    def long_sessions(self, minutes: int, share: float) -> str:
        return f"""{self._speeds(["name", "driver"], f"{self._fleet()} AND {self._within(minutes)}")},
            moving AS (SELECT name, driver, count(*) AS slots FROM speeds
                WHERE speed > {self._threshold(10, 20)} GROUP BY name, driver)
            SELECT * FROM moving WHERE slots > {int(share * len(self._range(minutes)) / (10 * MINUTE_MS))}"""

    def driving_duration(self) -> str:
        return f"""{self._speeds(["fleet", "name", "driver"])},
            daily AS (SELECT {self._floor("1d", "slot")} AS midnight, fleet, name, driver, count(*) / 6.0 AS driven
                FROM speeds WHERE speed > {self._threshold(10, 20)} GROUP BY 1, 2, 3, 4)
            SELECT fleet, name, driver, avg(driven) AS mean_hours FROM daily GROUP BY fleet, name, driver"""

    def driving_session(self) -> str:
        window, speed = "OVER (PARTITION BY name ORDER BY slot)", self._threshold(10, 20)
        minutes = {
            "table": f"(CAST(ended AS INT64) - CAST(slot AS INT64)) / {MINUTE_MS}",
            "duckdb": "date_diff('minute', slot, ended)",
            "questdb": "datediff('m', slot, ended)",
        }[self.dialect]
        return f"""{self._speeds(["name"])},
            states AS (SELECT name, slot, CASE WHEN speed > {speed} THEN 1 ELSE 0 END AS moving FROM speeds),
            pairs AS (SELECT name, slot, moving, lag(moving) {window} AS moved FROM states),
            trips AS (SELECT name, slot, moving, lead(slot) {window} AS ended FROM pairs WHERE moving + moved = 1)
            SELECT name, {self._floor("1d", "slot")} AS midnight, avg({minutes}) AS mean_minutes
            FROM trips WHERE moving = 1 GROUP BY 1, 2 ORDER BY 1, 2"""

    def daily_activity(self) -> str:
        source = f"diagnostics WHERE {HAS_NAME}"
        return f"""SELECT fleet, model, {self._floor("1d", "slot")} AS midnight, count(*) / 144.0 AS truck_days
            FROM ({self._windows("10m", ["fleet", "model", "name"], "avg(status) AS mean_status", source)}) t
            WHERE mean_status < {self._threshold(1, 2)} GROUP BY 1, 2, 3"""

    def fuel_consumption(self) -> str:
        return f"""SELECT fleet, avg(fuel_consumption) AS used, avg(nominal_fuel_consumption) AS rated FROM readings
            WHERE velocity > {self._threshold(1, 5)} AND fleet IS NOT NULL AND {HAS_NAME} GROUP BY fleet"""

    def average_load(self) -> str:
        keys, since = "fleet, model, name, load_capacity", START_MS + self.random.randrange(10 * MINUTE_MS)
        return f"""WITH loads AS (SELECT {keys}, avg(current_load) AS carried FROM diagnostics
                WHERE {HAS_NAME} AND {self.time} >= {self._literal(since)} GROUP BY {keys})
            SELECT fleet, model, load_capacity, avg(carried / load_capacity) AS used FROM loads GROUP BY 1, 2, 3"""

    def breakdowns(self) -> str:
        share, limit = "avg(CASE WHEN status = 0 THEN 1.0 ELSE 0.0 END) AS down", self._threshold(0.4, 0.6)
        return f"""WITH states AS ({self._windows("10m", ["model", "name"], share, f"diagnostics WHERE {HAS_NAME}")}),
            pairs AS (SELECT model, down, lag(down) OVER (PARTITION BY model, name ORDER BY slot) AS was_down
                FROM states)
            SELECT model, count(*) AS failures FROM pairs WHERE was_down < {limit} AND down > {limit} GROUP BY model"""


class QueryType(NamedTuple):
    group: str
    build: Callable[..., str]
    arguments: tuple[object, ...] = ()
    ordered: bool = False


HOST_QUERIES = {
    **{
        "single-groupby-{}-{}-{}".format(*sizes): QueryType("narrow", Builder.maxima, (*sizes, "1m"), ordered=True)
        for sizes in ((1, 1, 1), (1, 1, 12), (1, 8, 1), (5, 1, 1), (5, 1, 12), (5, 8, 1))
    },
    "cpu-max-all-1": QueryType("narrow", Builder.maxima, (10, 1, 8, "1h"), ordered=True),
    "cpu-max-all-8": QueryType("narrow", Builder.maxima, (10, 8, 8, "1h"), ordered=True),
    "high-cpu-1": QueryType("narrow", Builder.high_cpu, (1,)),
    "high-cpu-all": QueryType("rows", Builder.high_cpu, (None,)),
    "double-groupby-1": QueryType("wide", Builder.means, (1,), ordered=True),
    "double-groupby-5": QueryType("wide", Builder.means, (5,), ordered=True),
    "double-groupby-all": QueryType("wide", Builder.means, (10,), ordered=True),
    "groupby-orderby-limit": QueryType("wide", Builder.newest_windows, ordered=True),
    "lastpoint": QueryType("latest", Builder.last_point),
}
QUERIES = HOST_QUERIES | {
    "last-loc": QueryType("latest", Builder.last_location),
    "low-fuel": QueryType("latest", Builder.alarms, (["fuel_state"], "<", 0.1, 0.9)),
    "high-load": QueryType("latest", Builder.alarms, (["current_load", "load_capacity"], ">", 0.8, 1)),
    "stationary-trucks": QueryType("narrow", Builder.stationary),
    "long-driving-sessions": QueryType("wide", Builder.long_sessions, (240, 11 / 12)),
    "long-daily-sessions": QueryType("wide", Builder.long_sessions, (1_440, 5 / 12)),
    "avg-daily-driving-duration": QueryType("wide", Builder.driving_duration),
    "avg-daily-driving-session": QueryType("wide", Builder.driving_session, ordered=True),
    "daily-activity": QueryType("wide", Builder.daily_activity),
    "avg-vs-projected-fuel-consumption": QueryType("rows", Builder.fuel_consumption),
    "avg-load": QueryType("rows", Builder.average_load),
    "breakdown-frequency": QueryType("rows", Builder.breakdowns),
}


def analytics_sql(data: Analytics, name: str, dialect: str, number: int) -> str:
    query = QUERIES[name]
    return " ".join(query.build(Builder(data, name, dialect, number), *query.arguments).split())
