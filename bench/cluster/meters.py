"""The data of the rebalance benchmark: meters that report five fields every 15 minutes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from bench.harness.encoding import Chunk, tag_column

START_MS, STEP_MS, DAY_MS = 1_735_776_000_000, 900_000, 86_400_000
TICKS_PER_WEEK, SITES = 7 * DAY_MS // STEP_MS, 20
FIELDS = ("kw", "amps", "volts", "kwh", "temp")


@dataclass(frozen=True)
class Meters:
    """The readings of some meters over some weeks."""

    meters: int
    weeks: int
    seed: int
    database = "grid"

    def __str__(self) -> str:
        return f"meters{self.meters}-weeks{self.weeks}-seed{self.seed}-by-meter"

    def chunks(self) -> Iterator[Chunk]:
        """Yield the rows of each week, meter by meter, which costs the server less."""
        # Tags of equal length are parsed faster.
        meters = sorted(range(self.meters), key=lambda number: (len(str(number)), number % SITES))
        order = np.add.outer(meters, self.meters * np.arange(TICKS_PER_WEEK)).ravel()
        for week in range(self.weeks):
            yield {"meters": self.week(week).take(order)}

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
