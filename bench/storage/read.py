"""Measures scans, range reads, aggregations and LAST in the storage engine on one core.

Writes, flushes and compacts a series of 10 million DOUBLE points at 1 s intervals: a random walk (sigma 1), once with
two decimals and once at full precision. Each read is repeated with warm caches, and its lowest CPU time is reported.
Results are compared with numpy's.
"""

from __future__ import annotations

import tempfile
import time
from typing import Any

import numpy as np

from bench.storage import support
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, MeasurementInfo
from iotdb_cluster.query.shard_reads import aggregation
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import ShardRead, ShardReader, Store, StoreOptions, latest_points
from iotdb_cluster.storage.latest.search import SeriesPoints
from iotdb_cluster.storage.statistics.states import Partials, dense, stored_needs

LIMIT_S = 300
POINTS = 10_000_000
REPEATS = 7
SERIES = ("root.bench.d", "s0", DataType.DOUBLE)
ALL = (-(1 << 63), (1 << 63) - 1)
HOUR = 3_600_000
# The scan rate, in millions of points per second, is a lower limit. The times are upper limits.
TARGETS = {
    "scan_mpoints_s": 60.0,
    "middle_1000_rows_ms": 1.0,
    "statistics_ms": 3.0,
    "group_by_1h_ms": 40.0,
    "last_us": 20.0,
}


def aggregate(reader: ShardReader, starts: Int64Array, ends: Int64Array) -> Partials:
    """Return the aggregation state of the series in each window."""
    device, name, kind = SERIES
    needs = stored_needs(kind)
    outputs = (AggregateOutput(0, needs, 0),)
    part = DevicePart(0, INT64_MIN, [device], (MeasurementInfo(name, kind, kind.name),), outputs=outputs)
    states = aggregation.aggregate([ReadableShard(reader)], Aggregate((part,), True, starts, ends))
    return dense(states.get((kind, needs)), (kind, needs), 0, len(starts))


def scan(reader: ShardReader) -> int:
    return sum(len(times) for times, _ in reader.read(*SERIES, *ALL, True, 100_000))


def read_range(reader: ShardReader, low: int, high: int) -> int:
    return sum(len(times) for times, _ in reader.read(*SERIES, low, high))


def last_of(store: Store) -> list[SeriesPoints]:
    """Read the latest point with a new reader, as a query does."""
    with store.reader(support.SHARD) as reader:
        return latest_points(ShardRead([reader], [SERIES[0]], [SERIES[1:]]))


def check(measured: Any, expected: Any, label: str) -> None:
    if not np.allclose(measured, expected, rtol=1e-12, atol=0):
        raise SystemExit(f"{label}: {measured} where numpy has {expected}")


def read(store: Store, times: np.ndarray, values: np.ndarray) -> dict[str, float]:
    count = len(times)
    low, high = int(times[count // 2]), int(times[count // 2 + 999])
    begins = np.arange(times[0] // HOUR * HOUR, times[-1] + 1, HOUR)
    with store.reader(support.SHARD) as reader:
        rows, scanning = support.best_of(3, lambda: scan(reader))
        window_rows, window = support.best_of(10 * REPEATS, lambda: read_range(reader, low, high))
        if (rows, window_rows) != (count, 1_000):
            raise SystemExit(f"{rows} and {window_rows} rows came back")
        whole_range = np.array([ALL[0]]), np.array([ALL[1]])
        whole, statistics = support.best_of(10 * REPEATS, lambda: aggregate(reader, *whole_range))
        check([whole.count[0], whole.high[0]], [count, values.max()], "count and max")
        check(whole.sum_hi[0] / count, values.mean(), "avg")
        hours, grouping = support.best_of(REPEATS, lambda: aggregate(reader, begins, begins + HOUR - 1))
        starts = np.searchsorted(times, begins)
        check(hours.high, np.maximum.reduceat(values, starts), "max of each hour")
        check(hours.sum_hi, np.add.reduceat(values, starts), "sum of each hour")
        check(hours.count, np.diff(starts, append=count), "count of each hour")
    newest, last = support.best_of(REPEATS, lambda: [last_of(store) for _ in range(1_000)])
    ((_, last_times, last_values),) = newest[-1]
    if (last_times[0], last_values.values[0]) != (times[-1], values[-1]):
        raise SystemExit(f"LAST gives {newest[-1]}")
    return {
        "scan_mpoints_s": round(count / scanning / 1e6, 1),
        "middle_1000_rows_ms": round(window * 1e3, 3),
        "statistics_ms": round(statistics * 1e3, 3),
        "group_by_1h_ms": round(grouping * 1e3, 2),
        "last_us": round(last * 1e3, 2),
    }


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    figures: dict[str, Any] = {}
    missed = []
    for name, decimals in (("walk_2_decimals", 2), ("walk_full_precision", None)):
        count = 300_000 if small else POINTS
        times = support.START_MS + np.arange(count) * 1_000
        values = support.walk(np.random.default_rng(support.SEED), count, 1.0, decimals)
        with tempfile.TemporaryDirectory() as directory:
            store = Store.open(RealFileSystem(), directory, StoreOptions(compaction_files_min=2))
            store.open_shard(support.SHARD, (1, 0))
            for number, tablet in enumerate(
                support.tablets(SERIES[0], ("s0",), DataType.DOUBLE, times, [values], 10_000), 1
            ):
                store.write(support.SHARD, 1, number, [tablet])
                if number % 100 == 0:
                    support.flush(store)
            support.flush(store)
            support.compact(store)
            figures[name] = measured = read(store, times, values)
            store.close()
        print(f"{name}: {measured}", flush=True)
        for label, target in TARGETS.items():
            good = measured[label] >= target if label == "scan_mpoints_s" else measured[label] <= target
            if not small and not good:
                missed.append(f"{name}: {label} {measured[label]}, the target is {target}")
    support.finish("storage_read", began, missed, {"points": count, "targets": TARGETS, **figures})


if __name__ == "__main__":
    main()
