"""Measures how fast one core writes tablets of 1,000 rows x 10 DOUBLE to the memtable and flushes them.

Writes 200 million points of random walks (sigma 1) with two decimals, and as many at full precision, for 20 devices at
1 s intervals. Tablets are big-endian, as on the wire, and generating them is not timed. The rate is based on the CPU
time of the memtable and the flush (pcodec level 4, including sync); wall time is also reported. Memory is sampled after
each quarter of the run, and may grow by 10 % from the first sample to the last.
"""

from __future__ import annotations

import tempfile
import time
from typing import Any

import numpy as np

from bench.storage import support
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import MEMTABLE_FLUSH_BYTES
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import Store

POINTS = 200_000_000
ROWS, COLUMNS, DEVICES, SIGMA = 1_000, 10, 20, 1.0
SPEED_MIN, GROWTH_MAX = 12e6, 1.10
LIMIT_S = 600


class TabletSource:
    """A generator of endless random walks that returns one tablet per device at a time."""

    def __init__(self, decimals: int | None) -> None:
        self._generator = np.random.default_rng(support.SEED)
        self._decimals = decimals
        self._last = np.full((DEVICES * COLUMNS, 1), 20.0)
        self._row = 0
        self._shape = shape_of(tuple(f"s{column}" for column in range(COLUMNS)), tuple([DataType.DOUBLE] * COLUMNS))

    def next(self) -> list[Tablet]:
        steps = self._generator.standard_normal((DEVICES * COLUMNS, ROWS)) * SIGMA
        values = self._last + np.cumsum(steps, axis=1)
        self._last = values[:, -1:]
        wire = (values if self._decimals is None else values.round(self._decimals)).astype(">f8")
        times = (support.START_MS + (self._row + np.arange(ROWS)) * 1_000).astype(">i8")
        self._row += ROWS
        return [
            Tablet(
                f"root.bench.d{device}",
                self._shape,
                times,
                [Column(DataType.DOUBLE, wire[device * COLUMNS + column]) for column in range(COLUMNS)],
            )
            for device in range(DEVICES)
        ]


def ingest(directory: str, points: int, decimals: int | None) -> dict[str, Any]:
    store = Store.open(RealFileSystem(), directory)
    store.open_shard(support.SHARD, (1, 0))
    devices = TabletSource(decimals)
    written = index = flushes = 0
    cpu_memtable = cpu_flush = wall = 0.0
    memory: list[float] = []
    while written < points:
        waiting: list[Tablet] = []
        while len(waiting) * ROWS * COLUMNS * 8 < MEMTABLE_FLUSH_BYTES:
            waiting += devices.next()
        began, start = time.perf_counter(), time.process_time()
        for tablet in waiting:
            index += 1
            store.write(support.SHARD, 1, index, [tablet])
        sealed = time.process_time()
        support.flush(store)
        cpu_memtable += sealed - start
        cpu_flush += time.process_time() - sealed
        wall += time.perf_counter() - began
        written += len(waiting) * ROWS * COLUMNS
        flushes += 1
        if written >= points * (len(memory) + 1) / 4:
            memory.append(support.rss_mb())
    size = support.file_bytes(store)
    store.close()
    cpu = cpu_memtable + cpu_flush
    return {
        "points": written,
        "points_per_cpu_second": round(written / cpu),
        "points_per_wall_second": round(written / wall),
        "memtable_ns_per_point": round(cpu_memtable / written * 1e9, 2),
        "flush_ns_per_point": round(cpu_flush / written * 1e9, 2),
        "bytes_per_point": round(size / written, 3),
        "flushes": flushes,
        "rss_mb_at_25_50_75_100": memory,
    }


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    figures, missed = {}, []
    for name, decimals in (("walk_2_decimals", 2), ("walk_full_precision", None)):
        with tempfile.TemporaryDirectory() as directory:
            result = figures[name] = ingest(directory, 4_000_000 if small else POINTS, decimals)
        print(f"{name}: {result['points_per_cpu_second'] / 1e6:.1f} M points/s of CPU", flush=True)
        memory = result["rss_mb_at_25_50_75_100"]
        if not small and result["points_per_cpu_second"] < SPEED_MIN:
            missed.append(f"{name}: {result['points_per_cpu_second']} points/s, the target is {SPEED_MIN:.0f}")
        if not small and memory[-1] > memory[0] * GROWTH_MAX:
            missed.append(f"{name}: memory grows: {memory} MB")
    support.finish("storage_ingest", began, missed, figures)


if __name__ == "__main__":
    main()
