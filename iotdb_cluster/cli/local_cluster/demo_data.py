"""The sample data of `iotdb demo`: a day of readings from three machines in the tree and 24 meters in a table."""

from __future__ import annotations

import math
from collections.abc import Iterator

from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS

DATABASE = "root.demo"
DEVICES = tuple(f"{DATABASE}.{name}" for name in ("press1", "press2", "press3"))
SERIES = {"temperature": ("DOUBLE", "°C"), "pressure": ("DOUBLE", "bar"), "running": ("BOOLEAN", "")}  # type, unit
STEP_MS = 30_000
ROWS_PER_DEVICE = DAY_MS // STEP_MS

TABLE_DATABASE = "demo"
TABLE = f"{TABLE_DATABASE}.meters"
SITES = ("harbor", "mill", "office")
METERS = 24
METER_STEP_MS = 300_000
SILENT_MS = 3 * HOUR_MS  # the last meter stopped this long ago, so that there is a silent device to find

ALERTS = {
    "overload": "power > 62 FOR 15m UNTIL power < 58",  # the harbor's largest meters, at their daily peak
    "quiet": "SILENT(power) FOR 1h",
}
SCREEN = "Plant"
SCREEN_CHARTS = (
    f"database={TABLE_DATABASE}&table=meters&field=power&mode=mean&by=site&last=1d",
    f"database={TABLE_DATABASE}&table=meters&field=power&mode=top&count=3&last=1d",
    f"s={DATABASE}.*.temperature&last=6h",
)


def create_statements() -> Iterator[tuple[str, str]]:
    """Yield the path of each series and the statement that creates it."""
    for device in DEVICES:
        for name, (kind, unit) in SERIES.items():
            tags = f" TAGS('unit'='{unit}')" if unit else ""
            yield f"{device}.{name}", f"CREATE TIMESERIES {device}.{name} WITH DATATYPE={kind}{tags}"


def insert_statements(now_ms: int) -> Iterator[str]:
    """Yield one INSERT per device for the 24 hours up to `now_ms`.

    Values depend only on the device and the timestamp, so a later run extends the data without changing it.
    """
    last = now_ms - now_ms % STEP_MS
    times = range(last - DAY_MS + STEP_MS, last + 1, STEP_MS)
    for number, device in enumerate(DEVICES):
        rows = ", ".join(_row(number, time) for time in times)
        yield f"INSERT INTO {device}(time, {', '.join(SERIES)}) VALUES {rows}"


def table_statements(now_ms: int) -> Iterator[str]:
    """Yield the statements that create the table if necessary, and insert the 24 hours up to `now_ms`."""
    yield f"CREATE DATABASE IF NOT EXISTS {TABLE_DATABASE}"
    yield (
        f"CREATE TABLE IF NOT EXISTS {TABLE} (site TAG, meter TAG, "
        "power DOUBLE COMMENT 'kW', voltage DOUBLE COMMENT 'V', energy DOUBLE COMMENT 'kWh since midnight UTC')"
    )
    first = now_ms - now_ms % METER_STEP_MS - DAY_MS + METER_STEP_MS
    for number in range(METERS):
        last = now_ms - SILENT_MS if number == METERS - 1 else now_ms
        rows = ", ".join(_meter_row(number, time) for time in range(first, last + 1, METER_STEP_MS))
        yield f"INSERT INTO {TABLE}(time, site, meter, power, voltage, energy) VALUES {rows}"


def alert_statements() -> Iterator[str]:
    """Yield the statements that create the alerts and the screen if necessary, and bring the episodes up to date."""
    for name, condition in ALERTS.items():
        yield f"CREATE ALERT IF NOT EXISTS {TABLE_DATABASE}.{name} ON {TABLE} WHEN {condition}"
        yield f"REFRESH ALERT {TABLE_DATABASE}.{name}"
    yield f'CREATE SCREEN IF NOT EXISTS "{SCREEN}" CHARTS ({", ".join(map(repr, SCREEN_CHARTS))})'


def _meter_row(number: int, time: int) -> str:
    """Return one VALUES row for a meter. Each site has its own daily cycle, and the energy is the power's integral."""
    site, unit = divmod(number, METERS // len(SITES))
    mean_kw, hours, phase = (46 - 14 * site) * (0.86 + 0.04 * unit), time % DAY_MS / HOUR_MS, 0.8 * site
    waves = ((0.3, math.pi / 12), (0.12, math.pi / 4))  # relative amplitude, radians per hour
    load = 1 - sum(size * math.cos(speed * hours - phase) for size, speed in waves)
    load_hours = hours - sum(
        size / speed * (math.sin(speed * hours - phase) + math.sin(phase)) for size, speed in waves
    )
    noise = _noise(number, time)
    values = f"{mean_kw * (load + 0.08 * noise):.2f}, {236 - 6 * load - 2 * noise:.1f}, {mean_kw * load_hours:.2f}"
    return f"({time}, '{SITES[site]}', 'm{number + 1}', {values})"


def _noise(number: int, time: int) -> float:
    """Return a number between -0.5 and 0.5 that looks random, but depends only on the device and the time."""
    return math.sin(time // STEP_MS % 10_007 * (12.9898 + number)) * 43_758.5453 % 1 - 0.5


def _row(number: int, time: int) -> str:
    """Return one VALUES row for a machine, which follows a daily cycle and pauses half an hour every four hours."""
    hours = time % DAY_MS / HOUR_MS + 1.25 * number
    running = hours % 4 >= 0.5
    warmth = 1 - math.exp(-3 * (hours % 4 - 0.5)) if running else math.exp(-8 * (hours % 4))
    noise = _noise(number, time)
    temperature = 35 + 4 * number + 5 * math.sin(hours * math.pi / 12) + 25 * warmth + noise
    pressure = 6 + 0.5 * number + 0.4 * math.sin(hours * 6 * math.pi) + 0.2 * noise if running else 1.0
    return f"({time}, {temperature:.2f}, {pressure:.2f}, {str(running).lower()})"
