"""The cache of latest points against a dict: late writes, overwrites, deletions, expiry, flush, compaction, restart."""

from __future__ import annotations

import random
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, ShardReader, Store, StoreOptions
from iotdb_cluster.storage.latest import search
from iotdb_cluster.storage.shards.latest_cache import ENTRY_BYTES, LatestCache
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.latest_lookup import latest_by_series, latest_of

SHARD = ShardId(1, 0)
OPTIONS = StoreOptions(compaction_files_min=2, tombstones_max=0)
SERIES = [(f"root.sg.d{device}", name, DataType.DOUBLE) for device in range(2) for name in ("a", "b")]
MIN = -(1 << 63)


def expected(points: dict[Any, dict[int, float]], series: Any, low: int) -> tuple[int, float] | None:
    times = [time for time in points.get(series, {}) if time >= low]
    return (max(times), points[series][max(times)]) if times else None


def write(rng: random.Random, store: Store, index: int, points: dict[Any, dict[int, float]]) -> None:
    device = rng.choice(["root.sg.d0", "root.sg.d1"])
    names = rng.choice([("a",), ("b",), ("a", "b")])
    count = rng.choice([1, 1, 5])
    times = [rng.randrange(100) for _ in range(count)]
    shape = shape_of(names, tuple([DataType.DOUBLE] * len(names)))
    cells = [[rng.choice([None, 1.0, 2.5]) if rng.random() < 0.3 else rng.random() for _ in times] for _ in names]
    columns = [Column.of(DataType.DOUBLE, column) for column in cells]
    if rng.random() < 0.5 and all(cell is not None for column in cells for cell in column):
        table = np.zeros(count, shape.row_dtype)
        table["time"] = times
        for position, column in enumerate(columns):
            table[f"c{position}"] = column.values
        store.write(SHARD, 1, index, [RowBlock(device, shape, table.tobytes())])
    else:
        store.write(SHARD, 1, index, [Tablet(device, shape, np.array(times, ">i8"), columns)])
    for name, column in zip(names, cells, strict=True):
        series = points.setdefault((device, name, DataType.DOUBLE), {})
        series.update({time: cell for time, cell in zip(times, column, strict=True) if cell is not None})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_latest_point_matches_the_model_after_random_operations(seed: int) -> None:
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed))
    store = Store.open(disk, "/s", OPTIONS)
    store.open_shard(SHARD, (1, 0))
    points: dict[Any, dict[int, float]] = {}
    older: list[tuple[ShardReader, dict[Any, dict[int, float]]]] = []
    for index in range(1, 60):
        step = rng.random()
        if step < 0.55:
            write(rng, store, index, points)
        elif step < 0.65:
            low, high = sorted((rng.randrange(100), rng.randrange(100)))
            name = rng.choice(["a", "b", "[ab]"])
            store.delete(SHARD, 1, index, rf"root\.sg\.d0\.{name}", low, high)
            for (device, measurement, _), series in points.items():
                if device == "root.sg.d0" and measurement in name:
                    for time in [time for time in series if low <= time <= high]:
                        del series[time]
        elif step < 0.7:
            before = rng.randrange(60)
            store.expire(SHARD, 1, index, before)
            for series in points.values():
                for time in [time for time in series if time < before]:
                    del series[time]
        elif step < 0.8:
            store_model.flush(store)
        elif step < 0.87:
            store_model.compact(store)
        elif step < 0.92:
            older.append((store.reader(SHARD), {key: dict(series) for key, series in points.items()}))
        elif step < 0.95:
            store_model.flush(store)
            for reader, _ in older:
                reader.close()
            older = []
            store.close()
            store = Store.open(disk, "/s", OPTIONS)
            store.open_shard(SHARD, (1, 0))
        with store.reader(SHARD) as reader:
            for series in rng.sample(SERIES, 3):
                low = rng.choice([MIN, rng.randrange(100)])
                assert latest_of(reader, series, low) == expected(points, series, low), (seed, index, series)
        for reader, snapshot in older:
            series = rng.choice(SERIES)
            assert latest_of(reader, series, MIN) == expected(snapshot, series, MIN), (seed, index, series)
    for reader, _ in older:
        reader.close()


def test_reopened_shard_has_no_cached_latest_point_from_before_its_drop() -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    shape = shape_of(("a",), (DataType.DOUBLE,))
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [Tablet("root.sg.d0", shape, np.array([5]), [Column.of(DataType.DOUBLE, [1.0])])])
    with store.reader(SHARD) as reader:
        assert latest_of(reader, SERIES[0], MIN) == (5, 1.0)
    store.drop_shard(SHARD)
    store.open_shard(SHARD, (1, 1))
    with store.reader(SHARD) as reader:
        assert latest_of(reader, SERIES[0], MIN) is None


