"""Measures aggregations and flushes of sparse series that span many time partitions.

Runs a data group's part of an aggregation over series with a point per week for a year (a shard per week), and over one
series of 40,000 rows: from memory, from files after a restart, and with warm caches. Results are checked. Also flushes
50 series with a point per day for ten years.
"""

from __future__ import annotations

import tempfile
import time
from functools import partial

import numpy as np

from bench.storage import support
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import SHARED_SHARDS_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query import drive
from iotdb_cluster.query.devices.series_reads import read_states
from iotdb_cluster.query.requests import Needs, SeriesInfo
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.query.shard_reads.pushdown import execute
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.statistics.states import Partials

LIMIT_S = 120
WEEK = 604_800_000
DAY = WEEK // 7
SHAPE = shape_of(("s0",), (DataType.DOUBLE,))
ALL = Needs.SUM | Needs.EXTREMES | Needs.ENDS
TARGETS = {"weekly_count_ms": 30.0, "rows_all_ms": 0.3}  # CPU ms of repeated reads from files


def open_store(directory: str) -> Store:
    """Open a store that lets small shards share files, as a node does."""
    store = Store.open(RealFileSystem(), directory)
    store.shared_shards_min = SHARED_SHARDS_MIN
    return store


def write(store: Store, device: str, times: np.ndarray, values: np.ndarray, index: int) -> None:
    """Write points that all belong to one weekly shard."""
    shard = ShardId(1, int(times[0]) // WEEK)
    store.open_shard(shard, (1, 0))
    store.write(shard, 1, index, [Tablet(device, SHAPE, times, [Column(DataType.DOUBLE, values)])])


def devices(count: int) -> list[SeriesInfo]:
    return [SeriesInfo(f"root.bench.d{index}.s0", "s0", DataType.DOUBLE, "root.bench", 1) for index in range(count)]


def aggregate(
    store: Store, series: list[SeriesInfo], need: Needs, starts: np.ndarray, ends: np.ndarray
) -> list[Partials]:
    """Aggregate the series over all shards with new readers, as a query does."""
    readers = [(shard, store.reader(shard)) for shard in store.shards()]
    try:
        sources = [
            ReadableShard(reader, shard.shard_key * WEEK, (shard.shard_key + 1) * WEEK - 1) for shard, reader in readers
        ]
        return drive(read_states(series, [need] * len(series), starts, ends), lambda read: execute(sources, read))
    finally:
        for _, reader in readers:
            reader.close()


def cost(store: Store, name: str, series: list[SeriesInfo], points: int, step: int) -> dict[str, float]:
    """Return the CPU ms of three kinds of aggregation: of the first run, and the best of five more."""
    figures: dict[str, float] = {}
    low, high = np.array([0]), np.array([points * step - 1])
    edges = np.arange(0, points * step, points * step // 12)
    for form, need, starts, ends in (
        ("count", Needs.COUNT, low, high),
        ("all", ALL, low, high),
        ("windows", ALL, edges, np.append(edges[1:], points * step) - 1),
    ):
        began = time.process_time()
        states = aggregate(store, series, need, starts, ends)
        figures[f"{name}_{form}_first_ms"] = round((time.process_time() - began) * 1e3, 3)
        if any(int(state.count.sum()) != points for state in states):
            raise SystemExit(
                f"{name}_{form}: {[int(state.count.sum()) for state in states]} of {points} points came back"
            )
        if need is ALL and any(state.sum_hi.sum() != points * (points - 1) / 2 for state in states):
            raise SystemExit(f"{name}_{form}: the sums are not those of the points")
        _, best = support.best_of(5, partial(aggregate, store, series, need, starts, ends))
        figures[f"{name}_{form}_ms"] = round(best * 1e3, 3)
    return figures


def read(name: str, count: int, points: int, step: int) -> dict[str, float]:
    figures: dict[str, float] = {}
    times, values = np.arange(points) * step, np.random.default_rng(support.SEED).permutation(points).astype(np.float64)
    cuts = np.flatnonzero(np.diff(times // WEEK)) + 1
    with tempfile.TemporaryDirectory() as directory:
        store = open_store(directory)
        series = devices(count)
        for index, info in enumerate(series, 1):
            for shard_times, cells in zip(np.split(times, cuts), np.split(values, cuts), strict=True):
                write(store, info.device, shard_times, cells, index)
        figures |= cost(store, f"{name}_memory", series, points, step)
        support.flush(store)
        store.close()
        store = open_store(directory)
        figures |= cost(store, name, series, points, step)
        store.close()
    return figures


def flush(series: int, days: int) -> dict[str, float]:
    times, values = np.arange(days) * DAY, np.arange(days, dtype=np.float64)
    with tempfile.TemporaryDirectory() as directory:
        store = open_store(directory)
        for index, info in enumerate(devices(series), 1):
            for begin in range(0, days, 7):
                write(store, info.device, times[begin : begin + 7], values[begin : begin + 7], index)
        began, cpu = time.perf_counter(), time.process_time()
        support.flush(store)
        figures = {"flush_s": time.perf_counter() - began, "flush_cpu_s": time.process_time() - cpu}
        store.close()
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    figures = read("weekly", 10 if small else 100, 52, WEEK)
    figures |= read("rows", 1, 4_000 if small else 40_000, 1_000)
    figures |= flush(5 if small else 50, 70 if small else 3_650)
    missed = [
        f"{name} {figures[name]}, the target is {limit}" for name, limit in TARGETS.items() if figures[name] > limit
    ]
    support.finish("storage_thin", began, [] if small else missed, figures)


if __name__ == "__main__":
    main()
