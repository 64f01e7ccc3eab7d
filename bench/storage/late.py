"""Measures the CPU cost of late data on one core.

Writes 20 million points (20 devices x 10 DOUBLE random walks with two decimals, a row per second) in tablets of 1,000
rows: once in order, and once with a fifth of the rows up to an hour late. Ingest includes the memtable and the flush.
Both stores are then compacted, scanned and compared.
"""

from __future__ import annotations

import tempfile
import time
from functools import partial
from typing import Any

import numpy as np

from bench.storage import support
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import Store, StoreOptions

LIMIT_S = 300
DEVICES, COLUMNS, ROWS = 20, 10, 100_000
LATE_PART, LATE_MAX_S = 5, 3_600
INGEST_MAX, READ_MAX = 2.0, 1.15  # times the cost of data in order; reading has some noise
ALL = (-(1 << 63), (1 << 63) - 1)
SHAPE = shape_of(tuple(f"s{offset}" for offset in range(COLUMNS)), tuple([DataType.DOUBLE] * COLUMNS))


def generate_data(rows: int) -> tuple[np.ndarray, list[list[np.ndarray]], np.ndarray]:
    """Return the timestamps, the columns of each device, and the arrival order of the rows."""
    generator = np.random.default_rng(support.SEED)
    times = support.START_MS + np.arange(rows) * 1_000
    columns = [[support.walk(generator, rows, 1.0, 2) for _ in range(COLUMNS)] for _ in range(DEVICES)]
    arrival = np.arange(rows, dtype=np.float64)
    late = generator.random(rows) < 1 / LATE_PART
    arrival[late] += generator.uniform(0, LATE_MAX_S, int(late.sum()))
    return times, columns, np.argsort(arrival, kind="stable")


def ingest(store: Store, times: np.ndarray, columns: list[list[Any]], order: np.ndarray) -> float:
    store.open_shard(support.SHARD, (1, 0))
    times = times[order].astype(">i8")
    tablets = []
    for device, device_columns in enumerate(columns):
        wire = [values[order].astype(">f8") for values in device_columns]
        tablets.append(
            [
                Tablet(f"root.bench.d{device}", SHAPE, times[offset : offset + 1_000],
                       [Column(DataType.DOUBLE, values[offset : offset + 1_000]) for values in wire])
                for offset in range(0, len(times), 1_000)
            ]
        )  # fmt: skip
    index = unflushed_bytes = 0
    began = time.process_time()
    for batch in zip(*tablets, strict=True):
        for tablet in batch:
            index += 1
            store.write(support.SHARD, 1, index, [tablet])
            unflushed_bytes += len(tablet) * COLUMNS * 8
        if unflushed_bytes >= 16 << 20:  # smaller than in production, so that there are several files
            support.flush(store)
            unflushed_bytes = 0
    support.flush(store)
    return time.process_time() - began


def scan(store: Store) -> list[Any]:
    series = []
    with store.reader(support.SHARD) as reader:
        for name in ("s0", "s5"):
            for device in range(DEVICES):
                parts = list(reader.read(f"root.bench.d{device}", name, DataType.DOUBLE, *ALL, True, 100_000))
                series.append([np.concatenate(part) for part in zip(*parts, strict=True)])
    return series


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    times, columns, arrival = generate_data(10_000 if small else ROWS)
    figures: dict[str, Any] = {"points": len(times) * DEVICES * COLUMNS}
    results = {}
    for name, order in (("in_order", np.arange(len(times))), ("late", arrival)):
        with tempfile.TemporaryDirectory() as directory:
            store = Store.open(RealFileSystem(), directory, StoreOptions(compaction_files_min=2))
            ingesting = ingest(store, times, columns, order)
            before, reading_before = support.best_of(2, partial(scan, store))
            compacting = support.compact(store)
            after, reading = support.best_of(5, partial(scan, store))
            results[name] = after
            if any(
                a.tobytes() != b.tobytes()
                for x, y in zip(before, after, strict=True)
                for a, b in zip(x, y, strict=True)
            ):
                raise SystemExit("compaction changed a result")
            figures[name] = {
                "ingest_s": round(ingesting, 2),
                "compaction_s": round(compacting, 2),
                "scan_before_compaction_ms": round(reading_before * 1e3, 1),
                "scan_ms": round(reading * 1e3, 1),
                "files": len(store.files_of(support.SHARD)),
            }
            store.close()
        print(f"{name}: {figures[name]}", flush=True)
    for ordered_series, late_series in zip(*results.values(), strict=True):
        if any(a.tobytes() != b.tobytes() for a, b in zip(ordered_series, late_series, strict=True)):
            raise SystemExit("late data reads differently")
    figures["ingest_ratio"] = round(figures["late"]["ingest_s"] / max(figures["in_order"]["ingest_s"], 1e-3), 2)
    figures["scan_ratio"] = round(figures["late"]["scan_ms"] / max(figures["in_order"]["scan_ms"], 1e-3), 2)
    missed = []
    if not small and figures["ingest_ratio"] > INGEST_MAX:
        missed.append(f"ingest costs {figures['ingest_ratio']} times as much, the target is {INGEST_MAX}")
    if not small and figures["scan_ratio"] > READ_MAX:
        missed.append(f"reading costs {figures['scan_ratio']} times as much, the target is {READ_MAX}")
    support.finish("storage_late", began, missed, figures)


if __name__ == "__main__":
    main()
