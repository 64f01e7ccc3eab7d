"""The data of the analytics workload, shaped like the `cpu-only` and `iot` cases of the Time Series Benchmark Suite."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from bench.history.encoding import Chunk, tag_column

START_MS, TICK_MS, HOUR_MS = 1_451_606_400_000, 10_000, 3_600_000
CPU_STATES = ("user", "system", "idle", "nice", "iowait", "irq", "softirq", "steal", "guest", "guest_nice")
USAGES = [f"usage_{state}" for state in CPU_STATES]
FLEETS = ["East", "North", "South", "West"]
CHUNK_ROWS = 122_880  # one row group of DuckDB


def _names(template: str, count: int) -> list[str]:
    return list(map(template.format, range(count)))


HOST_TAGS = {
    "rack": _names("{}", 100),
    "os": _names("Debian1{}.4LTS", 3),
    "arch": ["arm", "x64"],
    "team": _names("T0{}", 4),
    "service": _names("{}", 20),
    "service_version": _names("{}", 2),
    "service_environment": ["production", "preview", "test"],
}
RATINGS = {  # by truck model
    "load_capacity": (1_500.0, 2_000.0, 5_000.0),
    "fuel_capacity": (150.0, 200.0, 300.0),
    "nominal_fuel_consumption": (12.0, 15.0, 19.0),
}
READINGS = {  # highest initial value, longest step, highest value, decimals
    "latitude": (90, 0.005, 90, 5),
    "longitude": (180, 0.005, 180, 5),
    "elevation": (500, 10, 5_000, 0),
    "velocity": (0, 10, 100, 0),
    "heading": (360, 5, 360, 0),
    "grade": (0, 5, 100, 0),
    "fuel_consumption": (50, 5, 50, 1),
}


def _walk(position: np.ndarray, steps: np.ndarray, maximum: float, decimals: int = 0) -> np.ndarray:
    """Turn steps[tick, device] into random walks between 0 and the maximum, as one column in time order."""
    for tick in range(len(steps)):
        position = steps[tick] = (position + steps[tick]).clip(0, maximum)
    return np.trunc(steps.ravel() * 10**decimals) / 10**decimals


@dataclass(frozen=True)
class Analytics:
    hosts: int
    cpu_hours: int
    trucks: int
    iot_hours: int
    seed: int
    database = "benchmark"

    def __str__(self) -> str:
        return f"hosts{self.hosts}x{self.cpu_hours}h-trucks{self.trucks}x{self.iot_hours}h-seed{self.seed}"

    def chunks(self) -> Iterator[Chunk]:
        for generate in (self._truck_tables, self._host_tables):
            tables = generate()
            for first in range(0, max(map(len, tables.values())), CHUNK_ROWS):
                yield {name: rows.slice(first, CHUNK_ROWS) for name, rows in tables.items() if first < len(rows)}

    def deletes(self) -> Iterator[str]:
        return iter(())

    def _host_tables(self) -> Chunk:
        """Return complete rows in time order, with ten tags and ten integers."""
        rng, ticks = np.random.default_rng([self.seed, 1]), self.cpu_hours * HOUR_MS // TICK_MS
        centers, regions = rng.integers(27, size=self.hosts), _names("my-region-{}", 9)
        tags = {
            "hostname": (_names("host_{}", self.hosts), np.arange(self.hosts)),
            "region": (regions, centers // 3),
            "datacenter": ([region + zone for region in regions for zone in "abc"], centers),
            **{name: (values, rng.integers(len(values), size=self.hosts)) for name, values in HOST_TAGS.items()},
        }
        columns = {"time": np.repeat(START_MS + TICK_MS * np.arange(ticks), self.hosts)}
        columns |= {name: tag_column(values, np.tile(codes, ticks)) for name, (values, codes) in tags.items()}
        for name in USAGES:
            usage = _walk(rng.uniform(0, 100, self.hosts), rng.normal(size=(ticks, self.hosts)), 100)
            columns[name] = usage.astype(np.int64)
        return {"cpu": pa.table(columns)}

    def _truck_tables(self) -> Chunk:
        rng, count = np.random.default_rng([self.seed, 0]), self.trucks
        shape, models = (self.iot_hours * HOUR_MS // TICK_MS, count), rng.integers(3, size=count)
        labels = {
            "name": tag_column(_names("truck_{}", count), np.arange(count)),
            "fleet": tag_column(FLEETS, rng.integers(4, size=count)),
            "driver": tag_column(_names("crew{}", 6), rng.integers(6, size=count)),
            "model": tag_column(_names("M-{}00", 3), models),
            "device_version": tag_column(_names("v1.{}", 4), rng.integers(4, size=count)),
            **{name: pa.array(values).take(models) for name, values in RATINGS.items()},
        }
        last_loading = np.maximum.accumulate((rng.random(shape) < 0.05) * np.arange(shape[0])[:, None])
        readings = {
            name: _walk(rng.uniform(0, initial, count), rng.uniform(-step, step, shape), maximum, decimals)
            for name, (initial, step, maximum, decimals) in READINGS.items()
        }
        fuel = (rng.random(count) - rng.uniform(0, 0.001, shape).cumsum(axis=0)) % 1
        diagnostics = {
            "fuel_state": np.trunc(10 * fuel.ravel()) / 10,
            "current_load": np.trunc(rng.uniform(0, 5_000, shape))[last_loading, np.arange(count)].ravel(),
            "status": _walk(np.zeros(count), rng.normal(size=shape), 5).astype(np.int64),
        }
        tables = {"readings": readings, "diagnostics": diagnostics}
        return {name: self._as_received(rng, labels, fields) for name, fields in tables.items()}

    def _as_received(
        self, rng: np.random.Generator, labels: dict[str, pa.Array], fields: dict[str, np.ndarray]
    ) -> pa.Table:
        """Lose 10 % of the rows and delay 30 %. Remove a field from 10 % of the others, and a label from 1 %."""
        sent = np.arange(len(next(iter(fields.values()))))
        delays = rng.exponential(rng.choice([0, 20, 6 * self.trucks], len(sent), p=[0.7, 0.29, 0.01]))
        arrivals = sent + sent // self.trucks * self.trucks + delays.astype(np.int64)  # the two tables alternate
        received = np.argsort(arrivals, kind="stable")[rng.random(len(sent)) >= 0.1]
        ticks, trucks = np.divmod(received, self.trucks)
        columns = {"time": START_MS + TICK_MS * ticks}
        for source, indexes, rarity in ((labels, trucks, 100), (fields, received, 10)):
            missing = rng.integers(rarity * len(source), size=len(received))
            for number, (name, values) in enumerate(source.items()):
                columns[name] = pa.array(values).take(pa.array(indexes, mask=missing == number))
        return pa.table(columns)