def test_cached_latest_point_is_read_without_disk_access(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    shape = shape_of(("a",), (DataType.DOUBLE,))
    columns = [Column(DataType.DOUBLE, np.arange(5_000.0))]
    store.write(SHARD, 1, 1, [Tablet("root.sg.d0", shape, np.arange(5_000), columns)])
    store_model.flush(store)
    with store.reader(SHARD) as reader:
        assert latest_of(reader, SERIES[0], MIN) == (4_999, 4_999.0)
    late = Tablet("root.sg.d0", shape, np.array([17, 6_000, 40]), [Column.of(DataType.DOUBLE, [1.0, 2.0, 3.0])])
    store.write(SHARD, 1, 2, [late])
    # A repeated lookup uses only memory, and includes the new writes.
    monkeypatch.setattr(disk, "read_data", None)
    with store.reader(SHARD) as reader:
        assert latest_of(reader, SERIES[0], MIN) == (6_000, 2.0)
        assert latest_of(reader, SERIES[0], 6_001) is None


@pytest.mark.parametrize(("size", "entries"), [(10, 3), (2_000, 0)])
def test_latest_point_cache_is_bounded_and_omits_long_strings(size: int, entries: int) -> None:
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    store.last_points = LatestCache(3 * (ENTRY_BYTES + size))
    store.open_shard(SHARD, (1, 0))
    shape, column = shape_of(("a",), (DataType.TEXT,)), Column.of(DataType.TEXT, [b"x" * size])
    store.write(SHARD, 1, 1, [Tablet(f"root.sg.d{number}", shape, np.array([number]), [column]) for number in range(5)])
    with store.reader(SHARD) as reader:
        for number in range(5):
            assert latest_of(reader, (f"root.sg.d{number}", "a", DataType.TEXT)) == (number, b"x" * size)
    assert len(store.last_points) == entries


def test_latest_point_search_skips_old_shards_for_a_cached_silent_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store, shape = Store.open(SimulatedDisk(random.Random(1)), "/s"), shape_of(("a",), (DataType.DOUBLE,))
    shards, devices = [ShardId(1, number) for number in range(12)], ["root.sg.active", "root.sg.silent"]

    def insert(device: str, time: int, index: int) -> None:
        tablet = Tablet(device, shape, np.array([time]), [Column.of(DataType.DOUBLE, [1.0])])
        store.write(shards[time // 100], 1, index, [tablet])

    def latest_times(*bounds: int) -> list[int]:
        visits.clear()
        with ExitStack() as pins:
            readers = [pins.enter_context(store.reader(shard)) for shard in shards]
            points = latest_by_series(readers, devices, [SERIES[0][1:]], *bounds)
        return [time for _, (time, _) in sorted(points.items())]

    visits, has_device = set(), search.has_device
    monkeypatch.setattr(search, "has_device", lambda shard, name: visits.add(shard.shard) or has_device(shard, name))
    for shard in shards:
        store.open_shard(shard, (1, 0))
        insert(devices[0], 100 * shard.shard_key, 1)
    insert(devices[1], 5, 2)
    store_model.flush(store)
    assert latest_times(6) == [1_100]
    assert (latest_times(), len(visits)) == ([1_100, 5], len(shards))
    insert(devices[0], 1_150, 3)
    for bounds, times in (((), [1_150, 5]), ((6,), [1_150]), ((0, 1_120), [1_100, 5])):
        assert (latest_times(*bounds), len(visits)) == (times, search.RECENT_PARTITIONS)
    insert(devices[1], 305, 4)
    assert latest_times() == [1_150, 305]
    assert latest_times(0, 305) == [300, 305]
    assert latest_times(0, 304) == [300, 5]
    store.delete(shards[3], 1, 5, r"root\.sg\.silent\.a", 0, 400)
    assert latest_times() == [1_150, 5]


def test_a_late_row_repeats_the_search_only_in_its_run_of_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "RUN_PARTITIONS", 4)
    store = Store.open(SimulatedDisk(random.Random(1)), "/s")
    shape = shape_of(("a",), (DataType.DOUBLE,))
    keys = range(22)
    newest = {"root.sg.active": 2_100, "root.sg.retired": 1_300, "root.sg.first": 0}

    def insert(device: str, time: int) -> None:
        shard = ShardId(1, time // 100)
        tablet = Tablet(device, shape, np.array([time]), [Column.of(DataType.DOUBLE, [1.0])])
        store.write(shard, 1, store.position(shard)[1] + 1, [tablet])

    def searched_partitions() -> set[int]:
        visits.clear()
        with ExitStack() as pins:
            points = latest_by_series(store.readers(1, keys, pins), list(newest), [SERIES[0][1:]])
        assert {series[0]: time for series, (time, _) in points.items()} == newest
        return visits - {20, 21}

    visits: set[int] = set()
    has_device = search.has_device
    monkeypatch.setattr(search, "has_device", lambda shard, name: visits.add(shard.shard[1]) or has_device(shard, name))
    for key in keys:
        store.open_shard(ShardId(1, key), (1, 0))
    for device, time in newest.items():
        insert(device, time)
    assert searched_partitions() == set(range(20))
    assert searched_partitions() == set()
    insert("root.sg.active", 900)
    assert searched_partitions() == {8, 9, 10, 11}
    newest["root.sg.first"] = 500
    insert("root.sg.first", 500)
    assert searched_partitions() == {5, 6, 7}


def test_latest_point_lookup_detects_a_corrupt_file_index() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    shape = shape_of(("a",), (DataType.DOUBLE,))
    store.write(SHARD, 1, 1, [Tablet("root.sg.d0", shape, np.array([5]), [Column.of(DataType.DOUBLE, [1.0])])])
    store_model.flush(store)
    (info,) = store.files_of(SHARD)
    store.close()
    disk.flip(info.path, info.bytes - 10)
    store = Store.open(disk, "/s")
    with store.reader(SHARD) as reader, pytest.raises(CorruptData):
        latest_of(reader, SERIES[0], MIN)
    assert set(store.corrupt) == {SHARD}
