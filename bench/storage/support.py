"""Helpers of the storage benchmarks: options, timing, test data and synchronous maintenance of a store."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from bench.harness.report import print_result
from bench.harness.resources import memory_mb
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import MergeRequest, ShardId, Store

SHARD = ShardId(1, 0)
START_MS = 1_700_000_000_000
SEED = 20_240_217

T = TypeVar("T")


def pin() -> int | None:
    """Pin this process to its last allowed core. Return that core, or None if the system cannot pin processes."""
    if not hasattr(os, "sched_setaffinity"):
        return None
    core = max(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {core})
    return core


def rss_mb() -> float:
    return round(memory_mb(os.getpid()), 1)


def best_of(times: int, work: Callable[[], T]) -> tuple[T, float]:
    """Call `work` repeatedly. Return its result and the lowest CPU time in seconds, which excludes other load."""
    best = float("inf")
    for _ in range(times):
        began = time.process_time()
        result = work()
        best = min(best, time.process_time() - began)
    return result, best


def arguments(description: str | None, limit_s: int) -> argparse.Namespace:
    """Parse the common options, pin this process to one core, and announce the run."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", action="store_true", help="a run of a few seconds that checks no speeds")
    options = parser.parse_args()
    core = pin()
    print(
        f"{Path(sys.argv[0]).stem}: on core {core}, at most {limit_s} s{' (small)' if options.small else ''}",
        flush=True,
    )
    return options


def finish(target: str, began: float, missed: list[str], figures: dict[str, Any]) -> None:
    """Print the final line of JSON and exit, with code 1 if a target was missed."""
    raise SystemExit(print_result(target, began, {"ok": not missed, "missed": missed, "seed": SEED, **figures}))


def flush(store: Store) -> None:
    for job in store.seal():
        job.run()
        job.finish()


def compact(store: Store) -> float:
    """Merge each shard's files into one, as FULL MERGE does. Return the CPU time in seconds."""
    began = time.process_time()
    store.compaction.request_merge(MergeRequest.FULL)
    while (job := store.compaction.pick()) is not None:
        job.run()
        job.finish()
        store.collect_garbage()
    return time.process_time() - began


def file_bytes(store: Store) -> int:
    return sum(info.bytes for info in store.files_of(SHARD))


def tablets(
    device: str, names: tuple[str, ...], kind: DataType, times: np.ndarray, columns: list[Any], rows: int
) -> Iterator[Tablet]:
    """Split whole columns into tablets of `rows` rows."""
    shape = shape_of(names, tuple([kind] * len(names)))
    for start in range(0, len(times), rows):
        part = [Column(kind, values[start : start + rows]) for values in columns]
        yield Tablet(device, shape, times[start : start + rows], part)


def walk(generator: np.random.Generator, count: int, sigma: float, decimals: int | None) -> np.ndarray:
    """Return a float64 random walk that starts at 20 and has normally distributed steps."""
    values = 20.0 + np.cumsum(generator.normal(0.0, sigma, count))
    return values if decimals is None else values.round(decimals)
