"""The queries of the shapes benchmark, and their spelling in each server's SQL."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from bench.shapes.data import DAY, HOUR, START, DataSet


@dataclass(frozen=True)
class Dialect:
    """The expressions that differ between servers. Each window is labelled with its start in milliseconds."""

    time: str
    window: Callable[[int], str]
    newest: Callable[[str], str]
    instant: Callable[[int], str] = str

    def at(self, offset_ms: int) -> str:
        """Return the literal of a time after `START`."""
        return self.instant(START + offset_ms)


DIALECTS = {
    "table": Dialect("time", "date_bin({}ms, time)".format, "last({})".format),
    "duckdb": Dialect("time", "time // {0} * {0}".format, "arg_max({}, time)".format),
    "clickhouse": Dialect("time", "intDiv(time, {0}) * {0}".format, "argMax({}, time)".format),
    "questdb": Dialect(
        "timestamp",
        "cast(timestamp AS LONG) / {0}000 * {0}".format,
        "last({})".format,
        lambda ms: f"'{np.datetime64(ms, 'ms')}Z'",
    ),
}


def _historian(sql: Dialect, run: int) -> dict[str, str]:
    time = sql.time
    minute = f"{time} >= {sql.at(run * DAY + HOUR)} AND {time} < {sql.at(run * DAY + HOUR + 60_000)}"
    unit = f"tag LIKE 'Area{run}/Unit3/%'"
    return {
        "trend": f"{time}, value FROM $ WHERE tag = 'Area{run}/Unit0/Flow0' AND {time} >= {sql.at(21 * DAY)}",
        "unit_hourly": f"tag, {sql.window(HOUR)} AS h, avg(value) FROM $ WHERE {unit} GROUP BY 1, 2",
        "snapshot": f"tag, {sql.newest('value')} FROM $ WHERE {time} <= {sql.at((10 + run) * DAY)} GROUP BY 1",
        "daily_all": f"{sql.window(DAY)} AS d, max(value) FROM $ WHERE {time} >= {sql.at(run * HOUR)} GROUP BY 1",
        "bad_quality": f"tag, count(*) FROM $ WHERE quality < {190 - run} GROUP BY 1",
        "one_minute": f"{time}, tag, value FROM $ WHERE {minute}",
    }


def _signals(sql: Dialect, run: int, signals: int) -> dict[str, str]:
    time = sql.time
    truck = f"truck = 't{run}'"
    every = [f"s{signal}" for signal in range(signals)]
    return {
        "two_signals": f"{time}, s1{run}, s2{run} FROM $ WHERE {truck} AND s2{run} > -99",
        "fleet_mean": f"truck, avg(s10{run}) FROM $ GROUP BY 1",
        "all_maxima": f"{', '.join(map('max({})'.format, every))} FROM $ WHERE {truck}",
        "newest_rows": f"{time}, truck, {', '.join(every)} FROM $ WHERE {truck} ORDER BY {time} DESC LIMIT 100",
        "any_rows": f"* FROM $ LIMIT 1{run}",
    }


def _waveform(sql: Dialect, run: int) -> dict[str, str]:
    time = sql.time
    sensor = f"sensor = 'v{run}'"
    second = sql.window(1_000)
    burst = f"{time} >= {sql.at(60_000)} AND {time} < {sql.at(70_000)}"
    rms = "sqrt(avg(x * x + y * y + z * z))"
    return {
        "ten_seconds": f"{time}, x, y, z FROM $ WHERE {sensor} AND {burst}",
        "envelope": f"{second} AS b, min(x), max(x) FROM $ WHERE {sensor} GROUP BY 1",
        "rms": f"sensor, {second} AS b, {rms} FROM $ WHERE {time} >= {sql.at(run)} GROUP BY 1, 2",
    }


def _events(sql: Dialect, run: int) -> dict[str, str]:
    time = sql.time
    rows = f"{time}, station, message, code FROM $"
    recent = f"{time} >= {sql.at(run * HOUR)}"
    warnings = f"FROM $ WHERE level = 'warning' AND {recent}"
    return {
        "by_serial": f"{rows} WHERE serial = 'SN10{run}7919'",
        "search": f"count(*) FROM $ WHERE message LIKE '%step {run} timed out%'",
        "search_any_case": f"count(*) FROM $ WHERE lower(message) LIKE '%gap of step {run} timed out%'",
        "by_level": f"level, count(*) FROM $ WHERE {recent} GROUP BY 1",
        "top_codes": f"code, count(*) AS n {warnings} GROUP BY 1 ORDER BY n DESC, code LIMIT 10",
        "parts_daily": f"{sql.window(DAY)} AS d, count(DISTINCT serial) FROM $ WHERE {recent} GROUP BY 1",
        "newest_warnings": f"{rows} WHERE level = 'warning' ORDER BY {time} DESC LIMIT 10{run}",
    }


def _trips(sql: Dialect, run: int) -> dict[str, str]:
    time = sql.time
    return {
        "one_trip": f"{time}, lat, lon FROM $ WHERE trip = 'T1{run}-3'",
        "one_vehicle": f"trip, max(speed) FROM $ WHERE vehicle = 'v7{run}' GROUP BY 1",
        "positions": f"vehicle, {sql.newest('lat')} FROM $ WHERE vehicle <> 'v{run}' GROUP BY 1",
        "in_area": f"count(DISTINCT vehicle) FROM $ WHERE lat > 48.5{run} AND lat < 48.6 AND lon > 11.5 AND lon < 11.6",
        "daily_speed": f"{sql.window(DAY)} AS d, avg(speed) FROM $ WHERE {time} >= {sql.at(run * HOUR)} GROUP BY 1",
    }


def _backfill(sql: Dialect, run: int) -> dict[str, str]:
    return {
        "one_meter": f"{sql.time}, kw FROM $ WHERE meter = 'm1{run}'",
        "meter_weekly": f"{sql.window(7 * DAY)} AS w, avg(kw) FROM $ WHERE meter = 'm2{run}' GROUP BY 1",
        "totals": f"meter, sum(kw) FROM $ WHERE meter <> 'm{run}' GROUP BY 1",
    }


_QUERIES = {"historian": _historian, "waveform": _waveform, "events": _events, "trips": _trips, "backfill": _backfill}
UNDETERMINED = {"any_rows"}  # any rows are a correct result, so only their number is compared


def queries_of(data: DataSet, dialect: str, run: int) -> dict[str, str]:
    """Return the queries of a data set by name. Each `run` from 1 to 5 has other literals."""
    sql = DIALECTS[dialect]
    clauses = _QUERIES[data.name](sql, run) if data.name in _QUERIES else _signals(sql, run, data.signals)
    return {name: f"SELECT {text.replace('$', data.name)}" for name, text in clauses.items()}
