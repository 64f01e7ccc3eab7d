"""The rows of a fleet in which every device reports at a fixed interval. A *tick* has one row of each device."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
SITES = 100
JITTER_MS = 50
SILENT_ONE_IN = 200  # devices, which take turns every quarter of an hour
CALL_ROWS = 10_000


@dataclass(frozen=True)
class Rows:
    """Rows with the number of each one's device. `values` has an array for each field that is sent."""

    devices: np.ndarray
    times: np.ndarray
    values: dict[str, np.ndarray]

    def __len__(self) -> int:
        return len(self.times)

    def calls(self) -> Iterator[Rows]:
        for first in range(0, len(self), CALL_ROWS):
            part = slice(first, first + CALL_ROWS)
            yield Rows(self.devices[part], self.times[part], {name: cells[part] for name, cells in self.values.items()})


class Fleet:
    """Devices with their own offsets within a tick. Each field is a slow wave with noise, rounded to hundredths."""

    def __init__(self, devices: int, fields: int, interval_ms: int, start_ms: int, seed: int) -> None:
        self.size = devices
        self.interval_ms = interval_ms
        self.start_ms = start_ms
        self.seed = seed
        self.fields = [f"f{number}" for number in range(fields)]
        self.tags = {
            "site": [f"s{number * SITES // devices:02}" for number in range(devices)],
            "device": [f"m{number:06}" for number in range(devices)],
        }
        rng = np.random.default_rng(seed)
        self._order = rng.permutation(devices)  # of arrival, which the following arrays have too
        self._offsets_ms = np.sort(rng.integers(interval_ms - JITTER_MS, size=devices))
        self._levels = rng.uniform(0, 70, (fields, devices)).astype(np.float32)
        self._phases = rng.uniform(0, 2 * np.pi, (fields, devices)).astype(np.float32)

    def time_of(self, tick: int) -> int:
        return self.start_ms + tick * self.interval_ms

    def rows(self, tick: int) -> Rows:
        rng = np.random.default_rng((self.seed, tick))
        quarter = tick * self.interval_ms // (15 * MINUTE_MS)
        sending = np.flatnonzero((self._order + quarter) % SILENT_ONE_IN)
        times = self.time_of(tick) + self._offsets_ms + rng.integers(JITTER_MS, size=self.size)
        noise = 0.5 * rng.random(self._levels.shape, np.float32)
        readings = self._levels + 5 * np.sin(self._phases + tick / 200) + noise
        values = readings.take(sending, axis=1).astype(np.float64).round(2) + 0.0  # a sensor sends no negative zero
        return Rows(self._order[sending], times[sending], dict(zip(self.fields, values, strict=True)))

    def late_rows(self, tick: int, spacing_ms: int = HOUR_MS) -> Rows:
        """Return a row of one device for each hour before a tick. No other call returns a row with the same key."""
        position = tick * 7_919 % self.size
        first_ms = self.start_ms + int(self._offsets_ms[position]) + JITTER_MS + tick // self.size
        times = np.arange(first_ms, self.time_of(tick), spacing_ms)
        return Rows(np.full(len(times), self._order[position]), times, {self.fields[-1]: np.full(len(times), 900.5)})
