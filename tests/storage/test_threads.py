"""Readers on other threads while one thread writes, seals and compacts."""

from __future__ import annotations

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INLINE_SORTED_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import Abandoned, InlineAwareLock, InlineWork, Work
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import ShardId, ShardReader, Store, StoreOptions
from tests.simulator.disk import SimulatedDisk
from tests.storage.latest_lookup import latest_of
from tests.storage.window_statistics import statistics_of

SHARD = ShardId(1, 0)
LONG = DataType.INT64
ONE, TWO = shape_of(("a",), (LONG,)), shape_of(("a", "b"), (LONG, LONG))
MIN, MAX = -(1 << 63), (1 << 63) - 1


def verify(reader: ShardReader, rows: int) -> int:
    """Check that a reader has exactly the first `rows` rows, with their final values."""
    with reader:
        for _ in range(2):
            seen = 0
            for times, values in reader.read("root.sg.d", "a", LONG, MIN, MAX, batch_rows=777):
                assert isinstance(values, np.ndarray)
                assert (times == np.arange(seen, seen + len(times))).all()
                assert (values == times * 3).all()
                seen += len(times)
            assert seen == rows
            actual = statistics_of([reader], [("root.sg.d", "a", LONG)], np.array([MIN]), np.array([MAX]))
            assert int(actual.count[0]) == rows
            assert int(actual.sum_hi[0]) == 3 * rows * (rows - 1) // 2 if actual.sum_hi is not None and rows else True
            assert len(reader.series()) == (0 if not rows else 1 if rows < 100 else 2)
    return rows


def test_readers_see_consistent_snapshots_during_writes_and_compactions(tmp_path: Path) -> None:
    store = Store.open(RealFileSystem(), str(tmp_path / "store"), StoreOptions(compaction_files_min=3))
    store.open_shard(SHARD, (1, 0))
    pool = ThreadPoolExecutor(3)
    rows, index, pending, checks = 0, 0, [], []
    ready = threading.BoundedSemaphore(6)
    until = time.monotonic() + 1.5
    work: list[tuple[Any, Any]] = []
    while time.monotonic() < until:
        index += 1
        count = 1 if index % 3 else 100
        times = np.arange(rows, rows + count)
        if count == 1:
            packed = np.zeros(1, ONE.row_dtype)
            packed["time"], packed["c0"] = times, times * 3
            store.write(SHARD, 1, index, [RowBlock("root.sg.d", ONE, packed.tobytes())])
        else:
            # each time twice, first with a wrong value: the later row of an entry wins
            both = np.concatenate([times, times])
            values = np.concatenate([times, times * 3])
            store.write(SHARD, 1, index, [Tablet("root.sg.d", TWO, both, [Column(LONG, values), Column(LONG, values)])])
        rows += count
        if ready.acquire(timeout=0.001):  # the writer waits for readers a little, so that it does not take all the time
            job = pool.submit(verify, store.reader(SHARD), rows)
            job.add_done_callback(lambda _: ready.release())
            checks.append(job)
        if index % 50 == 0:
            work += [(job, pool.submit(job.run)) for job in store.seal()]
            chosen = store.compaction.pick()
            work += [(chosen, pool.submit(chosen.run))] if chosen is not None else []
        for entry in [entry for entry in work if entry[1].done()]:
            work.remove(entry)
            entry[1].result()
            entry[0].finish()
            pending.append(pool.submit(store.collect_garbage))
    pool.shutdown()
    for done in [*checks, *pending]:
        done.result()
    for job, outcome in work:
        outcome.result()
        job.finish()
    assert len(checks) > 10
    verify(store.reader(SHARD), rows)
    assert not store.corrupt
    store.close()


def test_persist_drops_waits_for_a_concurrent_call() -> None:
    """`persist_drops` waits for a concurrent call that is still removing a dropped shard.

    A checkpoint is published after this call, so the drop must be durable even if another thread is writing it.
    """
    removing, go_on = threading.Event(), threading.Event()

    class Slow(SimulatedDisk):
        def remove(self, path: str) -> None:
            if path.endswith("manifest") and not go_on.is_set():
                removing.set()
                assert go_on.wait(10)
            super().remove(path)

    disk = Slow(Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 1))
    store.write(SHARD, 1, 2, [Tablet("root.sg.d", TWO, np.arange(3), [Column(LONG, np.arange(3))] * 2)])
    for job in store.seal():
        job.run()
        job.finish()
    store.drop_shard(SHARD)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(store.persist_drops)
        assert removing.wait(10)
        second = pool.submit(store.persist_drops)
        with pytest.raises(TimeoutError):
            second.result(0.05)
        go_on.set()
        first.result(10)
        second.result(10)
    assert Store.open(disk, "/s").shards() == []


def test_inline_read_is_abandoned_if_it_must_sort_many_rows() -> None:
    store, positions = Store.open(SimulatedDisk(Random(1)), "/s"), itertools.count(1)
    store.open_shard(SHARD, (1, 0))

    def write(device: str, begin: int, rows: int) -> None:
        times = np.arange(begin, begin + rows)
        store.write(SHARD, 1, next(positions), [Tablet(device, ONE, times, [Column(LONG, times)])])

    def last(device: str) -> int:
        with store.reader(SHARD) as reader:
            point = latest_of(reader, (device, "a", LONG))
        assert point is not None
        return point[0]

    def last_inline(device: str) -> int:
        return InlineWork(1_000.0).run(last, device)

    half = INLINE_SORTED_MAX // 2
    for begin in range(0, 6 * half, half):
        write("large", begin, half)
        write("small", begin, 5)
    with pytest.raises(Abandoned):
        last_inline("large")
    assert last("large") == 6 * half - 1
    for _ in range(2):
        write("large", 6 * half, 10)
    assert last_inline("large") == 6 * half + 9
    assert last_inline("small") == 5 * half + 4


def test_inline_work_is_abandoned_instead_of_waiting_for_a_lock() -> None:
    lock = InlineAwareLock()

    def held() -> bool:
        with lock:
            return True

    assert InlineWork(1_000.0).run(held)
    with ThreadPoolExecutor(1) as other:
        with lock:
            waiting = other.submit(Work().run, held)
            with pytest.raises(Abandoned):
                InlineWork(1_000.0).run(held)
            assert not waiting.done()
        assert waiting.result()


def test_single_device_reads_are_consistent_during_multi_device_writes() -> None:
    store = Store.open(SimulatedDisk(Random(1)), "/s")
    store.open_shard(SHARD, (1, 0))
    devices = [f"root.sg.d{number}" for number in range(2_000)]

    def check(reader: ShardReader, ticks: int, device: int) -> None:
        with reader:
            ((times, values),) = reader.read(devices[device], "a", LONG, MIN, MAX)
        assert times.tolist() == list(range(ticks))
        assert values.tolist() == [device * 1_000 + tick for tick in range(ticks)]

    with ThreadPoolExecutor(2) as pool:
        checks = []
        for tick in range(200):
            packed = np.zeros(len(devices), ONE.row_dtype)
            packed["time"], packed["c0"] = tick, np.arange(len(devices)) * 1_000 + tick
            store.write(SHARD, 1, tick + 1, [RowBlock(Devices(devices), ONE, packed.tobytes())])
            checks.append(pool.submit(check, store.reader(SHARD), tick + 1, tick * 7))
    for done in checks:
        done.result()
