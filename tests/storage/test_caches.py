"""The caches of decoded pages and file metadata."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, Store, StoreOptions
from iotdb_cluster.storage.chunk.caches import PAGE_OVERHEAD_BYTES, PageCache
from iotdb_cluster.storage.read import inventory
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.window_statistics import statistics_of

SHARD = ShardId(1, 0)
SERIES = ("root.sg.d", "a", DataType.DOUBLE)


def page(number: int) -> Any:
    return Column(DataType.DOUBLE, np.full(100, float(number)))


def keep(cache: PageCache, number: int) -> None:
    cache.offer(number, page(number))
    cache.offer(number, page(number))


def test_page_is_cached_only_after_its_second_decoding() -> None:
    cache = PageCache(10_000)
    cache.offer(1, page(1))
    assert cache.get(1) is None
    assert cache.bytes == 0
    assert cache.record_use(1)
    cache.offer(1, page(1))
    assert np.array_equal(cache.get(1).values, page(1).values)
    keep(cache, 2)
    assert cache.bytes == 2 * (800 + PAGE_OVERHEAD_BYTES)
    cache.clear()
    assert (cache.get(1), cache.bytes) == (None, 0)


def test_page_cache_evicts_the_least_recently_used_page() -> None:
    cache = PageCache(3 * (800 + PAGE_OVERHEAD_BYTES))
    for number in range(3):
        keep(cache, number)
    assert cache.get(0) is not None
    keep(cache, 3)
    assert [cache.get(number) is not None for number in range(4)] == [True, False, True, True]
    assert cache.bytes == 3 * (800 + PAGE_OVERHEAD_BYTES)


def test_repeated_range_read_is_served_from_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    generator = np.random.default_rng(1)
    times, values = np.cumsum(generator.integers(1, 1_000, 30_000)), generator.normal(size=30_000)
    tablet = Tablet(SERIES[0], shape_of(("a",), (DataType.DOUBLE,)), times, [Column(DataType.DOUBLE, values)])
    store.write(SHARD, 1, 1, [tablet])
    store_model.flush(store)
    low, high = int(times[15_000]), int(times[15_999])

    def read_range() -> None:
        with store.reader(SHARD) as reader:
            ((read_times, read_values),) = reader.read(*SERIES, low, high)
            assert np.array_equal(read_times, times[15_000:16_000])
            assert np.array_equal(read_values, values[15_000:16_000])
            part = statistics_of([reader], [SERIES], np.array([low]), np.array([high]))
            assert (part.count[0], part.high[0]) == (1_000, values[15_000:16_000].max())

    read_range()
    assert store.cached_bytes() > 0
    read_range()
    monkeypatch.setattr(disk, "read_data", None)
    read_range()
    # A later delete also hides cached points.
    store.delete(SHARD, 1, 2, r"root\.sg\.d\.a", low, high)
    with store.reader(SHARD) as reader:
        assert list(reader.read(*SERIES, low, high)) == []
        assert statistics_of([reader], [SERIES], np.array([low]), np.array([high])).count[0] == 0


def test_pages_that_decode_faster_than_a_lookup_are_not_cached() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.open_shard(SHARD, (1, 0))
    constant = Column(DataType.DOUBLE, np.full(30_000, 1.5))
    store.write(SHARD, 1, 1, [Tablet(SERIES[0], shape_of(("a",), (DataType.DOUBLE,)), np.arange(30_000), [constant])])
    store_model.flush(store)
    for _ in range(3):
        with store.reader(SHARD) as reader:
            assert sum(len(times) for times, _ in reader.read(*SERIES, 0, 30_000)) == 30_000
    assert store.cache.pages.bytes == 0


def test_compaction_and_digest_of_many_devices_cache_no_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages that span several slices of a scan are not mistaken for pages that are read repeatedly."""
    monkeypatch.setattr(inventory, "GROUP_SLICE_CELLS", 10_000)
    store = Store.open(SimulatedDisk(random.Random(1)), "/s", StoreOptions(compaction_files_min=2))
    store.open_shard(SHARD, (1, 0))
    devices = Devices([f"root.sg.d{number}" for number in range(20_000)])
    generator = np.random.default_rng(1)
    for tick in range(1, 5):
        column = Column(DataType.DOUBLE, generator.normal(size=20_000).round(2))
        store.write(
            SHARD, 1, tick, [Tablet(devices, shape_of(("a",), (column.type,)), np.full(20_000, tick), [column])]
        )
        store_model.flush(store)
    digest = store.digest(SHARD)
    assert store_model.compact(store)
    assert store.digest(SHARD) == digest
    assert store.cache.pages.bytes == 0
