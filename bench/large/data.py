"""The generated tables. Rows are numbered in order of time, and every cell is a function of its row's number."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
WEEK_MS = 7 * DAY_MS  # the length of a time partition
START_MS = 1_641_427_200_000  # 2022-01-06, the start of a time partition
SITES = 100
REQUEST_ROWS = 50_000

LATE_EVERY = 101  # rows; a prime, so that all devices have late rows
DELAYS_MS = (6 * MINUTE_MS, HOUR_MS, 8 * HOUR_MS, 3 * DAY_MS)
NULL_EVERY = 19
MESSAGES = [
    f"{subject} {state}"
    for subject in ("Battery", "Front brake", "Coolant pump", "Cargo door", "Engine", "GPS receiver", "Tire sensor")
    for state in ("OK", "is starting", "Timeout, retrying", "needs service soon", "is off", "FAILED after a timeout")
]
CORRECTED_MS = (73 * MINUTE_MS, 553 * MINUTE_MS)  # from the start of each week
UPDATED_DEVICE = 3
DELETED_DEVICE = 5
OVERWRITTEN_DEVICE = 7
OVERWRITTEN_VALUE = 99.5


@dataclass(frozen=True)
class Table:
    """The size of a table. An untidy one has jittered times, nulls, a text field, late rows and corrections.

    The rows from the day `pause_day` on are dated `pause_ms` later.
    """

    name: str
    devices: int
    field_count: int
    interval_ms: int
    days: int
    is_untidy: bool = False
    database: str = "grid"
    pause_day: int = 0
    pause_ms: int = 0

    @property
    def fields(self) -> list[str]:
        """The names of the numeric fields."""
        return [f"f{number}" for number in range(self.field_count)]

    @property
    def ticks_per_day(self) -> int:
        return DAY_MS // self.interval_ms

    @property
    def end_ms(self) -> int:
        return START_MS + self.days * DAY_MS + self.pause_ms

    @property
    def jitter_ms(self) -> int:
        """The exclusive limit of a row's distance from its tick."""
        return max(1, self.interval_ms // 30) if self.is_untidy else 1

    @property
    def stored_rows(self) -> int:
        """The number of rows that remain after the corrections."""
        return len(self.row_numbers()) - sum(map(len, self.corrected_ticks()))

    def times(self, ticks: np.ndarray) -> np.ndarray:
        """Return the time of each tick, without jitter."""
        times = START_MS + ticks * self.interval_ms
        if self.pause_ms:
            times[ticks >= self.pause_day * self.ticks_per_day] += self.pause_ms
        return times

    def row_numbers(self, first_day: int = 0) -> range:
        per_day = self.ticks_per_day * self.devices
        return range(first_day * per_day, self.days * per_day)

    def corrected_ticks(self, first_day: int = 0) -> list[range]:
        """Return the periods in which one device is updated, one deleted and one overwritten."""
        first, end = (offset // self.interval_ms for offset in CORRECTED_MS)
        weeks = [day * self.ticks_per_day for day in range(first_day, self.days) if day % 7 == 0]
        return [range(week + first, week + end) for week in weeks if self.is_untidy and first < end]

    def site_name(self, device: int) -> str:
        return f"s{device * SITES // self.devices:02}"


TABLES = {
    table.name: table
    for table in (
        Table("plant", devices=1_000, field_count=10, interval_ms=10_000, days=28),
        Table("vehicles", devices=10_000, field_count=4, interval_ms=2 * MINUTE_MS, days=28, is_untidy=True),
        Table("utility", devices=100_000, field_count=4, interval_ms=6 * HOUR_MS, days=728),
    )
}


@dataclass
class Rows:
    """Generated rows. `nulls` has a mask for each field that can be null, and `messages` has indexes of MESSAGES."""

    times: np.ndarray
    devices: np.ndarray
    values: dict[str, np.ndarray]
    nulls: dict[str, np.ndarray]
    messages: np.ndarray | None

    @property
    def points(self) -> int:
        cells = len(self.times) * (len(self.values) + (self.messages is not None))
        return cells - int(sum(map(np.count_nonzero, self.nulls.values())))


def device_name(device: int) -> str:
    return f"m{device:06}"


def _remainder(numbers: np.ndarray, divisor: int) -> np.ndarray:
    # numpy vectorizes the division by a constant, but not `%`.
    return (numbers - numbers // divisor * divisor).astype(np.int32, copy=False)


def generate(table: Table, numbers: np.ndarray) -> Rows:
    """Return the rows with these numbers, before corrections. `clickhouse.py` has the same formulas in SQL."""
    ticks = numbers // table.devices
    devices = _remainder(numbers, table.devices)
    rows = Rows(table.times(ticks), devices, {}, {}, None)
    level = _remainder(devices, 70) * 100 + _remainder(ticks + devices * 11, 200)
    factor = _remainder(_remainder(numbers, 1_000_003), 8_191)
    offset = _remainder(numbers, 65_521)
    for index, field in enumerate(table.fields):
        noise = _remainder(factor * (offset + (977 * index + 1)), 8_191)
        rows.values[field] = (level + _remainder(noise, 50)) / 100
        if table.is_untidy and index:
            rows.nulls[field] = _remainder(noise, NULL_EVERY) == 0
    if table.is_untidy:
        rows.times += _remainder(factor * offset, table.jitter_ms)
        rows.messages = _remainder(_remainder((ticks + devices) // 16 * (devices + 977), 8_191), len(MESSAGES))
    return rows


def arrivals(table: Table, numbers: range) -> Iterator[np.ndarray]:
    """Yield the row numbers of each request. The last one has all late rows that are still outstanding."""
    period = LATE_EVERY * len(DELAYS_MS)
    for first in numbers[::REQUEST_ROWS]:
        end = min(first + REQUEST_ROWS, numbers.stop)
        current = np.arange(first, end)
        if not table.is_untidy:
            yield current
            continue
        pieces = [current[_remainder(current, LATE_EVERY) != 0]]
        for index, delay_ms in enumerate(DELAYS_MS):
            delay_rows = delay_ms * table.devices // table.interval_ms
            due_first = max(numbers.start, first - delay_rows)
            due_end = end if end == numbers.stop else end - delay_rows
            pieces.append(np.arange(due_first + (index * LATE_EVERY - due_first) % period, due_end, period))
        yield np.concatenate(pieces)
