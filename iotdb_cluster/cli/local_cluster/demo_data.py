"""The sample data of `iotdb demo`: a day of readings from three machines, generated from the timestamps."""

from __future__ import annotations

import math
from collections.abc import Iterator

DATABASE = "root.demo"
DEVICES = tuple(f"{DATABASE}.{name}" for name in ("press1", "press2", "press3"))
SERIES = {"temperature": ("DOUBLE", "°C"), "pressure": ("DOUBLE", "bar"), "running": ("BOOLEAN", "")}  # type, unit
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
STEP_MS = 30_000
ROWS_PER_DEVICE = DAY_MS // STEP_MS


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


def _row(number: int, time: int) -> str:
    """Return one VALUES row for a machine, which follows a daily cycle and pauses half an hour every four hours."""
    hours = time % DAY_MS / HOUR_MS + 1.25 * number
    running = hours % 4 >= 0.5
    warmth = 1 - math.exp(-3 * (hours % 4 - 0.5)) if running else math.exp(-8 * (hours % 4))
    noise = math.sin(time // STEP_MS % 10_007 * (12.9898 + number)) * 43_758.5453 % 1 - 0.5
    temperature = 35 + 4 * number + 5 * math.sin(hours * math.pi / 12) + 25 * warmth + noise
    pressure = 6 + 0.5 * number + 0.4 * math.sin(hours * 6 * math.pi) + 0.2 * noise if running else 1.0
    return f"({time}, {temperature:.2f}, {pressure:.2f}, {str(running).lower()})"
